//! Warnings about pods and pod templates.

use std::collections::{BTreeMap, HashMap, HashSet};

use k8s_openapi::api::core::v1::{
    Container, ContainerPort, LocalObjectReference, NodeSelectorTerm, Pod, PodAffinityTerm, PodSpec, PodTemplateSpec,
    Volume,
};

use super::addresses::canonical;
use super::{MAX_WARNINGS, WarningList, claim_spec, host_name, overlapping_paths, whole_bytes};
use crate::field::Path;
use crate::quantity::Quantity;
use crate::validation::text;
use crate::{app_armor, names};

type Annotations = BTreeMap<String, String>;

/// Deprecated node labels.
const NODE_LABELS: &[(&str, &str)] = &[
    ("beta.kubernetes.io/arch", "deprecated since v1.14; use \"kubernetes.io/arch\" instead"),
    ("beta.kubernetes.io/os", "deprecated since v1.14; use \"kubernetes.io/os\" instead"),
    (
        "failure-domain.beta.kubernetes.io/region",
        "deprecated since v1.17; use \"topology.kubernetes.io/region\" instead",
    ),
    ("failure-domain.beta.kubernetes.io/zone", "deprecated since v1.17; use \"topology.kubernetes.io/zone\" instead"),
    ("beta.kubernetes.io/instance-type", "deprecated since v1.17; use \"node.kubernetes.io/instance-type\" instead"),
    ("app.kubernetes.io/created-by", "deprecated since v1.9"),
    ("scheduler.alpha.kubernetes.io/preferAvoidPods", "deprecated since v1.22; use Taints and Tolerations instead"),
    ("node-role.kubernetes.io/master", "use \"node-role.kubernetes.io/control-plane\" instead"),
];

/// Annotations that do nothing any more.
const ANNOTATIONS: &[(&str, &str)] = &[
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        "non-functional in v1.16+; use the \"priorityClassName\" field instead",
    ),
    ("security.alpha.kubernetes.io/sysctls", "non-functional in v1.11+; use the \"sysctls\" field instead"),
    ("security.alpha.kubernetes.io/unsafe-sysctls", "non-functional in v1.11+; use the \"sysctls\" field instead"),
];
const SECCOMP: &str = "non-functional in v1.27+; use the \"seccompProfile\" field instead";
const NO_POD: &str = "a null labelSelector results in matching no pod";

/// Warnings for a pod that is created directly.
pub(crate) fn pod(pod: &Pod) -> Vec<String> {
    let mut warnings = WarningList::default();
    warnings.extend(host_name(&pod.metadata, "the Pod's hostname"));
    if let Some(spec) = &pod.spec {
        specification(&mut warnings, &Path::root(""), spec, pod.metadata.annotations.as_ref());
    }
    warnings.0
}

pub(crate) fn template(path: &Path<'_>, template: &PodTemplateSpec) -> Vec<String> {
    let mut warnings = WarningList::default();
    let annotations = template.metadata.as_ref().and_then(|meta| meta.annotations.as_ref());
    if let Some(spec) = &template.spec {
        specification(&mut warnings, path, spec, annotations);
        warnings.extend(annotations.into_iter().flat_map(|all| app_armor::deprecation_warnings(path, spec, all)));
    }
    warnings.0
}

fn specification(warnings: &mut WarningList, root: &Path<'_>, spec: &PodSpec, annotations: Option<&Annotations>) {
    let path = &root.child("spec");
    nodes(warnings, path, spec);
    let metadata = root.child("metadata.annotations");
    let noted = |name: &str| annotations.is_some_and(|all| all.contains_key(name));
    for (name, why) in ANNOTATIONS.iter().filter(|(name, _)| noted(name)) {
        warnings.push(format!("{}: {why}", metadata.key(name)));
    }
    let volumes = path.child("volumes");
    for (n, one) in spec.volumes.iter().flatten().enumerate() {
        volume(warnings, &volumes.index(n), one);
    }
    spec.volumes.iter().flatten().for_each(|one| overlapping_paths::overlaps(warnings, one));
    repeated(warnings, path, spec);
    for name in ["memory", "ephemeral-storage"] {
        let size = spec.overhead.as_ref().and_then(|list| list.get(name)).map(Quantity::of);
        whole_bytes(warnings, &path.child("overhead").key(name), size);
    }
    let profile = spec.security_context.as_ref().and_then(|context| context.seccomp_profile.as_ref());
    if profile.is_none() && noted("seccomp.security.alpha.kubernetes.io/pod") {
        warnings.push(format!("{}: {SECCOMP}", metadata.key("seccomp.security.alpha.kubernetes.io/pod")));
    }
    for (list, n, one) in containers(spec) {
        let list = path.child(list);
        container(warnings, &list.index(n), one);
        let profile = one.security_context.as_ref().and_then(|context| context.seccomp_profile.as_ref());
        if annotations.is_some() && profile.is_none() {
            let own = format!("container.seccomp.security.alpha.kubernetes.io/{}", one.name);
            warnings.extend(noted(&own).then(|| format!("{}: {SECCOMP}", metadata.key(&own))));
        }
    }
    ports(warnings, path, spec);
    if spec.termination_grace_period_seconds.is_some_and(|seconds| seconds < 0) {
        let path = path.child("terminationGracePeriodSeconds");
        warnings.push(format!("{path}: must be >= 0; negative values are invalid and will be treated as 1"));
    }
    pod_affinity(warnings, path, spec);
    let servers = spec.dns_config.iter().flat_map(|config| config.nameservers.iter().flatten()).enumerate();
    warnings.extend(servers.filter_map(|(n, ip)| canonical(path.child("dnsConfig.nameservers").index(n), ip)));
    let aliases = spec.host_aliases.iter().flatten().enumerate();
    warnings
        .extend(aliases.filter_map(|(n, alias)| canonical(path.child("hostAliases").index(n).child("ip"), &alias.ip)));
}

/// The containers with their paths, in upstream's order.
fn containers(spec: &PodSpec) -> impl Iterator<Item = (&'static str, usize, &Container)> {
    let first = spec.init_containers.iter().flatten().enumerate().map(|(n, one)| ("initContainers", n, one));
    first.chain(spec.containers.iter().enumerate().map(|(n, one)| ("containers", n, one)))
}

pub(super) fn renamed(label: &str) -> Option<&'static str> {
    NODE_LABELS.iter().find(|(known, _)| *known == label).map(|(_, why)| *why)
}

fn nodes(warnings: &mut WarningList, path: &Path<'_>, spec: &PodSpec) {
    let selector = path.child("nodeSelector");
    for key in spec.node_selector.iter().flat_map(BTreeMap::keys) {
        warnings.extend(renamed(key).map(|why| format!("{}: {why}", selector.key(key))));
    }
    if let Some(affinity) = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref()) {
        let path = path.child("affinity.nodeAffinity");
        let required = path.child("requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms");
        let terms = affinity.required_during_scheduling_ignored_during_execution.iter();
        for (n, one) in terms.flat_map(|selector| &selector.node_selector_terms).enumerate() {
            term(warnings, &required.index(n), one);
        }
        let preferred = path.child("preferredDuringSchedulingIgnoredDuringExecution");
        for (n, one) in affinity.preferred_during_scheduling_ignored_during_execution.iter().flatten().enumerate() {
            let path = preferred.index(n);
            let path = path.child("preference");
            term(warnings, &path, &one.preference);
            values(warnings, &path, &one.preference);
        }
    }
    let spread = path.child("topologySpreadConstraints");
    for (n, constraint) in spec.topology_spread_constraints.iter().flatten().enumerate() {
        let (path, key) = (spread.index(n), &constraint.topology_key);
        warnings.extend(renamed(key).map(|why| format!("{}: {key} is {why}", path.child("topologyKey"))));
        if constraint.label_selector.is_none() {
            warnings.push(format!("{}: {NO_POD}", path.child("labelSelector")));
        }
    }
}

pub(super) fn term(warnings: &mut WarningList, path: &Path<'_>, term: &NodeSelectorTerm) {
    let path = path.child("matchExpressions");
    for (n, expression) in term.match_expressions.iter().flatten().enumerate() {
        let key = &expression.key;
        warnings.extend(renamed(key).map(|why| format!("{}: {key} is {why}", path.index(n).child("key"))));
    }
}

/// Warns about invalid label values. In required node affinity they are errors.
fn values(warnings: &mut WarningList, path: &Path<'_>, term: &NodeSelectorTerm) {
    for (n, expression) in term.match_expressions.iter().flatten().enumerate() {
        for (m, value) in expression.values.iter().flatten().enumerate() {
            let faults = names::label_value(value).into_iter();
            warnings.extend(
                faults.map(|fault| format!("{path}.matchExpressions[{n}].values[{m}]: {value} is invalid, {fault}")),
            );
        }
    }
}

/// Warns about removed volume plugins.
fn volume(warnings: &mut WarningList, path: &Path<'_>, volume: &Volume) {
    let gone = [
        (
            "photonPersistentDisk",
            volume.photon_persistent_disk.is_some(),
            "deprecated in v1.11, non-functional in v1.16+",
        ),
        ("gitRepo", volume.git_repo.is_some(), "deprecated in v1.11, and disabled by default in v1.33+"),
        ("scaleIO", volume.scale_io.is_some(), "deprecated in v1.16, non-functional in v1.22+"),
        ("flocker", volume.flocker.is_some(), "deprecated in v1.22, non-functional in v1.25+"),
        ("storageOS", volume.storageos.is_some(), "deprecated in v1.22, non-functional in v1.25+"),
        ("quobyte", volume.quobyte.is_some(), "deprecated in v1.22, non-functional in v1.25+"),
        ("glusterfs", volume.glusterfs.is_some(), "deprecated in v1.25, non-functional in v1.26+"),
        ("cephfs", volume.cephfs.is_some(), "deprecated in v1.28, non-functional in v1.31+"),
        ("rbd", volume.rbd.is_some(), "deprecated in v1.28, non-functional in v1.31+"),
    ];
    for (field, _, why) in gone.into_iter().filter(|(_, is_set, _)| *is_set) {
        warnings.push(format!("{}: {why}", path.child(field)));
    }
    if let Some(claim) = volume.ephemeral.as_ref().and_then(|ephemeral| ephemeral.volume_claim_template.as_ref()) {
        claim_spec(warnings, &path.child("ephemeral.volumeClaimTemplate.spec"), &claim.spec);
    }
}

/// Warns about duplicate or empty list entries.
fn repeated(warnings: &mut WarningList, path: &Path<'_>, spec: &PodSpec) {
    let (aliases, mut seen) = (path.child("hostAliases"), HashSet::new());
    for (n, alias) in spec.host_aliases.iter().flatten().enumerate() {
        if !seen.insert(&alias.ip) {
            warnings.push(format!("{}: duplicate ip {:?}", aliases.index(n).child("ip"), alias.ip));
        }
    }
    let (secrets, mut seen) = (path.child("imagePullSecrets"), HashSet::new());
    for (n, LocalObjectReference { name }) in spec.image_pull_secrets.iter().flatten().enumerate() {
        if !seen.insert(name) {
            warnings.push(format!("{}: duplicate name {name:?}", secrets.index(n).child("name")));
        }
        if name.is_empty() {
            warnings.push(format!("{}: invalid empty name \"\"", secrets.index(n).child("name")));
        }
    }
}

fn container(warnings: &mut WarningList, path: &Path<'_>, container: &Container) {
    if let Some(resources) = &container.resources {
        for (name, field, list) in [
            ("memory", "resources.limits", &resources.limits),
            ("memory", "resources.requests", &resources.requests),
            ("ephemeral-storage", "resources.limits", &resources.limits),
            ("ephemeral-storage", "resources.requests", &resources.requests),
        ] {
            let size = list.as_ref().and_then(|list| list.get(name)).map(Quantity::of);
            whole_bytes(warnings, &path.child(field).key(name), size);
        }
    }
    let (variables, mut seen) = (path.child("env"), HashSet::new());
    for (n, variable) in container.env.iter().flatten().enumerate() {
        let name = &variable.name;
        if seen.insert(name) {
            continue;
        }
        // A variable that references its previous value is intentional.
        let (value, former) = (text(variable.value.as_ref()), format!("$({name})"));
        if variable.value_from.is_some() || value == former || !value.contains(&former) {
            let why = format!("hides previous definition of {name:?}, which may be dropped when using apply");
            warnings.push(format!("{}: {why}", variables.index(n)));
        }
    }
}

/// Why two port definitions conflict, if they do.
fn overlap(port: &ContainerPort, other: &ContainerPort) -> Option<&'static str> {
    let host = |port: &ContainerPort| port.host_port.unwrap_or(0);
    let (ip, other_ip) = (text(port.host_ip.as_ref()), text(other.host_ip.as_ref()));
    match (host(port), host(other)) {
        (one, two) if one == two && ip == other_ip => Some("duplicate"),
        (0, _) | (_, 0) => Some("overlapping"),
        (one, two) if one == two && ip.is_empty() != other_ip.is_empty() => Some("dangerously ambiguous"),
        _ => None,
    }
}

fn ports(warnings: &mut WarningList, path: &Path<'_>, spec: &PodSpec) {
    type PortPosition = (&'static str, usize, usize);
    let shown = |(list, container, port): PortPosition| format!("{path}.{list}[{container}].ports[{port}]");
    let mut all: Vec<(PortPosition, &ContainerPort)> = Vec::new();
    for (list, container, one) in containers(spec) {
        all.extend(one.ports.iter().flatten().enumerate().map(|(n, port)| ((list, container, n), port)));
    }
    let mut known: HashMap<(i32, &str), Vec<usize>> = HashMap::new();
    for (at, (place, port)) in all.iter().enumerate() {
        if warnings.is_full() {
            return;
        }
        let protocol = text(port.protocol.as_ref());
        if port.host_port.unwrap_or(0) == 0 && !text(port.host_ip.as_ref()).is_empty() {
            let (name, number, ip) = (text(port.name.as_ref()), port.container_port, text(port.host_ip.as_ref()));
            let port = format!("{{Name:{name} HostPort:0 ContainerPort:{number} Protocol:{protocol} HostIP:{ip}}}");
            warnings.push(format!("{}: hostIP set without hostPort: {port}", shown(*place)));
        }
        let others = known.entry((port.container_port, protocol)).or_default();
        for (other_place, other) in others.iter().map(|other| &all[*other]) {
            let why = overlap(port, other);
            warnings.extend(
                why.map(|why| format!("{}: {why} port definition with {}", shown(*place), shown(*other_place))),
            );
        }
        // Bound the pairwise comparison.
        if others.len() < MAX_WARNINGS {
            others.push(at);
        }
    }
    let mut named: HashMap<&str, PortPosition> = HashMap::new();
    for (place, port) in all.iter().filter(|(_, port)| !text(port.name.as_ref()).is_empty()) {
        let name = text(port.name.as_ref());
        let first = *named.entry(name).or_insert(*place);
        if first != *place {
            let first = shown(first);
            warnings.push(format!(
                "{}: duplicate port name {name:?} with {first}, services and probes that select ports by name will use {first}",
                shown(*place)
            ));
        }
    }
}

/// Warns about pod affinity terms without a selector.
fn pod_affinity(warnings: &mut WarningList, path: &Path<'_>, spec: &PodSpec) {
    let Some(affinity) = &spec.affinity else { return };
    let (near, apart) = (affinity.pod_affinity.as_ref(), affinity.pod_anti_affinity.as_ref());
    let near = near.map(|rules| {
        let required = &rules.required_during_scheduling_ignored_during_execution;
        (required, &rules.preferred_during_scheduling_ignored_during_execution)
    });
    let apart = apart.map(|rules| {
        let required = &rules.required_during_scheduling_ignored_during_execution;
        (required, &rules.preferred_during_scheduling_ignored_during_execution)
    });
    let is_of_none = |term: &PodAffinityTerm| term.label_selector.is_none();
    for (field, rules) in [("affinity.podAffinity", near), ("affinity.podAntiAffinity", apart)] {
        let (Some((required, preferred)), path) = (rules, path.child(field)) else { continue };
        let list = path.child("requiredDuringSchedulingIgnoredDuringExecution");
        for (n, _) in required.iter().flatten().enumerate().filter(|(_, term)| is_of_none(term)) {
            warnings.push(format!("{}: {NO_POD}", list.index(n).child("labelSelector")));
        }
        let list = path.child("preferredDuringSchedulingIgnoredDuringExecution");
        for (n, _) in preferred.iter().flatten().enumerate().filter(|(_, one)| is_of_none(&one.pod_affinity_term)) {
            warnings.push(format!("{}: {NO_POD}", list.index(n).child("podAffinityTerm.labelSelector")));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn warnings_for(spec: Value) -> Vec<String> {
        let made = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        template(&Path::root("spec.template"), &made)
    }

    #[test]
    fn warns_about_shadowed_env_var_unless_self_referencing() {
        let env = |second: &str| {
            let env = json!([{"name": "PATH", "value": "/a"}, {"name": "PATH", "value": second}]);
            warnings_for(json!({"containers": [{"name": "c", "env": env}]}))
        };
        assert!(env("$(PATH):/b").is_empty());
        let why = "hides previous definition of \"PATH\", which may be dropped when using apply";
        for second in ["/b", "$(PATH)"] {
            assert_eq!(env(second), [format!("spec.template.spec.containers[0].env[1]: {why}")]);
        }
    }

    #[test]
    fn warns_once_per_reason_about_duplicate_ports() {
        let port =
            |name: &str, host: i32| json!({"name": name, "containerPort": 80, "hostPort": host, "protocol": "TCP"});
        let both = |one: Value, two: Value| {
            warnings_for(json!({"containers": [{"name": "a", "ports": [one]}, {"name": "b", "ports": [two]}]}))
        };
        let at = |n: usize| format!("spec.template.spec.containers[{n}].ports[0]");
        assert_eq!(both(port("a", 0), port("b", 0)), [format!("{}: duplicate port definition with {}", at(1), at(0))]);
        assert_eq!(
            both(port("a", 8), port("b", 0)),
            [format!("{}: overlapping port definition with {}", at(1), at(0))]
        );
        assert!(both(port("a", 8), port("b", 9)).is_empty());
        assert!(both(port("a", 8), port("a", 9))[0].contains("duplicate port name \"a\" with"));
    }

    #[test]
    fn warning_count_is_bounded() {
        let ports = vec![json!({"containerPort": 80}); 5000];
        let env = vec![json!({"name": "A", "value": "b"}); 5000];
        assert_eq!(
            warnings_for(json!({"containers": [{"name": "c", "ports": ports, "env": env}]})).len(),
            MAX_WARNINGS
        );
    }

    #[test]
    fn warns_about_deprecated_labels_and_null_selectors() {
        let spec = json!({"nodeSelector": {"beta.kubernetes.io/os": "linux", "kubernetes.io/arch": "arm64"},
            "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "z"}]}},
            "containers": [{"name": "c", "resources": {"limits": {"memory": "128m"}}}]});
        let warnings = warnings_for(spec);
        let begins = [
            "spec.template.spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14",
            "spec.template.spec.containers[0].resources.limits[memory]: fractional byte value \"128m\"",
            "spec.template.spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].labelSelector: a null",
        ];
        assert_eq!(warnings.len(), begins.len(), "{warnings:?}");
        assert!(warnings.iter().zip(begins).all(|(warnings, begin)| warnings.starts_with(begin)), "{warnings:?}");
    }
}
