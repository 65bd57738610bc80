//! Steps on new groups of pods: Priority, which also sees to it that one class at most is for pods that name none, and PodGroupWorkloadExists, by which one that says of which template it was made names one
//! that is there.

use objects::status::Status;
use serde_json::Value;

use super::{Operation, Review, pods};
use crate::{
    plain::{
        encoded::{child_mut, meta_str},
        keys,
    },
    state::store,
};

/// Gives a new group the priority of its class.
pub(super) fn mutate(review: &Review<'_>, group: &mut Value) -> Result<(), Status> {
    let name = meta_str(group, "name").to_owned();
    let wanted = group["spec"]["priorityClassName"].as_str().filter(|class| !class.is_empty());
    let class = pods::class(review, &name, wanted)?;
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

/// Earlier versions took several such classes: they stay what they are.
fn check_default(review: &Review<'_>, class: &Value) -> Result<(), Status> {
    let is_default = |class: &Value| class["globalDefault"] == true;
    if !is_default(class) || review.old.is_some_and(is_default) {
        return Ok(());
    }
    let name = meta_str(class, "name");
    let other = pods::class(review, name, None)?.and_then(|other| other.metadata.name.clone());
    other.filter(|other| other != name).map_or(Ok(()), |other| {
        let why = format!("PriorityClass {other} is already marked as default. Only one default can exist");
        Err(review.forbid(name, &why))
    })
}

pub(super) async fn validate(review: &Review<'_>, group: &Value) -> Result<(), Status> {
    if review.is("scheduling.k8s.io", "priorityclasses") {
        return check_default(review, group);
    }
    let made_of = &group["spec"]["workloadRef"];
    if made_of.is_null() || !review.is_main("scheduling.k8s.io", "podgroups", Operation::Create) {
        return Ok(());
    }
    let text = |field: &str| made_of[field].as_str().unwrap_or_default();
    let (workload, template) = (text("workloadName"), text("templateName"));
    // Made a moment ago, as a rule: the store knows.
    let key = keys::object("scheduling.k8s.io/workloads", review.place.namespace, workload);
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
