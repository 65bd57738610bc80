//! Lets update validation compare quantities by value, as upstream does: `2Ti` equals `2199023255552`.

use serde_json::Value;

use crate::quantity::Quantity;
use crate::schema::{Schema, Type};

/// Rewrites each quantity in `old` that has the same value in `new` to the notation of `new`. Returns whether `old`
/// changed.
pub(super) fn adopt_notation(old: &mut Value, new: &Value, schema: &Schema) -> bool {
    let mut changed = false;
    match (old, new) {
        (Value::String(old), Value::String(new)) if schema.ty() == Type::Quantity => {
            let values = (old.parse::<Quantity>(), new.parse::<Quantity>());
            if *old != *new && matches!(values, (Ok(before), Ok(after)) if before == after) {
                old.clone_from(new);
                changed = true;
            }
        }
        (Value::Object(old), Value::Object(new)) => {
            for (name, old) in old {
                if let (Some(new), Some(schema)) = (new.get(name), schema.field(name)) {
                    changed |= adopt_notation(old, new, schema);
                }
            }
        }
        (Value::Array(old), Value::Array(new)) => {
            let Some(schema) = schema.items() else { return false };
            for (old, new) in old.iter_mut().zip(new) {
                changed |= adopt_notation(old, new, schema);
            }
        }
        _ => {}
    }
    changed
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::strategy::{Context, Part, strategy_for};

    #[test]
    fn immutable_quantity_may_change_its_notation_but_not_its_value() {
        let pod = |memory: &str| {
            json!({"containers": [{"name": "a", "image": "b", "resources": {"limits": {"memory": memory}}}],
                "restartPolicy": "Never"})
        };
        let job = |memory: &str| json!({"template": {"spec": pod(memory)}});
        let set = |storage: &str| {
            let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": storage}}});
            json!({"selector": {"matchLabels": {"a": "b"}},
                "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "a", "image": "b"}]}},
                "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}]})
        };
        let context = Context::sample(Some("n"));
        for (group, kind, spec) in
            [("", "Pod", pod("2Ti")), ("batch", "Job", job("2Ti")), ("apps", "StatefulSet", set("2Ti"))]
        {
            let strategy = strategy_for(group, "v1", kind).unwrap();
            let mut old = strategy.create(json!({"metadata": {"name": "a"}, "spec": spec}), &context).unwrap();
            old["metadata"]["resourceVersion"] = json!("1");
            let update = |quantity: &str| {
                let new: Value = serde_json::from_str(&old.to_string().replace("2Ti", quantity)).unwrap();
                strategy.update(Part::Main, new, &old, &context)
            };
            assert!(update("2199023255552").unwrap().to_string().contains("\"2199023255552\""), "{kind}");
            assert!(update("3Ti").is_err(), "{kind}");
        }
    }
}
