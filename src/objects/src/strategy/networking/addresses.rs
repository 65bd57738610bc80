//! Service CIDRs and IP addresses.

use std::net::IpAddr;

use ipnet::IpNet;
use jiff::Timestamp;
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use serde_json::Value;

use crate::columns::{self, Column};
use crate::field::{Errors, Path};
use crate::names::{self, Messages, NameRule};
use crate::strategy::typed::{Rules, StatusPolicy};
use crate::validation::{IMMUTABLE, check, immutable, shown, text};

/// Names of IP addresses are the addresses themselves, in canonical form.
fn ip_name(name: &str, _prefix: bool) -> Messages {
    canonical_address(name)
}

/// Requires the canonical form of an IP address.
pub(crate) fn canonical_address(ip: &str) -> Messages {
    let wanted = ip.parse::<IpAddr>().map(|ip| ip.to_string());
    match (names::ip(ip), wanted) {
        (messages, Ok(wanted)) if messages.is_empty() && wanted != ip => {
            vec![format!("must be in canonical form ({wanted:?})")]
        }
        (messages, _) => messages,
    }
}

fn cidrs(errors: &mut Errors, cidrs: &[String]) {
    let path = Path::root("spec");
    let path = path.child("cidrs");
    match cidrs {
        [] => return errors.required(&path, "at least one CIDR required"),
        [_, _, _, ..] => return errors.invalid(&path, shown(&cidrs), "may only hold up to 2 values"),
        [one, other] if one.contains(':') == other.contains(':') => {
            let detail = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
            errors.invalid(&path, shown(&cidrs), detail);
        }
        _ => {}
    }
    for (n, cidr) in cidrs.iter().enumerate() {
        check(errors, &path.index(n), cidr, canonical(cidr));
    }
}

/// Requires the canonical form of a CIDR.
fn canonical(cidr: &str) -> Messages {
    let wanted = cidr.parse::<IpNet>().map(|range| range.to_string());
    match (names::cidr(cidr), wanted) {
        (messages, Ok(wanted)) if messages.is_empty() && wanted != cidr => {
            vec![format!("must be in canonical form ({wanted:?})")]
        }
        (messages, _) => messages,
    }
}

/// CIDRs are immutable, except that one of the other IP family may be added.
fn validate_cidrs_update(errors: &mut Errors, new: &[String], old: &[String]) {
    let path = Path::root("spec");
    let path = path.child("cidrs");
    if new.len() != old.len() && (old.len(), new.len()) != (1, 2) {
        return errors.invalid(&path, shown(&new), IMMUTABLE);
    }
    for (n, (new, _)) in new.iter().zip(old).enumerate().filter(|(_, (new, old))| new != old) {
        errors.invalid(&path.index(n), new, IMMUTABLE);
    }
    if new.len() > old.len() {
        cidrs(errors, new);
    }
}

pub struct ServiceCidrRules;

impl Rules for ServiceCidrRules {
    type Object = ServiceCIDR;
    const STATUS: StatusPolicy = StatusPolicy::Apart;
    const COLUMNS: &'static [Column] = columns::network::SERVICE_CIDR;

    fn validate(range: &ServiceCIDR, errors: &mut Errors) {
        let list = range.spec.as_ref().and_then(|spec| spec.cidrs.as_deref());
        cidrs(errors, list.unwrap_or_default());
    }

    fn validate_update(new: &ServiceCIDR, old: &ServiceCIDR, errors: &mut Errors) {
        let [new, old] = [new, old].map(|range| range.spec.as_ref().and_then(|spec| spec.cidrs.as_deref()));
        validate_cidrs_update(errors, new.unwrap_or_default(), old.unwrap_or_default());
    }

    fn cells(range: &ServiceCIDR, now: Timestamp) -> Vec<Value> {
        let list = range.spec.as_ref().and_then(|spec| spec.cidrs.as_ref());
        columns::network::service_cidr(&range.metadata, list, now)
    }
}

pub struct IpAddressRules;

impl Rules for IpAddressRules {
    type Object = IPAddress;
    const NAMES: NameRule = ip_name;
    const COLUMNS: &'static [Column] = columns::network::IP_ADDRESS;

    fn validate(address: &IPAddress, errors: &mut Errors) {
        let path = Path::root("spec");
        let path = path.child("parentRef");
        let parent = &address.spec.parent_ref;
        let group = text(parent.group.as_ref());
        if !group.is_empty() {
            check(errors, &path.child("group"), group, names::dns1123_subdomain(group));
        }
        for (field, value) in [("resource", &parent.resource), ("name", &parent.name)] {
            match value.as_str() {
                "" => errors.required(&path.child(field), ""),
                value => check(errors, &path.child(field), value, names::path_segment(value, false)),
            }
        }
        let namespace = text(parent.namespace.as_ref());
        check(errors, &path.child("namespace"), namespace, names::path_segment(namespace, false));
    }

    fn validate_update(new: &IPAddress, old: &IPAddress, errors: &mut Errors) {
        let path = Path::root("spec");
        immutable(errors, &path.child("parentRef"), &new.spec.parent_ref, &old.spec.parent_ref);
    }

    fn cells(address: &IPAddress, _now: Timestamp) -> Vec<Value> {
        let parent = &address.spec.parent_ref;
        let [group, namespace] = [&parent.group, &parent.namespace].map(|text| text.as_deref().unwrap_or_default());
        let parent = Some([group, &parent.resource, namespace, &parent.name]);
        columns::network::ip_address(&address.metadata, parent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(judge: impl Fn(&mut Errors)) -> Vec<String> {
        let mut errors = Errors::default();
        judge(&mut errors);
        errors.as_slice().iter().map(ToString::to_string).collect()
    }

    fn list(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    #[test]
    fn requires_one_canonical_cidr_per_family() {
        let of = |texts: &[&str]| faults(|errors| cidrs(errors, &list(texts)));
        assert!(of(&["10.99.0.0/16"]).is_empty() && of(&["10.99.0.0/16", "2001:db8::/112"]).is_empty());
        assert_eq!(
            of(&["10.99.0.7/16"]),
            ["spec.cidrs[0]: Invalid value: \"10.99.0.7/16\": must not have bits set beyond the prefix length"]
        );
        assert_eq!(
            of(&["2001:DB8::/64"]),
            ["spec.cidrs[0]: Invalid value: \"2001:DB8::/64\": must be in canonical form (\"2001:db8::/64\")"]
        );
        assert_eq!(of(&["here"]).len(), 1);
        assert_eq!(of(&["10.99.0.0/16", "10.98.0.0/16"]).len(), 1);
        assert_eq!(of(&[]), ["spec.cidrs: Required value: at least one CIDR required"]);
    }

    #[test]
    fn ip_address_needs_canonical_name_and_parent() {
        for (name, why) in [
            ("192.168.1.1", ""),
            ("2001:4860:4860::8888", ""),
            ("2001:4860:4860:0::8888", "must be in canonical form (\"2001:4860:4860::8888\")"),
            ("::ffff:1.2.3.4", "must not be an IPv4-mapped IPv6 address"),
            ("test", "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)"),
        ] {
            assert_eq!(ip_name(name, false).concat(), why, "{name}");
        }
        let of = |parent: Value| {
            let address = serde_json::json!({"metadata": {}, "spec": {"parentRef": parent}});
            let address: IPAddress = serde_json::from_value(address).unwrap();
            faults(|errors| IpAddressRules::validate(&address, errors)).len()
        };
        let good = serde_json::json!({"group": "example.com", "resource": "services", "name": "a", "namespace": "b"});
        assert_eq!(of(good), 0);
        let wrong = serde_json::json!({"group": "not a group", "resource": "a/b", "name": "a/b", "namespace": "a/b"});
        assert_eq!(of(wrong), 4);
    }

    #[test]
    fn cidrs_are_immutable_except_for_adding_a_family() {
        let of = |new: &[&str], old: &[&str]| faults(|errors| validate_cidrs_update(errors, &list(new), &list(old)));
        let both = ["10.99.0.0/16", "2001:db8::/112"];
        assert!(of(&both, &both[..1]).is_empty() && of(&both, &both).is_empty());
        assert_eq!(of(&["10.98.0.0/16"], &both[..1]).len(), 1);
        assert_eq!(of(&both[..1], &both).len(), 1);
    }
}
