//! PodSecurity: pods keep to the standard that their namespace's labels ask for.
//!
//! Three modes, each with a standard of its own: what violates `enforce` is refused, what violates `warn` is answered
//! with a warning (templates of pods too), and what violates `audit` is said in the audit log.
//! Nobody and no namespace is exempt. Called by [`super::validate`]; what the labels mean is in [`policy`], what a
//! standard forbids in [`rules`], both pure.

mod baseline;
mod policy;
mod restricted;
mod rules;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use k8s_openapi::{
    api::core::v1::{Namespace, Pod, PodSpec, PodTemplateSpec},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use objects::{
    decode::decode_ref,
    field::Errors,
    status::{Status, quote},
};
use serde_json::Value;

use self::policy::{Level, Policy, Standard};
use super::{Operation, Review};
use crate::{
    plain::{encoded::meta_str, keys},
    state::store,
};

/// What the audit log says of a pod.
const ENFORCED: &str = "pod-security.kubernetes.io/enforce-policy";
const VIOLATED: &str = "pod-security.kubernetes.io/audit-violations";
/// How long the pods of a namespace are gone through when its level is raised.
const PATIENCE: Duration = Duration::from_secs(1);
/// Between two looks at the clock, at which others get their turn.
const AT_ONCE: usize = 64;

/// The policy of the request's namespace, and what is wrong with its labels.
async fn policy(review: &Review<'_>) -> Result<(Policy, Errors), Status> {
    let name = review.place.namespace;
    if let Some(entry) = review.api.hub.kind("namespaces")?.get(name) {
        if entry.lost {
            // Nobody knows what its labels ask for.
            let strictest = ("pod-security.kubernetes.io/enforce".to_owned(), "restricted".to_owned());
            return Ok(Policy::of(&[strictest].into()));
        }
        return Ok(Policy::of(&entry.projection.labels));
    }
    // Perhaps made a moment ago: the store knows.
    let stored = store::read(review.api, &keys::object("namespaces", "", name)).await?;
    let stored = stored.ok_or_else(|| Status::internal(format!("failed to lookup namespace {}", quote(name))))?;
    let namespace: Namespace = serde_json::from_slice(&stored.value).map_err(Status::internal)?;
    Ok(Policy::of(&namespace.metadata.labels.unwrap_or_default()))
}

/// Checks a new pod, or one whose containers change.
pub(super) async fn pod(review: &mut Review<'_>, object: &Value) -> Result<(), Status> {
    if review.place.subresource == "status" {
        return Ok(());
    }
    let (policy, _) = policy(review).await?;
    if policy.is_privileged() {
        annotate(review, ENFORCED, || policy.enforce.to_string());
        return Ok(());
    }
    let pod = review.pod(object)?;
    if let (Operation::Update, Some(old)) = (review.operation, review.old)
        && images(&pod) == images(&decode_ref(old).map_err(Status::internal)?)
    {
        return Ok(());
    }
    let none = PodSpec::default();
    judge(review, &policy, true, &pod.metadata, pod.spec.as_ref().unwrap_or(&none))
}

/// All of a pod that may change and matters here.
fn images(pod: &Pod) -> Vec<(&str, Option<&str>)> {
    let spec = pod.spec.iter();
    let plain = spec.clone().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
    let ephemeral = spec.flat_map(|spec| spec.ephemeral_containers.iter().flatten());
    let plain = plain.map(|container| (container.name.as_str(), container.image.as_deref()));
    plain.chain(ephemeral.map(|container| (container.name.as_str(), container.image.as_deref()))).collect()
}

/// Checks the template at `path` of an object that makes pods. It is never refused: the pods will be.
pub(super) async fn template(review: &mut Review<'_>, object: &Value, path: &str) -> Result<(), Status> {
    if !review.place.subresource.is_empty() {
        return Ok(());
    }
    let (policy, _) = policy(review).await?;
    let Some(template) = object.pointer(path).filter(|_| !policy.is_silent()) else { return Ok(()) };
    let template: PodTemplateSpec = decode_ref(template).map_err(Status::internal)?;
    let (metadata, spec) = (template.metadata.unwrap_or_default(), template.spec.unwrap_or_default());
    judge(review, &policy, false, &metadata, &spec)
}

fn annotate(review: &Review<'_>, name: &'static str, text: impl FnOnce() -> String) {
    if let Some(trail) = review.trail {
        trail.annotate(name, text);
    }
}

fn judge(
    review: &mut Review<'_>,
    policy: &Policy,
    enforce: bool,
    metadata: &ObjectMeta,
    spec: &PodSpec,
) -> Result<(), Status> {
    let none = BTreeMap::new();
    let annotations = metadata.annotations.as_ref().unwrap_or(&none);
    let name = metadata.name.as_deref().unwrap_or_default();
    let violated = |standard: Standard| {
        let details = rules::details(&rules::violations(standard, annotations, spec));
        (!details.is_empty()).then(|| format!("PodSecurity \"{standard}\": {details}"))
    };
    if enforce {
        annotate(review, ENFORCED, || policy.enforce.to_string());
    }
    if let Some(what) = violated(policy.audit) {
        annotate(review, VIOLATED, || format!("would violate {what}"));
    }
    if let Some(what) = violated(policy.enforce).filter(|_| enforce) {
        return Err(review.forbid(name, &format!("violates {what}")));
    }
    review.warnings.extend(violated(policy.warn).map(|what| format!("would violate {what}")));
    Ok(())
}

/// Checks a namespace's labels, and warns of the pods that a raised level would not let in again.
pub(super) async fn namespace(review: &mut Review<'_>, object: &Value) -> Result<(), Status> {
    if !review.place.subresource.is_empty() {
        return Ok(());
    }
    let read = |namespace: &Value| -> (Policy, Errors) {
        let labels = namespace.pointer("/metadata/labels").and_then(Value::as_object).into_iter().flatten();
        Policy::of(&labels.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect())
    };
    let (policy, errors) = read(object);
    let before = review.old.map(read);
    let name = meta_str(object, "name");
    // What was wrong before does not stand in the way of other changes.
    let is_known = before.as_ref().is_some_and(|(_, known)| known.as_slice() == errors.as_slice());
    if !errors.is_empty() && !is_known {
        return Err(Status::invalid(review.place.resource.qualified_kind(), name, errors.as_slice()));
    }
    let Some((before, _)) = before else { return Ok(()) };
    let (new, old) = (policy.enforce, before.enforce);
    if new == old || new.level == Level::Privileged || (new.version == old.version && new.level <= old.level) {
        return Ok(());
    }
    let mut warnings = existing_pods(review, name, new).await?;
    review.warnings.append(&mut warnings);
    Ok(())
}

/// What there is to say of the namespace's pods under a new standard.
async fn existing_pods(review: &Review<'_>, namespace: &str, standard: Standard) -> Result<Vec<String>, Status> {
    let pods = review.api.hub.kind("pods")?.list(namespace, |_| true).entries;
    let deadline = Instant::now() + PATIENCE;
    // By what they violate: the first pod's name, and how many there are.
    let mut found: BTreeMap<String, (String, usize)> = BTreeMap::new();
    let mut checked = 0;
    for some in pods.chunks(AT_ONCE) {
        for entry in some {
            let pod: Pod = entry.typed()?;
            let annotations = pod.metadata.annotations.unwrap_or_default();
            let violations = rules::violations(standard, &annotations, &pod.spec.unwrap_or_default());
            if !violations.is_empty() {
                let first = || (entry.name().to_owned(), 0);
                found.entry(rules::reasons(&violations)).or_insert_with(first).1 += 1;
            }
        }
        checked += some.len();
        if Instant::now() > deadline {
            break;
        }
        tokio::task::yield_now().await;
    }
    let mut warnings = Vec::new();
    if checked < pods.len() {
        let total = pods.len();
        warnings.push(format!(
            "new PodSecurity enforce level only checked against the first {checked} of {total} existing pods"
        ));
    }
    if !found.is_empty() {
        let namespace = quote(namespace);
        warnings.push(format!(
            "existing pods in namespace {namespace} violate the new PodSecurity enforce level \"{standard}\""
        ));
    }
    let mut each: Vec<String> =
        found.into_iter().map(|(reasons, (first, count))| tell(&reasons, &first, count)).collect();
    each.sort();
    warnings.append(&mut each);
    Ok(warnings)
}

fn tell(reasons: &str, first: &str, count: usize) -> String {
    match count {
        0 | 1 => format!("{first}: {reasons}"),
        2 => format!("{first} (and 1 other pod): {reasons}"),
        _ => format!("{first} (and {} other pods): {reasons}", count - 1),
    }
}
