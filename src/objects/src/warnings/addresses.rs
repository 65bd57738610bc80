//! Warnings about non-canonical IPv6 addresses and CIDRs.

use std::fmt::Display;
use std::net::Ipv6Addr;

use ipnet::Ipv6Net;
use k8s_openapi::api::core::v1::Endpoints;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;

use super::WarningList;

/// `path` is formatted only if there is a warning.
pub(super) fn canonical(path: impl Display, text: &str) -> Option<String> {
    if !text.contains(':') {
        return None;
    }
    let (what, plain) = match text.parse::<Ipv6Addr>() {
        Ok(address) => ("address", address.to_string()),
        Err(_) => ("CIDR value", text.parse::<Ipv6Net>().ok()?.to_string()),
    };
    (plain != text).then(|| format!("{path}: IPv6 {what} {text:?} should be in RFC 5952 canonical format ({plain:?})"))
}

pub(crate) fn endpoints(endpoints: &Endpoints) -> Vec<String> {
    let mut warnings = WarningList::default();
    for (n, subset) in endpoints.subsets.iter().flatten().enumerate() {
        for (field, list) in [("addresses", &subset.addresses), ("notReadyAddresses", &subset.not_ready_addresses)] {
            let list = list.iter().flatten().enumerate();
            warnings
                .extend(list.filter_map(|(m, one)| canonical(format_args!("subsets[{n}].{field}[{m}].ip"), &one.ip)));
        }
    }
    warnings.0
}

pub(crate) fn endpoint_slice(slice: &EndpointSlice, is_new: bool) -> Vec<String> {
    let mut warnings = WarningList::default();
    if is_new && slice.address_type == "FQDN" {
        warnings.push("spec.addressType: FQDN endpoints are deprecated".to_owned());
    }
    for (n, endpoint) in slice.endpoints.iter().flatten().enumerate() {
        let list = endpoint.addresses.iter().enumerate();
        warnings.extend(list.filter_map(|(m, ip)| canonical(format_args!("endpoints[{n}].addresses[{m}]"), ip)));
    }
    warnings.0
}

pub(crate) fn network_policy(policy: &NetworkPolicy) -> Vec<String> {
    let mut warnings = WarningList::default();
    let Some(spec) = &policy.spec else { return warnings.0 };
    let ingress = spec.ingress.iter().flatten().enumerate().map(|(n, rule)| ("ingress", n, "from", &rule.from));
    let egress = spec.egress.iter().flatten().enumerate().map(|(n, rule)| ("egress", n, "to", &rule.to));
    for (list, n, field, peers) in ingress.chain(egress) {
        for (m, peer) in peers.iter().flatten().enumerate() {
            let Some(block) = &peer.ip_block else { continue };
            warnings.extend(canonical(format_args!("spec.{list}[{n}].{field}[{m}].ipBlock.cidr"), &block.cidr));
            let except = block.except.iter().flatten().enumerate();
            warnings.extend(except.filter_map(|(k, range)| {
                canonical(format_args!("spec.{list}[{n}].{field}[{m}].ipBlock.except[{k}]"), range)
            }));
        }
    }
    warnings.0
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn suggests_canonical_address() {
        let slice =
            json!({"metadata": {}, "addressType": "IPv6", "endpoints": [{"addresses": ["fd00::1", "FD00::1"]}]});
        let why = "should be in RFC 5952 canonical format";
        assert_eq!(
            endpoint_slice(&serde_json::from_value(slice).unwrap(), true),
            [format!("endpoints[0].addresses[1]: IPv6 address \"FD00::1\" {why} (\"fd00::1\")")]
        );
        let subsets = json!([{"addresses": [{"ip": "10.0.0.1"}], "notReadyAddresses": [{"ip": "fd00:0::1"}]}]);
        let warnings = endpoints(&serde_json::from_value(json!({"metadata": {}, "subsets": subsets})).unwrap());
        assert!(warnings.len() == 1 && warnings[0].starts_with("subsets[0].notReadyAddresses[0].ip: "), "{warnings:?}");
        let block = json!({"cidr": "fd00::/16", "except": ["fd00:0::/32", "fd00:1::/32"]});
        let policy = json!({"metadata": {}, "spec": {"podSelector": {}, "egress": [{"to": [{"ipBlock": block}]}]}});
        assert_eq!(
            network_policy(&serde_json::from_value(policy).unwrap()),
            [format!("spec.egress[0].to[0].ipBlock.except[0]: IPv6 CIDR value \"fd00:0::/32\" {why} (\"fd00::/32\")")]
        );
    }

    #[test]
    fn warns_once_about_fqdn_endpoints() {
        let slice = json!({"metadata": {}, "addressType": "FQDN", "endpoints": [{"addresses": ["a.example"]}]});
        let slice = serde_json::from_value(slice).unwrap();
        assert_eq!(endpoint_slice(&slice, true), ["spec.addressType: FQDN endpoints are deprecated"]);
        assert!(endpoint_slice(&slice, false).is_empty());
    }
}
