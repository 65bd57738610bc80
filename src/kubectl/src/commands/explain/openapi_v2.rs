//! `explain -o plaintext-openapiv2`: kubectl's previous layout, for scripts that parse it.

use serde_json::Value;

use super::schema::{Document, Levels, all_parts};
use crate::resource::resources::Resource;

const WIDTH: usize = 80;
const FIELD_INDENT: usize = 3;
const DESCRIPTION_INDENT: usize = 5;
/// The limit on nested lists and references that are followed.
const MAX_DEPTH: usize = 32;

pub(super) fn explained<'d>(
    document: &Document<'d>,
    resource: &Resource,
    schema: &'d Value,
    path: &[&str],
    levels: Levels,
) -> Option<String> {
    let field = document.find(schema, path)?;
    let mut texts = Vec::new();
    let core = core(document, field, &mut texts);
    let mut text = format!("KIND:     {}\nVERSION:  {}\n\n", resource.kind, resource.api_version());
    let plain = plain_type(core);
    if let Some(name) = path.last() {
        let title = if plain.is_some() { "FIELD:   " } else { "RESOURCE:" };
        text.push_str(&format!("{title} {name} <{}>\n\n", type_name(document, field)));
    }
    text.push_str("DESCRIPTION:\n");
    text.push_str(&descriptions(&texts));
    if plain.is_none() {
        text.push_str("\nFIELDS:\n");
        fields(document, core, FIELD_INDENT, levels, &mut Vec::new(), &mut text);
    }
    Some(text)
}

/// Resolves lists, maps and references to the underlying schema, collecting their descriptions.
fn core<'d>(document: &Document<'d>, schema: &'d Value, texts: &mut Vec<&'d str>) -> &'d Value {
    texts.push(schema["description"].as_str().unwrap_or_default());
    let resolved = document.resolved(schema);
    let next = if std::ptr::eq(resolved, schema) { all_parts(schema).next() } else { Some(resolved) };
    match next.filter(|_| schema["properties"].is_null() && texts.len() < MAX_DEPTH) {
        Some(next) => core(document, next, texts),
        None => schema,
    }
}

/// The name of a primitive type.
fn plain_type(schema: &Value) -> Option<&str> {
    match schema["type"].as_str() {
        Some("object") => None,
        None => schema["oneOf"].is_array().then_some("string"),
        plain => plain,
    }
}

fn type_name<'d>(document: &Document<'d>, schema: &'d Value) -> String {
    let (mut name, mut schema) = (String::new(), document.resolved(schema));
    for _ in 0..MAX_DEPTH {
        let inner = if schema["items"].is_object() {
            name.push_str("[]");
            &schema["items"]
        } else if schema["additionalProperties"].is_object() {
            name.push_str("map[string]");
            &schema["additionalProperties"]
        } else if schema["allOf"][0].is_object() && schema["properties"].is_null() {
            &schema["allOf"][0]
        } else {
            break;
        };
        schema = document.resolved(inner);
    }
    name + plain_type(schema).unwrap_or("Object")
}

fn descriptions(texts: &[&str]) -> String {
    let blanks = " ".repeat(DESCRIPTION_INDENT);
    let mut text = String::new();
    for (at, description) in texts.iter().enumerate().filter(|(_, text)| !text.is_empty()) {
        text.push_str(if at > 0 { "\n" } else { "" });
        text.push_str(&lines(description, WIDTH - DESCRIPTION_INDENT, &blanks));
    }
    if text.is_empty() { format!("{blanks}<empty>\n") } else { text }
}

/// Wraps text between words, keeping paragraphs and list items separate.
fn lines(text: &str, width: usize, blanks: &str) -> String {
    let (mut lines, mut open) = (Vec::<String>::new(), false);
    for line in text.split('\n') {
        let item = line.trim_start().starts_with(['-', '*'])
            || line.trim_start().starts_with(|sign: char| sign.is_ascii_digit());
        if line.trim().is_empty() && lines.is_empty() {
            continue;
        }
        if line.starts_with("    ") || line.trim().is_empty() {
            lines.push(line.trim_end().to_owned());
            open = false;
            continue;
        }
        open = open && !item && !lines.last().is_some_and(|last| last.ends_with(':'));
        for word in line.split_whitespace() {
            match lines.last_mut().filter(|last| open && last.len() + 1 + word.len() <= width) {
                Some(last) => *last = format!("{last} {word}"),
                None => lines.push(word.to_owned()),
            }
            open = true;
        }
    }
    let shown = |line: &String| if line.is_empty() { "\n".to_owned() } else { format!("{blanks}{line}\n") };
    lines.iter().map(shown).collect()
}

fn fields<'d>(
    document: &Document<'d>,
    schema: &'d Value,
    indent: usize,
    levels: Levels,
    visited: &mut Vec<&'d Value>,
    text: &mut String,
) {
    if visited.iter().any(|known| std::ptr::eq(*known, schema)) {
        return;
    }
    visited.push(schema);
    let blanks = " ".repeat(indent);
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let required = schema["required"].as_array().is_some_and(|names| names.iter().any(|it| it == name));
        let need = if required && levels.is_none() { " -required-" } else { "" };
        text.push_str(&format!("{blanks}{name}\t<{}>{need}\n", type_name(document, field)));
        if let Some(levels) = levels {
            if levels > 1 {
                let inner = core(document, field, &mut Vec::new());
                fields(document, inner, indent + FIELD_INDENT, Some(levels - 1), visited, text);
            }
        } else if let Some(description) = field["description"].as_str() {
            text.push_str(&lines(description, WIDTH - DESCRIPTION_INDENT, &" ".repeat(DESCRIPTION_INDENT)));
        }
        text.push_str(if levels.is_some() { "" } else { "\n" });
    }
    visited.pop();
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn matches_the_openapi_v2_layout() {
        let document = json!({"components": {"schemas": {
            "x.Pod": {"type": "object", "description": "A pod.", "required": ["all"], "properties": {
                "all": {"type": "array", "description": "All.", "items": {"allOf": [{"$ref": "#/components/schemas/x.Item"}]}},
                "name": {"type": "string", "description": "N."}}},
            "x.Item": {"type": "object", "description": "One.", "properties": {
                "more": {"type": "array", "items": {"$ref": "#/components/schemas/x.Item"}}}},
        }}});
        let schema = &document["components"]["schemas"]["x.Pod"];
        let document = Document::new(&document);
        let resource = Resource { kind: "Pod".into(), version: "v1".into(), ..Resource::default() };
        let text = |path: &[&str], levels| explained(&document, &resource, schema, path, levels).unwrap();
        let head = "KIND:     Pod\nVERSION:  v1\n\n";
        assert_eq!(
            text(&[], None),
            format!(
                "{head}DESCRIPTION:\n     A pod.\n\nFIELDS:\n   all\t<[]Object> -required-\n     All.\n\n   name\t<string>\n     N.\n\n"
            )
        );
        assert_eq!(text(&["name"], None), format!("{head}FIELD:    name <string>\n\nDESCRIPTION:\n     N.\n"));
        assert_eq!(
            text(&["all"], Some(usize::MAX)),
            format!(
                "{head}RESOURCE: all <[]Object>\n\nDESCRIPTION:\n     All.\n\n     One.\n\nFIELDS:\n   more\t<[]Object>\n"
            )
        );
    }

    #[test]
    fn recursive_list_type_name_is_finite() {
        let link = json!({"$ref": "#/components/schemas/x.Tree"});
        let document = json!({"components": {"schemas": {"x.Tree": {"type": "array", "items": link}}}});
        assert_eq!(type_name(&Document::new(&document), &link), "[]".repeat(MAX_DEPTH) + "array");
    }

    #[test]
    fn lists_in_descriptions_keep_line_breaks() {
        assert_eq!(
            lines("one two three\nfour:\nfive\n - a\n - b", 9, " "),
            " one two\n three\n four:\n five\n - a\n - b\n"
        );
    }
}
