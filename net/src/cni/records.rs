//! Persists each pod's CNI configuration and results, which plugins need again for DEL, possibly after a restart or
//! reboot. There is one file per pod (mode 0600), synced to disk before the first plugin runs.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::runtime::{Handle, RuntimeFlavor};

use super::NetworkAttachment;
use crate::atomic_file;
use crate::error::NetError;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct AttachmentRecord {
    pub(super) wire: NetworkAttachment,
    /// The last plugin's result; `None` while ADD is in progress.
    pub(super) result: Option<Value>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Record {
    netns: PathBuf,
    /// The boot ID at the time the namespace was created.
    boot: String,
    /// Whether the pod's network setup is complete.
    whole: bool,
    pub(super) wires: Vec<AttachmentRecord>,
}

impl Record {
    /// The pod's network namespace, if it can still exist.
    pub(super) fn netns(&self) -> Option<&Path> {
        // The file may have outlived its bind mount.
        let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
        let is_there = device(&self.netns).is_some_and(|found| Some(found) == device(Path::new("/proc/self/ns/net")));
        (self.boot == boot() && is_there).then_some(self.netns.as_path())
    }
}

pub(super) struct Records {
    dir: PathBuf,
    /// Short critical sections, never across an await.
    by_pod: Mutex<BTreeMap<String, Record>>,
}

impl Records {
    /// Unreadable records are logged and skipped.
    pub(super) fn open(dir: PathBuf) -> Result<Self, NetError> {
        durable::create_dir_all(&dir).map_err(|source| NetError::File { path: dir.clone(), source })?;
        let entries = fs::read_dir(&dir).map_err(|source| NetError::File { path: dir.clone(), source })?;
        let mut known = BTreeMap::new();
        for path in entries.flatten().map(|entry| entry.path()) {
            if path.extension().is_some_and(|kind| kind == "new") {
                // A previous process was interrupted while writing; the record itself is unchanged.
                drop(fs::remove_file(&path));
            }
            let Some(pod) = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".json")) else { continue };
            let record = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice::<Record>(&bytes)?));
            match record {
                Ok(record) => drop(known.insert(pod.to_owned(), record)),
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "cannot read a pod's CNI record; ignoring it")
                }
            }
        }
        Ok(Self { dir, by_pod: Mutex::new(known) })
    }

    pub(super) fn get(&self, pod: &str) -> Option<Record> {
        self.by_pod.lock().get(pod).cloned()
    }

    pub(super) fn pods(&self) -> Vec<String> {
        self.by_pod.lock().keys().cloned().collect()
    }

    /// Whether the pod's network setup was completed during the current boot.
    pub(super) fn is_complete(&self, pod: &str) -> bool {
        self.by_pod.lock().get(pod).is_some_and(|record| record.whole && record.boot == boot())
    }

    pub(super) fn begin(&self, pod: &str, netns: &Path, wire: NetworkAttachment) -> Result<(), NetError> {
        self.change(pod, |record| {
            netns.clone_into(&mut record.netns);
            record.wires.push(AttachmentRecord { wire, result: None });
        })
    }

    /// Stores the result of the newest attachment.
    pub(super) fn set_result(&self, pod: &str, result: &Value) -> Result<(), NetError> {
        self.change(pod, |record| {
            if let Some(newest) = record.wires.last_mut() {
                newest.result = Some(result.clone());
            }
        })
    }

    pub(super) fn complete(&self, pod: &str) -> Result<(), NetError> {
        self.change(pod, |record| record.whole = true)
    }

    /// Marks the pod's network setup as incomplete.
    pub(super) fn begin_removal(&self, pod: &str) {
        log_write_error(pod, self.change(pod, |record| record.whole = false));
    }

    /// Removes the newest attachment, and the whole record with the last one.
    pub(super) fn removed(&self, pod: &str) {
        log_write_error(pod, self.change(pod, |record| drop(record.wires.pop())));
    }

    /// Each pod has one task, so its record cannot change concurrently. The lock is not held during disk I/O.
    fn change(&self, pod: &str, change: impl FnOnce(&mut Record)) -> Result<(), NetError> {
        let fresh = || Record { netns: PathBuf::new(), boot: boot().to_owned(), whole: false, wires: Vec::new() };
        let mut record = self.get(pod).unwrap_or_else(fresh);
        change(&mut record);
        let path = self.dir.join(format!("{pod}.json"));
        let failed = |source| NetError::File { path: path.clone(), source };
        if record.wires.is_empty() {
            self.by_pod.lock().remove(pod);
            return match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(error)),
                _ => Ok(()),
            };
        }
        let written = run_blocking(|| write(&path, &record)).map_err(failed);
        self.by_pod.lock().insert(pod.to_owned(), record);
        written
    }
}

/// A full disk must not block pod deletion. At worst, DEL runs again after a restart.
fn log_write_error(pod: &str, written: Result<(), NetError>) {
    if let Err(error) = written {
        tracing::warn!(pod, %error, "cannot update the pod's CNI record on disk");
    }
}

fn write(path: &Path, record: &Record) -> io::Result<()> {
    atomic_file::replace_durably(path, &serde_json::to_vec(record)?)
}

/// Runs blocking disk I/O after handing this thread's other tasks to another worker.
fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

fn boot() -> &'static str {
    static BOOT: LazyLock<String> =
        LazyLock::new(|| fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default());
    &BOOT
}
