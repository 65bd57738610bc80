//! The ConfigMap and Secret generators.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};

use super::kustomization::{Generator, GeneratorOptions};
use super::loader::KustomizationDir;
use super::resource::{Behavior, Resource};
use crate::error::{Result, local_error};

/// The line length of wrapped base64.
const BASE64_LINE_LENGTH: usize = 70;

type Pairs = Vec<(String, Vec<u8>)>;

/// `general` holds the kustomization's `generatorOptions`.
pub(super) fn make(
    kind: &str,
    generator: &Generator,
    general: &GeneratorOptions,
    directory: &KustomizationDir<'_>,
) -> Result<Resource> {
    let name = &generator.name;
    if name.is_empty() {
        return Err(local_error(format!("a generated {kind} must have a name")));
    }
    let is_secret = kind == "Secret";
    let mut object = json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}});
    if is_secret {
        let of_type = Some(generator.secret_type.as_str()).filter(|of_type| !of_type.is_empty());
        object["type"] = of_type.unwrap_or("Opaque").into();
        object["data"] = json!({});
    }
    for (key, value) in pairs(generator, directory).map_err(|error| error.context(&format!("{kind} {name}")))? {
        if object["data"].get(&key).or_else(|| object["binaryData"].get(&key)).is_some() {
            return Err(local_error(format!("{kind} {name} illegally repeats the key `{key}`")));
        }
        match String::from_utf8(value) {
            Ok(text) if !is_secret => object["data"][key] = text.into(),
            Ok(text) => object["data"][key] = encoded(text.as_bytes()).into(),
            Err(error) => {
                let field = if is_secret { "data" } else { "binaryData" };
                object[field][key] = encoded(error.as_bytes()).into();
            }
        }
    }
    let own = &generator.options;
    for (field, general, own) in
        [("labels", &general.labels, &own.labels), ("annotations", &general.annotations, &own.annotations)]
    {
        let notes: Map<String, Value> =
            general.iter().chain(own).map(|(name, value)| (name.clone(), value.as_str().into())).collect();
        if !notes.is_empty() {
            object["metadata"][field] = notes.into();
        }
    }
    if !generator.namespace.is_empty() {
        object["metadata"]["namespace"] = generator.namespace.as_str().into();
    }
    if general.immutable || own.immutable {
        object["immutable"] = true.into();
    }
    let mut resource = Resource::new(object);
    resource.hashed = !(general.disable_name_suffix_hash || own.disable_name_suffix_hash);
    resource.behavior = match generator.behavior.as_str() {
        "replace" => Behavior::Replace,
        "merge" => Behavior::Merge,
        _ => Behavior::Create,
    };
    Ok(resource)
}

fn pairs(generator: &Generator, directory: &KustomizationDir<'_>) -> Result<Pairs> {
    let mut found = Pairs::new();
    for path in &generator.envs {
        found.append(&mut lines(&directory.load(path)?).map_err(|error| error.context(path))?);
    }
    for literal in &generator.literals {
        let wrong = || local_error(format!("invalid literal source {literal}, expected key=value"));
        let (key, value) = literal.split_once('=').filter(|(key, _)| !key.is_empty()).ok_or_else(wrong)?;
        found.push((key.to_owned(), unquoted(value).into()));
    }
    for source in &generator.files {
        let (key, path) = match source.split_once('=') {
            None => (source.rsplit('/').next().unwrap_or(source), source.as_str()),
            Some(("", path)) => {
                return Err(local_error(format!("missing key name for file path \"{path}\" in source \"{source}\"")));
            }
            Some((key, "")) => {
                return Err(local_error(format!("missing file path for key name \"{key}\" in source \"{source}\"")));
            }
            Some((_, path)) if path.contains('=') => {
                return Err(local_error(format!("source \"{source}\" key name or file path contains '='")));
            }
            Some(named) => named,
        };
        found.push((key.to_owned(), directory.load(path)?));
    }
    Ok(found)
}

/// Parses an env file. A line without `=` has an empty value, and `#` starts a comment.
fn lines(file: &[u8]) -> Result<Pairs> {
    let text = std::str::from_utf8(file).map_err(|error| local_error(error.to_string()))?;
    let pair = |line: &str| {
        let (key, value) = line.split_once('=').unwrap_or((line, ""));
        (!key.is_empty() && !key.starts_with('#')).then(|| (key.to_owned(), value.into()))
    };
    Ok(text.trim_start_matches('\u{feff}').lines().map(str::trim_start).filter_map(pair).collect())
}

fn unquoted(text: &str) -> &str {
    let within = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    within('"').or_else(|| within('\'')).unwrap_or(text)
}

fn encoded(bytes: &[u8]) -> String {
    let whole = STANDARD.encode(bytes);
    if whole.len() < BASE64_LINE_LENGTH {
        return whole;
    }
    let (mut text, mut rest) =
        (String::with_capacity(whole.len() + whole.len() / BASE64_LINE_LENGTH + 1), whole.as_str());
    while !rest.is_empty() {
        let (line, more) = rest.split_at(rest.len().min(BASE64_LINE_LENGTH));
        text.push_str(line);
        text.push('\n');
        rest = more;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_env_files() {
        let file = "\u{feff}A=1\r\n # c\r\n B = x=y \nC\n\n";
        let found: Vec<_> = lines(file.as_bytes())
            .unwrap()
            .into_iter()
            .map(|(key, value)| (key, String::from_utf8(value).unwrap()))
            .collect();
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        assert_eq!(found, [pair("A", "1"), pair("B ", " x=y "), pair("C", "")]);
        assert_eq!([unquoted("\"a\""), unquoted("'a'"), unquoted("'a\""), unquoted("\"")], ["a", "a", "'a\"", "\""]);
    }

    #[test]
    fn wraps_long_base64() {
        assert_eq!(encoded(b"1"), "MQ==");
        let long = encoded(&[b'a'; 60]);
        assert_eq!(long.lines().map(str::len).collect::<Vec<_>>(), [70, 10]);
        assert!(long.ends_with('\n'));
    }
}
