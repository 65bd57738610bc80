//! Converts a tree to upstream's JSON shape in place. The result equals that of the text conversion, whose rules for
//! absent fields it uses.

use serde_json::{Map, Value};

use super::{Shaper, ZERO_TIMES, counts_as_absent};
use crate::json_tokenizer::Scanner;
use crate::protobuf::MAX_DEPTH;
use crate::protobuf::special_types::{self, Special};
use crate::protobuf::table::{Definition, FieldRow, Shape, Type};

/// The deepest nesting that serde_json parses.
const MAX_LEVELS: usize = 127;

pub(super) fn apply(definition: Definition, value: &mut Value) {
    if !is_deeper_than(value, MAX_LEVELS) {
        message(definition, value, 0);
    }
}

fn is_deeper_than(value: &Value, levels: usize) -> bool {
    match value {
        Value::Object(members) => levels == 0 || members.values().any(|value| is_deeper_than(value, levels - 1)),
        Value::Array(items) => levels == 0 || items.iter().any(|value| is_deeper_than(value, levels - 1)),
        _ => false,
    }
}

fn message(definition: Definition, value: &mut Value, depth: usize) {
    let Some(object) = value.as_object_mut().filter(|_| depth <= MAX_DEPTH) else { return };
    let members = definition.message().members();
    let mut is_present = [false; 256];
    object.retain(|name, value| {
        let Some((place, row)) = members.find(name) else { return true };
        field(row, value, depth + 1);
        let keep = zero_text(value).is_none_or(|text| !counts_as_absent(row, text.as_bytes()));
        is_present[usize::from(place)] = keep;
        keep
    });
    let Ok(json) = Scanner::new(&[]) else { return };
    // `Shaper::absent` begins with a comma if nothing precedes it.
    let mut zeros = Vec::new();
    let mut shaper = Shaper { json, out: &mut zeros, depth };
    for (row, _) in members.rows().iter().zip(&is_present).filter(|(_, is_present)| !**is_present) {
        shaper.absent(row);
    }
    if let Some(comma) = zeros.first_mut() {
        *comma = b'{';
        zeros.push(b'}');
        object.extend(serde_json::from_slice::<Map<String, Value>>(&zeros).unwrap_or_default());
    }
}

/// The JSON text of a value that may count as absent. All zero times have the same text.
fn zero_text(value: &Value) -> Option<&'static str> {
    match value {
        Value::Null => Some("null"),
        Value::Bool(false) => Some("false"),
        Value::Number(number) if number.as_u64() == Some(0) => Some("0"),
        Value::String(text) if text.is_empty() => Some("\"\""),
        Value::String(text) if ZERO_TIMES.contains(&text.as_str()) => Some("\"0001-01-01T00:00:00Z\""),
        Value::Array(items) if items.is_empty() => Some("[]"),
        Value::Object(members) if members.is_empty() => Some("{}"),
        _ => None,
    }
}

fn field(row: &FieldRow, value: &mut Value, depth: usize) {
    match (row.shape, row.ty, value) {
        (Shape::Single, ty, value) => single(ty, value, depth),
        (Shape::List, Type::Message(_), Value::Array(items)) => {
            items.iter_mut().for_each(|item| single(row.ty, item, depth));
        }
        (Shape::Map, Type::Message(_) | Type::Special(Special::SchemaOrStrings), Value::Object(members)) => {
            members.values_mut().for_each(|member| single(row.ty, member, depth));
        }
        _ => {}
    }
}

fn single(ty: Type, value: &mut Value, depth: usize) {
    match ty {
        Type::Message(definition) => message(definition, value, depth),
        Type::Special(Special::SchemaOrBool | Special::SchemaOrArray | Special::SchemaOrStrings) => {
            let Ok(schema) = special_types::schema() else { return };
            match value {
                Value::Array(items) => items.iter_mut().for_each(|item| message(schema, item, depth)),
                other => message(schema, other, depth),
            }
        }
        // Go writes a whole number without a fraction.
        Type::Double => {
            let text = value.to_string();
            if let Some(whole) = text.strip_suffix(".0").and_then(|text| serde_json::from_str::<Value>(text).ok()) {
                *value = whole;
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::protobuf::JsonShape;
    use crate::random::{Random, sample_pod};

    #[test]
    fn matches_the_text_conversion() {
        let mut pod = sample_pod();
        pod["status"]["startTime"] = json!("0001-01-01T00:00:00Z");
        pod["spec"]["hostPID"] = json!(false);
        let schema = json!({"maximum": 2.0, "minimum": 0.5, "items": [{"type": ""}], "additionalProperties": {"enum": []},
            "properties": {"a": {"nullable": false}}, "dependencies": {"a": ["b"], "c": {"title": ""}}});
        let crd = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "spec": {"versions": [{"schema": {"openAPIV3Schema": schema}}]}});
        let mut random = Random(7);
        for sample in [pod, crd] {
            let shape = JsonShape::of_object(&sample).unwrap();
            for _ in 0..400 {
                let (mut tree, mut text) = (sample.clone(), Vec::new());
                (0..random.below(5)).for_each(|_| random.mutate(&mut tree));
                shape.write(&mut text, tree.to_string().as_bytes()).unwrap();
                shape.apply(&mut tree);
                assert_eq!(tree, serde_json::from_slice::<Value>(&text).unwrap());
            }
        }
    }
}
