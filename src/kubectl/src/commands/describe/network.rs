//! Services, with the addresses behind them.

use serde_json::Value;

use super::{head, items, marks, plain_text, word};
use crate::error::Result;
use crate::resource::pods::selector;
use crate::resource::session::Session;
use crate::transport::api::{JSON, with_query};

pub(super) async fn service(session: &Session, service: &Value) -> Result<String> {
    let name = word(&service["metadata"]["name"]);
    let path = session.known("endpointslices")?.path(service["metadata"]["namespace"].as_str());
    let label = format!("kubernetes.io/service-name={name}");
    let slices = match session.list(&with_query(&path, &[("labelSelector", &label)]), JSON).await {
        // Who may not see them sees the rest all the same.
        Err(error) if error.is(403) => Vec::new(),
        slices => slices?,
    };
    Ok(told(service, &slices))
}

fn told(service: &Value, slices: &[Value]) -> String {
    let spec = &service["spec"];
    let mut text = format!("{}{}", head(service), marks(service));
    let mut add = |title: &str, value: &str| text.push_str(&format!("{title}:\t{value}\n"));
    let list = |value: &Value| match items(value).map(word).collect::<Vec<_>>().join(",") {
        none if none.is_empty() => "<none>".to_owned(),
        list => list,
    };
    add("Selector", &selector(service).unwrap_or_else(|| "<none>".to_owned()));
    add("Type", word(&spec["type"]));
    spec["ipFamilyPolicy"].as_str().into_iter().for_each(|policy| add("IP Family Policy", policy));
    add("IP Families", &list(&spec["ipFamilies"]));
    add("IP", word(&spec["clusterIP"]));
    add("IPs", &list(&spec["clusterIPs"]));
    if items(&spec["externalIPs"]).next().is_some() {
        add("External IPs", &list(&spec["externalIPs"]));
    }
    for (title, field) in [("Desired LoadBalancer IP", "loadBalancerIP"), ("External Name", "externalName")] {
        spec[field].as_str().filter(|name| !name.is_empty()).into_iter().for_each(|name| add(title, name));
    }
    let mode = |it: &Value| it["ipMode"].as_str().map(|mode| format!(" ({mode})")).unwrap_or_default();
    let ingress: Vec<String> = items(&service["status"]["loadBalancer"]["ingress"])
        .map(|it| it["ip"].as_str().map_or_else(|| word(&it["hostname"]).to_owned(), |ip| ip.to_owned() + &mode(it)))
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
    add("Session Affinity", word(&spec["sessionAffinity"]));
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
    spec["trafficDistribution"].as_str().into_iter().for_each(|wish| add("Traffic Distribution", wish));
    text
}

/// Addresses that are ready, for the port of this name; the first three and how many more.
pub(super) fn endpoints(slices: &[Value], name: &Value) -> String {
    if slices.is_empty() {
        return "<none>".to_owned();
    }
    let mut found = Vec::new();
    for slice in slices {
        let port = items(&slice["ports"]).find(|port| word(&port["name"]) == word(name));
        let Some(port) = port.and_then(|port| port["port"].as_u64()) else { continue };
        let ready = items(&slice["endpoints"]).filter(|endpoint| endpoint["conditions"]["ready"] != false);
        found.extend(ready.flat_map(|endpoint| items(&endpoint["addresses"])).map(|address| match word(address) {
            v6 if v6.contains(':') => format!("[{v6}]:{port}"),
            v4 => format!("{v4}:{port}"),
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
    fn a_service_that_is_a_name_has_no_addresses() {
        let spec = json!({"type": "ExternalName", "externalName": "example.com", "sessionAffinity": "None"});
        let text = told(&json!({"metadata": {"name": "s", "namespace": "n"}, "spec": spec}), &[]);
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
