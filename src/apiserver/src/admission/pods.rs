//! Mutating plugins for pods. On create: ServiceAccount, Priority, DefaultTolerationSeconds, RuntimeClass (overhead and
//! scheduling), LimitRanger and topology labels. On update: Priority and DefaultTolerationSeconds.

use std::{collections::BTreeMap, sync::Arc};

use k8s_openapi::api::{
    core::v1::{Pod, PodSpec, Toleration},
    node::v1::RuntimeClass,
    scheduling::v1::PriorityClass,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Wire;
use objects::{quantity::Quantity, status::Status, strategy::Draft};
use serde_json::Value;

use super::{AdmissionContext, limit_ranger, pod_topology_labels, service_account};
use crate::{access::config::TolerationSeconds, persistence::cache::CacheEntry};

type Amounts = BTreeMap<String, Wire>;

const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";

/// Mutates a new pod.
pub(super) async fn mutate(review: &AdmissionContext<'_>, draft: &mut Draft) -> Result<(), Status> {
    let pod: &mut Pod = draft.edit()?;
    service_account::mutate(review, pod).await?;
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let is_controlled = pod.metadata.owner_references.iter().flatten().any(|owner| owner.controller == Some(true));
    let Some(spec) = &mut pod.spec else { return Ok(()) };
    runtime_class(review, name, spec, is_controlled)?;
    priority(review, name, spec)?;
    add_default_tolerations(spec.tolerations.get_or_insert_default(), review.api.config.toleration_seconds);
    let node = spec.node_name.clone().filter(|node| !node.is_empty());
    if let Some(note) = limit_ranger::mutate(review, spec)? {
        pod.metadata.annotations.get_or_insert_default().insert("kubernetes.io/limit-ranger".to_owned(), note);
    }
    if let Some(node) = node {
        for (name, value) in pod_topology_labels::node_labels(review.api, &node)? {
            pod.metadata.labels.get_or_insert_default().entry(name).or_insert(value);
        }
    }
    Ok(())
}

/// Restores the default tolerations and the priority if an update omits them.
pub(super) fn mutate_update(pod: &mut Pod, old: Option<&Value>, seconds: TolerationSeconds) {
    let Some(spec) = &mut pod.spec else { return };
    add_default_tolerations(spec.tolerations.get_or_insert_default(), seconds);
    let Some(old) = old.and_then(|old| old.get("spec")) else { return };
    let priority = old["priority"].as_i64().and_then(|priority| i32::try_from(priority).ok());
    spec.priority = spec.priority.or(priority);
    if spec.preemption_policy.is_none() {
        spec.preemption_policy = old["preemptionPolicy"].as_str().map(str::to_owned);
    }
}

/// Keeps a PriorityClass only if it is a global default.
fn default_priority(entry: &CacheEntry) -> Vec<PriorityClass> {
    let class = entry.typed::<PriorityClass>().ok();
    class.into_iter().filter(|class| class.global_default == Some(true)).collect()
}

/// The named PriorityClass, or the global default if none is named.
pub(super) fn priority_class(
    review: &AdmissionContext<'_>,
    name: &str,
    class_name: Option<&str>,
) -> Result<Option<Arc<PriorityClass>>, Status> {
    let Some(class_name) = class_name else {
        let defaults = review.api.default_priorities.get_with(review.api, default_priority)?;
        return Ok(defaults.iter().min_by_key(|class| class.value).cloned());
    };
    let missing = || review.forbid(name, &format!("no PriorityClass with name {class_name} was found"));
    let entry =
        review.api.watch_cache.kind("scheduling.k8s.io/priorityclasses")?.get(class_name).ok_or_else(missing)?;
    Ok(Some(Arc::new(entry.typed()?)))
}

fn priority(review: &AdmissionContext<'_>, name: &str, spec: &mut PodSpec) -> Result<(), Status> {
    let class_name = spec.priority_class_name.clone().filter(|class| !class.is_empty());
    let class = priority_class(review, name, class_name.as_deref())?;
    let value = class.as_ref().and_then(|class| class.value).unwrap_or(0);
    let policy = class.as_ref().and_then(|class| class.preemption_policy.clone());
    if let Some(given) = spec.priority.filter(|given| *given != value) {
        let why = format!(
            "the integer value of priority ({given}) must not be provided in pod spec; priority admission controller computed {value} from the given PriorityClass name"
        );
        return Err(review.forbid(name, &why));
    }
    spec.priority = Some(value);
    spec.priority_class_name = class_name.or_else(|| class.and_then(|class| class.metadata.name.clone()));
    let policy = policy.unwrap_or_else(|| "PreemptLowerPriority".into());
    if let Some(given) = spec.preemption_policy.as_ref().filter(|given| **given != policy) {
        let why = format!(
            "the string value of PreemptionPolicy ({given}) must not be provided in pod spec; priority admission controller computed {policy} from the given PriorityClass name"
        );
        return Err(review.forbid(name, &why));
    }
    spec.preemption_policy = Some(policy);
    Ok(())
}

/// Resolves the pod overhead, which must come from the RuntimeClass. `may_add` lets a pod set it when the class does
/// not: earlier versions allowed that, and their templates still create pods.
fn overhead(own: Option<Amounts>, of_class: Option<Amounts>, may_add: bool) -> Result<Option<Amounts>, &'static str> {
    let is_same = |own: &Amounts, fixed: &Amounts| {
        own.len() == fixed.len()
            && own
                .iter()
                .all(|(name, amount)| fixed.get(name).is_some_and(|fixed| Quantity::of(fixed) == Quantity::of(amount)))
    };
    match (own.filter(|own| !own.is_empty()), of_class) {
        (None, fixed) => Ok(fixed),
        (Some(own), Some(fixed)) if is_same(&own, &fixed) => Ok(Some(fixed)),
        (Some(_), Some(_)) => Err("pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead"),
        (Some(own), None) if may_add => Ok(Some(own)),
        (Some(_), None) => Err("pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead"),
    }
}

/// `is_controlled` means that a controller created the pod from a template.
fn runtime_class(
    review: &AdmissionContext<'_>,
    name: &str,
    spec: &mut PodSpec,
    is_controlled: bool,
) -> Result<(), Status> {
    let class: Option<RuntimeClass> = match &spec.runtime_class_name {
        None => None,
        Some(class) => {
            let missing = || review.forbid(name, &format!("pod rejected: RuntimeClass \"{class}\" not found"));
            Some(review.api.watch_cache.kind("node.k8s.io/runtimeclasses")?.get(class).ok_or_else(missing)?.typed()?)
        }
    };
    let fixed = class.as_ref().and_then(|class| class.overhead.as_ref()?.pod_fixed.clone());
    let may_add = is_controlled && class.is_some();
    spec.overhead = overhead(spec.overhead.take(), fixed, may_add).map_err(|why| review.forbid(name, why))?;
    let Some(scheduling) = class.and_then(|class| class.scheduling) else { return Ok(()) };
    let mut selector: BTreeMap<String, String> = spec.node_selector.clone().unwrap_or_default();
    for (key, value) in scheduling.node_selector.unwrap_or_default() {
        if let Some(own) = selector.get(&key).filter(|own| **own != value) {
            let why = format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {value}; pod.spec.nodeSelector[{key}] = {own}"
            );
            return Err(review.forbid(name, &why));
        }
        selector.insert(key, value);
    }
    if !selector.is_empty() {
        spec.node_selector = Some(selector);
    }
    for toleration in scheduling.tolerations.unwrap_or_default() {
        let own = spec.tolerations.get_or_insert_default();
        if !own.contains(&toleration) {
            own.push(toleration);
        }
    }
    Ok(())
}

/// Whether one of the pod's tolerations covers `key` with `effect`.
fn tolerates(own: &[Toleration], key: &str, effect: &str) -> bool {
    own.iter().any(|toleration| {
        let any_key = toleration.key.as_deref().unwrap_or_default().is_empty();
        let any_effect = toleration.effect.as_deref().unwrap_or_default().is_empty();
        (any_key || toleration.key.as_deref() == Some(key))
            && (any_effect || toleration.effect.as_deref() == Some(effect))
    })
}

fn add_default_tolerations(own: &mut Vec<Toleration>, seconds: TolerationSeconds) {
    for (key, seconds) in [(NOT_READY, seconds.not_ready), (UNREACHABLE, seconds.unreachable)] {
        if !tolerates(own, key, "NoExecute") {
            own.push(toleration(key, "NoExecute", Some(seconds)));
        }
    }
}

fn toleration(key: &str, effect: &str, seconds: Option<i64>) -> Toleration {
    Toleration {
        key: Some(key.into()),
        operator: Some("Exists".into()),
        effect: Some(effect.into()),
        toleration_seconds: seconds,
        value: None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tolerations_are_added_only_where_missing() {
        let mut own = Vec::new();
        add_default_tolerations(&mut own, TolerationSeconds { not_ready: 30, unreachable: 20 });
        add_default_tolerations(&mut own, TolerationSeconds::default());
        assert_eq!(own.iter().map(|one| one.toleration_seconds).collect::<Vec<_>>(), [Some(30), Some(20)]);
        let mut all = vec![Toleration { operator: Some("Exists".into()), ..Toleration::default() }];
        add_default_tolerations(&mut all, TolerationSeconds::default());
        assert_eq!(all.len(), 1);
    }

    #[test]
    fn update_restores_omitted_default_tolerations() {
        let keys = |pod: &Pod| -> Vec<String> {
            let tolerations = pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten());
            tolerations.filter_map(|toleration| toleration.key.clone()).collect()
        };
        let own = Toleration { key: Some("a".into()), operator: Some("Exists".into()), ..Toleration::default() };
        let spec = PodSpec { tolerations: Some(vec![own]), ..PodSpec::default() };
        let mut pod = Pod { spec: Some(spec), ..Pod::default() };
        mutate_update(&mut pod, None, TolerationSeconds::default());
        assert_eq!(keys(&pod), ["a", NOT_READY, UNREACHABLE]);
        let complete = pod.clone();
        mutate_update(&mut pod, None, TolerationSeconds::default());
        assert_eq!(pod, complete);
        let mut bare = Pod { spec: Some(PodSpec::default()), ..Pod::default() };
        let old = json!({"spec": {"priority": 1000, "preemptionPolicy": "Never"}});
        mutate_update(&mut bare, Some(&old), TolerationSeconds::default());
        assert_eq!(keys(&bare), [NOT_READY, UNREACHABLE]);
        let spec = bare.spec.unwrap();
        assert_eq!((spec.priority, spec.preemption_policy.as_deref()), (Some(1000), Some("Never")));
    }

    #[test]
    fn pod_overhead_must_match_runtime_class() {
        let amounts = |cpu: &str| -> Option<Amounts> { Some([("cpu".to_owned(), Wire(cpu.to_owned()))].into()) };
        for may_add in [false, true] {
            assert_eq!(overhead(None, amounts("1"), may_add), Ok(amounts("1")));
            assert_eq!(overhead(amounts("1000m"), amounts("1"), may_add), Ok(amounts("1")));
            assert_eq!(overhead(Some(Amounts::new()), None, may_add), Ok(None));
            assert!(overhead(amounts("2"), amounts("1"), may_add).unwrap_err().contains("doesn't match"));
        }
        assert!(overhead(amounts("1"), None, false).unwrap_err().contains("without corresponding RuntimeClass"));
        assert_eq!(overhead(amounts("1"), None, true), Ok(amounts("1")), "a template of an earlier version");
    }
}
