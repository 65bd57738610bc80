//! The queue of objects that are not applied yet. Order does not matter: each success retries the rest, because it may
//! have created their namespace or CRD.

use super::object::ManifestObject;
use super::server_side_apply::{self, ApplyError, FieldOwner};
use kube::Client;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An object that is not applied yet.
pub(super) struct PendingObject {
    file: Arc<Path>,
    object: ManifestObject,
    /// Whether this is the file's Addon, which is applied after all its other objects.
    is_record: bool,
    refusal: Option<ApplyError>,
    /// The last error that was reported.
    reported: Option<String>,
}

/// A failure to report to the administrator.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ApplyFailure {
    pub(super) file: PathBuf,
    pub(super) text: String,
}

#[derive(Default)]
pub(super) struct ApplyQueue(Vec<PendingObject>);

impl ApplyQueue {
    /// Replaces the pending objects of a file.
    pub(super) fn replace(&mut self, file: &Path, objects: Vec<ManifestObject>, record: Option<ManifestObject>) {
        let file: Arc<Path> = file.into();
        self.0.retain(|pending| pending.file != file);
        let objects = objects.into_iter().map(|object| (object, false)).chain(record.map(|object| (object, true)));
        self.0.extend(objects.map(|(object, is_record)| PendingObject {
            file: Arc::clone(&file),
            object,
            is_record,
            refusal: None,
            reported: None,
        }));
    }

    /// Drops the pending objects of removed files. As in k3s, objects that were already applied are kept.
    pub(super) fn drop_removed(&mut self) {
        self.0.retain(|pending| pending.file.exists());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether any object of this file is pending.
    pub(super) fn waits_for(&self, file: &Path) -> bool {
        self.0.iter().any(|pending| *pending.file == *file)
    }

    /// Applies objects until no more succeed.
    pub(super) async fn apply_pending(&mut self, client: &Client) {
        loop {
            let before = self.0.len();
            for mut pending in std::mem::take(&mut self.0) {
                // The objects of a file are adjacent in the queue.
                if pending.is_record && self.0.last().is_some_and(|last| last.file == pending.file) {
                    self.0.push(pending);
                    continue;
                }
                if let Err(refusal) = server_side_apply::apply(client, &pending.object, FieldOwner::Manifest).await {
                    pending.refusal = Some(refusal);
                    self.0.push(pending);
                }
            }
            if self.0.is_empty() || self.0.len() == before {
                return;
            }
        }
    }

    pub(super) fn has_unreported(&self) -> bool {
        self.0.iter().any(|pending| pending.reported != pending.refusal.as_ref().map(|refusal| refusal.reason.clone()))
    }

    /// The failures that have not been reported yet.
    pub(super) fn take_unreported(&mut self) -> Vec<ApplyFailure> {
        let mut news = Vec::new();
        for PendingObject { file, object, refusal, reported, .. } in &mut self.0 {
            let reason = refusal.as_ref().map(|refusal| refusal.reason.clone());
            if *reported == reason {
                continue;
            }
            reported.clone_from(&reason);
            let namespace = object.namespace.as_ref().map(|namespace| format!("{namespace}/")).unwrap_or_default();
            let (line, kind, name) = (object.line, &object.types.kind, &object.name);
            let text = format!("line {line}: {kind} {namespace}{name}: {}", reason.unwrap_or_default());
            news.push(ApplyFailure { file: file.to_path_buf(), text });
        }
        news
    }
}
