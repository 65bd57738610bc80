//! The output formats of `-o`, and writing to standard output.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use objects::yaml;
use serde_json::{Value, json};

use super::kyaml;
use crate::cli::flags::Args;
use crate::error::{Error, Result, local_error};
use crate::printers::gotemplate;
use crate::printers::table::aligned;
use crate::resource::session::Target;
use objects::jsonpath::{self, Template};

/// Whether an object has already been printed.
static PRINTED_DOCUMENT: AtomicBool = AtomicBool::new(false);
/// The exit code for a closed pipe, as in `kubectl get pods | head -1`.
const BROKEN_PIPE_EXIT_CODE: u8 = 141;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum OutputFormat {
    Table {
        wide: bool,
    },
    Name,
    Json,
    Yaml,
    Kyaml,
    /// Includes the template's source, for error messages.
    JsonPath(String, Template),
    JsonPathAsJson(Template),
    GoTemplate(gotemplate::Template),
    Columns {
        columns: Vec<(String, Template)>,
        headless: bool,
    },
}

pub(crate) fn print_text(text: &str) -> Result<()> {
    print_bytes(text.as_bytes())
}

pub(crate) fn print_bytes(bytes: &[u8]) -> Result<()> {
    let mut output = io::stdout().lock();
    match output.write_all(bytes).and_then(|()| output.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(Error::Exit(BROKEN_PIPE_EXIT_CODE)),
        written => Ok(written?),
    }
}

/// Prints a line.
pub(crate) fn print_line(line: impl AsRef<str>) -> Result<()> {
    print_text(&format!("{}\n", line.as_ref()))
}

impl OutputFormat {
    pub(crate) fn from_args(args: &Args) -> Result<Self> {
        let otherwise = if args.has("template") { "go-template" } else { "" };
        let output = args.text("output").filter(|output| !output.is_empty()).unwrap_or(otherwise);
        let (form, rest) = output.split_once('=').unwrap_or((output, ""));
        let strict = !args.on_or("allow-missing-template-keys", true);
        let template = |wrap: fn(String, Template) -> Self| -> Result<Self> {
            let text = if rest.is_empty() { args.text("template").unwrap_or_default() } else { rest };
            let wrong = |error| local_error(format!("error parsing jsonpath {text}, {error}"));
            Ok(wrap(text.to_owned(), Template::parse(text).map_err(wrong)?.with_strict(strict)))
        };
        let headless = args.on("no-headers");
        match form {
            "" => Ok(Self::Table { wide: false }),
            "wide" => Ok(Self::Table { wide: true }),
            "name" => Ok(Self::Name),
            "json" => Ok(Self::Json),
            "yaml" => Ok(Self::Yaml),
            "kyaml" => Ok(Self::Kyaml),
            "jsonpath" => template(Self::JsonPath),
            "jsonpath-as-json" => template(|_, template| Self::JsonPathAsJson(template)),
            "jsonpath-file" => {
                let text =
                    std::fs::read_to_string(rest).map_err(|error| local_error(format!("read {rest}: {error}")))?;
                let template = Template::parse(&text)
                    .map_err(|error| local_error(format!("error parsing jsonpath {text}, {error}")))?;
                Ok(Self::JsonPath(text, template.with_strict(strict)))
            }
            "go-template" | "template" | "go-template-file" | "templatefile" => {
                let text = if rest.is_empty() { args.text("template").unwrap_or_default() } else { rest };
                Ok(Self::GoTemplate(go_template(text, form.ends_with("file"))?.with_strict(strict)))
            }
            "custom-columns" => Ok(Self::Columns { columns: columns(rest)?, headless }),
            "custom-columns-file" => {
                let text =
                    std::fs::read_to_string(rest).map_err(|error| local_error(format!("read {rest}: {error}")))?;
                Ok(Self::Columns { columns: columns_of_file(&text)?, headless })
            }
            _ => Err(local_error(format!(
                "unable to match a printer suitable for the output format \"{form}\", allowed formats are: \
                 custom-columns,custom-columns-file,go-template,go-template-file,json,jsonpath,jsonpath-as-json,\
                 jsonpath-file,kyaml,name,template,templatefile,wide,yaml"
            ))),
        }
    }

    pub(crate) fn is_table(&self) -> bool {
        matches!(self, Self::Table { .. })
    }

    /// Whether each object has a line of its own.
    pub(crate) fn is_line(&self) -> bool {
        matches!(self, Self::Table { .. } | Self::Name)
    }

    /// Formats one object or a `List`.
    pub(crate) fn write(&self, value: &Value) -> Result<String> {
        let failed = |template: &str, error: String| {
            local_error(format!("error executing jsonpath \"{template}\": Error executing template: {error}"))
        };
        match self {
            Self::Json => Ok(format!("{}\n", json_text(value)?)),
            Self::Yaml => Ok(yaml::emit::write(value)),
            Self::Kyaml => Ok(kyaml::write(value)),
            Self::JsonPath(text, template) => template.render(value).map_err(|error| failed(text, error)),
            Self::GoTemplate(template) => {
                template.render(value).map_err(|error| local_error(format!("error executing template: {error}")))
            }
            Self::JsonPathAsJson(template) => {
                let found = template.find(value).map_err(|error| failed("", error))?;
                Ok(format!("{}\n", json_text(&json!(found))?))
            }
            Self::Columns { columns, headless } => {
                let mut rows = Vec::new();
                if !headless {
                    rows.push(columns.iter().map(|(name, _)| name.clone()).collect());
                }
                for object in items(value) {
                    rows.push(columns.iter().map(|(_, path)| cell(path, object)).collect());
                }
                Ok(aligned(&rows))
            }
            Self::Name | Self::Table { .. } => Ok(String::new()),
        }
    }

    /// Prints the result of an operation: `pod/a created`, or the object if an output format is set.
    pub(crate) fn print_result(&self, target: &Target, done: &str, object: &Value) -> Result<()> {
        match self {
            Self::Table { .. } => print_line(format!("{} {done}", target.display_name())),
            Self::Name => print_line(target.display_name()),
            form => print_text(&form.document(object)?),
        }
    }

    /// Formats one of several objects, with a separator between YAML documents.
    pub(crate) fn document(&self, object: &Value) -> Result<String> {
        let first = !PRINTED_DOCUMENT.swap(true, Ordering::Relaxed);
        let between = if first || *self != Self::Yaml { "" } else { "---\n" };
        Ok(format!("{between}{}", self.write(&without_managed_fields(object.clone()))?))
    }
}

/// Formats a value in an `-o` format, such as `yaml` or `go-template={{.a}}`, for other rk commands.
///
/// # Errors
/// The format is unknown, or the template fails.
pub fn format_value(value: &Value, form: &str) -> std::result::Result<String, String> {
    let flags = [crate::cli::flags::value("output", "")];
    let args = crate::cli::flags::parse(&flags, &[format!("--output={form}")])?;
    OutputFormat::from_args(&args).and_then(|form| form.write(value)).map_err(|error| error.message())
}

/// `text` is the template, or its path if `is_file` is set.
fn go_template(text: &str, is_file: bool) -> Result<gotemplate::Template> {
    if text.is_empty() {
        return Err(local_error("template format specified but no template given"));
    }
    let failed = |error| local_error(format!("error reading --template {text}, {error}"));
    let template = if is_file { std::fs::read_to_string(text).map_err(failed)? } else { text.to_owned() };
    let wrong = |error| local_error(format!("error parsing template {template}, {error}"));
    gotemplate::Template::parse(&template).map_err(wrong)
}

/// The items of a List, or else the value itself.
pub(crate) fn items(value: &Value) -> &[Value] {
    match &value["items"] {
        Value::Array(items) if value["kind"].as_str().is_some_and(|kind| kind.ends_with("List")) => items,
        _ => std::slice::from_ref(value),
    }
}

/// Removes `metadata.managedFields`.
pub(crate) fn without_managed_fields(mut object: Value) -> Value {
    if let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        meta.remove("managedFields");
    }
    object
}

/// Serializes JSON as Go does, with four-space indentation and HTML characters escaped.
pub(crate) fn json_text(value: &Value) -> Result<String> {
    use serde_json::ser::{PrettyFormatter, Serializer};
    let mut text = Vec::new();
    let mut writer = Serializer::with_formatter(&mut text, PrettyFormatter::with_indent(b"    "));
    serde::Serialize::serialize(value, &mut writer)?;
    let text = String::from_utf8_lossy(&text);
    Ok(text.replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026"))
}

fn columns(text: &str) -> Result<Vec<(String, Template)>> {
    if text.is_empty() {
        return Err(local_error("custom-columns format specified but no custom columns given"));
    }
    let column = |column: &str| -> Result<(String, Template)> {
        let (name, path) = column.split_once(':').ok_or_else(|| {
            local_error(format!("unexpected custom-columns spec: {column}, expected <header>:<json-path-expr>"))
        })?;
        Ok((name.to_owned(), Template::relaxed(path).map_err(local_error)?))
    };
    text.split(',').map(column).collect()
}

/// Parses a custom columns file: headers on the first line and paths on the second.
fn columns_of_file(text: &str) -> Result<Vec<(String, Template)>> {
    let mut lines = text.lines().map(str::split_whitespace);
    let (names, paths) = lines
        .next()
        .zip(lines.next())
        .ok_or_else(|| local_error("the custom columns file must have two lines: headers and JSONPath expressions"))?;
    names
        .zip(paths)
        .map(|(name, path)| Template::relaxed(path).map(|path| (name.to_owned(), path)).map_err(local_error))
        .collect()
}

fn cell(path: &Template, object: &Value) -> String {
    let found = path.find(object).unwrap_or_default();
    let found: Vec<_> = found.into_iter().filter(|value| !value.is_null()).map(go).collect();
    if found.is_empty() { "<none>".to_owned() } else { found.join(",") }
}

/// Formats a value as Go does: `map[a:b]`, `[a b]`.
fn go(value: &Value) -> String {
    match value {
        Value::Object(members) => {
            let members: Vec<_> = members.iter().map(|(name, value)| format!("{name}:{}", go(value))).collect();
            format!("map[{}]", members.join(" "))
        }
        Value::Array(items) => format!("[{}]", items.iter().map(go).collect::<Vec<_>>().join(" ")),
        other => jsonpath::shown(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::flags;

    fn form(output: &str) -> Result<OutputFormat> {
        let flags = [flags::value("output", "").with_short('o')];
        OutputFormat::from_args(&flags::parse(&flags, &[format!("-o={output}")]).unwrap())
    }

    #[test]
    fn prints_custom_columns() {
        let pod = |name: &str| json!({"metadata": {"name": name, "labels": {"a": "b", "c": "d"}}, "spec": {"c": [{"i": 1}, {"i": 2}]}});
        let list = json!({"kind": "List", "items": [pod("one"), pod("two-three")]});
        let text = form("custom-columns=N:.metadata.name,X:.nope,I:spec.c[*].i,L:.metadata.labels")
            .unwrap()
            .write(&list)
            .unwrap();
        assert_eq!(
            text,
            "N           X        I     L\none         <none>   1,2   map[a:b c:d]\ntwo-three   <none>   1,2   map[a:b c:d]\n"
        );
        assert!(form("custom-columns=N").is_err() && form("custom-columns").is_err());
    }

    #[test]
    fn json_indentation_matches_kubectl() {
        let text = form("json").unwrap().write(&json!({"a": ["<b>"], "c": {}})).unwrap();
        assert_eq!(text, "{\n    \"a\": [\n        \"\\u003cb\\u003e\"\n    ],\n    \"c\": {}\n}\n");
    }

    #[test]
    fn unknown_format_error_lists_valid_formats() {
        assert!(form("xml").unwrap_err().to_string().contains("\"xml\", allowed formats are: custom-columns"));
    }
}
