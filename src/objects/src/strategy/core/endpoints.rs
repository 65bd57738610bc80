//! Endpoints and endpoint slices.

use std::collections::HashSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{EndpointAddress, EndpointPort, Endpoints};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointPort as SlicePort, EndpointSlice};
use serde_json::Value;

use crate::columns::{self, Column};
use crate::defaults::{fill, fill_value};
use crate::field::{Errors, Path};
use crate::strategy::Context;
use crate::strategy::networking::addresses;
use crate::strategy::typed::{Generation, Rules};
use crate::validation::service::non_special_ip;
use crate::validation::{check, immutable, required_one_of, text};
use crate::{names, warnings};

const PROTOCOLS: &[&str] = &["SCTP", "TCP", "UDP"];

pub struct EndpointsRules;

impl Rules for EndpointsRules {
    type Object = Endpoints;
    const CREATE_ON_UPDATE: bool = true;
    const COLUMNS: &'static [Column] = columns::network::ENDPOINTS;

    fn default(endpoints: &mut Endpoints) {
        for port in endpoints.subsets.iter_mut().flatten().flat_map(|subset| subset.ports.iter_mut().flatten()) {
            fill(&mut port.protocol, "TCP");
        }
    }

    fn validate(endpoints: &Endpoints, errors: &mut Errors) {
        let path = Path::root("subsets");
        for (n, subset) in endpoints.subsets.iter().flatten().enumerate() {
            let path = &path.index(n);
            let ready = subset.addresses.as_deref().unwrap_or_default();
            let waiting = subset.not_ready_addresses.as_deref().unwrap_or_default();
            if ready.is_empty() && waiting.is_empty() {
                errors.required(path, "must specify `addresses` or `notReadyAddresses`");
            }
            for (field, list) in [("addresses", ready), ("notReadyAddresses", waiting)] {
                let path = path.child(field);
                for (n, item) in list.iter().enumerate() {
                    address(errors, &path.index(n), item);
                }
            }
            let ports = subset.ports.as_deref().unwrap_or_default();
            let path = path.child("ports");
            for (n, item) in ports.iter().enumerate() {
                port(errors, &path.index(n), item, ports.len() > 1);
            }
        }
    }

    fn warnings(endpoints: &Endpoints, _old: Option<&Self::Object>) -> Vec<String> {
        warnings::endpoints(endpoints)
    }

    fn cells(endpoints: &Endpoints, now: Timestamp) -> Vec<Value> {
        columns::network::endpoints(endpoints, now)
    }
}

fn address(errors: &mut Errors, path: &Path<'_>, address: &EndpointAddress) {
    let host = text(address.hostname.as_ref());
    if !host.is_empty() {
        check(errors, &path.child("hostname"), host, names::dns1123_label(host));
    }
    if let Some(node) = &address.node_name {
        check(errors, &path.child("nodeName"), node, names::dns1123_subdomain(node));
    }
    non_special_ip(errors, &path.child("ip"), &address.ip);
}

fn port(errors: &mut Errors, path: &Path<'_>, port: &EndpointPort, named: bool) {
    match text(port.name.as_ref()) {
        "" if named => errors.required(&path.child("name"), ""),
        "" => {}
        name => check(errors, &path.child("name"), name, names::dns1123_label(name)),
    }
    for message in names::port_number(port.port) {
        errors.invalid(&path.child("port"), port.port, &message);
    }
    required_one_of(errors, &path.child("protocol"), port.protocol.as_deref(), PROTOCOLS);
    if let Some(protocol) = &port.app_protocol {
        check(errors, &path.child("appProtocol"), protocol, names::qualified_name(protocol));
    }
}

const MAX_ENDPOINTS: usize = 1000;
const MAX_ADDRESSES: usize = 100;
const MAX_PORTS: usize = 20_000;
/// The maximum number of zone hints, and of node hints, per endpoint.
const MAX_HINTS: usize = 8;
const HOST: &str = "kubernetes.io/hostname";

pub struct EndpointSliceRules;

impl Rules for EndpointSliceRules {
    type Object = EndpointSlice;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = columns::network::ENDPOINT_SLICE;

    fn default(slice: &mut EndpointSlice) {
        for port in slice.ports.iter_mut().flatten() {
            fill_value(&mut port.name, String::new());
            fill(&mut port.protocol, "TCP");
        }
    }

    fn prepare_create(slice: &mut EndpointSlice, _context: &Context<'_>) {
        drop_topology(slice, &EndpointSlice::default());
    }

    fn prepare_update(new: &mut EndpointSlice, old: &EndpointSlice) {
        if new.metadata.labels != old.metadata.labels {
            new.metadata.generation = Some(old.metadata.generation.unwrap_or(0) + 1);
        }
        if new.endpoints != old.endpoints {
            drop_topology(new, old);
        }
    }

    fn validate(slice: &EndpointSlice, errors: &mut Errors) {
        let kinds = ["FQDN", "IPv4", "IPv6"];
        required_one_of(errors, &Path::root("addressType"), Some(&slice.address_type), &kinds);
        let endpoints = slice.endpoints.as_deref().unwrap_or_default();
        let path = Path::root("endpoints");
        if endpoints.len() > MAX_ENDPOINTS {
            errors.too_many(&path, endpoints.len(), MAX_ENDPOINTS);
        }
        for (n, item) in endpoints.iter().enumerate() {
            endpoint(errors, &path.index(n), item, &slice.address_type);
        }
        let ports = slice.ports.as_deref().unwrap_or_default();
        let path = Path::root("ports");
        if ports.len() > MAX_PORTS {
            errors.too_many(&path, ports.len(), MAX_PORTS);
        }
        let mut seen = HashSet::new();
        for (n, item) in ports.iter().enumerate() {
            let is_name_unique = seen.insert(text(item.name.as_ref()));
            slice_port(errors, &path.index(n), item, is_name_unique);
        }
    }

    fn validate_update(new: &EndpointSlice, old: &EndpointSlice, errors: &mut Errors) {
        Self::validate(new, errors);
        immutable(errors, &Path::root("addressType"), &new.address_type, &old.address_type);
    }

    fn warnings(slice: &EndpointSlice, old: Option<&Self::Object>) -> Vec<String> {
        warnings::endpoint_slice(slice, old.is_none())
    }

    fn cells(slice: &EndpointSlice, now: Timestamp) -> Vec<Value> {
        columns::network::endpoint_slice(slice, now)
    }
}

/// `deprecatedTopology` belongs to an older API version. The node name is preserved for clients that write it back.
fn drop_topology(new: &mut EndpointSlice, old: &EndpointSlice) {
    let host = |endpoint: &Endpoint| endpoint.deprecated_topology.as_ref().and_then(|all| all.get(HOST)).cloned();
    let known: HashSet<String> = old.endpoints.iter().flatten().filter_map(host).collect();
    for endpoint in new.endpoints.iter_mut().flatten() {
        let is_node = |name: &String| known.contains(name) && names::dns1123_subdomain(name).is_empty();
        let node = host(endpoint).filter(is_node);
        endpoint.node_name = endpoint.node_name.take().or(node);
        endpoint.deprecated_topology = None;
    }
}

fn endpoint(errors: &mut Errors, path: &Path<'_>, endpoint: &Endpoint, kind: &str) {
    let list = &path.child("addresses");
    if endpoint.addresses.is_empty() {
        errors.required(list, "must contain at least 1 address");
    } else if endpoint.addresses.len() > MAX_ADDRESSES {
        errors.too_many(list, endpoint.addresses.len(), MAX_ADDRESSES);
    }
    for (n, address) in endpoint.addresses.iter().enumerate() {
        let messages = match kind {
            "IPv4" => names::ip(address),
            "IPv6" => addresses::canonical_address(address),
            "FQDN" => {
                domain_name(errors, &list.index(n), address);
                continue;
            }
            _ => continue,
        };
        if !messages.is_empty() {
            check(errors, &list.index(n), address, messages);
            continue;
        }
        if address.contains(':') != (kind == "IPv6") {
            errors.invalid(list, address, &format!("must be an {kind} address"));
        }
        non_special_ip(errors, &list.index(n), address);
    }
    if let Some(host) = &endpoint.hostname {
        check(errors, &path.child("hostname"), host, names::dns1123_label(host));
    }
    if let Some(node) = &endpoint.node_name {
        check(errors, &path.child("nodeName"), node, names::dns1123_subdomain(node));
    }
    if let Some(hints) = &endpoint.hints {
        let zones: Vec<&str> = hints.for_zones.iter().flatten().map(|zone| zone.name.as_str()).collect();
        let nodes: Vec<&str> = hints.for_nodes.iter().flatten().map(|node| node.name.as_str()).collect();
        self::hints(errors, &path.child("hints.forZones"), &zones, names::label_value);
        self::hints(errors, &path.child("hints.forNodes"), &nodes, names::dns1123_subdomain);
    }
}

/// `IsFullyQualifiedDomainName`.
fn domain_name(errors: &mut Errors, path: &Path<'_>, name: &str) {
    if name.is_empty() {
        return errors.required(path, "");
    }
    let name = name.strip_suffix('.').unwrap_or(name);
    let messages = names::dns1123_subdomain(name);
    if !messages.is_empty() {
        errors.invalid(path, name, &messages.join(","));
    } else if !name.contains('.') {
        errors.invalid(path, name, "should be a domain with at least two segments separated by dots");
    } else if let Some(label) = name.split('.').find(|label| !names::dns1123_label(label).is_empty()) {
        errors.invalid(path, label, &names::dns1123_label(label).join(","));
    }
}

/// Validates topology hints, which must be unique.
fn hints(errors: &mut Errors, path: &Path<'_>, names: &[&str], rule: fn(&str) -> names::Messages) {
    if names.len() > MAX_HINTS {
        return errors.too_many(path, names.len(), MAX_HINTS);
    }
    for (n, name) in names.iter().enumerate() {
        let path = path.index(n);
        if names[..n].contains(name) {
            errors.duplicate(&path.child("name"), *name);
        }
        check(errors, &path.child("name"), name, rule(name));
    }
}

fn slice_port(errors: &mut Errors, path: &Path<'_>, port: &SlicePort, is_name_unique: bool) {
    let name = text(port.name.as_ref());
    if !name.is_empty() {
        check(errors, &path.child("name"), name, names::dns1123_label(name));
    }
    if !is_name_unique {
        errors.duplicate(&path.child("name"), name);
    }
    required_one_of(errors, &path.child("protocol"), port.protocol.as_deref(), PROTOCOLS);
    for message in port.port.map(names::port_number).unwrap_or_default() {
        errors.invalid(&path.child("port"), port.port.unwrap_or(0), &message);
    }
    if let Some(protocol) = &port.app_protocol {
        check(errors, &path.child("appProtocol"), protocol, names::qualified_name(protocol));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::strategy::{Context, Part, Strategy, strategy_for};

    fn strategy() -> &'static dyn Strategy {
        strategy_for("discovery.k8s.io", "v1", "EndpointSlice").unwrap()
    }

    fn slice(kind: &str, endpoint: &Value) -> Value {
        json!({"metadata": {"name": "s", "namespace": "n"}, "addressType": kind, "endpoints": [endpoint]})
    }

    fn update(old: &Value, new: Value) -> Result<Value, String> {
        strategy().update(Part::Main, new, old, &Context::sample(Some("n"))).map_err(|status| status.to_string())
    }

    #[test]
    fn addresses_must_match_address_type() {
        let hints = |field: &str, names: &[&str]| {
            let names: Vec<Value> = names.iter().map(|name| json!({ "name": name })).collect();
            json!({"addresses": ["10.0.0.1"], "hints": {field: names}})
        };
        let at = |address: &str| json!({"addresses": [address]});
        for (kind, endpoint, why) in [
            ("IPv4", at("10.0.0.1"), ""),
            ("IPv6", at("2001:db8::1"), ""),
            ("FQDN", at("a.example."), ""),
            ("IPv4", hints("forZones", &["a", "b"]), ""),
            ("IPv4", at("012.034.056.078"), "endpoints[0].addresses[0]: Invalid value: \"012.034.056.078\""),
            (
                "IPv4",
                at("2001:db8::1"),
                "endpoints[0].addresses: Invalid value: \"2001:db8::1\": must be an IPv4 address",
            ),
            ("IPv6", at("2001:DB8::1"), "must be in canonical form (\"2001:db8::1\")"),
            ("IPv4", at("127.0.0.1"), "may not be in the loopback range"),
            ("FQDN", at("example"), "should be a domain with at least two segments separated by dots"),
            ("IPv4", hints("forZones", &["a", "a"]), "endpoints[0].hints.forZones[1].name: Duplicate value: \"a\""),
            ("IPv4", hints("forNodes", &["a b"]), "endpoints[0].hints.forNodes[0].name: Invalid value: \"a b\""),
            (
                "IPv4",
                hints("forNodes", &["a"; 9]),
                "endpoints[0].hints.forNodes: Too many: 9: must have at most 8 items",
            ),
        ] {
            let told = strategy().create(slice(kind, &endpoint), &Context::sample(Some("n"))).err();
            let told = told.map(|status| status.to_string()).unwrap_or_default();
            assert!(told.contains(why) && told.is_empty() == why.is_empty(), "{endpoint}: {told}");
        }
    }

    #[test]
    fn ratchets_invalid_address() {
        let mut old = slice("IPv6", &json!({"addresses": ["2001:DB8::1"]}));
        old["metadata"]["resourceVersion"] = json!("1");
        old["metadata"]["generation"] = json!(4);
        let mut new = old.clone();
        new["metadata"]["labels"] = json!({"a": "b"});
        assert_eq!(update(&old, new.clone()).unwrap()["metadata"]["generation"], 5);
        new["endpoints"][0]["addresses"][0] = json!("2001:DB8::2");
        assert!(update(&old, new).is_err());
    }

    #[test]
    fn moves_node_name_out_of_deprecated_topology() {
        let at = |address: &str, node: &str| json!({"addresses": [address], "deprecatedTopology": {"kubernetes.io/hostname": node}});
        let made = strategy().create(slice("IPv4", &at("10.0.0.1", "a")), &Context::sample(Some("n"))).unwrap();
        assert_eq!(made["endpoints"], json!([{"addresses": ["10.0.0.1"]}]));
        let mut old = slice("IPv4", &at("10.0.0.1", "a"));
        old["metadata"]["resourceVersion"] = json!("1");
        assert_eq!(update(&old, old.clone()).unwrap()["endpoints"], old["endpoints"]);
        let mut new = old.clone();
        new["endpoints"] = json!([at("10.0.0.2", "a"), at("10.0.0.3", "b")]);
        let wanted = json!([{"addresses": ["10.0.0.2"], "nodeName": "a"}, {"addresses": ["10.0.0.3"]}]);
        assert_eq!(update(&old, new).unwrap()["endpoints"], wanted);
    }
}
