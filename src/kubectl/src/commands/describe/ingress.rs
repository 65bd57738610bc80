//! The describer for Ingresses, including the endpoints of each backend.

use std::collections::BTreeSet;

use serde_json::Value;

use super::service::endpoints;
use super::{items, pairs, plain_text, str_or_empty, text_or};
use crate::error::Result;
use crate::resource::session::{Session, Target};
use crate::transport::api::{ApiRequest, JSON, with_query};

pub(super) async fn describe(session: &Session, ingress: &Value) -> Result<String> {
    let (meta, spec) = (&ingress["metadata"], &ingress["spec"]);
    let namespace = str_or_empty(&meta["namespace"]);
    let addresses: BTreeSet<_> = items(&ingress["status"]["loadBalancer"]["ingress"])
        .map(|it| it["ip"].as_str().unwrap_or_else(|| str_or_empty(&it["hostname"])))
        .collect();
    let addresses: Vec<_> = addresses.into_iter().collect();
    let fallback = match &spec["defaultBackend"] {
        Value::Null => "<default>".to_owned(),
        backend => describe_backend(session, namespace, backend).await,
    };
    let mut text = format!(
        "Name:\t{}\n{}Namespace:\t{namespace}\nAddress:\t{}\nIngress Class:\t{}\nDefault backend:\t{fallback}\n{}",
        str_or_empty(&meta["name"]),
        pairs("Labels:", &meta["labels"], "="),
        addresses.join(","),
        spec["ingressClassName"].as_str().unwrap_or("<none>"),
        certificates(spec),
    );
    text.push_str("Rules:\n  Host\tPath\tBackends\n  ----\t----\t--------\n");
    for rule in items(&spec["rules"]) {
        text.push_str(&format!("  {}\t\n", rule["host"].as_str().filter(|host| !host.is_empty()).unwrap_or("*")));
        for path in items(&rule["http"]["paths"]) {
            let backend = describe_backend(session, namespace, &path["backend"]).await;
            text.push_str(&format!("    \t{} \t{backend}\n", str_or_empty(&path["path"])));
        }
    }
    if items(&spec["rules"]).next().is_none() {
        text.push_str(&format!("  *\t*\t{fallback}\n"));
    }
    Ok(text + &pairs("Annotations:", &meta["annotations"], ": "))
}

fn certificates(spec: &Value) -> String {
    let mut text = String::new();
    for tls in items(&spec["tls"]) {
        text.push_str(if text.is_empty() { "TLS:\n" } else { "" });
        let hosts = items(&tls["hosts"]).map(str_or_empty).collect::<Vec<_>>().join(",");
        match str_or_empty(&tls["secretName"]) {
            "" => text.push_str(&format!("  SNI routes {hosts}\n")),
            secret => text.push_str(&format!("  {secret} terminates {hosts}\n")),
        }
    }
    text
}

/// Formats a backend with its ready endpoints, or with the error from looking them up.
async fn describe_backend(session: &Session, namespace: &str, backend: &Value) -> String {
    let service = &backend["service"];
    if service.is_null() {
        let resource = &backend["resource"];
        let [kind, name] = ["kind", "name"].map(|field| str_or_empty(&resource[field]));
        return format!("APIGroup: {}, Kind: {kind}, Name: {name}", text_or(&resource["apiGroup"], "<none>"));
    }
    let name = str_or_empty(&service["name"]);
    let port = if service["port"]["number"].is_null() { &service["port"]["name"] } else { &service["port"]["number"] };
    let behind = match addresses(session, namespace, name, port).await {
        Ok(addresses) => addresses,
        Err(error) => format!("<error: {}>", error.message()),
    };
    format!("{name}:{} ({behind})", plain_text(port))
}

async fn addresses(session: &Session, namespace: &str, name: &str, port: &Value) -> Result<String> {
    let target = Target {
        resource: session.built_in_resource("services")?,
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    };
    let found = session.api.json(ApiRequest::get(target.path())).await?;
    let path = session.built_in_resource("endpointslices")?.path(Some(namespace));
    let label = format!("kubernetes.io/service-name={name}");
    let slices = session.list(&with_query(&path, &[("labelSelector", &label)]), JSON).await?;
    Ok(endpoints(&slices, port_name(&found, port)))
}

/// The name of the Service port that a backend selects by number or name. EndpointSlices use this name.
fn port_name<'s>(service: &'s Value, port: &Value) -> &'s Value {
    let is_meant = |one: &&Value| one["port"] == *port || one["name"] == *port;
    items(&service["spec"]["ports"]).find(is_meant).map_or(&Value::Null, |one| &one["name"])
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn resolves_ports_by_number_or_name() {
        let service = json!({"spec": {"ports": [{"port": 80, "name": "http"}, {"port": 443, "name": "https"}]}});
        assert_eq!(port_name(&service, &json!(443)), "https");
        assert_eq!(port_name(&service, &json!("http")), "http");
        assert!(port_name(&service, &json!(1)).is_null());
    }

    #[test]
    fn tls_entries_list_their_hosts() {
        let spec = json!({"tls": [{"hosts": ["a", "b"], "secretName": "s"}, {"hosts": ["c"]}]});
        assert_eq!(certificates(&spec), "TLS:\n  s terminates a,b\n  SNI routes c\n");
    }
}
