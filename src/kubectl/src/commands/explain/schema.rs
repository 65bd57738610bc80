//! Renders an OpenAPI v3 document as text, following references, lists and maps.

use serde_json::Value;

use super::word_wrap::wrap_text;

/// The line width, including indentation.
const WIDTH: usize = 80;
/// The number of enum values shown in a field list. A field explained by itself shows all.
const MAX_ENUM_VALUES: usize = 4;

pub(super) struct Document<'d> {
    schemas: &'d Value,
}

/// How many levels of fields to list, one per line. `None` lists one level with descriptions.
pub(super) type Levels = Option<usize>;

/// The references followed so far, to detect recursive types.
type VisitedRefs<'d> = Vec<&'d str>;

impl<'d> Document<'d> {
    pub(super) fn new(document: &'d Value) -> Self {
        Self { schemas: &document["components"]["schemas"] }
    }

    pub(super) fn of_kind(&self, group: &str, version: &str, kind: &str) -> Option<&'d Value> {
        self.schemas.as_object()?.values().find(|schema| {
            let mut kinds = schema["x-kubernetes-group-version-kind"].as_array().into_iter().flatten();
            kinds.any(|it| it["group"] == group && it["version"] == version && it["kind"] == kind)
        })
    }

    pub(super) fn resolved(&self, schema: &'d Value) -> &'d Value {
        let name = schema["$ref"].as_str().and_then(|link| link.rsplit('/').next());
        name.and_then(|name| self.schemas.get(name)).unwrap_or(schema)
    }

    /// Explains a type or one of its fields. Returns `None` if the field does not exist.
    pub(super) fn explained(&self, schema: &'d Value, path: &[&str], levels: Levels) -> Option<String> {
        let field = self.find(schema, path)?;
        let head = path.last().map(|name| self.head(name, field)).unwrap_or_default();
        Some(head + &self.whole(field, levels))
    }

    /// Finds a field by path, looking through lists and maps.
    pub(super) fn find(&self, schema: &'d Value, path: &[&str]) -> Option<&'d Value> {
        self.search(schema, path, &mut VisitedRefs::new())
    }

    fn search(&self, schema: &'d Value, path: &[&str], visited: &mut VisitedRefs<'d>) -> Option<&'d Value> {
        let Some((name, rest)) = path.split_first() else { return Some(schema) };
        enter(schema, visited)?;
        let schema = self.resolved(schema);
        match schema["properties"].get(*name) {
            Some(field) => self.find(field, rest),
            None => parts(schema).into_iter().find_map(|part| self.search(part, path, visited)),
        }
    }

    fn head(&self, name: &str, field: &'d Value) -> String {
        let choices: String = enum_values(field).iter().map(|choice| format!("\n    {choice}")).collect();
        let choices = if choices.is_empty() { choices } else { format!("ENUM:{choices}") };
        format!("FIELD: {name} <{}>\n{choices}\n\n", self.type_name(field))
    }

    fn whole(&self, schema: &'d Value, levels: Levels) -> String {
        let (mut description, mut fields) = (String::new(), String::new());
        self.describe(schema, &mut VisitedRefs::new(), &mut description);
        if description.is_empty() {
            description.push_str("<empty>");
        }
        self.fields(schema, 1, &mut VisitedRefs::new(), levels, &mut fields);
        let fields = if fields.is_empty() { fields } else { format!("FIELDS:\n{fields}") };
        format!("DESCRIPTION:\n{}\n{fields}", wrap_text(&description, WIDTH - 4, 4))
    }

    /// Collects the descriptions of a schema and of its component schemas.
    fn describe(&self, schema: &'d Value, visited: &mut VisitedRefs<'d>, text: &mut String) {
        let Some(before) = enter(schema, visited) else { return };
        let schema = self.resolved(schema);
        if let Some(own) = schema["description"].as_str().filter(|own| !own.is_empty()) {
            text.push_str(own);
            text.push('\n');
        }
        all_parts(schema).for_each(|part| self.describe(part, visited, text));
        visited.truncate(before);
    }

    fn fields(
        &self,
        schema: &'d Value,
        level: usize,
        visited: &mut VisitedRefs<'d>,
        levels: Levels,
        text: &mut String,
    ) {
        let Some(before) = enter(schema, visited) else { return };
        let schema = self.resolved(schema);
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            let required = schema["required"].as_array().is_some_and(|names| names.iter().any(|it| it == name));
            text.push_str(&self.line(name, field, required, level));
            if let Some(levels) = levels {
                if levels > 1 {
                    self.fields(field, level + 1, visited, Some(levels - 1), text);
                }
            } else {
                let description = field["description"].as_str().filter(|text| !text.is_empty());
                let indent = 2 * level + 2;
                text.push_str(&wrap_text(description.unwrap_or("<no description>"), WIDTH - indent, indent));
                text.push_str("\n\n");
            }
        }
        for part in all_parts(schema) {
            self.fields(part, level, visited, levels, text);
        }
        visited.truncate(before);
    }

    fn line(&self, name: &str, field: &'d Value, required: bool, level: usize) -> String {
        let blanks = "  ".repeat(level);
        let need = if required { " -required-" } else { "" };
        let choices = enum_values(field);
        let more = if choices.len() > MAX_ENUM_VALUES { ", ...." } else { "" };
        let choices = match choices.as_slice() {
            [] => String::new(),
            some => format!("{blanks}enum: {}{more}\n", some[..some.len().min(MAX_ENUM_VALUES)].join(", ")),
        };
        format!("{blanks}{name}\t<{}>{need}\n{choices}", self.type_name(field))
    }

    /// `string`, `[]Container`, `map[string]string`
    fn type_name(&self, schema: &'d Value) -> String {
        if schema["items"].is_object() {
            return format!("[]{}", self.type_name(&schema["items"]));
        }
        if schema["additionalProperties"].is_object() {
            return format!("map[string]{}", self.type_name(&schema["additionalProperties"]));
        }
        if let (Some([only]), true) = (schema["allOf"].as_array().map(Vec::as_slice), schema["properties"].is_null()) {
            return self.type_name(only);
        }
        let plain = |schema: &Value| schema["type"].as_str().filter(|name| *name != "object").map(str::to_owned);
        let link = schema["$ref"].as_str().and_then(|link| link.rsplit(['.', '/']).next());
        // Types such as Time are shown as their underlying primitive type.
        plain(self.resolved(schema)).or_else(|| link.map(str::to_owned)).unwrap_or_else(|| "Object".to_owned())
    }
}

/// Marks a reference as visited and returns the previous length. Returns `None` if it was already visited.
fn enter<'d>(schema: &'d Value, visited: &mut VisitedRefs<'d>) -> Option<usize> {
    let before = visited.len();
    if let Some(link) = schema["$ref"].as_str() {
        if visited.contains(&link) {
            return None;
        }
        visited.push(link);
    }
    Some(before)
}

/// The schemas that hold the fields of a container type: list items, map values, or else `allOf` members.
fn parts(schema: &Value) -> Vec<&Value> {
    match ["items", "additionalProperties"].into_iter().map(|part| &schema[part]).find(|part| part.is_object()) {
        Some(inner) => vec![inner],
        None => schema["allOf"].as_array().into_iter().flatten().collect(),
    }
}

pub(super) fn all_parts(schema: &Value) -> impl Iterator<Item = &Value> {
    let inner =
        ["items", "additionalProperties"].into_iter().map(move |part| &schema[part]).filter(|part| part.is_object());
    schema["allOf"].as_array().into_iter().flatten().chain(inner)
}

fn enum_values(field: &Value) -> Vec<String> {
    let shown = |choice: &Value| match choice.as_str() {
        Some("") => "\"\"".to_owned(),
        Some(text) => text.to_owned(),
        None => choice.to_string(),
    };
    field["enum"].as_array().into_iter().flatten().map(shown).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn document() -> Value {
        let link = |name: &str| json!({"$ref": format!("#/components/schemas/io.x.{name}")});
        json!({"components": {"schemas": {
            "io.x.Pod": {
                "description": "A pod.",
                "properties": {"spec": {"allOf": [link("Spec")], "description": "What is wanted."}},
                "x-kubernetes-group-version-kind": [{"group": "", "version": "v1", "kind": "Pod"}],
            },
            "io.x.Spec": {"description": "Of a pod.", "required": ["list"], "properties": {
                "list": {"type": "array", "items": link("Item"), "description": "Some."},
                "when": {"allOf": [link("Time")]},
                "kind": {"type": "string", "enum": ["", "a", "b", "c", "d"]}}},
            "io.x.Time": {"type": "string", "format": "date-time", "description": "A time."},
            "io.x.Item": {"type": "object", "properties": {
                "labels": {"type": "object", "additionalProperties": {"type": "string"}, "description": "L."},
                "more": {"type": "array", "items": link("Item")}}},
        }}})
    }

    fn explained(path: &[&str], levels: Levels) -> Option<String> {
        let document = document();
        let document = Document::new(&document);
        document.explained(document.of_kind("", "v1", "Pod").unwrap(), path, levels)
    }

    #[test]
    fn fields_are_found_through_lists_and_references() {
        let text = explained(&["spec", "list", "labels"], None).unwrap();
        assert_eq!(text, "FIELD: labels <map[string]string>\n\n\nDESCRIPTION:\n    L.\n    \n");
        assert_eq!(explained(&["spec", "nope"], None), None);
        assert_eq!(explained(&["spec", "list", "more", "more", "nope"], None), None);
        let spec = explained(&["spec"], None).unwrap();
        assert_eq!(
            spec,
            "FIELD: spec <Spec>\n\n\nDESCRIPTION:\n    What is wanted.\n    Of a pod.\n    \nFIELDS:\n  kind\t<string>\n  \
             enum: \"\", a, b, c, ....\n    <no description>\n\n  list\t<[]Item> -required-\n    Some.\n\n  when\t<string>\n    \
             <no description>\n\n"
        );
    }

    #[test]
    fn single_field_shows_all_enum_values() {
        let text = explained(&["spec", "kind"], None).unwrap();
        let head = "FIELD: kind <string>\nENUM:\n    \"\"\n    a\n    b\n    c\n    d\n\nDESCRIPTION:\n    <empty>\n";
        assert_eq!(text, head);
    }

    #[test]
    fn recursive_types_are_shown_once() {
        let text = explained(&["spec", "list"], Some(usize::MAX)).unwrap();
        assert!(text.ends_with("FIELDS:\n  labels\t<map[string]string>\n  more\t<[]Item>\n"), "{text}");
    }

    #[test]
    fn lists_fields_to_the_requested_depth() {
        let labels = |levels| explained(&[], Some(levels)).unwrap().matches("labels").count();
        assert_eq!([1, 2, 3, 4].map(labels), [0, 0, 1, 1]);
    }
}
