//! The random lifecycle of one PVC, and its expected data. A file is expected once the pod that flushed it has
//! succeeded.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, bail};
use proof::seeded::Seeded;
use serde_json::{Value, json};

use super::EventLog;
use super::retrying_client::RetryingClient;
use crate::bench::subject::IMAGE;

/// The number of lines in a file. They count up from the file's number.
const LINES: u64 = 20_000;
pub(super) const CLAIMS: &str = "/api/v1/namespaces/chaos/persistentvolumeclaims";
pub(super) const PODS: &str = "/api/v1/namespaces/chaos/pods";
pub(super) const SNAPSHOTS: &str = "/apis/snapshot.storage.k8s.io/v1/namespaces/chaos/volumesnapshots";

/// Counters of completed operations.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tried {
    claims: u64,
    files: u64,
    grown: u64,
    snapshots: u64,
    copies: u64,
}

impl Tried {
    pub(super) fn with(self, other: &Self) -> Self {
        Self {
            claims: self.claims + other.claims,
            files: self.files + other.files,
            grown: self.grown + other.grown,
            snapshots: self.snapshots + other.snapshots,
            copies: self.copies + other.copies,
        }
    }
}

/// A PVC or snapshot and its expected files.
#[derive(Clone, Debug)]
pub(super) struct Data {
    pub(super) name: String,
    mebibytes: u64,
    pub(super) files: BTreeSet<u64>,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Make,
    Write,
    Grow,
    Snapshot,
    /// Replaces the PVC with a clone.
    Copy,
    /// Replaces the PVC with one restored from the snapshot.
    Restore,
    Delete,
}

impl Step {
    fn draw(chance: &mut Seeded, has_claim: bool, has_snapshot: bool) -> Self {
        match chance.below(100) {
            _ if !has_claim => Self::Make,
            0..35 => Self::Write,
            35..50 => Self::Grow,
            50..65 => Self::Snapshot,
            65..75 => Self::Copy,
            75..85 if has_snapshot => Self::Restore,
            75..85 => Self::Write,
            _ => Self::Delete,
        }
    }
}

pub(super) struct PvcLifecycle<'d> {
    number: u64,
    chance: Seeded,
    api: RetryingClient,
    diary: &'d EventLog,
    /// A counter for naming objects and files.
    made: u64,
    pub(super) claim: Option<Data>,
    pub(super) snapshot: Option<Data>,
    pub(super) tried: Tried,
}

impl<'d> PvcLifecycle<'d> {
    pub(super) fn new(number: u64, chance: Seeded, api: RetryingClient, diary: &'d EventLog) -> Self {
        Self { number, chance, api, diary, made: 0, claim: None, snapshot: None, tried: Tried::default() }
    }

    fn next(&mut self, what: &str) -> String {
        self.made += 1;
        format!("{what}-{}-{}", self.number, self.made)
    }

    /// Takes random steps until `over` is set.
    pub(super) async fn run_until(&mut self, over: &AtomicBool) -> anyhow::Result<()> {
        while !over.load(Ordering::Relaxed) {
            let step = Step::draw(&mut self.chance, self.claim.is_some(), self.snapshot.is_some());
            let name = self.claim.as_ref().map_or("no claim", |claim| claim.name.as_str()).to_owned();
            self.diary.note(&format!("{name}: {step:?}"));
            self.take(step).await.with_context(|| format!("{name}: {step:?}"))?;
            self.diary.note(&format!("{name}: {step:?} is done"));
        }
        Ok(())
    }

    /// Deletes the PVC and the snapshot.
    pub(super) async fn end(&mut self) -> anyhow::Result<()> {
        self.drop_snapshot().await?;
        self.replace(None).await
    }

    async fn take(&mut self, step: Step) -> anyhow::Result<()> {
        let Some(claim) = self.claim.clone() else {
            let least = Data { name: String::new(), mebibytes: 16, files: BTreeSet::new() };
            return self.begin(least, None).await;
        };
        match (step, self.snapshot.clone()) {
            (Step::Make | Step::Write, _) => {
                let written = self.write(claim).await?;
                self.claim = Some(written);
                Ok(())
            }
            (Step::Grow, _) => self.grow(claim).await,
            (Step::Snapshot, _) => self.keep(claim).await,
            (Step::Restore, Some(snapshot)) => {
                let group = "snapshot.storage.k8s.io";
                let source = json!({"apiGroup": group, "kind": "VolumeSnapshot", "name": snapshot.name});
                self.begin(snapshot, Some(source)).await
            }
            (Step::Copy | Step::Restore, _) => {
                let source = json!({"kind": "PersistentVolumeClaim", "name": claim.name});
                self.begin(claim, Some(source)).await
            }
            (Step::Delete, _) => self.replace(None).await,
        }
    }

    /// Replaces the current PVC with a new one that has the files of `source`.
    async fn begin(&mut self, source: Data, reference: Option<Value>) -> anyhow::Result<()> {
        let claim = Data { name: self.next("claim"), ..source };
        let size = format!("{}Mi", claim.mebibytes);
        let object = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": claim.name},
            "spec": {
                "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}, "dataSource": reference,
            },
        });
        self.api.create(CLAIMS, &object).await?;
        self.tried.claims += 1;
        self.tried.copies += u64::from(reference.is_some());
        let written = self.write(claim).await?;
        self.replace(Some(written)).await
    }

    async fn replace(&mut self, claim: Option<Data>) -> anyhow::Result<()> {
        match std::mem::replace(&mut self.claim, claim) {
            Some(former) => self.api.delete(&format!("{CLAIMS}/{}", former.name)).await,
            None => Ok(()),
        }
    }

    /// Runs a pod that verifies all files and adds one.
    async fn write(&mut self, mut claim: Data) -> anyhow::Result<Data> {
        let name = self.next("pod");
        let file = self.made;
        let container = json!({
            "name": "main", "image": IMAGE, "imagePullPolicy": "Never",
            "command": ["sh", "-c", script(&claim.files, file)], "terminationMessagePolicy": "FallbackToLogsOnError",
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        });
        let object = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
            "spec": {
                "restartPolicy": "Never", "containers": [container],
                "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim.name}}],
            },
        });
        self.api.create(PODS, &object).await?;
        let pod = format!("{PODS}/{name}");
        let succeeded = |pod: &Value| match pod["status"]["phase"].as_str() {
            Some("Failed") => bail!("the pod failed: {}", pod["status"]),
            phase => Ok(phase == Some("Succeeded")),
        };
        self.api.until(&pod, succeeded).await?;
        claim.files.insert(file);
        self.tried.files += 1;
        self.api.delete(&pod).await?;
        Ok(claim)
    }

    async fn grow(&mut self, mut claim: Data) -> anyhow::Result<()> {
        claim.mebibytes += 16;
        let (path, size) = (format!("{CLAIMS}/{}", claim.name), format!("{}Mi", claim.mebibytes));
        self.api.patch(&path, &json!({"spec": {"resources": {"requests": {"storage": size}}}})).await?;
        self.api.until(&path, |claim| Ok(claim["status"]["capacity"]["storage"] == size.as_str())).await?;
        self.tried.grown += 1;
        self.claim = Some(claim);
        Ok(())
    }

    /// Replaces the current snapshot with a new one.
    async fn keep(&mut self, claim: Data) -> anyhow::Result<()> {
        self.drop_snapshot().await?;
        let snapshot = Data { name: self.next("snapshot"), ..claim.clone() };
        let object = json!({
            "apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": {"name": snapshot.name},
            "spec": {"source": {"persistentVolumeClaimName": claim.name}},
        });
        self.api.create(SNAPSHOTS, &object).await?;
        let path = format!("{SNAPSHOTS}/{}", snapshot.name);
        self.api.until(&path, |snapshot| Ok(snapshot["status"]["readyToUse"] == true)).await?;
        self.tried.snapshots += 1;
        self.snapshot = Some(snapshot);
        Ok(())
    }

    async fn drop_snapshot(&mut self) -> anyhow::Result<()> {
        match self.snapshot.take() {
            Some(snapshot) => self.api.delete(&format!("{SNAPSHOTS}/{}", snapshot.name)).await,
            None => Ok(()),
        }
    }
}

/// The expected content of a file.
pub(super) fn content(file: u64) -> String {
    (file..file + LINES).map(|line| format!("{line}\n")).collect()
}

/// A script that verifies the known files, then writes and syncs a new one.
fn script(known: &BTreeSet<u64>, new: u64) -> String {
    let known: Vec<_> = known.iter().map(u64::to_string).collect();
    let more = LINES - 1;
    format!(
        "for file in {}; do seq $file $((file + {more})) | busybox cmp - /data/$file || exit 3; done
         seq {new} {} | dd of=/data/{new} conv=fsync",
        known.join(" "),
        new + more
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn pod_script_verifies_old_files_and_writes_a_new_one() {
        if !rk_tests::need::met("a pod's script", &[rk_tests::need::Need::File("/bin/busybox")]) {
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let run = |known: &[u64], new| {
            let script = script(&known.iter().copied().collect(), new);
            let script = script.replace("/data/", &format!("{}/", folder.path().display()));
            Command::new("/bin/busybox").args(["sh", "-c", &script]).output().unwrap().status.code()
        };
        assert_eq!((run(&[], 7), run(&[7], 8)), (Some(0), Some(0)));
        assert_eq!(std::fs::read_to_string(folder.path().join("8")).unwrap(), content(8));
        assert_eq!(run(&[7, 9], 10), Some(3));
        std::fs::write(folder.path().join("7"), content(6)).unwrap();
        assert_eq!(run(&[7], 10), Some(3));
    }

    #[test]
    fn first_step_creates_a_pvc() {
        let mut chance = Seeded::new(1);
        assert!((0..100).all(|_| matches!(Step::draw(&mut chance, false, true), Step::Make)));
        assert!((0..100).all(|_| !matches!(Step::draw(&mut chance, true, false), Step::Make | Step::Restore)));
    }
}
