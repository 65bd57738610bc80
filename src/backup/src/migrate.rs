//! `rk migrate k3s`: what a k3s cluster holds, for this one. Its datastore is read from disk, never written; objects go through the
//! API, so that they are checked as any others are ([`choose`] says which).
//!
//! May be run again: what is there stays, and what was refused is tried anew.

mod bolt;
mod choose;
mod nodes;
mod send;
mod source;
mod sqlite;
mod volumes;

use anyhow::{Context, ensure};
use choose::{World, cleaned, rank, text};
use host::{machine_name, screen};
use membership::kubeconfig;
use pki::JoinToken;
use send::{Parcel, Sender};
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
    let stop = "k3s or its containers run here: stop them first (`systemctl disable --now k3s`, then `k3s-killall.sh`)";
    ensure!(args.dry_run || !is_running(), stop);
    let datastore = source::datastore(&args.from)?;
    let keys = source::encryption(&args.from, args.encryption_provider_config.as_deref())?;
    let found = source::read(&datastore, &keys)?;
    let world = World::of(&found.objects);
    let marked: Vec<_> = found.objects.iter().filter_map(nodes::marks).collect();
    let (mut coming, mut staying) = (Vec::new(), BTreeMap::<(String, String), usize>::new());
    for object in found.objects {
        match world.obstacle(&object) {
            None => coming.push(object),
            Some(why) => *staying.entry((why.to_owned(), text(&object, "/kind").to_owned())).or_default() += 1,
        }
    }
    coming.sort_by_key(rank);
    print!("{}", summary(&coming, &staying));
    found.unreadable.iter().for_each(|(key, why)| eprintln!("rk: {key} cannot be read: {why}"));
    if args.dry_run {
        return Ok(());
    }
    // Before the workloads that choose their nodes by it.
    let absent = nodes::bring(client::https(kubeconfig::read(&args.kubeconfig)?.into_https())?, marked).await?;
    if !absent.is_empty() {
        eprintln!("rk: labels and taints of {} come once these have joined: run this again then", absent.join(", "));
    }
    bring(&args, coming).await?;
    if args.tokens {
        bring_tokens(&args, set_tokens).await?;
    }
    ensure!(found.unreadable.is_empty(), "{} objects could not be read, see above", found.unreadable.len());
    Ok(())
}

/// How many of each kind come and stay.
fn summary(coming: &[Value], staying: &BTreeMap<(String, String), usize>) -> String {
    let mut kinds: BTreeMap<&str, usize> = BTreeMap::new();
    for object in coming {
        *kinds.entry(text(object, "/kind")).or_default() += 1;
    }
    let line = |(kind, count): (&&str, &usize)| format!("comes  {count:>5} {kind}\n");
    let behind = staying.iter().map(|((why, kind), count)| format!("stays  {count:>5} {kind}: {why}\n"));
    screen::lines(&kinds.iter().map(line).chain(behind).collect::<String>())
}

async fn bring(args: &K3sOptions, coming: Vec<Value>) -> anyhow::Result<()> {
    let config = kubeconfig::read(&args.kubeconfig)?;
    let node = machine_name::of_command(&args.data_dir, None)?;
    let (theirs, ours) = (args.from.join("storage"), args.data_dir.join("storage"));
    let mut parcels = Vec::new();
    for object in coming {
        let uid = text(&object, "/metadata/uid").to_owned();
        let is_volume = text(&object, "/kind") == "PersistentVolume";
        let moved = if is_volume { volumes::plan(&object, &theirs, &ours, &node) } else { None };
        let object = match moved {
            Some(way) => {
                way.carry_out()?;
                way.told(object)
            }
            None => object,
        };
        parcels.push(Parcel { uid, object: cleaned(object) });
    }
    let outcome = Sender::new(client::https(config.into_https())?).send(parcels).await;
    println!("{} objects made, {} were there already", outcome.made, outcome.there);
    outcome.refused.iter().for_each(|(object, why)| eprintln!("rk: {object}: {why}"));
    ensure!(outcome.refused.is_empty(), "{} objects were refused, see above", outcome.refused.len());
    Ok(())
}

/// Makes k3s's secrets this cluster's own.
async fn bring_tokens(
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

/// The secret of a token, which may stand behind the hash of k3s's authority.
fn secret_of(token: &str) -> String {
    let token = token.trim();
    token.parse::<JoinToken>().map_or_else(|_| token.to_owned(), |token| token.secret().to_owned())
}

/// Volumes are renamed, and containers that go on running would write to them beside rk's.
fn is_running() -> bool {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut folders = processes.map(|process| process.path());
    folders.any(|folder| {
        let read = |name: &str| std::fs::read(folder.join(name)).unwrap_or_default();
        is_of_k3s(&read("comm"), &read("cmdline"))
    })
}

/// Its server, or what keeps a container of its running after it.
fn is_of_k3s(name: &[u8], command: &[u8]) -> bool {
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
        let staying = BTreeMap::from([(("finished".to_owned(), "Job".to_owned()), 3)]);
        let expected = "comes      1 \u{fffd}c\ncomes      1 Pod\ncomes      2 Secret\nstays      3 Job: finished\n";
        assert_eq!(summary(&objects, &staying), expected);
    }

    #[test]
    fn containers_that_outlive_k3s_are_seen() {
        let shim = b"/var/lib/rancher/k3s/data/current/bin/containerd-shim-runc-v2\0-address\0/run/k3s/containerd/containerd.sock\0";
        assert!(is_of_k3s(b"containerd-shim\n", shim) && is_of_k3s(b"k3s-server\n", b""));
        assert!(!is_of_k3s(b"less\n", b"less\0/etc/rancher/k3s/k3s.yaml\0"));
    }

    #[test]
    fn the_secret_is_what_stands_behind_the_hash() {
        let hash = "a".repeat(64);
        assert_eq!(secret_of(&format!("K10{hash}::server:s3cret\n")), "s3cret");
        assert_eq!(secret_of("plain\n"), "plain");
    }
}
