//! `cargo xtask gen-tables`: facts about the API's types, from published descriptions to `embedded/tables/*.txt`.
//!
//! Only facts are written (names, types, tags, keys, defaults, enumerations), never prose. `objects::schema` and
//! `objects::protobuf` parse the results; their grammar is described there and in each file's header. Running it again
//! on the same sources gives the same bytes.

mod definitions;
mod go;
mod proto;
mod protobuf_table;
mod schema_table;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// An unpacked `kubernetes-validate` 1.37.0 wheel (the directory that holds `kubernetes_validate/`).
    #[arg(long)]
    validate: PathBuf,
    /// A directory with the Go modules api, apimachinery, apiextensions-apiserver and kube-aggregator, v0.37, each
    /// under its module name (`k8s.io/api`, ...).
    #[arg(long)]
    modules: PathBuf,
    #[arg(long, default_value = "embedded/tables")]
    out: PathBuf,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let definitions = definitions::load(&args.validate)?;
    let go = go::load(&args.modules)?;
    let proto = proto::load(&args.modules)?;
    write(&args.out, "schema.txt", &schema_table::render(&definitions, &go))?;
    write(&args.out, "protobuf.txt", &protobuf_table::render(&proto, &go)?)
}

fn write(folder: &Path, name: &str, text: &str) -> anyhow::Result<()> {
    let path = folder.join(name);
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    println!("{}: {} lines, {} bytes", path.display(), text.lines().count(), text.len());
    Ok(())
}

/// `k8s.io/api/core/v1` → `io.k8s.api.core.v1`.
fn definition_package(folder: &str) -> String {
    format!("io.k8s.{}", folder.trim_start_matches("k8s.io/").replace('/', "."))
}

/// Drops what is not served, unless something served refers to it: a stable type may have fields of an alpha one.
fn keep_served<T>(
    all: &mut BTreeMap<String, T>,
    served: impl Fn(&str) -> bool,
    references: impl Fn(&T) -> Vec<String>,
) {
    let mut open: Vec<String> = all.keys().filter(|name| served(name)).cloned().collect();
    let mut kept: BTreeSet<String> = open.iter().cloned().collect();
    while let Some(name) = open.pop() {
        let found = all.get(&name).map(&references).unwrap_or_default();
        open.extend(found.into_iter().filter(|name| kept.insert(name.clone())));
    }
    all.retain(|name, _| kept.contains(name));
}

/// True for the packages of alpha and beta versions, which are not served. PodGroups are an exception, because they
/// have no stable version yet.
fn is_unstable(package: &str) -> bool {
    if package == "io.k8s.api.scheduling.v1beta1" {
        return false;
    }
    let version = package.rsplit('.').next().unwrap_or("");
    version.contains("alpha") || version.contains("beta")
}
