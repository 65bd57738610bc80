//! Admission plugins for PodGroups. Priority resolves the priority, and also ensures that at most one PriorityClass is
//! the global default. PodGroupWorkloadExists checks that a referenced Workload and template exist.

use k8s_openapi::api::scheduling::v1::PriorityClass;
use k8s_openapi::api::scheduling::v1beta1::{PodGroup, Workload};
use objects::status::Status;
use serde_json::Value;

use super::{AdmissionContext, AdmissionOperation, name_of, pods, typed};
use crate::{state::store, support::keys};

/// Sets a new PodGroup's priority from its PriorityClass.
pub(super) fn mutate(review: &AdmissionContext<'_>, group: &mut PodGroup) -> Result<(), Status> {
    let (name, spec) = (name_of(&group.metadata), &mut group.spec);
    let class_name = spec.priority_class_name.as_deref().filter(|class| !class.is_empty());
    let class = pods::priority_class(review, name, class_name)?;
    let value = class.as_ref().and_then(|class| class.value).unwrap_or(0);
    if let Some(given) = spec.priority.filter(|given| *given != value) {
        let why = format!(
            "priority set in the pod group ({given}) must match the priority computed ({value}) based on the priority class set in the spec"
        );
        return Err(review.forbid(name, &why));
    }
    spec.priority = Some(value);
    if let Some(class) = class.and_then(|class| class.metadata.name.clone()) {
        spec.priority_class_name = Some(class);
    }
    Ok(())
}

/// Earlier versions allowed several default classes. Those remain valid.
fn check_default(review: &AdmissionContext<'_>, class: &PriorityClass) -> Result<(), Status> {
    let is_default = |class: &PriorityClass| class.global_default == Some(true);
    if !is_default(class) || review.old_as()?.as_ref().is_some_and(is_default) {
        return Ok(());
    }
    let name = name_of(&class.metadata);
    let other = pods::priority_class(review, name, None)?.and_then(|other| other.metadata.name.clone());
    other.filter(|other| other != name).map_or(Ok(()), |other| {
        let why = format!("PriorityClass {other} is already marked as default. Only one default can exist");
        Err(review.forbid(name, &why))
    })
}

pub(super) async fn validate(review: &AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    if review.is("scheduling.k8s.io", "priorityclasses") {
        return check_default(review, &typed(object)?);
    }
    if !review.is_main("scheduling.k8s.io", "podgroups", AdmissionOperation::Create) {
        return Ok(());
    }
    let group: PodGroup = typed(object)?;
    let Some(reference) = &group.spec.workload_ref else { return Ok(()) };
    let (workload, template) = (&reference.workload_name, &reference.template_name);
    // The Workload was usually just created, so read the store.
    let key = keys::object("scheduling.k8s.io/workloads", review.scope.namespace, workload);
    let forbidden = |why: &str| Err(review.forbid(name_of(&group.metadata), why));
    let Some(stored) = store::read(review.api, &key).await? else {
        return forbidden(&format!("Workload \"{workload}\" not found"));
    };
    let stored: Workload = serde_json::from_slice(&stored.value).map_err(Status::internal)?;
    if stored.spec.pod_group_templates.iter().flatten().any(|known| known.name == *template) {
        return Ok(());
    }
    forbidden(&format!("PodGroupTemplate \"{template}\" not found in Workload \"{workload}\""))
}
