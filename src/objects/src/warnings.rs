//! Upstream's API warnings for accepted objects: ignored, shadowed and deprecated fields. `Rules::warnings` selects
//! them per kind.

mod addresses;
mod nodes;
mod overlapping_paths;
mod pod;

use k8s_openapi::api::batch::v1::JobSpec;
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimSpec, ResourceQuota, Service, ServiceSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub(crate) use self::addresses::{endpoint_slice, endpoints, network_policy};
pub(crate) use self::nodes::{node, runtime_class, storage_capacity, storage_class, volume};
pub(crate) use self::pod::{pod, template};
use crate::field::Path;
use crate::names;
use crate::quantity::Quantity;
use crate::validation::text;

/// Limit per object, which may repeat a problem thousands of times.
pub(crate) const MAX_WARNINGS: usize = 32;

#[derive(Default)]
struct WarningList(Vec<String>);

impl WarningList {
    fn is_full(&self) -> bool {
        self.0.len() >= MAX_WARNINGS
    }

    fn push(&mut self, text: String) {
        self.extend([text]);
    }

    fn extend(&mut self, texts: impl IntoIterator<Item = String>) {
        let remaining = MAX_WARNINGS.saturating_sub(self.0.len());
        self.0.extend(texts.into_iter().take(remaining));
    }
}

/// Warns about a name that becomes part of host names. `uses` says which.
pub(crate) fn host_name(meta: &ObjectMeta, uses: &str) -> Option<String> {
    let faults = names::dns1123_label(text(meta.name.as_ref()));
    let faults = (!faults.is_empty()).then(|| faults.join(" "))?;
    Some(format!(
        "metadata.name: this is used in {uses}, which can result in surprising behavior; a DNS label is recommended: [{faults}]"
    ))
}

/// For pods that a controller creates from a template.
pub(crate) const PODS_OF_OTHERS: &str = "Pod names and hostnames";

fn is_annotated(meta: &ObjectMeta, name: &str) -> bool {
    meta.annotations.as_ref().is_some_and(|all| all.contains_key(name))
}

pub(crate) fn service(service: &Service) -> Vec<String> {
    const HINTS: &str = "service.kubernetes.io/topology-aware-hints";
    let mut warnings = WarningList::default();
    if is_annotated(&service.metadata, HINTS) {
        warnings
            .push(format!("annotation {HINTS} is deprecated, please use service.kubernetes.io/topology-mode instead"));
    }
    let Some(spec) = &service.spec else { return warnings.0 };
    let kind = text(spec.type_.as_ref());
    let has_addresses = spec.external_ips.as_ref().is_some_and(|ips| !ips.is_empty());
    let is_headless = kind == "ClusterIP" && text(spec.cluster_ip.as_ref()) == "None";
    let facts = [
        (
            is_headless && !text(spec.load_balancer_ip.as_ref()).is_empty(),
            "spec.loadBalancerIP is ignored for headless services",
        ),
        (is_headless && has_addresses, "spec.externalIPs is ignored for headless services"),
        (
            is_headless && text(spec.session_affinity.as_ref()) != "None",
            "spec.SessionAffinity is ignored for headless services",
        ),
        (
            has_addresses && !is_headless && kind != "ExternalName",
            "spec.externalIPs is deprecated and may no longer be implemented in some clusters",
        ),
        (has_addresses && kind == "ExternalName", "spec.externalIPs is ignored when spec.type is \"ExternalName\""),
        (
            kind != "ExternalName" && !text(spec.external_name.as_ref()).is_empty(),
            "spec.externalName is ignored when spec.type is not \"ExternalName\"",
        ),
        (
            spec.traffic_distribution.as_deref() == Some("PreferClose"),
            "spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\"",
        ),
    ];
    warnings.extend(facts.into_iter().filter(|(is_so, _)| *is_so).map(|(_, text)| text.to_owned()));
    warnings.extend(addresses(spec));
    warnings.0
}

/// Warns about non-canonical IPv6 addresses.
fn addresses(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    let lists = [("clusterIPs", &spec.cluster_ips), ("externalIPs", &spec.external_ips)];
    let balancer = spec.load_balancer_ip.iter().filter_map(|ip| addresses::canonical("spec.loadBalancerIP", ip));
    let ranges = spec.load_balancer_source_ranges.iter().flatten().enumerate();
    let ranges =
        ranges.filter_map(|(n, range)| addresses::canonical(format_args!("spec.loadBalancerSourceRanges[{n}]"), range));
    let all = lists.into_iter().flat_map(|(field, list)| list.iter().flatten().enumerate().map(move |at| (field, at)));
    let all = all.filter_map(|(field, (n, ip))| addresses::canonical(format_args!("spec.{field}[{n}]"), ip));
    all.chain(balancer).chain(ranges)
}

pub(crate) fn claim(claim: &PersistentVolumeClaim) -> Vec<String> {
    const CLASS: &str = "volume.beta.kubernetes.io/storage-class";
    let mut warnings = WarningList::default();
    if is_annotated(&claim.metadata, CLASS) {
        let instead = "deprecated since v1.8; use \"storageClassName\" attribute instead";
        warnings.push(format!("metadata.annotations[{CLASS}]: {instead}"));
    }
    if let Some(spec) = &claim.spec {
        claim_spec(&mut warnings, &Path::root("spec"), spec);
    }
    warnings.0
}

/// Warnings for a StatefulSet's volume claim templates.
pub(crate) fn claim_templates(claims: &[PersistentVolumeClaim]) -> Vec<String> {
    let (mut warnings, path) = (WarningList::default(), Path::root("spec.volumeClaimTemplates"));
    for (n, claim) in claims.iter().enumerate() {
        claim.spec.iter().for_each(|spec| claim_spec(&mut warnings, &path.index(n), spec));
    }
    warnings.0
}

fn claim_spec(warnings: &mut WarningList, path: &Path<'_>, spec: &PersistentVolumeClaimSpec) {
    let Some(resources) = &spec.resources else { return };
    for (field, list) in [("resources.requests", &resources.requests), ("resources.limits", &resources.limits)] {
        let size = list.as_ref().and_then(|list| list.get("storage")).map(Quantity::of);
        whole_bytes(warnings, &path.child(field).key("storage"), size);
    }
}

pub(crate) fn job(path: &Path<'_>, spec: &JobSpec) -> Vec<String> {
    const COMPLETIONS: i32 = 100_000;
    const PARALLELISM: i32 = 10_000;
    let is_indexed = spec.completion_mode.as_deref() == Some("Indexed");
    let is_large = spec.completions.unwrap_or(0) > COMPLETIONS && spec.parallelism.unwrap_or(0) > PARALLELISM;
    let why = "In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, Kubernetes \
               might not be able to track completedIndexes when a big number of indexes fail";
    let warnings = (is_indexed && is_large).then(|| format!("{path}: {why}"));
    warnings.into_iter().chain(template(&path.child("template"), &spec.template)).collect()
}

/// Warns about a quota whose requests exceed its limits.
pub(crate) fn quota(quota: &ResourceQuota) -> Vec<String> {
    let Some(hard) = quota.spec.as_ref().and_then(|spec| spec.hard.as_ref()) else { return Vec::new() };
    let amount = |name: &str| hard.get(name).map(Quantity::of);
    let warnings = |name: &&str| {
        let (least, most) = (format!("requests.{name}"), format!("limits.{name}"));
        // For these two, the bare resource name means requests.
        let bare =
            || amount(name).filter(|_| ["cpu", "memory"].contains(name)).map(|amount| ((*name).to_owned(), amount));
        let (least, requested) = amount(&least).map(|amount| (least, amount)).or_else(bare)?;
        let limit = amount(&most).filter(|limit| requested > *limit)?;
        Some(format!("ResourceQuota {least} ({requested}) should be less than {most} ({limit})"))
    };
    ["cpu", "memory", "storage", "ephemeral-storage"].iter().filter_map(warnings).collect()
}

/// Warns about fractional bytes: `100m` is a tenth of a byte, not 100 megabytes.
fn whole_bytes(warnings: &mut WarningList, path: &Path<'_>, size: Option<Quantity>) {
    if let Some(size) = size.filter(|size| !size.is_integer()) {
        warnings.push(format!("{path}: fractional byte value \"{size}\" is invalid, must be an integer"));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn warns_about_ignored_service_fields() {
        let warnings = |spec: Value| {
            service(&serde_json::from_value(json!({"metadata": {"name": "s"}, "spec": spec})).unwrap()).join("; ")
        };
        assert_eq!(warnings(json!({"type": "ClusterIP", "clusterIP": "10.43.0.9", "sessionAffinity": "ClientIP"})), "");
        let headless = json!({"type": "ClusterIP", "clusterIP": "None", "sessionAffinity": "ClientIP"});
        assert_eq!(warnings(headless), "spec.SessionAffinity is ignored for headless services");
        assert_eq!(
            warnings(json!({"type": "NodePort", "externalName": "a.b", "clusterIPs": ["fd00:0::1"]})),
            "spec.externalName is ignored when spec.type is not \"ExternalName\"; spec.clusterIPs[0]: IPv6 address \"fd00:0::1\" \
             should be in RFC 5952 canonical format (\"fd00::1\")"
        );
    }

    #[test]
    fn warns_about_too_many_job_indexes() {
        let warnings = |completions: i32| {
            let spec =
                json!({"completionMode": "Indexed", "completions": completions, "parallelism": 20_000, "template": {}});
            job(&Path::root("spec"), &serde_json::from_value(spec).unwrap())
        };
        assert!(warnings(100_000).is_empty());
        assert!(warnings(100_001)[0].starts_with("spec: In Indexed Jobs"));
    }

    #[test]
    fn warns_when_quota_requests_exceed_limits() {
        let warnings = |hard: Value| {
            quota(&serde_json::from_value(json!({"metadata": {"name": "q"}, "spec": {"hard": hard}})).unwrap())
        };
        assert!(warnings(json!({"requests.cpu": "1", "limits.cpu": "1000m", "memory": "2Gi"})).is_empty());
        assert_eq!(
            warnings(json!({"memory": "2Gi", "limits.memory": "1Gi", "storage": "2", "limits.storage": "1"})),
            ["ResourceQuota memory (2Gi) should be less than limits.memory (1Gi)"]
        );
    }

    #[test]
    fn warns_about_fractional_bytes() {
        let warnings = |size: &str| {
            let spec = json!({"resources": {"requests": {"storage": size}}});
            claim(&serde_json::from_value(json!({"metadata": {"name": "c"}, "spec": spec})).unwrap())
        };
        assert!(warnings("1Gi").is_empty());
        let why = "fractional byte value \"100m\" is invalid, must be an integer";
        assert_eq!(warnings("100m"), [format!("spec.resources.requests[storage]: {why}")]);
    }
}
