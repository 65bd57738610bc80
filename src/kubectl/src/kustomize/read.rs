//! Parses resource files as Kustomize does, with YAML 1.2: `yes` is a string, unless a built-in kind has a boolean
//! field there.

use objects::kinds;
use objects::schema::{self, Schema};
use objects::yaml::{self, Kind, Node, Scalar};
use serde_json::Value;

use super::resource::text;
use crate::error::{Result, local_error};

/// Returns the objects in a file, with Lists expanded.
pub(super) fn objects(file: &[u8], source: &str) -> Result<Vec<Value>> {
    let mut found = Vec::new();
    for value in values(file, source)? {
        unfold(value, source, &mut found)?;
    }
    Ok(found)
}

/// Returns all documents in a file, of any type.
pub(super) fn values(file: &[u8], source: &str) -> Result<Vec<Value>> {
    let wrong = |error: yaml::Error| local_error(format!("{source}: {error}"));
    let file = yaml::text(file).map_err(wrong)?;
    let mut found = Vec::new();
    for part in yaml::documents(&file) {
        for node in yaml::read(part.text, part.first_line).map_err(wrong)? {
            if node.is_null() {
                continue;
            }
            if let Some(twice) = node.duplicate() {
                return Err(wrong(twice));
            }
            let word =
                |name: &str| node.at(&[name]).and_then(|node| node.text().ok().map(str::to_owned)).unwrap_or_default();
            let schema = kinds::find_object(&word("apiVersion"), &word("kind")).and_then(schema::of);
            found.push(to_json(&node, schema).map_err(wrong)?);
        }
    }
    Ok(found)
}

fn to_json(node: &Node<'_>, schema: Option<&Schema>) -> Result<Value, yaml::Error> {
    if node.is_list() {
        let schema = schema.and_then(Schema::items);
        return node.items().iter().map(|item| to_json(item, schema)).collect::<Result<_, _>>().map(Value::Array);
    }
    let Ok(written) = node.text() else {
        let member = |(name, member): (&str, &Node<'_>)| {
            Ok::<_, yaml::Error>((name.to_owned(), to_json(member, schema.and_then(|schema| schema.field(name)))?))
        };
        return node.members()?.into_iter().map(member).collect::<Result<_, _>>().map(Value::Object);
    };
    let value = node.value(schema)?;
    let is_word = value.is_boolean() && !["true", "false"].contains(&written.to_ascii_lowercase().as_str());
    Ok(if is_word && schema.is_none() { written.into() } else { value })
}

/// Parses a string as an unquoted YAML scalar.
pub(super) fn parse_scalar(text: &str) -> Value {
    let scalar = Scalar { text: text.into(), plain: true };
    match to_json(&Node { line: 1, kind: Kind::Scalar(scalar) }, None) {
        Ok(Value::Null) | Err(_) => text.into(),
        Ok(value) => value,
    }
}

fn unfold(mut value: Value, source: &str, found: &mut Vec<Value>) -> Result<()> {
    let kind = text(&value, "/kind");
    if kind.is_empty() {
        return Err(local_error(format!("{source}: missing kind in object")));
    }
    if kind.ends_with("List") && value.get("items").is_some() {
        return match value["items"].take() {
            Value::Null => Ok(()),
            Value::Array(items) => items.into_iter().try_for_each(|item| unfold(item, source, found)),
            _ => Err(local_error(format!("{source}: expected array in {}/items", text(&value, "/kind")))),
        };
    }
    if text(&value, "/metadata/name").is_empty() && !kind.ends_with("List") {
        return Err(local_error(format!("{source}: missing metadata.name in object of kind {kind}")));
    }
    found.push(value);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn scalars_have_the_same_types_as_in_kustomize() {
        let file = "apiVersion: x.io/v1\nkind: Foo\nmetadata: {name: f}\nspec: {a: yes, b: true, c: 0x10, d: 1.0, e: 'on', f: ~}\n---\n\
                    apiVersion: v1\nkind: ConfigMap\nmetadata: {name: c}\ndata: {a: off}\n";
        let found = objects(file.as_bytes(), "f").unwrap();
        assert_eq!(found[0]["spec"], json!({"a": "yes", "b": true, "c": 16, "d": 1, "e": "on", "f": null}));
        assert_eq!(found[1]["data"], json!({"a": "off"}));
        assert_eq!(
            [parse_scalar("5"), parse_scalar("a: b"), parse_scalar(""), parse_scalar("on")],
            [json!(5), json!("a: b"), json!(""), json!("on")]
        );
    }

    #[test]
    fn expands_lists_and_rejects_objects_without_name() {
        let list = "kind: PodList\nitems:\n- {kind: Pod, metadata: {name: a}}\n- {kind: Pod, metadata: {name: b}}\n";
        assert_eq!(objects(list.as_bytes(), "f").unwrap().len(), 2);
        let fault = |file: &str| objects(file.as_bytes(), "f.yaml").unwrap_err().to_string();
        assert_eq!(fault("kind: Pod\n"), "error: f.yaml: missing metadata.name in object of kind Pod");
        assert_eq!(fault("a: b\n"), "error: f.yaml: missing kind in object");
        assert!(fault("kind: Pod\nkind: Job\n").contains("line 2"));
    }
}
