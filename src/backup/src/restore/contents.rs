//! `rk backup show`: lists what a restore with the same arguments would read. It prints names, never values.

use super::selection::{claim_of, find_namespace, find_volume, namespace_file};
use super::source::{Backups, Objects, Source, VolumeCopy};
use super::{blocking, report};
use crate::json_objects::text;
use crate::repository::manifest::VolumeRecord;
use crate::repository::{self, RepositoryOptions};
use crate::snapshot::options::Output;
use anyhow::Context;
use host::terminal::{format_size, format_table, sanitize_line};
use rustic_core::repofile::NodeType;
use serde_json::{Value, json};
use std::cell::RefCell;
use std::io::{self, Write as _, stdout};

/// What to list.
#[derive(Debug)]
pub enum Contents {
    /// The namespaces and volumes.
    Summary,
    /// The objects of this namespace.
    Objects(String),
    /// The files of this `NAMESPACE/PVC`.
    Files(String),
}

/// `id` is a backup ID, or `latest`.
pub async fn show(options: RepositoryOptions, id: String, contents: Contents, output: Output) -> anyhow::Result<()> {
    let cluster = Box::pin(repository::cluster_of_latest(std::slice::from_ref(&id), &options.kubeconfig)).await;
    let backups = Backups::open(options, id, cluster).await?;
    let listed = blocking(move || {
        let newest = backups.newest()?;
        match contents {
            Contents::Summary => summary(&newest, output),
            Contents::Objects(namespace) => {
                objects(&find_namespace(&backups, &newest, &namespace)?, &namespace, output)
            }
            Contents::Files(volume) => {
                let found = find_volume(&backups, &newest, &volume, &mut Objects::default())?;
                let copy = found.claims.into_iter().find_map(|claim| claim.data);
                files(&newest, &copy.context("the backup has no such volume")?, output)
            }
        }
    });
    // `println!` would end the process when `head` closes the pipe, and leave the repository's lock behind.
    let is_closed =
        |error: &anyhow::Error| error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::BrokenPipe);
    listed.await.or_else(|error| if is_closed(&error) { Ok(()) } else { Err(error) })
}

fn summary(source: &Source, output: Output) -> anyhow::Result<()> {
    let manifest = &source.manifest;
    let volumes =
        manifest.volumes.iter().chain(&manifest.unsupported).map(|record| (record, source.copy(&record.name)));
    if matches!(output, Output::Json) {
        let volume = |(record, copy): (&VolumeRecord, Option<&VolumeCopy>)| {
            let data = copy.map(|VolumeCopy { record, backup, time }| {
                json!({"backup": backup, "time": time, "files": record.files, "bytes": record.bytes})
            });
            json!({"name": record.name, "pvc": claim_of(record), "node": record.node, "error": record.error, "data": data})
        };
        let summary = json!({"id": source.id, "time": source.time, "namespaces": manifest.namespaces,
            "unlistedResources": manifest.unlisted, "volumes": volumes.map(volume).collect::<Vec<_>>()});
        writeln!(stdout(), "{}", serde_json::to_string_pretty(&summary)?)?;
        return Ok(());
    }
    report(&format!("{}\nNamespaces: {}", source.describe(), manifest.namespaces.join(", ")));
    if !manifest.unlisted.is_empty() {
        report(&format!("Resources that could not be listed: {}", manifest.unlisted.join(", ")));
    }
    let header = ["PVC", "VOLUME", "NODE", "FILES", "SIZE", "STATUS"].map(str::to_owned);
    let rows = volumes.map(|(record, copy)| {
        let error = record.error.as_deref().unwrap_or_default();
        let status = match copy {
            Some(copy) if copy.backup == source.short_id => "saved".to_owned(),
            Some(copy) => format!("last saved in backup {} at {:.0}: {error}", copy.backup, copy.time),
            None if record.expired => "deleted by retention".to_owned(),
            None => format!("not saved: {error}"),
        };
        let (files, size) = copy.map(|copy| (copy.record.files.to_string(), format_size(copy.record.bytes))).unzip();
        let node = Some(record.node.clone()).filter(|node| !node.is_empty());
        [claim_of(record), Some(record.name.clone()), node, files, size, Some(status)]
            .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
    });
    write!(stdout(), "\n{}", format_table(&std::iter::once(header).chain(rows).collect::<Vec<_>>()))?;
    Ok(())
}

fn objects(source: &Source, namespace: &str, output: Output) -> anyhow::Result<()> {
    let rows = RefCell::new(Vec::new());
    let note = |object: &Value| {
        rows.borrow_mut().push(["/apiVersion", "/kind", "/metadata/name"].map(|path| text(object, path).to_owned()));
        false
    };
    source.read_objects(&namespace_file(namespace), &mut Objects::default(), &note)?;
    let mut rows = rows.into_inner();
    if matches!(output, Output::Json) {
        for [api_version, kind, name] in rows {
            writeln!(stdout(), "{}", json!({"apiVersion": api_version, "kind": kind, "name": name}))?;
        }
        return Ok(());
    }
    rows.insert(0, ["APIVERSION", "KIND", "NAME"].map(str::to_owned));
    report(&source.describe());
    write!(stdout(), "\n{}", format_table(&rows))?;
    Ok(())
}

/// Prints each file as it is read, because a volume can have millions.
fn files(source: &Source, copy: &VolumeCopy, output: Output) -> anyhow::Result<()> {
    let is_json = matches!(output, Output::Json);
    if !is_json {
        writeln!(stdout(), "backup {} was taken at {:.0}\n", copy.backup, copy.time)?;
        writeln!(stdout(), "{:<9} {:>13}  {:<20}  PATH", "TYPE", "BYTES", "MODIFIED")?;
    }
    for item in source.files(copy)? {
        let (path, node) = item?;
        let (kind, bytes) = match node.node_type {
            NodeType::File => ("file", node.meta.size),
            NodeType::Dir => ("directory", 0),
            NodeType::Symlink { .. } => ("symlink", 0),
            _ => ("special", 0),
        };
        let (path, modified) = (format!("/{}", path.display()), format!("{:.0}", node.meta.mtime.unwrap_or_default()));
        if is_json {
            writeln!(stdout(), "{}", json!({"path": path, "type": kind, "bytes": bytes, "modified": modified}))?;
        } else {
            writeln!(stdout(), "{kind:<9} {bytes:>13}  {modified:<20}  {}", sanitize_line(&path))?;
        }
    }
    Ok(())
}
