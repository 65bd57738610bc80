//! The crates that are linked into rk for one target.
//!
//! The graph comes from `cargo tree`, because `cargo metadata` merges the features of the whole workspace and so
//! reports too many crates.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::Deserialize;

use super::{file_tree, programs};
use crate::arch::Arch;
use crate::cargo;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CrateId {
    pub(super) name: String,
    pub(super) version: String,
    pub(super) in_workspace: bool,
}

pub(super) struct Crate {
    pub(super) id: CrateId,
    /// An SPDX expression.
    pub(super) license: Option<String>,
    pub(super) authors: Vec<String>,
    pub(super) repository: Option<String>,
    pub(super) directory: PathBuf,
    /// The SHA-256 digest of the crate's archive.
    pub(super) checksum: Option<String>,
    pub(super) dependencies: BTreeSet<CrateId>,
}

/// Each crate with its direct dependencies.
type Graph = BTreeMap<CrateId, BTreeSet<CrateId>>;

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Manifest>,
}

#[derive(Deserialize)]
struct Manifest {
    name: String,
    version: String,
    source: Option<String>,
    license: Option<String>,
    authors: Vec<String>,
    repository: Option<String>,
    manifest_path: PathBuf,
}

pub(super) fn linked(workspace: &Path, arch: Arch) -> anyhow::Result<Vec<Crate>> {
    let cargo = |arguments: &str| {
        programs::text(cargo::command().current_dir(workspace).args(arguments.split(' ')).arg(arch.triple()))
    };
    let tree = |package: &str| {
        let options = "--locked --color never --edges normal,no-proc-macro --prefix depth --target";
        parse_tree(&cargo(&format!("tree --package {package} {options}"))?)
    };
    let mut graph = tree("rk")?;
    embed(&mut graph, "gpu", tree("gpu-helper")?, "gpu-helper")?;
    let metadata: Metadata = serde_json::from_str(&cargo("metadata --locked --format-version 1 --filter-platform")?)?;
    let lock_file = file_tree::read_text(&workspace.join("Cargo.lock"))?;
    let describe = |(id, dependencies): (CrateId, _)| {
        let manifest = (metadata.packages.iter())
            .find(|it| it.name == id.name && it.version == id.version && it.source.is_none() == id.in_workspace)
            .with_context(|| format!("cargo metadata does not list {} {}", id.name, id.version))?;
        Ok(Crate {
            license: manifest.license.as_deref().map(spdx_expression),
            authors: manifest.authors.clone(),
            repository: manifest.repository.clone(),
            directory: manifest.manifest_path.with_file_name(""),
            checksum: checksum(&lock_file, &id),
            id,
            dependencies,
        })
    };
    graph.into_iter().map(describe).collect()
}

/// Adds the crates of a program that the build script of the crate `parent` embeds.
fn embed(graph: &mut Graph, parent: &str, program: Graph, name: &str) -> anyhow::Result<()> {
    let find = |graph: &Graph, name: &str| {
        let id = graph.keys().find(|id| id.in_workspace && id.name == name);
        id.cloned().with_context(|| format!("cargo tree does not list {name}"))
    };
    graph.entry(find(graph, parent)?).or_default().insert(find(&program, name)?);
    for (id, dependencies) in program {
        graph.entry(id).or_default().extend(dependencies);
    }
    Ok(())
}

/// Parses lines such as `2bytes v1.10.1 (*)`, where the first number is the depth.
fn parse_tree(tree: &str) -> anyhow::Result<Graph> {
    let mut graph = Graph::new();
    let mut ancestors = Vec::<CrateId>::new();
    for line in tree.lines() {
        let parse = || {
            let (depth, rest) = line.split_at(line.find(|character: char| !character.is_ascii_digit())?);
            let (name, rest) = rest.split_once(" v")?;
            let version = rest.split(' ').next()?.into();
            Some((depth.parse().ok()?, CrateId { name: name.into(), version, in_workspace: rest.contains(" (/") }))
        };
        let (depth, id) = parse().with_context(|| format!("unexpected line from cargo tree: {line}"))?;
        ancestors.truncate(depth);
        if let Some(parent) = ancestors.last() {
            graph.entry(parent.clone()).or_default().insert(id.clone());
        }
        graph.entry(id.clone()).or_default();
        ancestors.push(id);
    }
    Ok(graph)
}

fn checksum(lock_file: &str, id: &CrateId) -> Option<String> {
    let start = format!("\nname = \"{}\"\nversion = \"{}\"\nsource = ", id.name, id.version);
    let package = lock_file.split("[[package]]").find(|package| !id.in_workspace && package.starts_with(&start))?;
    package.lines().find_map(|line| Some(line.strip_prefix("checksum = ")?.trim_matches('"').to_owned()))
}

/// Old crates write `/` for `OR`.
fn spdx_expression(license: &str) -> String {
    license.split('/').map(str::trim).collect::<Vec<_>>().join(" OR ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_dependencies_of_a_repeated_crate() {
        let graph =
            parse_tree("0rk v0.2.0 (/a b)\n1h2 v1.0.0\n2c v2.0.0+x\n1net v0.2.0 (/n)\n2h2 v1.0.0 (*)\n").unwrap();
        let edges = graph.iter().flat_map(|(from, all)| all.iter().map(|to| format!("{}>{}", from.name, to.name)));
        assert_eq!(edges.collect::<Vec<_>>(), ["h2>c", "net>h2", "rk>h2", "rk>net"]);
        assert_eq!(graph.keys().map(|id| id.in_workspace).collect::<Vec<_>>(), [false, false, true, true]);
    }

    #[test]
    fn includes_the_crates_of_an_embedded_program() {
        let mut graph = parse_tree("0rk v1 (/r)\n1gpu v1 (/g)\n").unwrap();
        embed(&mut graph, "gpu", parse_tree("0helper v1 (/h)\n1nvml v2\n").unwrap(), "helper").unwrap();
        let edges = graph.iter().flat_map(|(from, all)| all.iter().map(|to| format!("{}>{}", from.name, to.name)));
        assert_eq!(edges.collect::<Vec<_>>(), ["gpu>helper", "helper>nvml", "rk>gpu"]);
    }

    #[test]
    fn finds_the_checksum_of_the_right_version() {
        let package =
            |n| format!("[[package]]\nname = \"a\"\nversion = \"{n}\"\nsource = \"r\"\nchecksum = \"c{n}\"\n");
        let id = CrateId { name: "a".into(), version: "2".into(), in_workspace: false };
        assert_eq!(checksum(&(package(1) + &package(2)), &id).unwrap(), "c2");
    }

    #[test]
    fn converts_the_old_license_syntax() {
        assert_eq!(spdx_expression("Apache-2.0 / MIT"), "Apache-2.0 OR MIT");
    }
}
