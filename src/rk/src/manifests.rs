//! Auto-deploying manifests: rk's built-in ones and the user's in `server/manifests`.
//!
//! Files are parsed as by `kubectl apply -f` ([`objects::yaml`]) and applied server-side under one field manager, so
//! other managers keep their fields. Files and cluster are watched, so nothing runs once everything is applied. A
//! failure is reported once, in the log and as an Event on this Node, and a second Event reports the recovery. `rk
//! status` reads these Events.

mod addon;
mod dependencies;
mod dir_watcher;
mod k3s_packaged;
mod object;
mod pending;
mod server_side_apply;

pub(crate) use dir_watcher::{Events, events};

use admin::manifest_events::{EVENT_SOURCE, file_of};
use anyhow::Context;
use client::backoff::{Backoff, until};
use client::{Api, EventRecorder, EventType, Informers};
use dependencies::DependencyWatch;
use dir_watcher::{DirWatcher, FoundFile};
use k8s_openapi::api::core::v1::{Event, ObjectReference};
use kube::Client;
use kube::api::{ListParams, ObjectMeta};
use object::{encoding_error, objects};
use pending::{ApplyFailure, ApplyQueue};
use server_side_apply::FieldOwner;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The Event reasons for a file that failed to apply, and for one that later applied or was removed.
const NOT_APPLIED: &str = "ManifestNotApplied";
const IN_ORDER: &str = "ManifestInOrder";
/// Retry delay for essential manifests.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long to wait before reporting a failure. A dependency, such as a new CRD, may be about to appear.
const REPORT_DELAY: Duration = Duration::from_secs(5);
/// Back-off while objects are pending. The cause may be a quota, policy or webhook, which is not watched.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// Applies every document of a YAML or JSON text.
pub(crate) async fn apply(client: &Client, text: &str) -> anyhow::Result<()> {
    for object in objects(text) {
        let object = object.context("cannot parse the manifest")?;
        server_side_apply::apply(client, &object, FieldOwner::Manifest)
            .await
            .with_context(|| format!("cannot apply {:?}", object.name))?;
    }
    Ok(())
}

/// Whether [`apply`] or a file in the manifests directory has written the object.
pub(crate) fn is_from_manifest(metadata: &ObjectMeta) -> bool {
    let mut managers = metadata.managed_fields.iter().flatten().filter_map(|fields| fields.manager.as_deref());
    managers.any(|manager| manager == FieldOwner::Manifest.manager())
}

/// Creates the objects in `text` that do not exist yet.
pub(crate) async fn create_missing(client: &Client, text: &str) -> anyhow::Result<()> {
    let mut outcome = Ok(());
    for object in objects(text) {
        let supplied = async {
            let object = object.context("cannot parse the manifest")?;
            let missing = !server_side_apply::exists(client, &object)
                .await
                .with_context(|| format!("cannot check whether {:?} exists", object.name))?;
            if missing {
                server_side_apply::apply(client, &object, FieldOwner::User)
                    .await
                    .with_context(|| format!("cannot apply {:?}", object.name))?;
            }
            anyhow::Ok(())
        };
        // A rejected object does not block the others.
        outcome = outcome.and(supplied.await);
    }
    outcome
}

/// Creates the missing objects, retrying until it succeeds. The first attempt may run before the API server is ready.
pub(crate) async fn create_missing_with_retry(
    client: Client,
    text: &'static str,
    what: &'static str,
    stop: CancellationToken,
) {
    let trying = async {
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
        while let Err(error) = create_missing(&client, text).await {
            tracing::debug!(what, error = format!("{error:#}"), "cannot create built-in objects; retrying");
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };
    stop.run_until_cancelled(trying).await;
}

/// Applies an essential manifest, retrying until it succeeds.
pub(crate) async fn apply_with_retry(client: Client, text: String, what: &'static str, stop: CancellationToken) {
    let trying = async {
        while let Err(error) = apply(&client, &text).await {
            tracing::warn!(what, error = format!("{error:#}"), "cannot apply a built-in manifest; will retry");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    stop.run_until_cancelled(trying).await;
}

/// Applies the manifests in `directory` now and on every change, until `stop`. `node` is this machine's name. `disabled`
/// holds the values of `--disable`, which may name files.
pub(crate) async fn watch_directory(
    informers: Informers,
    client: Client,
    directory: PathBuf,
    node: String,
    disabled: Vec<String>,
    stop: CancellationToken,
) {
    let followed = stop.run_until_cancelled(run(&informers, &client, &directory, &node, &disabled)).await;
    if let Some(Err(error)) = followed {
        tracing::error!(directory = %directory.display(), error = format!("{error:#}"), "cannot watch the manifests directory; its files are not applied until rk restarts");
    }
}

async fn run(
    informers: &Informers,
    client: &Client,
    root: &Path,
    node: &str,
    disabled: &[String],
) -> anyhow::Result<()> {
    let (mut directory, events) = DirWatcher::open(root)?;
    let found = directory.changed(&[]).into_iter();
    let (others, wanted): (Vec<_>, Vec<_>) = found.partition(|(file, _)| addon::is_disabled(root, disabled, file));
    let others = paths(&others);
    for name in addon::unknown(root, disabled, &others) {
        tracing::warn!(
            name,
            "--disable: no component or local manifest has this name; `rk server --help` lists the components"
        );
    }
    // Run this concurrently, because a deletion may depend on enabled manifests, such as a webhook's pods.
    let withdrawn = Box::pin(addon::withdraw(client, root, others, paths(&wanted)));
    let withdrawn = async {
        withdrawn.await;
        anyhow::Ok(())
    };
    let kept = Box::pin(sync_loop(informers, client, node, (directory, events), wanted, (root, disabled)));
    tokio::try_join!(withdrawn, kept)?;
    Ok(())
}

fn paths(found: &[FoundFile]) -> Vec<PathBuf> {
    found.iter().map(|(file, _)| file.clone()).collect()
}

/// Applies the `wanted` files, and then files as they change.
async fn sync_loop(
    informers: &Informers,
    client: &Client,
    node: &str,
    (mut directory, mut events): (DirWatcher, Events),
    wanted: Vec<FoundFile>,
    (root, disabled): (&Path, &[String]),
) -> anyhow::Result<()> {
    let is_wanted = |(file, _): &FoundFile| !addon::is_disabled(root, disabled, file);
    let mut reporter = FailureReporter::new(client, node).await;
    let (mut queue, mut signals, mut due) = (ApplyQueue::default(), None, None);
    let mut backoff = Backoff::new(BACKOFF_RANGE.0, BACKOFF_RANGE.1);
    load_files(root, wanted, &mut queue, &mut reporter);
    let mut is_defined = false;
    loop {
        addon::define(client, &queue, &mut is_defined).await;
        queue.apply_pending(client).await;
        reporter.report_recoveries(&queue);
        if due.is_some_and(|due| due <= Instant::now()) {
            queue.take_unreported().iter().for_each(|complaint| reporter.report(complaint));
            due = None;
        }
        if queue.is_empty() {
            (signals, due) = (None, None);
            backoff.reset();
        } else {
            signals.get_or_insert_with(|| DependencyWatch::watch(informers));
            if queue.has_unreported() {
                due = due.or_else(|| Some(Instant::now() + REPORT_DELAY));
            }
        }
        let again = (!queue.is_empty()).then(|| Instant::now() + backoff.next_delay());
        let again = [due, again].into_iter().flatten().min();
        tokio::select! {
            first = events.recv() => {
                let first = first.context("the inotify watch on the directory ended")?;
                let events = dir_watcher::gather(first, &mut events).await;
                queue.drop_removed();
                backoff.reset();
                load_files(root, directory.changed(&events).into_iter().filter(is_wanted).collect(), &mut queue, &mut reporter);
            }
            () = changed(&mut signals) => {}
            () = until(again) => {}
        }
    }
}

async fn changed(signals: &mut Option<DependencyWatch>) {
    match signals {
        Some(signals) => signals.changed().await,
        None => std::future::pending().await,
    }
}

/// Parses and queues files. Parse errors are reported immediately, because no change in the cluster can fix them.
fn load_files(root: &Path, files: Vec<FoundFile>, queue: &mut ApplyQueue, reporter: &mut FailureReporter) {
    for (file, found) in files {
        reporter.mark_reread(&file);
        let mut complain = |text: String| reporter.report_unreadable(&file, text);
        let bytes = match found.and_then(|()| std::fs::read(&file)) {
            Ok(bytes) => bytes,
            // The file was removed in the meantime.
            Err(_) if file.symlink_metadata().is_err() => continue,
            Err(error) => {
                complain(error.to_string());
                continue;
            }
        };
        // As in kubectl, which reads whole lines, the last line always ends in a newline.
        let text = objects::yaml::lossy_text(&bytes).into_owned() + "\n";
        if k3s_packaged::is_k3s_packaged(&file, &text) {
            tracing::warn!(file = %file.display(), "skipping a k3s packaged manifest because rk has this component built in; remove the file, or rename it and turn off the component with --disable");
            queue.replace(&file, Vec::new(), None);
            continue;
        }
        let (found, unreadable): (Vec<_>, Vec<_>) = objects(&text).into_iter().partition(Result::is_ok);
        if let Some(error) = encoding_error(&bytes, &found) {
            warn_invalid_encoding(&file, &error);
        }
        let record = if unreadable.is_empty() { addon::record(root, &file, &bytes) } else { None };
        unreadable.into_iter().filter_map(Result::err).for_each(|error| complain(error.to_string()));
        queue.replace(&file, found.into_iter().flatten().collect(), record);
    }
}

fn warn_invalid_encoding(file: &Path, error: &objects::yaml::Error) {
    tracing::warn!(file = %file.display(), %error, "the manifest is not valid UTF-8; invalid characters were replaced");
}

/// Reports manifest failures and recoveries.
struct FailureReporter {
    events: EventRecorder,
    node: String,
    /// The files reported as failing, and whether they were unreadable.
    failing: HashMap<PathBuf, bool>,
}

impl FailureReporter {
    /// Loads the failures reported before this start, so that their recovery is reported too.
    async fn new(client: &Client, node: &str) -> Self {
        let params = ListParams::default().fields(&format!("involvedObject.name={node},reason={NOT_APPLIED}"));
        let existing = Api::<Event>::namespaced(client.clone(), "default").list(&params).await.unwrap_or_default();
        let files = existing.iter().filter_map(|event| file_of(event.message.as_deref()?));
        let failing = files.map(|(file, _)| (PathBuf::from(file), false)).collect();
        Self {
            events: EventRecorder::without_aggregation(client.clone(), EVENT_SOURCE, node),
            node: node.to_owned(),
            failing,
        }
    }

    fn mark_reread(&mut self, file: &Path) {
        if let Some(is_unreadable) = self.failing.get_mut(file) {
            *is_unreadable = false;
        }
    }

    fn report_unreadable(&mut self, file: &Path, text: String) {
        self.report(&ApplyFailure { file: file.to_owned(), text });
        self.failing.insert(file.to_owned(), true);
    }

    fn report(&mut self, ApplyFailure { file, text }: &ApplyFailure) {
        tracing::warn!(file = %file.display(), error = text, "cannot apply manifest");
        self.event(EventType::Warning, NOT_APPLIED, file, text);
        self.failing.entry(file.clone()).or_default();
    }

    /// Reports the failing files that have since been applied or removed.
    fn report_recoveries(&mut self, queue: &ApplyQueue) {
        // A directory is only ever reported with an error, so check it again here.
        let is_ill = |file: &Path, is_unreadable: bool| {
            file.exists() && (queue.waits_for(file) || (is_unreadable && std::fs::read_dir(file).is_err()))
        };
        let well: Vec<_> = self.failing.extract_if(|file, is_unreadable| !is_ill(file, *is_unreadable)).collect();
        for (file, _) in well {
            self.event(EventType::Normal, IN_ORDER, &file, "no objects are pending any more");
        }
    }

    fn event(&self, kind: EventType, reason: &str, file: &Path, text: &str) {
        let node = ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Node".to_owned()),
            name: Some(self.node.clone()),
            // The kubelet also uses the node name as the UID in references.
            uid: Some(self.node.clone()),
            ..ObjectReference::default()
        };
        self.events.event_for(node, kind, reason, format!("{}: {text}", file.display()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::testing::FakeApi;

    #[tokio::test]
    async fn failure_is_reported_until_the_file_applies() {
        let directory = std::env::temp_dir().join(format!("rk-herald-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let (file, api) = (directory.join("a.yaml"), FakeApi::new());
        let mut reporter = FailureReporter::new(&api.client(), "one").await;
        let mut queue = ApplyQueue::default();
        let read = |text: &str, queue: &mut ApplyQueue, reporter: &mut FailureReporter| {
            std::fs::write(&file, text).unwrap();
            load_files(&directory, vec![(file.clone(), Ok(()))], queue, reporter);
            reporter.report_recoveries(queue);
            reporter.failing.contains_key(&file)
        };
        let map = "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}}\n";
        assert!(!read(map, &mut queue, &mut reporter), "nobody has complained of it");
        assert!(read("kind: [\n", &mut queue, &mut reporter));
        assert!(read(map, &mut queue, &mut reporter), "it is still to be made");
        reporter.report_recoveries(&ApplyQueue::default());
        assert!(reporter.failing.is_empty(), "all of it is there");
        let packaged = directory.join("rolebindings.yaml");
        std::fs::write(&packaged, map.replace("name: a", "name: kube-apiserver-kubelet-admin")).unwrap();
        load_files(&directory, vec![(packaged.clone(), Ok(()))], &mut queue, &mut reporter);
        assert!(!queue.waits_for(&packaged), "rk has that itself");
        reporter.report(&ApplyFailure { file: file.clone(), text: "refused".to_owned() });
        std::fs::remove_dir_all(&directory).unwrap();
        reporter.report_recoveries(&queue);
        assert!(reporter.failing.is_empty(), "nobody wants it any more");
    }
}
