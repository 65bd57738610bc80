//! Objects that are still to be made. Whatever order they stand in, each is tried again once another one was made, for that
//! may be its namespace or its definition.

use super::object::Object;
use super::send::{self, Owner, Refusal};
use kube::Client;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An object of a file that is not there yet.
pub(super) struct Pending {
    file: Arc<Path>,
    object: Object,
    /// It says that all before it of the same file is there.
    is_record: bool,
    refusal: Option<Refusal>,
    /// What was last said about it.
    told: Option<String>,
}

/// What somebody has to see to.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Complaint {
    pub(super) file: PathBuf,
    pub(super) text: String,
}

#[derive(Default)]
pub(super) struct Queue(Vec<Pending>);

impl Queue {
    /// Takes the objects of a file in the place of those it had.
    pub(super) fn replace(&mut self, file: &Path, objects: Vec<Object>, record: Option<Object>) {
        let file: Arc<Path> = file.into();
        self.0.retain(|pending| pending.file != file);
        let objects = objects.into_iter().map(|object| (object, false)).chain(record.map(|object| (object, true)));
        self.0.extend(objects.map(|(object, is_record)| Pending {
            file: Arc::clone(&file),
            object,
            is_record,
            refusal: None,
            told: None,
        }));
    }

    /// Who removes a file wants nothing of it any more; what it has made stays, as with k3s.
    pub(super) fn drop_removed(&mut self) {
        self.0.retain(|pending| pending.file.exists());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether something of this file is not there yet.
    pub(super) fn waits_for(&self, file: &Path) -> bool {
        self.0.iter().any(|pending| *pending.file == *file)
    }

    /// Makes what can be made.
    pub(super) async fn work(&mut self, client: &Client) {
        loop {
            let before = self.0.len();
            for mut pending in std::mem::take(&mut self.0) {
                // Those of a file stand together.
                if pending.is_record && self.0.last().is_some_and(|last| last.file == pending.file) {
                    self.0.push(pending);
                    continue;
                }
                if let Err(refusal) = send::apply(client, &pending.object, Owner::Manifest).await {
                    pending.refusal = Some(refusal);
                    self.0.push(pending);
                }
            }
            if self.0.is_empty() || self.0.len() == before {
                return;
            }
        }
    }

    pub(super) fn has_news(&self) -> bool {
        self.0.iter().any(|pending| pending.told != pending.refusal.as_ref().map(|refusal| refusal.reason.clone()))
    }

    /// What has not been said yet.
    pub(super) fn news(&mut self) -> Vec<Complaint> {
        let mut news = Vec::new();
        for Pending { file, object, refusal, told, .. } in &mut self.0 {
            let reason = refusal.as_ref().map(|refusal| refusal.reason.clone());
            if *told == reason {
                continue;
            }
            told.clone_from(&reason);
            let namespace = object.namespace.as_ref().map(|namespace| format!("{namespace}/")).unwrap_or_default();
            let (line, kind, name) = (object.line, &object.types.kind, &object.name);
            let text = format!("line {line}: {kind} {namespace}{name}: {}", reason.unwrap_or_default());
            news.push(Complaint { file: file.to_path_buf(), text });
        }
        news
    }
}
