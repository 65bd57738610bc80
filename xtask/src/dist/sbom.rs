//! The software bill of materials of an executable, in CycloneDX 1.5 JSON format.

use anyhow::Context as _;
use serde::Serialize;
use serde_json::{Value, json};

use super::commit::Commit;
use super::components::{Components, DebianPackage};
use super::crates::{Crate, CrateId};
use super::{elf, file_tree};
use crate::arch::Arch;

#[derive(Default, Serialize)]
struct Component {
    #[serde(rename = "type")]
    kind: &'static str,
    #[serde(rename = "bom-ref")]
    reference: String,
    name: String,
    version: String,
    purl: String,
    licenses: Vec<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    hashes: Vec<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    properties: Vec<Value>,
}

impl Component {
    fn library(name: &str, version: &str, purl: String, license: Option<&str>) -> Self {
        let license = license.map_or_else(
            || json!({"license": {"name": "See the license notices"}}),
            |expression| json!({"expression": expression}),
        );
        let (name, version, reference) = (name.into(), version.into(), purl.clone());
        Self { kind: "library", reference, name, version, purl, licenses: vec![license], ..Self::default() }
    }

    fn of_crate(item: &Crate) -> Self {
        let library = Self::library(&item.id.name, &item.id.version, crate_purl(&item.id), item.license.as_deref());
        Self { hashes: item.checksum.iter().map(|digest| hash(digest)).collect(), ..library }
    }

    fn of_package(name: &str, project: &str, package: &DebianPackage, license: &str) -> Self {
        let purl = purl(&format!("deb/{}", package.vendor), &package.name, &package.version);
        let library = Self::library(name, package.upstream_version(), purl, Some(license));
        Self { properties: vec![property("rk:source-package", package.source_of(project))], ..library }
    }
}

fn purl(prefix: &str, name: &str, version: &str) -> String {
    format!("pkg:{prefix}/{name}@{}", version.replace('+', "%2B"))
}

/// rk's own crates are not on crates.io, where unrelated crates have the same names.
fn crate_purl(id: &CrateId) -> String {
    purl(if id.in_workspace { "generic/rk" } else { "cargo" }, &id.name, &id.version)
}

fn hash(digest: &str) -> Value {
    json!({"alg": "SHA-256", "content": digest})
}

fn property(name: &str, value: &str) -> Value {
    json!({"name": name, "value": value})
}

/// A version 8 UUID that is derived from the content, because a random one would not be reproducible.
fn serial_number(content: &[u8]) -> String {
    let hex = file_tree::sha256(content);
    format!("urn:uuid:{}-{}-8{}-8{}-{}", &hex[..8], &hex[8..12], &hex[12..15], &hex[15..18], &hex[18..30])
}

pub(super) fn render(parts: &Components, arch: Arch, commit: &Commit, executable: &[u8]) -> anyhow::Result<Vec<u8>> {
    let compiler = elf::rustc_version(executable).unwrap_or("unknown");
    let rust = compiler.split(' ').next().unwrap_or(compiler);
    let std_license = Some("(MIT OR Apache-2.0) AND Unicode-3.0");
    let runtime = [
        Component::library("rust-std", rust, purl("generic", "rust-std", rust), std_license),
        Component::of_package("glibc", "glibc", &parts.glibc, "LGPL-2.1-or-later"),
        Component::of_package("libgcc", "gcc", &parts.libgcc, "GPL-3.0-or-later WITH GCC-exception-3.1"),
    ];
    let is_root = |item: &Crate| item.id.in_workspace && item.id.name == "rk";
    let root = Component {
        kind: "application",
        hashes: vec![hash(&file_tree::sha256(executable))],
        properties: vec![property("rk:commit", &commit.id), property("rk:target", arch.triple())],
        ..Component::of_crate(parts.crates.iter().find(|item| is_root(item)).context("cargo does not list rk")?)
    };
    let mut dependencies = Vec::new();
    for item in &parts.crates {
        let mut references: Vec<_> = item.dependencies.iter().map(crate_purl).collect();
        if is_root(item) {
            references.extend(runtime.iter().map(|library| library.reference.clone()));
        }
        dependencies.push(json!({"ref": crate_purl(&item.id), "dependsOn": references}));
    }
    dependencies.extend(runtime.iter().map(|library| json!({"ref": library.reference, "dependsOn": []})));
    let libraries = parts.crates.iter().filter(|item| !is_root(item)).map(Component::of_crate).chain(runtime);
    let mut bom = json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {
            "timestamp": commit.rfc3339,
            "tools": {"components": [{"type": "application", "name": "rustc", "version": compiler}]},
            "component": root,
        },
        "components": libraries.collect::<Vec<_>>(),
        "dependencies": dependencies,
    });
    bom["serialNumber"] = serial_number(bom.to_string().as_bytes()).into();
    Ok(format!("{bom:#}\n").into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_published_crates_have_a_cargo_purl() {
        let id = |in_workspace| CrateId { name: "net".into(), version: "1.0.0+c".into(), in_workspace };
        assert_eq!(crate_purl(&id(false)), "pkg:cargo/net@1.0.0%2Bc");
        assert_eq!(crate_purl(&id(true)), "pkg:generic/rk/net@1.0.0%2Bc");
    }
}
