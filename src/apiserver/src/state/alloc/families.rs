//! Determines a Service's IP families before addresses are allocated. `ipFamilyPolicy`, `ipFamilies` and `clusterIPs`
//! define them together. Clients may omit any of these, and old clients know only `clusterIP`. No I/O.
//!
//! The rules are upstream's. Most importantly, a Service changes between single-stack and dual-stack only on request.
//! Enabling dual-stack on a cluster changes no existing Service.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::ServiceSpec;
use objects::{
    field::{BadValue, Errors, Path},
    validation,
};

use super::service::{has_address, is_headless};

const SINGLE: &str = "SingleStack";
const PREFER: &str = "PreferDualStack";
const REQUIRE: &str = "RequireDualStack";
const V4: &str = "IPv4";
const V6: &str = "IPv6";

pub(super) fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { V4 } else { V6 }
}

fn other(family: &str) -> &'static str {
    if family == V4 { V6 } else { V4 }
}

fn list(list: Option<&[String]>) -> &[String] {
    list.unwrap_or_default()
}

fn first_ip(spec: &ServiceSpec) -> &str {
    spec.cluster_ip.as_deref().unwrap_or_default()
}

/// Synchronizes `clusterIP` and `clusterIPs` if the client set only one, and keeps the values that an update omits.
pub(super) fn sync_cluster_ips(spec: &mut ServiceSpec, before: Option<&ServiceSpec>) {
    match before.filter(|before| has_address(before)) {
        Some(before) => keep_addresses(spec, before),
        None if first_ip(spec).is_empty() => spec.cluster_ip = list(spec.cluster_ips.as_deref()).first().cloned(),
        None => {}
    }
    if list(spec.cluster_ips.as_deref()).is_empty() && !first_ip(spec).is_empty() {
        spec.cluster_ips = spec.cluster_ip.clone().map(|ip| vec![ip]);
    }
}

fn keep_addresses(spec: &mut ServiceSpec, before: &ServiceSpec) {
    if has_address(spec) {
        if first_ip(spec).is_empty() {
            spec.cluster_ip.clone_from(&before.cluster_ip);
        }
        if list(spec.cluster_ips.as_deref()).is_empty() {
            spec.cluster_ips.clone_from(&before.cluster_ips);
        }
    }
    // An older client changes only `clusterIP`.
    if first_ip(spec) != first_ip(before) && list(spec.cluster_ips.as_deref()) == list(before.cluster_ips.as_deref()) {
        spec.cluster_ips = None;
    }
}

/// Sets the policy and families of a Service that is not an ExternalName. `served` lists the cluster's families,
/// primary first. If errors are added, the Service must not be written.
pub(super) fn init_ip_families(
    spec: &mut ServiceSpec,
    before: Option<&ServiceSpec>,
    served: &[&str],
    errors: &mut Errors,
) {
    if before.is_some_and(|before| is_unchanged_prefer_dual_stack(spec, before)) {
        return;
    }
    let is_headless_without_selector =
        is_headless(spec) && spec.selector.as_ref().is_none_or(|selector| selector.is_empty());
    let policy = spec.ip_family_policy.clone().or_else(|| before?.ip_family_policy.clone());
    // The manually managed endpoints of such a Service may use both families.
    let policy = policy.unwrap_or_else(|| if is_headless_without_selector { REQUIRE } else { SINGLE }.to_owned());
    spec.ip_family_policy = Some(policy.clone());
    validation::service::addresses(errors, &Path::root("spec"), spec);
    if !errors.is_empty() {
        return;
    }
    if let Some(before) = before {
        release(spec, before, &policy, errors);
    }
    validate_policy(spec, &policy, errors);
    let mut families = inferred(spec, served, errors);
    if !errors.is_empty() {
        return;
    }
    if !is_headless_without_selector {
        check_served(&families, &policy, served, errors);
    }
    if families.is_empty() {
        families.extend(served.first().map(|family| (*family).to_owned()));
    }
    if let [only] = families.as_slice()
        && policy != SINGLE
        && (is_headless_without_selector || served.len() > 1)
    {
        let second = other(only).to_owned();
        families.push(second);
    }
    spec.ip_families = Some(families);
}

/// Whether an update leaves a PreferDualStack Service unchanged. It then keeps the families that it got at creation.
fn is_unchanged_prefer_dual_stack(spec: &ServiceSpec, before: &ServiceSpec) -> bool {
    let prefers = |policy: Option<&String>| policy.is_some_and(|policy| policy == PREFER);
    has_address(spec)
        && spec.type_ == before.type_
        && prefers(spec.ip_family_policy.as_ref())
        && before.ip_family_policy.as_ref().is_none_or(|policy| policy == PREFER)
        && list(spec.cluster_ips.as_deref()) == list(before.cluster_ips.as_deref())
        && list(spec.ip_families.as_deref()) == list(before.ip_families.as_deref())
}

/// A downgrade to single-stack requires the policy to change. Fields that the client left unchanged follow it.
fn release(spec: &mut ServiceSpec, before: &ServiceSpec, policy: &str, errors: &mut Errors) {
    let path = Path::root("spec");
    let pairs = [
        (&mut spec.cluster_ips, &before.cluster_ips, "must be 'SingleStack' to release the secondary cluster IP"),
        (&mut spec.ip_families, &before.ip_families, "must be 'SingleStack' to release the secondary IP family"),
    ];
    for (now, before, detail) in pairs {
        let (Some(now), before) = (now, list(before.as_deref())) else { continue };
        if policy == SINGLE {
            if now.as_slice() == before {
                now.truncate(1);
            }
        } else if !now.is_empty() && now.len() < before.len() {
            errors.invalid(&path.child("ipFamilyPolicy"), policy, detail);
        }
    }
}

fn validate_policy(spec: &ServiceSpec, policy: &str, errors: &mut Errors) {
    let path = Path::root("spec");
    for (values, what) in [(&spec.cluster_ips, "cluster IPs"), (&spec.ip_families, "IP families")] {
        if policy == SINGLE && list(values.as_deref()).len() == 2 {
            let detail = format!("must be 'RequireDualStack' or 'PreferDualStack' when multiple {what} are specified");
            errors.invalid(&path.child("ipFamilyPolicy"), policy, &detail);
        }
    }
}

/// The requested families, plus those of the requested addresses.
fn inferred(spec: &ServiceSpec, served: &[&str], errors: &mut Errors) -> Vec<String> {
    let mut families = list(spec.ip_families.as_deref()).to_vec();
    let ips = list(spec.cluster_ips.as_deref());
    for (index, ip) in ips.iter().enumerate().skip(families.len()) {
        let Ok(family) = ip.parse().map(family) else { break };
        if served.contains(&family) {
            families.push(family.to_owned());
        } else {
            let detail = format!("{family} is not configured on this cluster");
            let path = Path::root("spec");
            errors.invalid(&path.child("clusterIPs").index(index), BadValue::json(&ips), &detail);
        }
    }
    families
}

fn check_served(families: &[String], policy: &str, served: &[&str], errors: &mut Errors) {
    let path = Path::root("spec");
    if policy == REQUIRE && served.len() < 2 {
        let detail = "this cluster is not configured for dual-stack services";
        errors.invalid(&path.child("ipFamilyPolicy"), policy, detail);
    }
    for (index, family) in families.iter().enumerate().filter(|(_, family)| !served.contains(&family.as_str())) {
        errors.invalid(&path.child("ipFamilies").index(index), family, "not configured on this cluster");
    }
}

/// Table tests of IP family defaulting: the cluster's families, the client's input and the result.
#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const FOUR: &[&str] = &[V4];
    const BOTH: &[&str] = &[V4, V6];
    const SIX_FIRST: &[&str] = &[V6, V4];

    fn spec(value: Value) -> ServiceSpec {
        let mut spec: ServiceSpec = serde_json::from_value(value).unwrap();
        spec.type_.get_or_insert_with(|| "ClusterIP".to_owned());
        spec
    }

    /// The resulting policy, families and addresses, or the errors.
    fn initialized(served: &[&str], before: Option<&ServiceSpec>, now: Value) -> String {
        let (mut spec, mut errors) = (spec(now), Errors::default());
        sync_cluster_ips(&mut spec, before);
        init_ip_families(&mut spec, before, served, &mut errors);
        if !errors.is_empty() {
            return errors.as_slice().iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        }
        let all = [spec.ip_families, spec.cluster_ips].into_iter().flatten().flatten();
        spec.ip_family_policy.into_iter().chain(all).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn new_service_gets_the_requested_families() {
        for (served, asked, outcome) in [
            (FOUR, json!({}), "SingleStack IPv4"),
            (SIX_FIRST, json!({}), "SingleStack IPv6"),
            (FOUR, json!({"ipFamilyPolicy": PREFER}), "PreferDualStack IPv4"),
            (BOTH, json!({"ipFamilyPolicy": PREFER}), "PreferDualStack IPv4 IPv6"),
            (SIX_FIRST, json!({"ipFamilyPolicy": REQUIRE}), "RequireDualStack IPv6 IPv4"),
            (BOTH, json!({"ipFamilies": [V6]}), "SingleStack IPv6"),
            (BOTH, json!({"ipFamilies": [V6], "ipFamilyPolicy": PREFER}), "PreferDualStack IPv6 IPv4"),
            (BOTH, json!({"clusterIP": "fd43::9"}), "SingleStack IPv6 fd43::9"),
            (BOTH, json!({"clusterIPs": ["fd43::9"], "ipFamilyPolicy": REQUIRE}), "RequireDualStack IPv6 IPv4 fd43::9"),
        ] {
            assert_eq!(initialized(served, None, asked.clone()), outcome, "{served:?} {asked}");
        }
    }

    #[test]
    fn rejects_unavailable_families() {
        for (served, asked, why) in [
            (FOUR, json!({"ipFamilyPolicy": REQUIRE}), "this cluster is not configured for dual-stack services"),
            (
                FOUR,
                json!({"ipFamilies": [V6]}),
                "spec.ipFamilies[0]: Invalid value: \"IPv6\": not configured on this cluster",
            ),
            (FOUR, json!({"clusterIP": "fd43::9"}), "IPv6 is not configured on this cluster"),
            (BOTH, json!({"ipFamilies": [V4, V6]}), "when multiple IP families are specified"),
            (BOTH, json!({"clusterIPs": ["10.43.0.9", "fd43::9"]}), "when multiple cluster IPs are specified"),
            (BOTH, json!({"ipFamilies": [V4], "clusterIP": "fd43::9"}), "expected an IPv4 value"),
            (BOTH, json!({"ipFamilyPolicy": "Both"}), "Unsupported value: \"Both\""),
        ] {
            let outcome = initialized(served, None, asked.clone());
            assert!(outcome.contains(why), "{asked}: {outcome}");
        }
    }

    #[test]
    fn headless_service_without_selector_allows_both_families() {
        let selector = json!({"app": "db"});
        for (served, asked, outcome) in [
            (FOUR, json!({"clusterIP": "None"}), "RequireDualStack IPv4 IPv6 None"),
            (FOUR, json!({"clusterIP": "None", "ipFamilyPolicy": SINGLE}), "SingleStack IPv4 None"),
            (FOUR, json!({"clusterIP": "None", "selector": selector}), "SingleStack IPv4 None"),
            (
                BOTH,
                json!({"clusterIP": "None", "selector": selector, "ipFamilyPolicy": PREFER}),
                "PreferDualStack IPv4 IPv6 None",
            ),
        ] {
            assert_eq!(initialized(served, None, asked.clone()), outcome, "{served:?} {asked}");
        }
    }

    #[test]
    fn only_the_policy_changes_a_services_families() {
        let one = spec(
            json!({"clusterIP": "10.43.0.9", "clusterIPs": ["10.43.0.9"], "ipFamilies": [V4], "ipFamilyPolicy": SINGLE}),
        );
        let two =
            spec(json!({"clusterIP": "10.43.0.9", "clusterIPs": ["10.43.0.9", "fd43::9"], "ipFamilies": [V4, V6],
        "ipFamilyPolicy": REQUIRE}));
        for (before, now, outcome) in [
            (&one, json!({}), "SingleStack IPv4 10.43.0.9"),
            (&one, json!({"ipFamilyPolicy": REQUIRE}), "RequireDualStack IPv4 IPv6 10.43.0.9"),
            (&two, json!({}), "RequireDualStack IPv4 IPv6 10.43.0.9 fd43::9"),
            (&two, json!({"ipFamilyPolicy": SINGLE}), "SingleStack IPv4 10.43.0.9"),
            (&two, json!({"ipFamilyPolicy": SINGLE, "ipFamilies": [V4, V6]}), "SingleStack IPv4 10.43.0.9"),
        ] {
            assert_eq!(initialized(BOTH, Some(before), now.clone()), outcome, "{now}");
        }
        let less = json!({"clusterIP": "10.43.0.9", "clusterIPs": ["10.43.0.9"]});
        assert!(
            initialized(BOTH, Some(&two), less).contains("must be 'SingleStack' to release the secondary cluster IP")
        );
    }

    #[test]
    fn prefer_dual_stack_keeps_its_family_until_changed() {
        let same = json!({"clusterIP": "10.43.0.9", "clusterIPs": ["10.43.0.9"], "ipFamilies": [V4], "ipFamilyPolicy": PREFER});
        let before = spec(same.clone());
        assert_eq!(initialized(BOTH, Some(&before), same.clone()), "PreferDualStack IPv4 10.43.0.9");
        let mut asking = same;
        asking["ipFamilies"] = json!([V4, V6]);
        assert_eq!(initialized(BOTH, Some(&before), asking), "PreferDualStack IPv4 IPv6 10.43.0.9");
    }
}
