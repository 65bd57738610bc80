//! Packs the API's field descriptions for `kubectl explain`, and the dashboard's files.
//!
//! The descriptions are not in this repository. They are read from the JSON schemas in the generated source of the
//! `k8s-openapi` crate, because compiling that crate a second time for this script takes about a minute. The result has
//! one line for each definition or field: `@<definition>\t<text>`, then `<field>\t<text>`. In a text, a line break is
//! written `\n` and a backslash `\\`.

use std::env;
use std::error::Error;
use std::ffi::OsStr;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

/// The directory of `k8s-openapi` with the Kubernetes version that rk serves.
const API_SOURCES: &str = "src/v1_37";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    pack_descriptions(&out)?;
    pack_dashboard(&out)
}

fn pack_descriptions(out: &Path) -> Result<(), Box<dyn Error>> {
    let sources = k8s_openapi_directory()?.join(API_SOURCES);
    let mut definitions = Vec::new();
    let mut pending = vec![sources.clone()];
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            for entry in fs::read_dir(path)? {
                pending.push(entry?.path());
            }
        } else {
            let source = fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))?;
            definitions.extend(describe(&source));
        }
    }
    if !definitions.iter().any(|lines| lines.starts_with("@io.k8s.api.core.v1.Pod\tPod ") && lines.contains("\nspec\t"))
    {
        return Err(format!("found no description of Pod in {}; has the format changed?", sources.display()).into());
    }
    definitions.sort();
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    gzip.write_all(definitions.concat().as_bytes())?;
    Ok(fs::write(out.join("descriptions.gz"), gzip.finish()?)?)
}

fn k8s_openapi_directory() -> Result<PathBuf, Box<dyn Error>> {
    let mut command = Command::new(env::var_os("CARGO").ok_or("CARGO is not set")?);
    command.args(["metadata", "--format-version=1", "--locked", "--filter-platform", &env::var("TARGET")?]);
    let output = command.stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        return Err("cargo metadata failed; to build without a network, run `cargo fetch` first".into());
    }
    let metadata: Value = serde_json::from_slice(&output.stdout)?;
    let package =
        metadata["packages"].as_array().into_iter().flatten().find(|package| package["name"] == "k8s-openapi");
    let workspace = metadata["workspace_root"].as_str().ok_or("cargo metadata has no workspace_root")?;
    println!("cargo::rerun-if-changed={workspace}/Cargo.lock");
    let manifest = package.and_then(|package| package["manifest_path"].as_str()).ok_or("k8s-openapi was not found")?;
    Ok(Path::new(manifest).with_file_name(""))
}

/// The lines for the definition in one generated file. The indentation gives a line's depth in the schema.
fn describe(source: &str) -> Option<String> {
    let name = source.lines().next()?.strip_prefix("// Generated from definition ")?;
    let schema = source.split_once("fn json_schema(")?.1;
    let mut entries = vec![(format!("@{name}"), String::new())];
    let mut in_properties = false;
    for line in schema.lines() {
        let text = line.trim_start();
        let description = text
            .strip_prefix("\"description\": \"")
            .or_else(|| text.strip_prefix("schema_obj.ensure_object().insert(\"description\".into(), \""));
        match (line.len() - text.len(), description) {
            (12, None) => in_properties = text.starts_with("\"properties\""),
            (12, Some(literal)) => entries.first_mut()?.1 = unescape(literal),
            (16, _) if in_properties => {
                entries.extend(text.split('"').nth(1).map(|field| (field.into(), String::new())))
            }
            (20, Some(literal)) if in_properties => entries.last_mut()?.1 = unescape(literal),
            _ => {}
        }
    }
    Some(entries.iter().map(|(name, text)| format!("{name}\t{text}\n")).collect())
}

/// The text of a Rust string literal up to its closing quote. `\n` and `\\` stay escaped.
fn unescape(literal: &str) -> String {
    let mut text = String::new();
    let mut characters = literal.chars();
    while let Some(character) = characters.next().filter(|character| *character != '"') {
        if character != '\\' {
            text.push(character);
            continue;
        }
        match characters.next() {
            Some('t') => text.push('\t'),
            Some(kept @ ('n' | '\\')) => text.extend(['\\', kept]),
            other => text.extend(other),
        }
    }
    text
}

/// Generates the value of `DASHBOARD`: each file both uncompressed and gzipped.
fn pack_dashboard(out: &Path) -> Result<(), Box<dyn Error>> {
    let dir =
        PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").ok_or("CARGO_MANIFEST_DIR is not set")?).join("dashboard");
    println!("cargo::rerun-if-changed={}", dir.display());
    let mut paths = fs::read_dir(&dir)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>()?;
    paths.sort();
    let mut pages = "&[\n".to_owned();
    for path in paths {
        let name = path.file_name().and_then(OsStr::to_str).ok_or("a dashboard file name is not valid UTF-8")?;
        let packed = out.join(format!("{name}.gz"));
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
        gzip.write_all(&fs::read(&path)?)?;
        fs::write(&packed, gzip.finish()?)?;
        pages.push_str(&format!(
            "Page {{ name: {name:?}, plain: include_bytes!({path:?}), packed: include_bytes!({packed:?}) }},\n"
        ));
    }
    pages.push(']');
    Ok(fs::write(out.join("dashboard.rs"), pages)?)
}
