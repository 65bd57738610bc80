//! Validation of pod updates, including resize and ephemeral containers.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::core::v1::{
    Container, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSchedulingGate, PodSpec, ResourceRequirements,
    Toleration,
};

use crate::field::{Errors, Path};
use crate::pods::{immutable_annotation, is_mirror};
use crate::resources::{QosClass, is_sidecar};
use crate::validation::shown;

const UPDATABLE: &str = "`spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

/// `ValidatePodUpdate`, excluding metadata.
pub fn update(errors: &mut Errors, new: &Pod, old: &Pod) {
    super::of_pod(errors, new);
    let default = PodSpec::default();
    let (new, old) = (new.spec.as_ref().unwrap_or(&default), old.spec.as_ref().unwrap_or(&default));
    let path = &Path::root("spec");
    if !images(errors, &path.child("containers"), &new.containers, &old.containers)
        || !images(errors, &path.child("initContainers"), super::init_containers(new), super::init_containers(old))
        || !deadline(errors, &path.child("activeDeadlineSeconds"), new, old)
    {
        return;
    }
    let tolerations = (new.tolerations.as_deref().unwrap_or_default(), old.tolerations.as_deref().unwrap_or_default());
    only_added_tolerations(errors, &path.child("tolerations"), tolerations.0, tolerations.1);
    let gates =
        (new.scheduling_gates.as_deref().unwrap_or_default(), old.scheduling_gates.as_deref().unwrap_or_default());
    only_removed_gates(errors, &path.child("schedulingGates"), gates.0, gates.1);
    if new == old {
        return;
    }
    let (mut munged, mut old) = (new.clone(), old.clone());
    leave_out_false(&mut munged);
    leave_out_false(&mut old);
    let old = &old;
    take_images(&mut munged, old);
    munged.active_deadline_seconds = old.active_deadline_seconds;
    munged.scheduling_gates.clone_from(&old.scheduling_gates);
    munged.tolerations.clone_from(&old.tolerations);
    if old.termination_grace_period_seconds.is_some_and(|grace| grace < 0)
        && munged.termination_grace_period_seconds == Some(1)
    {
        munged.termination_grace_period_seconds = old.termination_grace_period_seconds;
    }
    if !gates.1.is_empty() {
        gated(errors, path, &mut munged, old);
    }
    if munged != *old {
        let detail = format!("pod updates may not change fields other than {UPDATABLE}\n{}", difference(&munged, old));
        errors.forbidden(path, &detail);
    }
}

/// Go clients omit false values of these fields, even if the stored object has them.
fn leave_out_false(spec: &mut PodSpec) {
    let plain = |flag: &mut Option<bool>| *flag = flag.filter(|is_set| *is_set);
    [&mut spec.host_network, &mut spec.host_pid, &mut spec.host_ipc].into_iter().for_each(plain);
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        [&mut container.stdin, &mut container.stdin_once, &mut container.tty].into_iter().for_each(plain);
        container.volume_mounts.iter_mut().flatten().for_each(|mount| plain(&mut mount.read_only));
    }
    for volume in spec.volumes.iter_mut().flatten() {
        let flags = [
            volume.aws_elastic_block_store.as_mut().map(|source| &mut source.read_only),
            volume.azure_file.as_mut().map(|source| &mut source.read_only),
            volume.cephfs.as_mut().map(|source| &mut source.read_only),
            volume.cinder.as_mut().map(|source| &mut source.read_only),
            volume.fc.as_mut().map(|source| &mut source.read_only),
            volume.flex_volume.as_mut().map(|source| &mut source.read_only),
            volume.gce_persistent_disk.as_mut().map(|source| &mut source.read_only),
            volume.glusterfs.as_mut().map(|source| &mut source.read_only),
            volume.iscsi.as_mut().map(|source| &mut source.read_only),
            volume.nfs.as_mut().map(|source| &mut source.read_only),
            volume.persistent_volume_claim.as_mut().map(|source| &mut source.read_only),
            volume.portworx_volume.as_mut().map(|source| &mut source.read_only),
            volume.quobyte.as_mut().map(|source| &mut source.read_only),
            volume.rbd.as_mut().map(|source| &mut source.read_only),
            volume.scale_io.as_mut().map(|source| &mut source.read_only),
            volume.storageos.as_mut().map(|source| &mut source.read_only),
        ];
        flags.into_iter().flatten().for_each(plain);
    }
}

/// Rejects adding, changing or removing immutable annotations.
pub fn annotations(errors: &mut Errors, new: &Pod, old: &Pod) {
    let path = &Path::root("metadata.annotations");
    let (new, old) = (new.metadata.annotations.as_ref(), old.metadata.annotations.as_ref());
    for (key, value) in old.into_iter().flatten() {
        if let Some(what) = immutable_annotation(key)
            && new.and_then(|all| all.get(key)) != Some(value)
        {
            errors.forbidden(&path.key(key), &format!("may not remove or update {what}"));
        }
    }
    for (key, _) in new.into_iter().flatten() {
        if let Some(what) = immutable_annotation(key)
            && old.is_none_or(|all| !all.contains_key(key))
        {
            errors.forbidden(&path.key(key), &format!("may not add {what}"));
        }
    }
}

/// The top-level fields that differ, with their values before (-) and after (+).
fn difference(new: &PodSpec, old: &PodSpec) -> String {
    let object =
        |spec: &PodSpec| serde_json::to_value(spec).ok().and_then(|v| v.as_object().cloned()).unwrap_or_default();
    let (new, old) = (object(new), object(old));
    let mut out = String::new();
    for key in new.keys().chain(old.keys().filter(|key| !new.contains_key(*key))) {
        let (after, before) = (new.get(key), old.get(key));
        if after != before {
            for (sign, value) in [('-', before), ('+', after)].into_iter().filter_map(|(s, v)| Some((s, v?))) {
                out.push_str(&format!("{sign} {key}: {value}\n"));
            }
        }
    }
    out
}

fn images(errors: &mut Errors, path: &Path<'_>, new: &[Container], old: &[Container]) -> bool {
    if new.len() != old.len() {
        errors.forbidden(path, "pod updates may not add or remove containers");
        return false;
    }
    for (n, container) in new.iter().enumerate() {
        let image = container.image.as_deref().unwrap_or_default();
        if image.is_empty() {
            errors.required(&path.index(n).child("image"), "");
        }
        super::containers::image_has_no_padding(errors, &path.index(n), image);
    }
    true
}

fn take_images(spec: &mut PodSpec, old: &PodSpec) {
    for (container, old) in spec.containers.iter_mut().zip(&old.containers) {
        container.image.clone_from(&old.image);
    }
    for (container, old) in spec.init_containers.iter_mut().flatten().zip(super::init_containers(old)) {
        container.image.clone_from(&old.image);
    }
}

/// `activeDeadlineSeconds` may be set or decreased.
fn deadline(errors: &mut Errors, path: &Path<'_>, new: &PodSpec, old: &PodSpec) -> bool {
    match (new.active_deadline_seconds, old.active_deadline_seconds) {
        (Some(new), _) if !(0..=i64::from(i32::MAX)).contains(&new) => {
            errors.invalid(path, new, "must be between 0 and 2147483647, inclusive");
            false
        }
        (Some(new), Some(old)) if old < new => {
            errors.invalid(path, new, "must be less than or equal to previous value");
            false
        }
        (None, Some(_)) => {
            errors.invalid(path, shown(&None::<i64>), "must not update from a positive integer to nil value");
            true
        }
        _ => true,
    }
}

fn only_added_tolerations(errors: &mut Errors, path: &Path<'_>, new: &[Toleration], old: &[Toleration]) {
    fn fixed(one: &Toleration) -> [&Option<String>; 4] {
        [&one.key, &one.operator, &one.value, &one.effect]
    }
    let kept: HashSet<_> = new.iter().map(fixed).collect();
    if !old.iter().all(|one| kept.contains(&fixed(one))) {
        return errors.forbidden(path, "existing toleration can not be modified except its tolerationSeconds");
    }
    super::tolerations(errors, path, new);
}

fn only_removed_gates(errors: &mut Errors, path: &Path<'_>, new: &[PodSchedulingGate], old: &[PodSchedulingGate]) {
    let old: HashSet<&str> = old.iter().map(|gate| gate.name.as_str()).collect();
    for (n, gate) in new.iter().enumerate().filter(|(_, gate)| !old.contains(gate.name.as_str())) {
        let detail = format!("only deletion is allowed, but found new scheduling gate '{}'", gate.name);
        errors.forbidden(&path.index(n).child("name"), &detail);
    }
}

/// A gated pod's node selector and node affinity may be narrowed.
fn gated(errors: &mut Errors, path: &Path<'_>, munged: &mut PodSpec, old: &PodSpec) {
    let wanted = munged.node_selector.clone().unwrap_or_default();
    for (key, value) in old.node_selector.iter().flatten() {
        if wanted.get(key) != Some(value) {
            let detail = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
            errors.invalid(&path.child("nodeSelector"), shown(&wanted), detail);
            break;
        }
    }
    munged.node_selector.clone_from(&old.node_selector);
    let node = |spec: &PodSpec| spec.affinity.as_ref().and_then(|a| a.node_affinity.clone());
    let (new_node, old_node) = (node(munged), node(old));
    if new_node != old_node {
        narrowed(errors, &path.child("affinity.nodeAffinity"), new_node.as_ref(), old_node.as_ref());
        match (&mut munged.affinity, &old.affinity) {
            (Some(affinity), Some(_)) => affinity.node_affinity = old_node,
            (Some(affinity), None) if affinity.pod_affinity.is_none() && affinity.pod_anti_affinity.is_none() => {
                munged.affinity = None;
            }
            (Some(affinity), None) => affinity.node_affinity = None,
            (None, old) => munged.affinity.clone_from(old),
        }
    }
}

type NodeAffinity = k8s_openapi::api::core::v1::NodeAffinity;

fn narrowed(errors: &mut Errors, path: &Path<'_>, new: Option<&NodeAffinity>, old: Option<&NodeAffinity>) {
    let terms = |affinity: Option<&NodeAffinity>| {
        let required = affinity.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_ref());
        required.map(|selector| selector.node_selector_terms.clone())
    };
    let Some(before) = terms(old) else { return };
    let path = path.child("requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms");
    let after = terms(new).unwrap_or_default();
    if before.len() != after.len() {
        return errors.invalid(
            &path,
            shown(&after),
            "no additions/deletions to non-empty NodeSelectorTerms list are allowed",
        );
    }
    for (n, (after, before)) in after.iter().zip(&before).enumerate() {
        if !is_narrowed(after, before) {
            let detail = "only additions are allowed (no mutations or deletions)";
            errors.invalid(&path.index(n), shown(after), detail);
        }
    }
}

/// Whether a term only gained requirements. An empty term matches no node, so adding to it would widen it.
fn is_narrowed(after: &NodeSelectorTerm, before: &NodeSelectorTerm) -> bool {
    fn lists(term: &NodeSelectorTerm) -> [&[NodeSelectorRequirement]; 2] {
        [&term.match_expressions, &term.match_fields].map(|list| list.as_deref().unwrap_or_default())
    }
    let (after, before) = (lists(after), lists(before));
    let was_empty = before.iter().all(|list| list.is_empty());
    (!was_empty || after == before) && after.iter().zip(before).all(|(after, before)| after.starts_with(before))
}

/// `ValidatePodEphemeralContainersUpdate`: existing ones stay as they are.
pub fn ephemeral_containers(errors: &mut Errors, new: &Pod, old: &Pod) {
    if is_mirror(old) && new.spec != old.spec {
        return errors.forbidden(&Path::root(""), "static pods do not support ephemeral containers");
    }
    super::of_pod(errors, new);
    let path = Path::root("spec");
    let path = path.child("ephemeralContainers");
    let list = |pod: &Pod| pod.spec.as_ref().and_then(|s| s.ephemeral_containers.clone()).unwrap_or_default();
    let new = list(new);
    let new: HashMap<&str, _> = new.iter().map(|container| (container.name.as_str(), container)).collect();
    for old in list(old) {
        match new.get(old.name.as_str()) {
            None => {
                errors
                    .forbidden(&path, &format!("existing ephemeral containers \"{}\" may not be removed\n", old.name));
            }
            Some(kept) if **kept != old => {
                errors
                    .forbidden(&path, &format!("existing ephemeral containers \"{}\" may not be changed\n", old.name));
            }
            Some(_) => {}
        }
    }
}

/// `ValidatePodResize`: cpu and memory of containers and of the whole pod may change, within the QoS class.
pub fn resize(errors: &mut Errors, new: &Pod, old: &Pod) {
    const REFUSED: &str = "only cpu and memory resources are mutable";
    if let Some((field, why)) = fixed(old).filter(|_| new.spec != old.spec) {
        return errors.forbidden(&Path::root(field), why);
    }
    if !same_containers(errors, new, old) {
        return;
    }
    super::of_pod(errors, new);
    let default = PodSpec::default();
    let path = &Path::root("spec");
    let before = QosClass::of_pod(old);
    let (new, old) = (new.spec.as_ref().unwrap_or(&default), old.spec.as_ref().unwrap_or(&default));
    if QosClass::of(new) != before {
        errors.invalid(path, before.as_str(), "Pod QOS Class may not change as a result of resizing");
    }
    let containers = path.child("containers");
    for (n, (new, old)) in new.containers.iter().zip(&old.containers).enumerate() {
        if !is_resized(errors, &containers.index(n), new, old) {
            errors.forbidden(path, REFUSED);
        }
    }
    let containers = path.child("initContainers");
    for (n, (new, old)) in super::init_containers(new).iter().zip(super::init_containers(old)).enumerate() {
        init_container_resize(errors, &containers.index(n), new, old);
    }
    let whole = [&new.resources, &old.resources].map(|r| r.clone().unwrap_or_default());
    not_removed(errors, &path.child("resources"), "pod-level resource", &whole[0], &whole[1]);
    if other_resources(&whole[0], &whole[1]) != whole[1] {
        errors.forbidden(path, "only cpu and memory resources are mutable at pod-level");
    }
    let rest = PodSpec {
        containers: old.containers.clone(),
        init_containers: old.init_containers.clone(),
        resources: old.resources.clone(),
        ..new.clone()
    };
    if rest != *old {
        errors.forbidden(path, REFUSED);
    }
}

/// The field and the reason why a pod cannot be resized at all.
fn fixed(pod: &Pod) -> Option<(&'static str, &'static str)> {
    let status = pod.status.as_ref();
    let mut statuses = status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let running = statuses.find(|one| one.state.as_ref().is_some_and(|state| state.running.is_some()));
    let claims = status.and_then(|status| status.node_allocatable_resource_claim_statuses.as_ref());
    let is_windows = pod.spec.as_ref().and_then(|spec| spec.os.as_ref()).is_some_and(|os| os.name == "windows");
    [
        (is_mirror(pod), "", "static pods cannot be resized"),
        (is_windows, "", "windows pods cannot be resized"),
        (running.is_some_and(|one| one.resources.is_none()), "spec", "Pod running on node without support for resize"),
        (
            claims.is_some_and(|claims| !claims.is_empty()),
            "spec",
            "pods with node allocatable resource claims cannot be resized",
        ),
    ]
    .into_iter()
    .find_map(|(is_so, field, why)| is_so.then_some((field, why)))
}

/// Whether nothing but the container's cpu and memory has changed.
fn is_resized(errors: &mut Errors, path: &Path<'_>, new: &Container, old: &Container) -> bool {
    let [wanted, former] = [&new.resources, &old.resources].map(|r| r.clone().unwrap_or_default());
    not_removed(errors, &path.child("resources"), "resource", &wanted, &former);
    let munged = Container { resources: Some(other_resources(&wanted, &former)), ..new.clone() };
    munged == Container { resources: Some(former), ..old.clone() }
}

/// Like [`is_resized`] for an init container. A non-sidecar cannot be restarted for a resize.
fn init_container_resize(errors: &mut Errors, path: &Path<'_>, new: &Container, old: &Container) {
    if !is_resized(errors, path, new, old) {
        errors.forbidden(path, "only cpu and memory resources for init or sidecar containers are mutable");
    }
    let mut policies = new.resize_policy.iter().flatten();
    if new != old && !is_sidecar(new) && policies.any(|policy| policy.restart_policy == "RestartContainer") {
        let detail = "non-sidecar init containers with a resize policy of RestartContainer cannot be resized";
        errors.forbidden(path, detail);
    }
}

/// Whether both have the same containers in the same order.
fn same_containers(errors: &mut Errors, new: &Pod, old: &Pod) -> bool {
    let path = Path::root("spec");
    let default = PodSpec::default();
    let (new, old) = (new.spec.as_ref().unwrap_or(&default), old.spec.as_ref().unwrap_or(&default));
    let lists = [
        ("containers", &*new.containers, &*old.containers),
        ("initContainers", super::init_containers(new), super::init_containers(old)),
    ];
    let mut same = true;
    for (field, new, old) in lists {
        let path = path.child(field);
        if new.len() != old.len() {
            errors.forbidden(&path, &format!("{field} may not be added or removed on resize"));
            same = false;
            continue;
        }
        for (n, _) in new.iter().zip(old).enumerate().filter(|(_, (new, old))| new.name != old.name) {
            let why = format!("{field} may not be renamed or reordered on resize");
            errors.forbidden(&path.index(n).child("name"), &why);
            same = false;
        }
    }
    same
}

fn not_removed(
    errors: &mut Errors,
    path: &Path<'_>,
    what: &str,
    new: &ResourceRequirements,
    old: &ResourceRequirements,
) {
    let pairs = [("requests", &new.requests, &old.requests), ("limits", &new.limits, &old.limits)];
    for (field, new, old) in pairs {
        let gone = old.iter().flatten().any(|(name, _)| new.as_ref().is_none_or(|new| !new.contains_key(name)));
        if gone {
            errors.forbidden(&path.child(field), &format!("{what} {field} cannot be removed"));
        }
    }
}

/// `new` with the CPU and memory of `old`, to check that nothing else changed.
fn other_resources(new: &ResourceRequirements, old: &ResourceRequirements) -> ResourceRequirements {
    let mut munged = new.clone();
    for (list, old) in [(&mut munged.requests, &old.requests), (&mut munged.limits, &old.limits)] {
        let mut map = list.take().unwrap_or_default();
        for name in ["cpu", "memory"] {
            map.remove(name);
            if let Some(value) = old.as_ref().and_then(|old| old.get(name)) {
                map.insert(name.to_owned(), value.clone());
            }
        }
        *list = (!map.is_empty()).then_some(map);
    }
    munged
}
