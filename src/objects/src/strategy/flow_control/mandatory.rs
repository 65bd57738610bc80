//! The mandatory `exempt` and `catch-all` flow schemas and priority levels, whose specs are fixed.

use k8s_openapi::api::flowcontrol::v1::{
    FlowSchema, FlowSchemaSpec, PriorityLevelConfiguration, PriorityLevelConfigurationSpec,
};
use serde_json::json;

use super::EXEMPT;
use crate::decode::decode;
use crate::field::{BadValue, Errors, Path};
use crate::validation::text;

const CATCH_ALL: &str = "catch-all";

fn schema_of(name: &str) -> Option<FlowSchemaSpec> {
    let group = |name: &str| json!({"kind": "Group", "group": {"name": name}});
    let (precedence, by, subjects) = match name {
        EXEMPT => (1, json!(null), json!([group("system:masters")])),
        CATCH_ALL => {
            let everybody = json!([group("system:unauthenticated"), group("system:authenticated")]);
            (10_000, json!({"type": "ByUser"}), everybody)
        }
        _ => return None,
    };
    let resources =
        json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"], "clusterScope": true});
    let rule = json!({"subjects": subjects, "resourceRules": [resources],
        "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]});
    let spec = json!({"matchingPrecedence": precedence, "distinguisherMethod": by, "rules": [rule],
        "priorityLevelConfiguration": {"name": name}});
    decode(spec).ok()
}

pub(super) fn schema(errors: &mut Errors, schema: &FlowSchema) {
    let name = text(schema.metadata.name.as_ref());
    if schema_of(name).is_some_and(|wanted| wanted != schema.spec) {
        let detail = format!("spec of '{name}' must equal the fixed value");
        errors.invalid(&Path::root("spec"), BadValue::json(&schema.spec), &detail);
    }
}

/// Only `spec.exempt` of the exempt level may change.
pub(super) fn level(errors: &mut Errors, level: &PriorityLevelConfiguration) {
    let (name, spec) = (text(level.metadata.name.as_ref()), &level.spec);
    let detail = match name {
        EXEMPT if spec.type_ != "Exempt" || spec.limited.is_some() => {
            "spec of 'exempt' except the 'spec.exempt' field must equal the fixed value"
        }
        CATCH_ALL if catch_all().is_some_and(|wanted| wanted != *spec) => {
            "spec of 'catch-all' must equal the fixed value"
        }
        _ => return,
    };
    errors.invalid(&Path::root("spec"), BadValue::json(spec), detail);
}

fn catch_all() -> Option<PriorityLevelConfigurationSpec> {
    let limited = json!({"nominalConcurrencyShares": 5, "lendablePercent": 0, "limitResponse": {"type": "Reject"}});
    decode(json!({"type": "Limited", "limited": limited})).ok()
}
