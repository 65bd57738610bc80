//! Strategy for DaemonSets.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetUpdateStrategy, RollingUpdateDaemonSet};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::Value;

use crate::columns::{self, Column};
use crate::defaults::{self, fill, fill_value};
use crate::field::{Errors, Path};
use crate::strategy::typed::{Generation, Rules, StatusPolicy, has_parts};
use crate::strategy::{Context, Part};
use crate::validation::workloads::{
    at_most_100_percent, collisions, count_or_percent, int_or_string, lasting_template, number, required_selector,
    selector_matches,
};
use crate::validation::{immutable, non_negative, shown};
use crate::warnings::template;

/// Annotation with the template generation, which pods carry as a label.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

pub struct DaemonSetRules;

impl Rules for DaemonSetRules {
    type Object = DaemonSet;
    const STATUS: StatusPolicy = StatusPolicy::Own;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = columns::workloads::DAEMON_SET;
    has_parts!();

    fn default(set: &mut DaemonSet) {
        let spec = &mut set.spec;
        defaults::pod::template(&mut spec.template);
        let strategy = spec.update_strategy.get_or_insert_default();
        fill(&mut strategy.type_, "RollingUpdate");
        if strategy.type_.as_deref() == Some("RollingUpdate") {
            let rolling = strategy.rolling_update.get_or_insert_default();
            rolling.max_unavailable.get_or_insert(IntOrString::Int(1));
            rolling.max_surge.get_or_insert(IntOrString::Int(0));
        }
        fill_value(&mut spec.revision_history_limit, 10);
        set.status.get_or_insert_default();
    }

    fn prepare_create(set: &mut DaemonSet, _context: &Context<'_>) {
        let first = template_generation(set).max(1);
        set_template_generation(set, first);
    }

    fn prepare_update(new: &mut DaemonSet, old: &DaemonSet) {
        let is_changed = new.spec.template != old.spec.template;
        let generation = template_generation(old).saturating_add(i64::from(is_changed));
        // DaemonSets from older releases lack it until their template changes.
        if generation > 0 {
            set_template_generation(new, generation);
        }
    }

    fn validate(set: &DaemonSet, errors: &mut Errors) {
        let (path, spec) = (&Path::root("spec"), &set.spec);
        required_selector(errors, &path.child("selector"), &spec.selector);
        selector_matches(errors, &path.child("template"), &spec.selector, &spec.template);
        lasting_template(errors, &path.child("template"), &spec.template, "DaemonSet");
        non_negative(errors, &path.child("minReadySeconds"), spec.min_ready_seconds.unwrap_or(0));
        if let Some(strategy) = &spec.update_strategy {
            update_strategy(errors, &path.child("updateStrategy"), strategy);
        }
        non_negative(errors, &path.child("revisionHistoryLimit"), spec.revision_history_limit.unwrap_or(0));
    }

    fn validate_update(new: &DaemonSet, old: &DaemonSet, errors: &mut Errors) {
        Self::validate(new, errors);
        immutable(errors, &Path::root("spec").child("selector"), &new.spec.selector, &old.spec.selector);
    }

    fn validate_part(_part: Part, new: &DaemonSet, old: &DaemonSet, errors: &mut Errors) {
        let Some(status) = &new.status else { return };
        collisions(errors, status.collision_count, old.status.as_ref().and_then(|status| status.collision_count));
        let path = &Path::root("status");
        let counts = [
            ("currentNumberScheduled", status.current_number_scheduled),
            ("numberMisscheduled", status.number_misscheduled),
            ("desiredNumberScheduled", status.desired_number_scheduled),
            ("numberReady", status.number_ready),
            ("updatedNumberScheduled", status.updated_number_scheduled.unwrap_or(0)),
            ("numberAvailable", status.number_available.unwrap_or(0)),
            ("numberUnavailable", status.number_unavailable.unwrap_or(0)),
            ("collisionCount", status.collision_count.unwrap_or(0)),
        ];
        for (field, count) in counts {
            non_negative(errors, &path.child(field), count);
        }
        non_negative(errors, &path.child("observedGeneration"), status.observed_generation.unwrap_or(0));
    }

    fn warnings(set: &DaemonSet, _old: Option<&Self::Object>) -> Vec<String> {
        template(&Path::root("spec.template"), &set.spec.template)
    }

    fn cells(set: &DaemonSet, now: Timestamp) -> Vec<Value> {
        columns::workloads::daemon_set(set, now)
    }
}

fn template_generation(set: &DaemonSet) -> i64 {
    let text = set.metadata.annotations.as_ref().and_then(|all| all.get(TEMPLATE_GENERATION));
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn set_template_generation(set: &mut DaemonSet, generation: i64) {
    let annotations = set.metadata.annotations.get_or_insert_default();
    annotations.insert(TEMPLATE_GENERATION.to_owned(), generation.to_string());
}

fn update_strategy(errors: &mut Errors, path: &Path<'_>, strategy: &DaemonSetUpdateStrategy) {
    match (strategy.type_.as_deref().unwrap_or_default(), &strategy.rolling_update) {
        ("OnDelete", _) => {}
        ("RollingUpdate", None) => errors.required(&path.child("rollingUpdate"), ""),
        ("RollingUpdate", Some(update)) => rolling_update(errors, &path.child("rollingUpdate"), update),
        _ => errors.not_supported(path, shown(strategy), &["RollingUpdate", "OnDelete"]),
    }
}

fn rolling_update(errors: &mut Errors, path: &Path<'_>, update: &RollingUpdateDaemonSet) {
    let (unavailable, surge) = (update.max_unavailable.as_ref(), update.max_surge.as_ref());
    for (field, value) in [("maxUnavailable", unavailable), ("maxSurge", surge)] {
        count_or_percent(errors, &path.child(field), value);
        at_most_100_percent(errors, &path.child(field), value);
    }
    match (number(unavailable), number(surge)) {
        (0, 0) => errors.required(&path.child("maxUnavailable"), "cannot be 0 when maxSurge is 0"),
        (unavailable, 1..) if unavailable != 0 => {
            if let Some(surge) = surge {
                let detail = "may not be set when maxUnavailable is non-zero";
                errors.invalid(&path.child("maxSurge"), int_or_string(surge), detail);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::strategy::{Context, Part, Strategy, strategy_for};

    fn strategy() -> &'static dyn Strategy {
        strategy_for("apps", "v1", "DaemonSet").unwrap()
    }

    fn create(more: Value) -> Result<Value, String> {
        let mut spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": {
            "metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "a", "image": "b"}]}}});
        crate::patch::merge_patch(&mut spec, more);
        let mut made = strategy()
            .create(json!({"metadata": {"name": "d"}, "spec": spec}), &Context::sample(Some("n")))
            .map_err(|status| status.message().replace("DaemonSet.apps \"d\" is invalid: ", ""))?;
        made["metadata"]["resourceVersion"] = json!("1");
        Ok(made)
    }

    #[test]
    fn requires_either_max_surge_or_max_unavailable() {
        let refused = |surge: &str, lacking: &str| {
            let rolling = json!({"maxSurge": surge, "maxUnavailable": lacking});
            create(json!({"updateStrategy": {"rollingUpdate": rolling}})).err().unwrap_or_default()
        };
        let path = "spec.updateStrategy.rollingUpdate";
        for (surge, lacking, why) in [
            ("0%", "1%", String::new()),
            ("100%", "0%", String::new()),
            ("0%", "0%", format!("{path}.maxUnavailable: Required value: cannot be 0 when maxSurge is 0")),
            (
                "1%",
                "1%",
                format!("{path}.maxSurge: Invalid value: \"1%\": may not be set when maxUnavailable is non-zero"),
            ),
            ("101%", "0%", format!("{path}.maxSurge: Invalid value: \"101%\": must not be greater than 100%")),
        ] {
            assert_eq!(refused(surge, lacking), why, "{surge} {lacking}");
        }
        let why = "spec.updateStrategy: Unsupported value: {\"type\":\"Now\"}: supported values: \"RollingUpdate\", \"OnDelete\"";
        assert_eq!(create(json!({"updateStrategy": {"type": "Now"}})).unwrap_err(), why);
    }

    #[test]
    fn increments_template_generation() {
        const COUNT: &str = "/metadata/annotations/deprecated.daemonset.template.generation";
        let old = create(json!({})).unwrap();
        assert_eq!(old.pointer(COUNT), Some(&json!("1")));
        let update = |old: &Value, pointer: &str, value: Value| {
            let mut new = old.clone();
            // A client that does not know the annotation leaves it out.
            new["metadata"]["annotations"] = Value::Null;
            *new.pointer_mut(pointer).unwrap() = value;
            strategy().update(Part::Main, new, old, &Context::sample(Some("n"))).unwrap()
        };
        let image = "/spec/template/spec/containers/0/image";
        assert_eq!(update(&old, image, json!("c")).pointer(COUNT), Some(&json!("2")));
        assert_eq!(update(&old, "/spec/revisionHistoryLimit", json!(3)).pointer(COUNT), Some(&json!("1")));
        let mut older = old;
        older["metadata"]["annotations"] = Value::Null;
        assert_eq!(update(&older, "/spec/revisionHistoryLimit", json!(3)).pointer(COUNT), None);
        assert_eq!(update(&older, image, json!("c")).pointer(COUNT), Some(&json!("1")));
    }

    #[test]
    fn ratchets_invalid_selector() {
        let mut old = create(json!({})).unwrap();
        let odd = |values: &str| json!([{"key": "k", "operator": "NotIn", "values": [values]}]);
        old["spec"]["selector"]["matchExpressions"] = odd("bad value");
        let update = |pointer: &str, value: Value| {
            let mut new = old.clone();
            *new.pointer_mut(pointer).unwrap() = value;
            strategy().update(Part::Main, new, &old, &Context::sample(Some("n"))).is_ok()
        };
        assert!(update("/spec/revisionHistoryLimit", json!(3)));
        assert!(!update("/spec/revisionHistoryLimit", json!(-3)));
        assert!(!update("/spec/selector/matchExpressions", odd("worse value")));
    }

    #[test]
    fn collision_count_cannot_decrease() {
        let mut old = create(json!({})).unwrap();
        old["status"]["collisionCount"] = json!(2);
        for (count, is_fine) in [(json!(3), true), (json!(2), true), (json!(1), false), (Value::Null, false)] {
            let mut new = old.clone();
            new["status"]["collisionCount"] = count.clone();
            let told = strategy().update(Part::Status, new, &old, &Context::sample(Some("n")));
            assert_eq!(told.is_ok(), is_fine, "{count}");
        }
    }
}
