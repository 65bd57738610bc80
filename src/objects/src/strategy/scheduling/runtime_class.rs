//! Runtime classes.

use std::collections::HashSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::api::node::v1::RuntimeClass;
use serde_json::Value;

use crate::columns::{self, Column};
use crate::field::{Errors, Path};
use crate::strategy::typed::Rules;
use crate::validation::{check, immutable, labels, pod, resources, shown};
use crate::{names, warnings};

pub struct RuntimeClassRules;

impl Rules for RuntimeClassRules {
    type Object = RuntimeClass;
    const CREATE_ON_UPDATE: bool = true;
    const UNCONDITIONAL_UPDATE: bool = false;
    const COLUMNS: &'static [Column] = columns::cluster::HANDLER;

    fn validate(class: &RuntimeClass, errors: &mut Errors) {
        match class.handler.as_str() {
            "" => errors.required(&Path::root("handler"), ""),
            handler => check(errors, &Path::root("handler"), handler, names::dns1123_label(handler)),
        }
        if let Some(overhead) = &class.overhead {
            let limits = ResourceRequirements { limits: overhead.pod_fixed.clone(), ..ResourceRequirements::default() };
            resources::requirements(errors, &Path::root("overhead"), &limits, &[]);
        }
        if let Some(scheduling) = &class.scheduling {
            let path = &Path::root("scheduling");
            labels::labels(errors, &path.child("nodeSelector"), scheduling.node_selector.as_ref());
            let tolerations = scheduling.tolerations.as_deref().unwrap_or_default();
            let path = &path.child("tolerations");
            pod::tolerations(errors, path, tolerations);
            let mut seen = HashSet::new();
            for (n, one) in tolerations.iter().enumerate() {
                if !seen.insert([&one.key, &one.operator, &one.value, &one.effect]) {
                    errors.duplicate(&path.index(n), shown(one));
                }
            }
        }
    }

    fn validate_update(new: &RuntimeClass, old: &RuntimeClass, errors: &mut Errors) {
        immutable(errors, &Path::root("handler"), &new.handler, &old.handler);
        Self::validate(new, errors);
    }

    fn warnings(class: &RuntimeClass, _old: Option<&Self::Object>) -> Vec<String> {
        warnings::runtime_class(class)
    }

    fn cells(class: &RuntimeClass, now: Timestamp) -> Vec<Value> {
        columns::core::name_text_age(&class.metadata, &class.handler, now)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::strategy::{Context, strategy_for};

    #[test]
    fn validates_runtime_class() {
        let strategy = strategy_for("node.k8s.io", "v1", "RuntimeClass").unwrap();
        let tolerate = json!({"key": "a", "operator": "Exists"});
        for (more, why) in [
            (json!({"overhead": {"podFixed": {"cpu": "100m"}}}), ""),
            (json!({"scheduling": {"tolerations": [tolerate]}}), ""),
            (json!({"handler": ""}), "handler: Required value"),
            (json!({"handler": "&!@#"}), "handler: Invalid value: \"&!@#\""),
            (json!({"overhead": {"podFixed": {"some": "1"}}}), "overhead.limits[some]: Invalid value: \"some\""),
            (
                json!({"scheduling": {"tolerations": [tolerate, tolerate]}}),
                "scheduling.tolerations[1]: Duplicate value",
            ),
        ] {
            let mut class = json!({"metadata": {"name": "c"}, "handler": "h"});
            crate::patch::merge_patch(&mut class, more);
            let told = strategy.create(class, &Context::sample(None)).map_err(|status| status.to_string()).err();
            let told = told.unwrap_or_default();
            assert!(told.contains(why) && told.is_empty() == why.is_empty(), "{told}");
        }
    }
}
