//! Strategy for StorageVersionMigrations.

use jiff::Timestamp;
use k8s_openapi::api::storagemigration::v1::{StorageVersionMigration, StorageVersionMigrationStatus};
use serde_json::Value;

use crate::columns::{self, Column};
use crate::field::{BadValue, Errors, Path};
use crate::strategy::Part;
use crate::strategy::typed::{Rules, StatusPolicy};
use crate::validation::{IMMUTABLE, immutable};

pub struct StorageVersionMigrationRules;

impl Rules for StorageVersionMigrationRules {
    type Object = StorageVersionMigration;
    const STATUS: StatusPolicy = StatusPolicy::Apart;
    const UNCONDITIONAL_UPDATE: bool = false;
    const COLUMNS: &'static [Column] =
        &[Column::new("Name", "string"), Column::new("Resource", "string"), Column::new("Status", "string")];

    fn validate(migration: &StorageVersionMigration, errors: &mut Errors) {
        if migration.spec.as_ref().is_none_or(|spec| spec.resource.resource.is_empty()) {
            errors.required(&Path::root("spec").child("resource").child("resource"), "resource is required");
        }
    }

    fn validate_update(new: &StorageVersionMigration, old: &StorageVersionMigration, errors: &mut Errors) {
        Self::validate(new, errors);
        immutable(errors, &Path::root("spec"), &new.spec, &old.spec);
    }

    fn validate_part(_part: Part, new: &StorageVersionMigration, old: &StorageVersionMigration, errors: &mut Errors) {
        let default = StorageVersionMigrationStatus::default();
        let (status, before) = (new.status.as_ref().unwrap_or(&default), old.status.as_ref().unwrap_or(&default));
        let path = &Path::root("status");
        let version = status.resource_version.as_deref().unwrap_or_default();
        if !version.is_empty() && version.parse::<u64>().is_err() {
            errors.invalid(&path.child("resourceVersion"), version, "must be a non-negative integer");
        }
        if before.resource_version.is_some() && before.resource_version != status.resource_version {
            errors.invalid(&path.child("resourceVersion"), version, IMMUTABLE);
        }
        let (is, was) = (|kind| is_condition_true(status, kind), |kind| is_condition_true(before, kind));
        let faults = [
            (is("Succeeded") && is("Failed"), "Both success and failed conditions cannot be true at the same time"),
            (is("Succeeded") && is("Running"), "Running condition cannot be true when success condition is true"),
            (is("Failed") && is("Running"), "Running condition cannot be true when failed condition is true"),
            (was("Succeeded") && !is("Succeeded"), "Success condition cannot be set to false once it is true"),
            (was("Failed") && !is("Failed"), "Failed condition cannot be set to false once it is true"),
        ];
        for (_, detail) in faults.iter().filter(|(fault, _)| *fault) {
            errors.invalid(&path.child("conditions"), BadValue::json(&status.conditions), detail);
        }
    }

    fn cells(migration: &StorageVersionMigration, _now: Timestamp) -> Vec<Value> {
        let resource = migration.spec.as_ref().map(|spec| match (&spec.resource.resource, &spec.resource.group) {
            (resource, group) if group.is_empty() => resource.clone(),
            (resource, group) => format!("{resource}.{group}"),
        });
        let is = |kind: &&str| migration.status.as_ref().is_some_and(|status| is_condition_true(status, kind));
        let state = ["Succeeded", "Failed", "Running"].into_iter().find(is).unwrap_or("Unknown");
        vec![columns::name(&migration.metadata), resource.unwrap_or_default().into(), state.into()]
    }
}

fn is_condition_true(status: &StorageVersionMigrationStatus, kind: &str) -> bool {
    status.conditions.iter().flatten().any(|condition| condition.type_ == kind && condition.status == "True")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::strategy::{Context, Part, strategy_for};

    #[test]
    fn table_shows_resource_and_status() {
        let strategy = strategy_for("storagemigration.k8s.io", "v1", "StorageVersionMigration").unwrap();
        let condition = |kind: &str, status: &str| json!({"type": kind, "status": status, "lastTransitionTime": "2026-01-02T03:04:05Z"});
        let conditions = json!([condition("Running", "False"), condition("Succeeded", "True")]);
        let resource = json!({"group": "apps", "resource": "deployments"});
        let mut object = json!({"metadata": {"name": "m"}, "spec": {"resource": resource}});
        let now = jiff::Timestamp::UNIX_EPOCH;
        assert_eq!(strategy.cells(&object, now), ["m", "deployments.apps", "Unknown"]);
        object["status"] = json!({"conditions": conditions});
        assert_eq!(strategy.cells(&object, now)[2], "Succeeded");
    }

    #[test]
    fn terminal_conditions_are_final() {
        let strategy = strategy_for("storagemigration.k8s.io", "v1", "StorageVersionMigration").unwrap();
        let context = Context::sample(None);
        let object = json!({"metadata": {"name": "m"}, "spec": {"resource": {"group": "", "resource": "secrets"}}});
        let mut made = strategy.create(object, &context).unwrap();
        made["metadata"]["resourceVersion"] = json!("1");
        let with = |kinds: &[&str]| {
            let condition = |kind: &&str| {
                json!({"type": kind, "status": "True", "reason": "R", "message": "",
                "lastTransitionTime": "2026-01-02T03:04:05Z"})
            };
            let mut object = made.clone();
            object["status"] = json!({"conditions": kinds.iter().map(condition).collect::<Vec<_>>()});
            object
        };
        let ended = strategy.update(Part::Status, with(&["Succeeded"]), &made, &context).unwrap();
        let refused = strategy.update(Part::Status, with(&["Running"]), &ended, &context).unwrap_err();
        assert!(refused.message().contains("Success condition cannot be set to false once it is true"), "{refused}");
        strategy.update(Part::Status, with(&["Succeeded", "Failed"]), &made, &context).unwrap_err();
    }
}
