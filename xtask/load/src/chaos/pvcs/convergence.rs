//! Checks that the API and the machine hold exactly the expected objects, directories and mounts once rk is idle.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use http::Method;
use serde_json::Value;

use super::lifecycle::{CLAIMS, Data, PODS, SNAPSHOTS, content};
use super::retrying_client::RetryingClient;
use crate::bench::api::{Connection, Target};
use crate::bench::polling::Poller;
use crate::bench::server::{RK, Server};
use crate::bench::subject::Subject;

const VOLUMES: &str = "/api/v1/persistentvolumes";
const CONTENTS: &str = "/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents";
const ATTACHMENTS: &str = "/apis/storage.k8s.io/v1/volumeattachments";
const EVENTS: &str = "/api/v1/events";
/// The directory that holds volume snapshots.
const COPIES: &str = ".snapshots";
/// The timeout for convergence.
const LIMIT: Duration = Duration::from_secs(180);

/// The directories and mounts to check.
pub(super) struct ConvergenceCheck {
    storage: PathBuf,
    /// Directories that have one entry per existing pod.
    pods: Vec<PathBuf>,
    roots: Vec<PathBuf>,
    /// The mounts under the roots when no pod is running.
    mounts: BTreeSet<String>,
}

pub(super) struct ExpectedState {
    pub(super) claims: Vec<Data>,
    pub(super) snapshots: Vec<Data>,
}

impl ConvergenceCheck {
    /// Records the baseline, before any pod exists.
    pub(super) fn survey(subject: &Subject) -> anyhow::Result<Self> {
        let (data, state, folder) = (subject.data_dir(), subject.state_dir(), subject.folder());
        let pods = vec![data.join("agent/pods"), state.join("pods"), state.join("netns"), folder.join("kubelet/pods")];
        let roots = vec![folder.to_owned(), state.to_owned()];
        Ok(Self { storage: data.join("storage"), pods, mounts: mounts(&roots)?, roots })
    }

    pub(super) async fn wait_for_convergence(
        &self,
        subject: &Subject,
        target: &Target,
        wanted: &ExpectedState,
    ) -> anyhow::Result<()> {
        let (mut api, server) = (RetryingClient::new(target.clone()), Server::new(RK, vec![subject.pid()?]));
        let patience = Poller::relaxed("convergence", LIMIT);
        loop {
            let mut wrong = self.find_mismatches(&mut api, wanted).await?;
            if wrong.is_empty() {
                if server.is_idle().await? {
                    return Ok(());
                }
                wrong.push("rk does not become idle".to_owned());
            }
            patience.pause().await.with_context(|| wrong.join("\n"))?;
        }
    }

    /// Lists the differences from the expected state.
    async fn find_mismatches(&self, api: &mut RetryingClient, wanted: &ExpectedState) -> anyhow::Result<Vec<String>> {
        let mut wrong = Vec::new();
        let mut compare = |what: &str, mut found: Vec<String>, mut due: Vec<String>| {
            found.sort_unstable();
            due.sort_unstable();
            if found != due {
                wrong.push(format!("{what}: there are {found:?}, and should be {due:?}"));
            }
        };
        let names = |all: &[Data]| all.iter().map(|data| data.name.clone()).collect::<Vec<_>>();
        let (claims, snapshots) = (names(&wanted.claims), names(&wanted.snapshots));
        let (volumes, contents) = (api.list(VOLUMES).await?, api.list(CONTENTS).await?);
        let folders = pick(&volumes, "/spec/local/path");
        let copies = pick(&contents, "/metadata/annotations/rk.io~1local-volume-folder");
        compare("claims", pick(&api.list(CLAIMS).await?, "/metadata/name"), claims.clone());
        compare("volumes, by their claims", pick(&volumes, "/spec/claimRef/name"), claims);
        compare("folders of volumes", entries(&self.storage, |name| name != COPIES), folders.clone());
        compare("snapshots", pick(&api.list(SNAPSHOTS).await?, "/metadata/name"), snapshots.clone());
        compare("contents, by their snapshots", pick(&contents, "/spec/volumeSnapshotRef/name"), snapshots);
        compare("folders of snapshots", entries(&self.storage.join(COPIES), |_| true), copies.clone());
        compare("attachments", pick(&api.list(ATTACHMENTS).await?, "/metadata/name"), Vec::new());
        compare("pods", pick(&api.list(PODS).await?, "/metadata/name"), Vec::new());
        compare("folders of pods", self.pods.iter().flat_map(|pods| entries(pods, |_| true)).collect(), Vec::new());
        compare("mounts of pods", mounts(&self.roots)?.difference(&self.mounts).cloned().collect(), Vec::new());
        if wrong.is_empty() {
            let owners = pick(&volumes, "/spec/claimRef/name").into_iter().zip(folders);
            let owners = owners.chain(pick(&contents, "/spec/volumeSnapshotRef/name").into_iter().zip(copies));
            for (owner, folder) in owners {
                let data = wanted.claims.iter().chain(&wanted.snapshots).find(|data| data.name == owner);
                let files = &data.context("a folder without an owner")?.files;
                wrong.extend(differs(Path::new(&folder), files).map(|how| format!("{owner} in {folder}: {how}")));
            }
        }
        Ok(wrong)
    }
}

/// The string at a JSON pointer in each object.
fn pick(objects: &[Value], place: &str) -> Vec<String> {
    let text = |object: &Value| object.pointer(place).and_then(Value::as_str).unwrap_or_default().to_owned();
    objects.iter().map(text).collect()
}

/// The paths in a directory, which may be missing.
fn entries(folder: &Path, counts: impl Fn(&str) -> bool) -> Vec<String> {
    let found = fs::read_dir(folder).into_iter().flatten().flatten();
    let found = found.filter(|entry| counts(&entry.file_name().to_string_lossy()));
    found.map(|entry| entry.path().display().to_string()).collect()
}

/// The mount points (field 5 of mountinfo) under any of `roots`.
fn mounts(roots: &[PathBuf]) -> anyhow::Result<BTreeSet<String>> {
    let table = fs::read_to_string("/proc/self/mountinfo").context("cannot read the mounts")?;
    let points = table.lines().filter_map(|line| line.split(' ').nth(4));
    Ok(points.filter(|point| roots.iter().any(|root| Path::new(point).starts_with(root))).map(str::to_owned).collect())
}

/// Describes how the files of a PVC or snapshot differ from the expected ones.
fn differs(folder: &Path, files: &BTreeSet<u64>) -> Option<String> {
    let mut found = entries(folder, |_| true);
    let mut due: Vec<_> = files.iter().map(|file| folder.join(file.to_string()).display().to_string()).collect();
    found.sort_unstable();
    due.sort_unstable();
    if found != due {
        return Some(format!("it has {found:?}, and should have {files:?}"));
    }
    let is_whole = |file: &u64| fs::read(folder.join(file.to_string())).is_ok_and(|is| is == content(*file).as_bytes());
    files.iter().find(|file| !is_whole(file)).map(|file| format!("file {file} is not what was flushed"))
}

/// Dumps the API objects next to the server's log.
pub(super) async fn keep_objects(subject: &Subject) -> anyhow::Result<()> {
    let target = Target::parse(&fs::read_to_string(subject.kubeconfig_path())?)?;
    let mut connection = Connection::open(&target).await?;
    for path in [CLAIMS, PODS, SNAPSHOTS, VOLUMES, CONTENTS, ATTACHMENTS, EVENTS] {
        let name = path.rsplit('/').next().unwrap_or_default();
        let objects = connection.send_ok(Method::GET, path, None).await?;
        fs::write(subject.folder().join(format!("{name}.json")), objects)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_missing_changed_and_unexpected_files() {
        let folder = tempfile::tempdir().unwrap();
        let ask = |files: &[u64]| differs(folder.path(), &files.iter().copied().collect());
        fs::write(folder.path().join("1"), content(1)).unwrap();
        assert_eq!(ask(&[1]), None);
        assert!(ask(&[1, 2]).is_some() && ask(&[]).is_some());
        fs::write(folder.path().join("1"), &content(1)[1..]).unwrap();
        assert!(ask(&[1]).is_some_and(|how| how.contains("file 1")));
    }

    #[test]
    fn mounts_are_those_below_the_roots() {
        assert!(mounts(&[PathBuf::from("/")]).unwrap().contains("/proc"));
        assert!(mounts(&[PathBuf::from("/no/such/root")]).unwrap().is_empty());
    }
}
