//! What may change in a pod's status.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::core::v1::{
    Container, ContainerRestartRuleOnExitCodes, ContainerStatus, Pod, PodSpec, PodStatus,
};

use crate::field::{Errors, Path};
use crate::names;
use crate::validation::{check, immutable, text};

/// `ValidatePodStatusUpdate`, excluding metadata.
pub fn update(errors: &mut Errors, new: &Pod, old: &Pod) {
    let (default_spec, default) = (PodSpec::default(), PodStatus::default());
    let spec = old.spec.as_ref().unwrap_or(&default_spec);
    let (new, old) = (new.status.as_ref().unwrap_or(&default), old.status.as_ref().unwrap_or(&default));
    let path = &Path::root("status");
    let conditions = path.child("conditions");
    for (n, condition) in new.conditions.iter().flatten().enumerate() {
        let path = conditions.index(n);
        observed(errors, &path, condition.observed_generation);
        check(errors, &path.child("Type"), &condition.type_, names::qualified_name(&condition.type_));
    }
    observed(errors, path, new.observed_generation);
    let nominated = text(new.nominated_node_name.as_ref());
    if new.nominated_node_name != old.nominated_node_name && !nominated.is_empty() {
        let path = &path.child("nominatedNodeName");
        check(errors, path, nominated, names::dns1123_subdomain(nominated));
        if !text(spec.node_name.as_ref()).is_empty() {
            errors.forbidden(path, "may not be set on pods that are already bound to a node");
        }
    }
    if old.qos_class.is_some() {
        immutable(errors, &path.child("qosClass"), &new.qos_class, &old.qos_class);
    }
    let init = spec.init_containers.as_deref().unwrap_or_default();
    let none: &[Container] = &[];
    let lists = [
        ("containerStatuses", spec.containers.as_slice(), &new.container_statuses, &old.container_statuses),
        ("initContainerStatuses", init, &new.init_container_statuses, &old.init_container_statuses),
        // Ephemeral containers are never restarted.
        ("ephemeralContainerStatuses", none, &new.ephemeral_container_statuses, &old.ephemeral_container_statuses),
    ];
    for (field, containers, new, old) in lists {
        let statuses = (new.as_deref().unwrap_or_default(), old.as_deref().unwrap_or_default());
        transitions(errors, &path.child(field), spec, containers, statuses);
    }
    claims(errors, &path.child("resourceClaimStatuses"), spec, new);
    ips(errors, path, new);
}

fn observed(errors: &mut Errors, path: &Path<'_>, generation: Option<i64>) {
    if let Some(generation) = generation.filter(|generation| *generation < 0) {
        errors.invalid(&path.child("observedGeneration"), generation, "must be a non-negative integer");
    }
}

/// Claim statuses must refer to claims in the spec.
fn claims(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec, status: &PodStatus) {
    let requested: HashSet<&str> = spec.resource_claims.iter().flatten().map(|claim| claim.name.as_str()).collect();
    let mut seen = HashSet::new();
    for (n, claim) in status.resource_claim_statuses.iter().flatten().enumerate() {
        let path = path.index(n);
        if !requested.contains(claim.name.as_str()) {
            let detail = "must match the name of an entry in `spec.resourceClaims`";
            errors.invalid(&path.child("name"), &claim.name, detail);
        }
        if !seen.insert(&claim.name) {
            errors.duplicate(&path.child("name"), &claim.name);
        }
        if let Some(name) = &claim.resource_claim_name {
            check(errors, &path.child("resourceClaimName"), name, names::dns1123_subdomain(name));
        }
    }
}

/// A terminated container that cannot restart must stay terminated.
fn transitions(
    errors: &mut Errors,
    path: &Path<'_>,
    spec: &PodSpec,
    containers: &[Container],
    (new, old): (&[ContainerStatus], &[ContainerStatus]),
) {
    let all = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mut rules = all.flat_map(|container| container.restart_policy_rules.iter().flatten());
    if !containers.is_empty() && rules.any(|rule| rule.action == "RestartAllContainers") {
        return;
    }
    let policy = text(spec.restart_policy.as_ref());
    let containers: HashMap<&str, _> =
        containers.iter().map(|container| (container.name.as_str(), container)).collect();
    let runs = |new: &&ContainerStatus| new.state.as_ref().is_none_or(|state| state.terminated.is_none());
    let running: HashSet<&str> = new.iter().filter(runs).map(|status| status.name.as_str()).collect();
    for (n, status) in old.iter().enumerate().filter(|(_, status)| running.contains(status.name.as_str())) {
        let Some(ended) = status.state.as_ref().and_then(|state| state.terminated.as_ref()) else { continue };
        let container = containers.get(status.name.as_str());
        let goes_on = container.is_some_and(|container| may_restart(container, policy, ended.exit_code));
        if !goes_on {
            errors.forbidden(&path.index(n).child("state"), "may not be transitioned to non-terminated state");
        }
    }
}

/// Decided by the container's restart rules, then its restart policy, then the pod's.
fn may_restart(container: &Container, policy: &str, code: i32) -> bool {
    let applies = |codes: &ContainerRestartRuleOnExitCodes| {
        codes.values.iter().flatten().any(|one| *one == code) == (codes.operator == "In")
    };
    let mut rules = container.restart_policy_rules.iter().flatten().filter_map(|rule| rule.exit_codes.as_ref());
    match container.restart_policy.as_deref() {
        Some(_) if rules.any(applies) => true,
        own => match own.unwrap_or(policy) {
            "Never" => false,
            "OnFailure" => code != 0,
            _ => true,
        },
    }
}

fn ips(errors: &mut Errors, path: &Path<'_>, status: &PodStatus) {
    let pods: Vec<&str> = status.pod_ips.iter().flatten().map(|ip| ip.ip.as_str()).collect();
    let hosts: Vec<&str> = status.host_ips.iter().flatten().map(|ip| ip.ip.as_str()).collect();
    if let Some(first) = hosts.first().filter(|first| **first != text(status.host_ip.as_ref())) {
        errors.invalid(&path.child("hostIPs").index(0).child("ip"), *first, "must be equal to `hostIP`");
    }
    for (field, list) in [("podIPs", pods), ("hostIPs", hosts)] {
        let path = path.child(field);
        let mut seen = HashSet::new();
        for (n, ip) in list.iter().enumerate() {
            check(errors, &path.index(n), ip, names::ip(ip));
            if !seen.insert(ip) {
                errors.duplicate(&path.index(n), *ip);
            }
        }
        let v6 = list.iter().filter(|ip| ip.contains(':')).count();
        if list.len() > 1 && (v6 != 1 || list.len() > 2) {
            let detail = "may specify no more than one IP for each IP family";
            errors.invalid(&path, crate::field::BadValue::json(&list), detail);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The errors when a container that exited with `code` runs again.
    fn again(field: &str, policy: &str, container: Value, code: i32) -> usize {
        let mut own = json!({"name": "c"});
        crate::patch::merge_patch(&mut own, container);
        let place = if field == "initContainerStatuses" { "initContainers" } else { "containers" };
        let mut spec = json!({"restartPolicy": policy, "containers": [{"name": "other"}]});
        spec[place] = json!([own]);
        let pod = |state: Value| -> Pod {
            let status = json!({field: [{"name": "c", "state": state}]});
            serde_json::from_value(json!({"metadata": {}, "spec": spec, "status": status})).unwrap()
        };
        let mut errors = Errors::default();
        update(&mut errors, &pod(json!({"running": {}})), &pod(json!({"terminated": {"exitCode": code}})));
        errors.len()
    }

    #[test]
    fn terminated_container_stays_terminated() {
        let (main, init) = ("containerStatuses", "initContainerStatuses");
        let rule = |action: &str| {
            let codes = json!({"operator": "In", "values": [3]});
            json!({"restartPolicy": "Never", "restartPolicyRules": [{"action": action, "exitCodes": codes}]})
        };
        for (field, policy, container, code, wrong) in [
            (main, "Always", json!({}), 0, 0),
            (main, "OnFailure", json!({}), 1, 0),
            (main, "OnFailure", json!({}), 0, 1),
            (main, "Never", json!({}), 1, 1),
            (main, "Always", json!({"restartPolicy": "Never"}), 1, 1),
            (main, "Never", rule("Restart"), 3, 0),
            (main, "Never", rule("Restart"), 4, 1),
            (main, "Never", rule("RestartAllContainers"), 4, 0),
            (init, "Never", json!({"restartPolicy": "Always"}), 0, 0),
            (init, "Never", json!({}), 0, 1),
            ("ephemeralContainerStatuses", "Always", json!({}), 0, 1),
        ] {
            assert_eq!(again(field, policy, container.clone(), code), wrong, "{field} {policy} {container} {code}");
        }
    }
}
