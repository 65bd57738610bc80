//! The describer for NetworkPolicies.

use serde_json::Value;

use super::{format_selector, head, items, labels_and_annotations, plain_text, str_or_empty, text_or, time};

pub(super) fn describe(policy: &Value) -> String {
    let (spec, created) = (&policy["spec"], time(&policy["metadata"]["creationTimestamp"]));
    let selector = match format_selector(&spec["podSelector"]) {
        none if none == "<none>" => "<none> (Allowing the specific traffic to all pods in this namespace)".to_owned(),
        selector => selector,
    };
    let mut text = format!("{}Created on:\t{created}\n{}Spec:\n", head(policy), labels_and_annotations(policy));
    text.push_str(&format!("  PodSelector:     {selector}\n"));
    let types: Vec<_> = items(&spec["policyTypes"]).map(str_or_empty).collect();
    for (kind, field, side) in [("Ingress", "ingress", "from"), ("Egress", "egress", "to")] {
        if types.contains(&kind) {
            text.push_str(&format!("  Allowing {field} traffic:\n{}", rules(&spec[field], field, side)));
        } else {
            text.push_str(&format!("  Not affecting {field} traffic\n"));
        }
    }
    let types = if types.is_empty() { "<none>".to_owned() } else { types.join(", ") };
    format!("{text}  Policy Types: {types}\n")
}

fn rules(rules: &Value, field: &str, side: &str) -> String {
    let rules: Vec<String> = items(rules).map(|rule| ports(&rule["ports"]) + &peers(&rule[side], side)).collect();
    if rules.is_empty() {
        return format!("    <none> (Selected pods are isolated for {field} connectivity)\n");
    }
    rules.join("    ----------\n")
}

fn ports(ports: &Value) -> String {
    let port = |port: &Value| {
        let (number, protocol) = (text_or(&port["port"], "<nil>"), text_or(&port["protocol"], "TCP"));
        match &port["endPort"] {
            Value::Null => format!("    To Port: {number}/{protocol}\n"),
            end => format!("    To Port Range: {number}-{}/{protocol}\n", plain_text(end)),
        }
    };
    let ports: String = items(ports).map(port).collect();
    if ports.is_empty() { "    To Port: <any> (traffic allowed to all ports)\n".to_owned() } else { ports }
}

/// `side` is `from` or `to`.
fn peers(peers: &Value, side: &str) -> String {
    let (title, other) = if side == "from" { ("From", "source") } else { ("To", "destination") };
    let peer = |peer: &Value| {
        let mut text = format!("    {title}:\n");
        for (title, field) in [("NamespaceSelector", "namespaceSelector"), ("PodSelector", "podSelector")] {
            if peer[field].is_object() {
                text.push_str(&format!("      {title}: {}\n", format_selector(&peer[field])));
            }
        }
        if let Some(range) = peer["ipBlock"]["cidr"].as_str() {
            let except: Vec<_> = items(&peer["ipBlock"]["except"]).map(str_or_empty).collect();
            let except = except.join(", ");
            text.push_str(&format!("      IPBlock:\n        CIDR: {range}\n        Except: {except}\n"));
        }
        text
    };
    let peers: String = items(peers).map(peer).collect();
    if peers.is_empty() { format!("    {title}: <any> (traffic not restricted by {other})\n") } else { peers }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn shows_allowed_traffic() {
        let from = json!([{"podSelector": {"matchLabels": {"app": "web"}}}, {"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}}]);
        let ingress = json!([{"ports": [{"port": 80}], "from": from}, {}]);
        let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": ingress});
        let text = describe(&json!({"metadata": {"name": "p", "namespace": "n"}, "spec": spec}));
        let rules = "  Allowing ingress traffic:\n    To Port: 80/TCP\n    From:\n      PodSelector: app=web\n    From:\n      IPBlock:\n        \
                     CIDR: 10.0.0.0/8\n        Except: 10.1.0.0/16\n    ----------\n    To Port: <any> (traffic allowed to all ports)\n    \
                     From: <any> (traffic not restricted by source)\n  Not affecting egress traffic\n  Policy Types: Ingress\n";
        assert!(text.ends_with(rules), "{text}");
        let closed = json!({"podSelector": {}, "policyTypes": ["Egress"]});
        let text = describe(&json!({"metadata": {"name": "p"}, "spec": closed}));
        assert!(text.contains("    <none> (Selected pods are isolated for egress connectivity)\n"), "{text}");
    }
}
