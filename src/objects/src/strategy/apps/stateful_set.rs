//! Strategy for StatefulSets.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec, StatefulSetUpdateStrategy};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimSpec};
use serde_json::Value;

use crate::columns::{self, Column};
use crate::defaults::{self, fill, fill_value};
use crate::field::{BadValue, Errors, Path};
use crate::names::{self, NameRule};
use crate::selector::format_label_selector;
use crate::strategy::Part;
use crate::strategy::scale::Scale;
use crate::strategy::typed::{Generation, Rules, StatusPolicy, has_parts};
use crate::validation::workloads::{
    at_most_100_percent, collisions, count_or_percent, int_or_string, lasting_template, number, required_selector,
    selector_matches,
};
use crate::validation::{check, non_negative, one_of, shown, storage, text};
use crate::warnings;

const FROZEN: &str = "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden";

const KEEPS_ALL: &str =
    "spec.revisionHistoryLimit: a negative value retains all historical revisions; a value >= 0 is recommended";

pub struct StatefulSetRules;

impl Rules for StatefulSetRules {
    type Object = StatefulSet;
    const STATUS: StatusPolicy = StatusPolicy::Own;
    const GENERATION: Generation = Generation::Spec;
    const NAMES: NameRule = names::label;
    const COLUMNS: &'static [Column] = columns::workloads::STATEFUL_SET;
    has_parts!();

    fn default(set: &mut StatefulSet) {
        let spec = &mut set.spec;
        defaults::pod::template(&mut spec.template);
        fill(&mut spec.pod_management_policy, "OrderedReady");
        let strategy = spec.update_strategy.get_or_insert_default();
        if text(strategy.type_.as_ref()).is_empty() {
            fill(&mut strategy.type_, "RollingUpdate");
            strategy.rolling_update.get_or_insert_default();
        }
        // An explicit strategy type gets no further defaults.
        if let (Some("RollingUpdate"), Some(rolling)) = (strategy.type_.as_deref(), &mut strategy.rolling_update) {
            fill_value(&mut rolling.partition, 0);
        }
        let retention = spec.persistent_volume_claim_retention_policy.get_or_insert_default();
        fill(&mut retention.when_deleted, "Retain");
        fill(&mut retention.when_scaled, "Retain");
        fill_value(&mut spec.replicas, 1);
        fill_value(&mut spec.revision_history_limit, 10);
        spec.volume_claim_templates.iter_mut().flatten().for_each(claim);
        set.status.get_or_insert_default();
    }

    fn validate(set: &StatefulSet, errors: &mut Errors) {
        spec(errors, &Path::root("spec"), &set.spec);
    }

    /// Also validates the immutable fields.
    fn validate_create(set: &StatefulSet, errors: &mut Errors) {
        Self::validate(set, errors);
        let path = Path::root("spec");
        let service = text(set.spec.service_name.as_ref());
        if !service.is_empty() {
            check(errors, &path.child("serviceName"), service, names::dns1123_label(service));
        }
        let path = path.child("volumeClaimTemplates");
        for (n, claim) in set.spec.volume_claim_templates.iter().flatten().enumerate() {
            let default = PersistentVolumeClaimSpec::default();
            storage::claim_spec(errors, &path.index(n).child("spec"), claim.spec.as_ref().unwrap_or(&default));
        }
    }

    fn validate_update(new: &StatefulSet, old: &StatefulSet, errors: &mut Errors) {
        Self::validate(new, errors);
        let (new, old) = (&new.spec, &old.spec);
        let munged = StatefulSetSpec {
            replicas: old.replicas,
            ordinals: old.ordinals.clone(),
            template: old.template.clone(),
            update_strategy: old.update_strategy.clone(),
            min_ready_seconds: old.min_ready_seconds,
            revision_history_limit: old.revision_history_limit,
            persistent_volume_claim_retention_policy: old.persistent_volume_claim_retention_policy.clone(),
            ..new.clone()
        };
        if munged != *old {
            errors.forbidden(&Path::root("spec"), FROZEN);
        }
    }

    fn validate_part(_part: Part, new: &StatefulSet, old: &StatefulSet, errors: &mut Errors) {
        let Some(status) = &new.status else { return };
        collisions(errors, status.collision_count, old.status.as_ref().and_then(|status| status.collision_count));
        let path = &Path::root("status");
        let total = status.replicas;
        let parts = [
            ("readyReplicas", status.ready_replicas),
            ("currentReplicas", status.current_replicas),
            ("updatedReplicas", status.updated_replicas),
            ("availableReplicas", status.available_replicas),
        ];
        non_negative(errors, &path.child("replicas"), total);
        for (field, count) in parts.map(|(field, count)| (field, count.unwrap_or(0))) {
            non_negative(errors, &path.child(field), count);
            if count > total {
                errors.invalid(&path.child(field), count, "cannot be greater than status.replicas");
            }
        }
        let available = status.available_replicas.unwrap_or(0);
        if available > status.ready_replicas.unwrap_or(0) {
            let detail = "cannot be greater than status.readyReplicas";
            errors.invalid(&path.child("availableReplicas"), available, detail);
        }
        non_negative(errors, &path.child("observedGeneration"), status.observed_generation.unwrap_or(0));
        non_negative(errors, &path.child("collisionCount"), status.collision_count.unwrap_or(0));
    }

    fn warnings(set: &StatefulSet, _old: Option<&Self::Object>) -> Vec<String> {
        let claims = set.spec.volume_claim_templates.as_deref().unwrap_or_default();
        let pods = warnings::template(&Path::root("spec.template"), &set.spec.template);
        let keeps_all = set.spec.revision_history_limit.is_some_and(|limit| limit < 0);
        let history = keeps_all.then(|| KEEPS_ALL.to_owned());
        pods.into_iter().chain(warnings::claim_templates(claims)).chain(history).collect()
    }

    fn cells(set: &StatefulSet, now: Timestamp) -> Vec<Value> {
        columns::workloads::stateful_set(set, now)
    }

    fn scale(set: &StatefulSet) -> Option<Scale> {
        let spec = &set.spec;
        Some(Scale {
            spec_replicas: spec.replicas.unwrap_or(1),
            status_replicas: set.status.as_ref().map_or(0, |status| status.replicas),
            selector: format_label_selector(Some(&spec.selector)),
        })
    }

    fn set_scale(set: &mut StatefulSet, replicas: i32) -> bool {
        set.spec.replicas = Some(replicas);
        true
    }
}

fn claim(claim: &mut PersistentVolumeClaim) {
    fill(&mut claim.spec.get_or_insert_default().volume_mode, "Filesystem");
    fill(&mut claim.status.get_or_insert_default().phase, "Pending");
}

fn spec(errors: &mut Errors, path: &Path<'_>, spec: &StatefulSetSpec) {
    let policy_path = path.child("podManagementPolicy");
    match text(spec.pod_management_policy.as_ref()) {
        "" => errors.required(&policy_path, ""),
        "OrderedReady" | "Parallel" => {}
        other => errors.invalid(&policy_path, other, "must be 'OrderedReady' or 'Parallel'"),
    }
    if let Some(strategy) = &spec.update_strategy {
        update_strategy(errors, &path.child("updateStrategy"), strategy);
    }
    if let Some(retention) = &spec.persistent_volume_claim_retention_policy {
        let path = path.child("persistentVolumeClaimRetentionPolicy");
        for (field, value) in [("whenDeleted", &retention.when_deleted), ("whenScaled", &retention.when_scaled)] {
            one_of(errors, &path.child(field), text(value.as_ref()), &["Retain", "Delete"]);
        }
    }
    non_negative(errors, &path.child("replicas"), spec.replicas.unwrap_or(0));
    non_negative(errors, &path.child("minReadySeconds"), spec.min_ready_seconds.unwrap_or(0));
    let start = spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0);
    non_negative(errors, &path.child("ordinals.start"), start);
    required_selector(errors, &path.child("selector"), &spec.selector);
    selector_matches(errors, &path.child("template"), &spec.selector, &spec.template);
    let mut template = spec.template.clone();
    // Pods get a volume for each claim template, which their mounts refer to.
    let pod = template.spec.get_or_insert_default();
    // The StatefulSet controller sets these on each pod.
    (pod.hostname, pod.subdomain) = (None, None);
    for claim in spec.volume_claim_templates.iter().flatten() {
        let name = claim.metadata.name.clone().unwrap_or_default();
        let volumes = pod.volumes.get_or_insert_default();
        volumes.retain(|volume| volume.name != name);
        volumes.push(k8s_openapi::api::core::v1::Volume {
            name: name.clone(),
            persistent_volume_claim: Some(k8s_openapi::api::core::v1::PersistentVolumeClaimVolumeSource {
                claim_name: name,
                read_only: None,
            }),
            ..Default::default()
        });
    }
    lasting_template(errors, &path.child("template"), &template, "StatefulSet");
}

fn update_strategy(errors: &mut Errors, path: &Path<'_>, strategy: &StatefulSetUpdateStrategy) {
    let rolling = &path.child("rollingUpdate");
    match (text(strategy.type_.as_ref()), &strategy.rolling_update) {
        ("", _) => errors.required(path, ""),
        ("OnDelete", Some(update)) => {
            errors.invalid(rolling, BadValue::json(update), "only allowed for updateStrategy 'RollingUpdate'");
        }
        ("RollingUpdate", Some(update)) => {
            non_negative(errors, &rolling.child("partition"), update.partition.unwrap_or(0));
            if let Some(unavailable) = &update.max_unavailable {
                let path = rolling.child("maxUnavailable");
                count_or_percent(errors, &path, Some(unavailable));
                if number(Some(unavailable)) == 0 {
                    errors.invalid(&path, int_or_string(unavailable), "cannot be 0");
                }
                at_most_100_percent(errors, &path, Some(unavailable));
            }
        }
        ("OnDelete" | "RollingUpdate", None) => {}
        _ => errors.invalid(path, shown(strategy), "must be 'RollingUpdate' or 'OnDelete'"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::strategy::{Context, Part, Strategy, strategy_for};

    fn strategy() -> &'static dyn Strategy {
        strategy_for("apps", "v1", "StatefulSet").unwrap()
    }

    fn create(more: Value) -> Result<Value, String> {
        let mut spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": {
            "metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "a", "image": "b"}]}}});
        crate::patch::merge_patch(&mut spec, more);
        let mut made = strategy()
            .create(json!({"metadata": {"name": "s"}, "spec": spec}), &Context::sample(Some("n")))
            .map_err(|status| status.message().replace("StatefulSet.apps \"s\" is invalid: ", ""))?;
        made["metadata"]["resourceVersion"] = json!("1");
        Ok(made)
    }

    fn claim(spec: Value) -> Value {
        json!({"volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": spec}]})
    }

    #[test]
    fn defaults_update_strategy_only_when_unset() {
        for (given, made) in [
            (json!({}), json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 0}})),
            (json!({"type": "RollingUpdate"}), json!({"type": "RollingUpdate"})),
            (json!({"type": "OnDelete"}), json!({"type": "OnDelete"})),
        ] {
            assert_eq!(create(json!({"updateStrategy": given})).unwrap()["spec"]["updateStrategy"], made);
        }
    }

    #[test]
    fn rejects_invalid_spec() {
        let size = json!({"requests": {"storage": "1Gi"}});
        for fine in [
            json!({"revisionHistoryLimit": -2}),
            json!({"template": {"spec": {"hostname": "Not=One", "subdomain": "Not=One"}}}),
            claim(json!({"accessModes": ["ReadWriteOnce"], "resources": size})),
        ] {
            create(fine).unwrap();
        }
        for (wrong, why) in [
            (json!({"serviceName": "a.b"}), "spec.serviceName: Invalid value: \"a.b\": a lowercase RFC 1123 label"),
            (
                claim(json!({"resources": size})),
                "spec.volumeClaimTemplates[0].spec.accessModes: Required value: at least 1 access mode is required",
            ),
            (
                json!({"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Keep"}}),
                "spec.persistentVolumeClaimRetentionPolicy.whenDeleted: Unsupported value: \"Keep\": supported values: \"Retain\", \"Delete\"",
            ),
        ] {
            let refused = create(wrong).unwrap_err();
            assert!(refused.starts_with(why), "{refused}");
        }
    }

    #[test]
    fn ratcheting_allows_scaling_invalid_set() {
        let mut old = create(json!({"serviceName": "a"})).unwrap();
        old["spec"]["serviceName"] = json!("a.b");
        old["spec"]["volumeClaimTemplates"] = claim(json!({}))["volumeClaimTemplates"].clone();
        old["spec"]["template"]["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "lost", "mountPath": "/x"}]);
        // Round-trip the object, as a read and a write would.
        let old = strategy().decode(old).unwrap();
        let update = |replicas: i32| {
            let mut new = old.clone();
            new["spec"]["replicas"] = json!(replicas);
            strategy().update(Part::Main, new, &old, &Context::sample(Some("n"))).map_err(|status| status.to_string())
        };
        update(3).unwrap();
        assert!(update(-3).unwrap_err().contains("spec.replicas: Invalid value: -3"));
    }
}
