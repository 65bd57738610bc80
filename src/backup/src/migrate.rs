//! `rk migrate k3s`: imports the objects of a k3s cluster. The k3s datastore is only read. Objects are created through
//! the API, so they are validated as usual ([`filter`] selects them).
//!
//! The command can be repeated: existing objects are left unchanged, and rejected ones are retried.

pub(crate) mod fuzz;

mod bolt;
mod filter;
mod nodes;
mod source;
mod sqlite;
mod stored_versions;
mod traefik;
mod volumes;

use crate::import::{ImportItem, Importer};
use crate::json_objects::{qualified_name, text};
use anyhow::{Context, ensure};
use filter::{ImportFilter, SKIP_UNSUPPORTED, cleaned, rank};
use host::{machine_name, terminal};
use membership::kubeconfig;
use pki::JoinToken;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The options of `rk migrate k3s`. Each field holds the flag with the same name.
#[derive(Debug)]
pub struct K3sOptions {
    pub kubeconfig: PathBuf,
    pub from: PathBuf,
    pub dry_run: bool,
    pub encryption_provider_config: Option<PathBuf>,
    pub tokens: bool,
    pub data_dir: PathBuf,
}

/// Migrates a k3s cluster. With `--tokens`, calls `set_tokens` with the secrets of k3s's server token and agent token.
pub async fn run(
    args: K3sOptions,
    set_tokens: impl AsyncFnOnce(&str, &str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let stop = "k3s or its containers are still running on this host: stop them first (`systemctl disable --now k3s`, \
         then `k3s-killall.sh`)";
    ensure!(args.dry_run || !is_k3s_running(), stop);
    kubeconfig::ensure_local(&args.kubeconfig, &args.data_dir)?;
    let datastore = source::datastore(&args.from)?;
    let keys = source::encryption(&args.from, args.encryption_provider_config.as_deref())?;
    let found = source::read(&datastore, &keys)?;
    let world = ImportFilter::new(&found.objects);
    let marked: Vec<_> = found.objects.iter().filter_map(nodes::marks).collect();
    let (mut imported, mut skipped) = (Vec::new(), BTreeMap::<(String, String), usize>::new());
    for object in found.objects {
        match world.skip_reason(&object) {
            None => imported.push(object),
            Some(why) => {
                let kind = text(&object, "/kind");
                if why == SKIP_UNSUPPORTED {
                    warn(&format!(
                        "skipping {kind} {} ({}): {why}",
                        qualified_name(&object),
                        text(&object, "/apiVersion")
                    ));
                }
                *skipped.entry((why.to_owned(), kind.to_owned())).or_default() += 1;
            }
        }
    }
    let grants = traefik::reference_grants(&imported);
    for grant in &grants {
        let from = text(grant, "/spec/from/0/namespace");
        warn(&format!("adding ReferenceGrant {} for the Ingresses in namespace {from}", qualified_name(grant)));
    }
    imported.extend(grants);
    for warning in traefik::warnings(&imported) {
        warn(&warning);
    }
    imported.sort_by_key(rank);
    if args.dry_run
        && let Err(error) = validate(&args, &mut imported).await
    {
        warn(&format!("cannot validate the objects against the cluster, so the import may reject some: {error:#}"));
    }
    print!("{}", summary(&imported, &skipped));
    found.unreadable.iter().for_each(|(key, why)| eprintln!("rk: cannot read {key}: {why}"));
    if args.dry_run {
        return Ok(());
    }
    // Do this before importing workloads that select nodes by label.
    let absent = nodes::import(client::https(kubeconfig::load(&args.kubeconfig)?.into_https())?, marked).await?;
    if !absent.is_empty() {
        eprintln!(
            "rk: skipped the labels and taints of {}, which have not joined yet: run this command again after \
             they join",
            absent.join(", ")
        );
    }
    import_objects(&args, imported).await?;
    if args.tokens {
        import_tokens(&args, set_tokens).await?;
    }
    ensure!(found.unreadable.is_empty(), "{} objects could not be read, see above", found.unreadable.len());
    Ok(())
}

/// Reports and removes the objects that the cluster would reject. Changes nothing in the cluster.
async fn validate(args: &K3sOptions, objects: &mut Vec<Value>) -> anyhow::Result<()> {
    let client = client::https(kubeconfig::load(&args.kubeconfig)?.into_https())?;
    for (object, why) in Importer::new(client).remove_rejected(objects, cleaned).await? {
        warn(&format!("{object} would be rejected: {why}"));
    }
    Ok(())
}

/// Prints a message that contains text from the datastore.
fn warn(message: &str) {
    eprint!("{}", terminal::sanitize_lines(&format!("rk: {message}\n")));
}

/// Counts the imported and skipped objects by kind.
fn summary(imported: &[Value], skipped: &BTreeMap<(String, String), usize>) -> String {
    let mut kinds: BTreeMap<&str, usize> = BTreeMap::new();
    for object in imported {
        *kinds.entry(text(object, "/kind")).or_default() += 1;
    }
    let line = |(kind, count): (&&str, &usize)| format!("import {count:>5} {kind}\n");
    let behind = skipped.iter().map(|((why, kind), count)| format!("skip   {count:>5} {kind}: {why}\n"));
    terminal::sanitize_lines(&kinds.iter().map(line).chain(behind).collect::<String>())
}

async fn import_objects(args: &K3sOptions, imported: Vec<Value>) -> anyhow::Result<()> {
    let config = kubeconfig::load(&args.kubeconfig)?;
    let node = machine_name::for_command(&args.data_dir, None)?;
    let (theirs, ours) = (args.from.join("storage"), args.data_dir.join("storage"));
    let mut parcels = Vec::new();
    for object in imported {
        let uid = text(&object, "/metadata/uid").to_owned();
        let is_volume = text(&object, "/kind") == "PersistentVolume";
        let moved = if is_volume { volumes::plan(&object, &theirs, &ours, &node) } else { None };
        let object = match moved {
            Some(way) => {
                way.execute()?;
                way.with_new_path(object)
            }
            None => object,
        };
        parcels.push(ImportItem::new(uid, cleaned(object)));
    }
    let outcome = Importer::new(client::https(config.into_https())?).send(parcels).await;
    println!("{} objects created, {} already existed", outcome.created, outcome.existing);
    outcome.refused.iter().for_each(|(object, why)| eprintln!("rk: {object}: {why}"));
    ensure!(outcome.refused.is_empty(), "{} objects were rejected, see above", outcome.refused.len());
    Ok(())
}

/// Sets this cluster's join tokens to k3s's secrets.
async fn import_tokens(
    args: &K3sOptions,
    set_tokens: impl AsyncFnOnce(&str, &str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let secret = |name: &str| -> anyhow::Result<Option<String>> {
        let written = pki::files::read_if_present(&args.from.join("server").join(name))?;
        Ok(written.map(|text| secret_of(&text)).filter(|secret| !secret.is_empty()))
    };
    let server = secret("token")?.with_context(|| format!("{} has no server/token", args.from.display()))?;
    let agent = secret("agent-token")?.unwrap_or_else(|| server.clone());
    set_tokens(&server, &agent).await
}

/// The secret part of a full token, or a bare secret.
fn secret_of(token: &str) -> String {
    let token = token.trim();
    token.parse::<JoinToken>().map_or_else(|_| token.to_owned(), |token| token.secret().to_owned())
}

/// Volumes are moved, so k3s containers must not keep writing to them.
fn is_k3s_running() -> bool {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut directories = processes.map(|process| process.path());
    directories.any(|directory| {
        let read = |name: &str| std::fs::read(directory.join(name)).unwrap_or_default();
        is_k3s_process(&read("comm"), &read("cmdline"))
    })
}

/// Matches the k3s server and its containerd shims, which outlive it.
fn is_k3s_process(name: &[u8], command: &[u8]) -> bool {
    name.trim_ascii() == b"k3s-server"
        || command.split(|byte| *byte == 0).any(|word| word.starts_with(b"/run/k3s/containerd/"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_summary_counts_kinds_and_reasons() {
        let objects = ["Secret", "Secret", "Pod", "\x1bc"].map(|kind| json!({"kind": kind}));
        let skipped = BTreeMap::from([(("finished".to_owned(), "Job".to_owned()), 3)]);
        let expected = "import     1 \u{fffd}c\nimport     1 Pod\nimport     2 Secret\nskip       3 Job: finished\n";
        assert_eq!(summary(&objects, &skipped), expected);
    }

    #[test]
    fn detects_containers_that_outlive_k3s() {
        let shim = b"/var/lib/rancher/k3s/data/current/bin/containerd-shim-runc-v2\0-address\0/run/k3s/containerd/containerd.sock\0";
        assert!(is_k3s_process(b"containerd-shim\n", shim) && is_k3s_process(b"k3s-server\n", b""));
        assert!(!is_k3s_process(b"less\n", b"less\0/etc/rancher/k3s/k3s.yaml\0"));
    }

    #[test]
    fn extracts_the_secret_from_a_full_token() {
        let hash = "a".repeat(64);
        assert_eq!(secret_of(&format!("K10{hash}::server:s3cret\n")), "s3cret");
        assert_eq!(secret_of("plain\n"), "plain");
    }
}
