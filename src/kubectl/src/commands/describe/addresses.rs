//! Describers for Endpoints, EndpointSlices, IngressClasses, ServiceCIDRs and IPAddresses.

use serde_json::Value;

use super::{conditions, head, items, labels_and_annotations, str_or_empty, text_or};

fn joined(list: &Value, between: &str) -> String {
    let list: Vec<_> = items(list).map(str_or_empty).collect();
    if list.is_empty() { "<none>".to_owned() } else { list.join(between) }
}

/// A table with the name, port and protocol of each port.
fn ports(ports: &Value, indent: &str) -> String {
    let name = |port: &Value| match str_or_empty(&port["name"]) {
        "" => "<unset>".to_owned(),
        name => name.to_owned(),
    };
    let row = |port: &Value| {
        format!(
            "{indent}{}\t{}\t{}\n",
            name(port),
            text_or(&port["port"], "<unset>"),
            text_or(&port["protocol"], "TCP")
        )
    };
    let rows: String = items(ports).map(row).collect();
    format!("{indent}Name\tPort\tProtocol\n{indent}----\t----\t--------\n{rows}")
}

pub(super) fn endpoints(object: &Value) -> String {
    let mut text = format!("{}{}Subsets:\n", head(object), labels_and_annotations(object));
    for subset in items(&object["subsets"]) {
        for (title, field) in [("Addresses", "addresses"), ("NotReadyAddresses", "notReadyAddresses")] {
            let ips: Vec<_> = items(&subset[field]).map(|address| str_or_empty(&address["ip"])).collect();
            let ips = if ips.is_empty() { "<none>".to_owned() } else { ips.join(",") };
            text.push_str(&format!("  {title}:\t{ips}\n"));
        }
        if items(&subset["ports"]).next().is_some() {
            text.push_str(&format!("  Ports:\n{}", ports(&subset["ports"], "    ")));
        }
        text.push('\n');
    }
    text
}

pub(super) fn slice(object: &Value) -> String {
    let mut text = format!(
        "{}{}AddressType:\t{}\n",
        head(object),
        labels_and_annotations(object),
        str_or_empty(&object["addressType"])
    );
    text.push_str(&match items(&object["ports"]).next() {
        None => "Ports: <unset>\n".to_owned(),
        Some(_) => format!("Ports:\n{}", ports(&object["ports"], "  ")),
    });
    text.push_str(if items(&object["endpoints"]).next().is_some() { "Endpoints:\n" } else { "Endpoints: <none>\n" });
    for endpoint in items(&object["endpoints"]) {
        let said = |field: &str| text_or(&endpoint[field], "<unset>");
        text.push_str(&format!(
            "  - Addresses:\t{}\n    Conditions:\n      Ready:\t{}\n    Hostname:\t{}\n",
            joined(&endpoint["addresses"], ", "),
            text_or(&endpoint["conditions"]["ready"], "<unset>"),
            said("hostname"),
        ));
        if let Some(name) = endpoint["targetRef"]["name"].as_str() {
            text.push_str(&format!("    TargetRef:\t{}/{name}\n", str_or_empty(&endpoint["targetRef"]["kind"])));
        }
        text.push_str(&format!("    NodeName:\t{}\n    Zone:\t{}\n", said("nodeName"), said("zone")));
    }
    text
}

/// Formats an object reference under a title, if the reference is set.
fn reference(title: &str, object: &Value, rows: &[(&str, &str)]) -> String {
    if object.is_null() {
        return String::new();
    }
    let row = |(title, field): &(&str, &str)| format!("  {title}:\t{}\n", str_or_empty(&object[*field]));
    format!("{title}:\n{}", rows.iter().map(row).collect::<String>())
}

pub(super) fn ingress_class(class: &Value) -> String {
    let parameters = &class["spec"]["parameters"];
    let rows = [("APIGroup", "apiGroup"), ("Kind", "kind"), ("Name", "name")];
    let rows = if parameters["apiGroup"].is_null() { &rows[1..] } else { &rows[..] };
    let controller = str_or_empty(&class["spec"]["controller"]);
    format!(
        "{}{}Controller:\t{controller}\n{}",
        head(class),
        labels_and_annotations(class),
        reference("Parameters", parameters, rows)
    )
}

pub(super) fn service_cidr(range: &Value) -> String {
    let fields = ["type", "status", "lastTransitionTime", "reason", "message"];
    let conditions = conditions(&range["status"], &fields);
    let status = if conditions.is_empty() { "" } else { "Status:\n" };
    let cidrs: Vec<_> = items(&range["spec"]["cidrs"]).map(str_or_empty).collect();
    format!("{}{}CIDRs:\t{}\n{status}{conditions}", head(range), labels_and_annotations(range), cidrs.join(", "))
}

pub(super) fn ip(address: &Value) -> String {
    let rows = [("Group", "group"), ("Resource", "resource"), ("Namespace", "namespace"), ("Name", "name")];
    let owner = reference("Parent Reference", &address["spec"]["parentRef"], &rows);
    format!("{}{}{owner}", head(address), labels_and_annotations(address))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn endpoint_slice_lists_each_endpoint() {
        let endpoint = json!({"addresses": ["10.0.0.1"], "conditions": {"ready": true}, "nodeName": "n", "targetRef": {"kind": "Pod", "name": "p"}});
        let object = json!({"metadata": {"name": "s"}, "addressType": "IPv4", "ports": [{"name": "http", "port": 80, "protocol": "TCP"}], "endpoints": [endpoint]});
        let text = slice(&object);
        for line in [
            "  http\t80\tTCP",
            "  - Addresses:\t10.0.0.1",
            "      Ready:\ttrue",
            "    TargetRef:\tPod/p",
            "    Zone:\t<unset>",
        ] {
            assert!(text.lines().any(|it| it == line), "{line}\n{text}");
        }
        assert!(slice(&json!({"metadata": {"name": "s"}})).ends_with("Ports: <unset>\nEndpoints: <none>\n"));
    }

    #[test]
    fn endpoints_separate_ready_and_not_ready_addresses() {
        let subset =
            json!({"addresses": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}], "ports": [{"port": 80, "protocol": "TCP"}]});
        let text = endpoints(&json!({"metadata": {"name": "e"}, "subsets": [subset]}));
        assert!(text.contains("  Addresses:\t10.0.0.1,10.0.0.2\n  NotReadyAddresses:\t<none>\n  Ports:\n"), "{text}");
        assert!(text.ends_with("    <unset>\t80\tTCP\n\n"), "{text}");
    }
}
