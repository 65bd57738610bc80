//! Admission plugins for PodGroups. Priority resolves the priority, and also ensures that at most one PriorityClass is
//! the global default. PodGroupWorkloadExists checks that a referenced Workload and template exist.

use objects::status::Status;
use serde_json::Value;

use super::{AdmissionContext, AdmissionOperation, pods};
use crate::{
    state::store,
    support::{
        encoded::{child_mut, meta_str},
        keys,
    },
};

/// Sets a new PodGroup's priority from its PriorityClass.
pub(super) fn mutate(review: &AdmissionContext<'_>, group: &mut Value) -> Result<(), Status> {
    let name = meta_str(group, "name").to_owned();
    let class_name = group["spec"]["priorityClassName"].as_str().filter(|class| !class.is_empty());
    let class = pods::priority_class(review, &name, class_name)?;
    let value = class.as_ref().and_then(|class| class.value).unwrap_or(0);
    if let Some(given) = group["spec"]["priority"].as_i64().filter(|given| *given != i64::from(value)) {
        let why = format!(
            "priority set in the pod group ({given}) must match the priority computed ({value}) based on the priority class set in the spec"
        );
        return Err(review.forbid(&name, &why));
    }
    let spec = child_mut(group, "spec");
    spec.insert("priority".into(), value.into());
    if let Some(class) = class.and_then(|class| class.metadata.name.clone()) {
        spec.insert("priorityClassName".into(), class.into());
    }
    Ok(())
}

/// Earlier versions allowed several default classes. Those remain valid.
fn check_default(review: &AdmissionContext<'_>, class: &Value) -> Result<(), Status> {
    let is_default = |class: &Value| class["globalDefault"] == true;
    if !is_default(class) || review.old.is_some_and(is_default) {
        return Ok(());
    }
    let name = meta_str(class, "name");
    let other = pods::priority_class(review, name, None)?.and_then(|other| other.metadata.name.clone());
    other.filter(|other| other != name).map_or(Ok(()), |other| {
        let why = format!("PriorityClass {other} is already marked as default. Only one default can exist");
        Err(review.forbid(name, &why))
    })
}

pub(super) async fn validate(review: &AdmissionContext<'_>, group: &Value) -> Result<(), Status> {
    if review.is("scheduling.k8s.io", "priorityclasses") {
        return check_default(review, group);
    }
    let made_of = &group["spec"]["workloadRef"];
    if made_of.is_null() || !review.is_main("scheduling.k8s.io", "podgroups", AdmissionOperation::Create) {
        return Ok(());
    }
    let text = |field: &str| made_of[field].as_str().unwrap_or_default();
    let (workload, template) = (text("workloadName"), text("templateName"));
    // The Workload was usually just created, so read the store.
    let key = keys::object("scheduling.k8s.io/workloads", review.scope.namespace, workload);
    let forbidden = |why: &str| Err(review.forbid(meta_str(group, "name"), why));
    let Some(stored) = store::read(review.api, &key).await? else {
        return forbidden(&format!("Workload \"{workload}\" not found"));
    };
    let stored: Value = serde_json::from_slice(&stored.value).map_err(Status::internal)?;
    let templates = stored["spec"]["podGroupTemplates"].as_array();
    if templates.into_iter().flatten().any(|known| known["name"] == template) {
        return Ok(());
    }
    forbidden(&format!("PodGroupTemplate \"{template}\" not found in Workload \"{workload}\""))
}
