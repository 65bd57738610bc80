//! The describer for Services, including their endpoints.

use serde_json::Value;

use super::{head, items, labels_and_annotations, plain_text, str_or_empty};
use crate::error::Result;
use crate::resource::pods::selector;
use crate::resource::session::Session;
use crate::transport::api::{JSON, with_query};

pub(super) async fn service(session: &Session, service: &Value) -> Result<String> {
    let name = str_or_empty(&service["metadata"]["name"]);
    let path = session.built_in_resource("endpointslices")?.path(service["metadata"]["namespace"].as_str());
    let label = format!("kubernetes.io/service-name={name}");
    let slices = match session.list(&with_query(&path, &[("labelSelector", &label)]), JSON).await {
        // Describe the Service even if the user may not list EndpointSlices.
        Err(error) if error.has_code(403) => Vec::new(),
        slices => slices?,
    };
    Ok(format_service(service, &slices))
}

fn format_service(service: &Value, slices: &[Value]) -> String {
    let spec = &service["spec"];
    let mut text = format!("{}{}", head(service), labels_and_annotations(service));
    let mut add = |title: &str, value: &str| text.push_str(&format!("{title}:\t{value}\n"));
    let list = |value: &Value| match items(value).map(str_or_empty).collect::<Vec<_>>().join(",") {
        none if none.is_empty() => "<none>".to_owned(),
        list => list,
    };
    add("Selector", &selector(service).unwrap_or_else(|| "<none>".to_owned()));
    add("Type", str_or_empty(&spec["type"]));
    spec["ipFamilyPolicy"].as_str().into_iter().for_each(|policy| add("IP Family Policy", policy));
    add("IP Families", &list(&spec["ipFamilies"]));
    add("IP", str_or_empty(&spec["clusterIP"]));
    add("IPs", &list(&spec["clusterIPs"]));
    if items(&spec["externalIPs"]).next().is_some() {
        add("External IPs", &list(&spec["externalIPs"]));
    }
    for (title, field) in [("Desired LoadBalancer IP", "loadBalancerIP"), ("External Name", "externalName")] {
        spec[field].as_str().filter(|name| !name.is_empty()).into_iter().for_each(|name| add(title, name));
    }
    let mode = |it: &Value| it["ipMode"].as_str().map(|mode| format!(" ({mode})")).unwrap_or_default();
    let ingress: Vec<String> = items(&service["status"]["loadBalancer"]["ingress"])
        .map(|it| {
            it["ip"].as_str().map_or_else(|| str_or_empty(&it["hostname"]).to_owned(), |ip| ip.to_owned() + &mode(it))
        })
        .collect();
    if !ingress.is_empty() {
        add("LoadBalancer Ingress", &ingress.join(", "));
    }
    for port in items(&spec["ports"]) {
        let (name, protocol) = (port["name"].as_str().unwrap_or("<unset>"), port["protocol"].as_str().unwrap_or("TCP"));
        add("Port", &format!("{name}\t{}/{protocol}", plain_text(&port["port"])));
        add("TargetPort", &format!("{}/{protocol}", plain_text(&port["targetPort"])));
        port["appProtocol"].as_str().into_iter().for_each(|protocol| add("AppProtocol", protocol));
        if let Some(node) = port["nodePort"].as_u64().filter(|port| *port > 0) {
            add("NodePort", &format!("{name}\t{node}/{protocol}"));
        }
        add("Endpoints", &endpoints(slices, &port["name"]));
    }
    add("Session Affinity", str_or_empty(&spec["sessionAffinity"]));
    for (title, field) in
        [("External Traffic Policy", "externalTrafficPolicy"), ("Internal Traffic Policy", "internalTrafficPolicy")]
    {
        spec[field].as_str().into_iter().for_each(|policy| add(title, policy));
    }
    if let Some(port) = spec["healthCheckNodePort"].as_u64().filter(|port| *port > 0) {
        add("HealthCheck NodePort", &port.to_string());
    }
    if items(&spec["loadBalancerSourceRanges"]).next().is_some() {
        add("LoadBalancer Source Ranges", &list(&spec["loadBalancerSourceRanges"]));
    }
    spec["trafficDistribution"].as_str().into_iter().for_each(|requested| add("Traffic Distribution", requested));
    text
}

/// The first three ready endpoints of the named port, and a count of the rest.
pub(super) fn endpoints(slices: &[Value], name: &Value) -> String {
    if slices.is_empty() {
        return "<none>".to_owned();
    }
    let mut found = Vec::new();
    for slice in slices {
        let port = items(&slice["ports"]).find(|port| str_or_empty(&port["name"]) == str_or_empty(name));
        let Some(port) = port.and_then(|port| port["port"].as_u64()) else { continue };
        let ready = items(&slice["endpoints"]).filter(|endpoint| endpoint["conditions"]["ready"] != false);
        found.extend(ready.flat_map(|endpoint| items(&endpoint["addresses"])).map(|address| {
            match str_or_empty(address) {
                v6 if v6.contains(':') => format!("[{v6}]:{port}"),
                v4 => format!("{v4}:{port}"),
            }
        }));
    }
    match found.len() {
        0 => String::new(),
        1..=3 => found.join(","),
        more => format!("{} + {} more...", found[..3].join(","), more - 3),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn external_name_service_has_no_addresses() {
        let spec = json!({"type": "ExternalName", "externalName": "example.com", "sessionAffinity": "None"});
        let text = format_service(&json!({"metadata": {"name": "s", "namespace": "n"}, "spec": spec}), &[]);
        let expected = "Selector:\t<none>\nType:\tExternalName\nIP Families:\t<none>\nIP:\t\nIPs:\t<none>\n\
                        External Name:\texample.com\nSession Affinity:\tNone\n";
        assert!(text.ends_with(expected), "{text}");
    }

    #[test]
    fn only_ready_addresses_of_the_port_are_shown() {
        let endpoint = |address: &str, ready: bool| json!({"addresses": [address], "conditions": {"ready": ready}});
        let slice = json!({"ports": [{"name": "http", "port": 8080}], "endpoints": [endpoint("10.0.0.1", true), endpoint("10.0.0.2", false)]});
        assert_eq!(endpoints(std::slice::from_ref(&slice), &json!("http")), "10.0.0.1:8080");
        assert_eq!(endpoints(&[slice], &json!("other")), "");
        assert_eq!(endpoints(&[], &json!("http")), "<none>");
    }
}
