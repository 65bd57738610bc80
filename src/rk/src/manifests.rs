//! Manifests applied by the server itself: its own, and those a user puts in `server/manifests`.
//!
//! What `kubectl apply -f` reads, the folder reads ([`objects::yaml`]). Each object is applied server-side under one field
//! manager, so what other writers own stays theirs. Files and cluster are watched: nothing runs while all is made.
//! What cannot be made is told once, in the log and by an Event of the machine's node. Another one says that its file is in order again:
//! `rk status` goes by these.

mod addon;
mod folder;
mod object;
mod packaged;
mod pending;
mod send;
mod signals;

pub(crate) use folder::{Events, events};

use admin::manifest_events::{TELLER, file_of};
use anyhow::Context;
use client::backoff::{Backoff, until};
use client::{Api, EventRecorder, EventType, Informers};
use folder::{Folder, Found};
use k8s_openapi::api::core::v1::{Event, ObjectReference};
use kube::Client;
use kube::api::ListParams;
use object::{lost_letters, objects};
use pending::{Complaint, Queue};
use send::Owner;
use signals::Signals;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Events of files that could not be applied, and then of those of them that are applied, or gone.
const NOT_APPLIED: &str = "ManifestNotApplied";
const IN_ORDER: &str = "ManifestInOrder";
/// What the cluster cannot do without, and could not be made, is tried again this much later.
const RETRY: Duration = Duration::from_secs(5);
/// For what others make in the meantime, such as a new definition's paths, before somebody is told.
const GRACE: Duration = Duration::from_secs(5);
/// Between attempts while something is not made: what refuses it may be a quota, a policy or a webhook, which nobody watches.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// Applies every document of a YAML or JSON text.
pub(crate) async fn apply(client: &Client, text: &str) -> anyhow::Result<()> {
    for object in objects(text) {
        let object = object.context("read the manifest")?;
        send::apply(client, &object, Owner::Manifest).await.with_context(|| format!("apply {:?}", object.name))?;
    }
    Ok(())
}

/// Applies of a text what the cluster does not have yet.
pub(crate) async fn supply(client: &Client, text: &str) -> anyhow::Result<()> {
    let mut outcome = Ok(());
    for object in objects(text) {
        let supplied = async {
            let object = object.context("read the manifest")?;
            let missing =
                !send::exists(client, &object).await.with_context(|| format!("look for {:?}", object.name))?;
            if missing {
                send::apply(client, &object, Owner::User).await.with_context(|| format!("apply {:?}", object.name))?;
            }
            anyhow::Ok(())
        };
        // One that is refused, as by a policy of the cluster, holds up no other.
        outcome = outcome.and(supplied.await);
    }
    outcome
}

/// Applies of a text what the cluster does not have yet, until that has worked. The first attempt comes before the API answers.
pub(crate) async fn provide(client: Client, text: &'static str, what: &'static str, stop: CancellationToken) {
    let trying = async {
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
        while let Err(error) = supply(&client, text).await {
            tracing::debug!(what, error = format!("{error:#}"), "not made yet; trying again");
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };
    stop.run_until_cancelled(trying).await;
}

/// Applies what the cluster cannot do without, until that has worked.
pub(crate) async fn insist(client: Client, text: String, what: &'static str, stop: CancellationToken) {
    let trying = async {
        while let Err(error) = apply(&client, &text).await {
            tracing::warn!(what, error = format!("{error:#}"), "not made yet; trying again");
            tokio::time::sleep(RETRY).await;
        }
    };
    stop.run_until_cancelled(trying).await;
}

/// Applies the manifests of `folder` now and whenever one changes, until told to stop. `node` is this machine's name; `disabled` are
/// the values of `--disable`, among them files' names.
pub(crate) async fn follow(
    informers: Informers,
    client: Client,
    folder: PathBuf,
    node: String,
    disabled: Vec<String>,
    stop: CancellationToken,
) {
    let followed = stop.run_until_cancelled(run(&informers, &client, &folder, &node, &disabled)).await;
    if let Some(Err(error)) = followed {
        tracing::error!(folder = %folder.display(), error = format!("{error:#}"), "manifests are not followed");
    }
}

async fn run(
    informers: &Informers,
    client: &Client,
    top: &Path,
    node: &str,
    disabled: &[String],
) -> anyhow::Result<()> {
    let (mut folder, events) = Folder::open(top)?;
    let found = folder.changed(&[]).into_iter();
    let (others, wanted): (Vec<_>, Vec<_>) = found.partition(|(file, _)| addon::is_disabled(top, disabled, file));
    let others = paths(&others);
    for name in addon::unknown(top, disabled, &others) {
        tracing::warn!(
            name,
            "--disable: no part of rk is called so, and no manifest here; `rk server --help` lists the parts"
        );
    }
    // What cannot be taken back yet may wait for what is wanted, such as a webhook's pods.
    let withdrawn = Box::pin(addon::withdraw(client, top, others, paths(&wanted)));
    let withdrawn = async {
        withdrawn.await;
        anyhow::Ok(())
    };
    let kept = Box::pin(keep(informers, client, node, (folder, events), wanted, (top, disabled)));
    tokio::try_join!(withdrawn, kept)?;
    Ok(())
}

fn paths(found: &[Found]) -> Vec<PathBuf> {
    found.iter().map(|(file, _)| file.clone()).collect()
}

/// Applies the files that are `wanted` now, and others of the folder as they change.
async fn keep(
    informers: &Informers,
    client: &Client,
    node: &str,
    (mut folder, mut events): (Folder, Events),
    wanted: Vec<Found>,
    (top, disabled): (&Path, &[String]),
) -> anyhow::Result<()> {
    let is_wanted = |(file, _): &Found| !addon::is_disabled(top, disabled, file);
    let mut herald = Herald::new(client, node).await;
    let (mut queue, mut signals, mut due) = (Queue::default(), None, None);
    let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
    take(top, wanted, &mut queue, &mut herald);
    let mut is_defined = false;
    loop {
        addon::define(client, &queue, &mut is_defined).await;
        queue.work(client).await;
        herald.relieve(&queue);
        if due.is_some_and(|due| due <= Instant::now()) {
            queue.news().iter().for_each(|complaint| herald.tell(complaint));
            due = None;
        }
        if queue.is_empty() {
            (signals, due) = (None, None);
            backoff.reset();
        } else {
            signals.get_or_insert_with(|| Signals::watch(informers));
            if queue.has_news() {
                due = due.or_else(|| Some(Instant::now() + GRACE));
            }
        }
        let again = (!queue.is_empty()).then(|| Instant::now() + backoff.next_delay());
        let again = [due, again].into_iter().flatten().min();
        tokio::select! {
            first = events.recv() => {
                let first = first.context("the folder cannot be watched any longer")?;
                let events = folder::gather(first, &mut events).await;
                queue.drop_removed();
                backoff.reset();
                take(top, folder.changed(&events).into_iter().filter(is_wanted).collect(), &mut queue, &mut herald);
            }
            () = changed(&mut signals) => {}
            () = until(again) => {}
        }
    }
}

async fn changed(signals: &mut Option<Signals>) {
    match signals {
        Some(signals) => signals.changed().await,
        None => std::future::pending().await,
    }
}

/// Reads files; what in them is no object is told at once, for no change in the cluster can mend it.
fn take(top: &Path, files: Vec<Found>, queue: &mut Queue, herald: &mut Herald) {
    for (file, found) in files {
        herald.read_anew(&file);
        let mut complain = |text: String| herald.tell_unreadable(&file, text);
        let bytes = match found.and_then(|()| std::fs::read(&file)) {
            Ok(bytes) => bytes,
            // Removed meanwhile.
            Err(_) if file.symlink_metadata().is_err() => continue,
            Err(error) => {
                complain(error.to_string());
                continue;
            }
        };
        // As kubectl, which reads whole lines: a text at the very end has its line feed.
        let text = objects::yaml::lossy_text(&bytes).into_owned() + "\n";
        if packaged::is_k3ss(&file, &text) {
            tracing::warn!(file = %file.display(), "left out: k3s's own manifest, and rk has this part built in; remove the file");
            queue.replace(&file, Vec::new(), None);
            continue;
        }
        let (found, unreadable): (Vec<_>, Vec<_>) = objects(&text).into_iter().partition(Result::is_ok);
        if let Some(error) = lost_letters(&bytes, &found) {
            doubt(&file, &error);
        }
        let record = if unreadable.is_empty() { addon::record(top, &file, &bytes) } else { None };
        unreadable.into_iter().filter_map(Result::err).for_each(|error| complain(error.to_string()));
        queue.replace(&file, found.into_iter().flatten().collect(), record);
    }
}

fn doubt(file: &Path, error: &objects::yaml::Error) {
    tracing::warn!(file = %file.display(), %error, "letters of a manifest are lost");
}

/// Tells what somebody has to see to.
struct Herald {
    events: EventRecorder,
    node: String,
    /// Files that were complained of, and whether they could not even be read.
    ill: HashMap<PathBuf, bool>,
}

impl Herald {
    /// Of what was said before this start, some may be in order by now.
    async fn new(client: &Client, node: &str) -> Self {
        let params = ListParams::default().fields(&format!("involvedObject.name={node},reason={NOT_APPLIED}"));
        let told = Api::<Event>::namespaced(client.clone(), "default").list(&params).await.unwrap_or_default();
        let files = told.iter().filter_map(|event| file_of(event.message.as_deref()?));
        let ill = files.map(|(file, _)| (PathBuf::from(file), false)).collect();
        Self { events: EventRecorder::new(client.clone(), TELLER, node), node: node.to_owned(), ill }
    }

    fn read_anew(&mut self, file: &Path) {
        if let Some(is_unreadable) = self.ill.get_mut(file) {
            *is_unreadable = false;
        }
    }

    fn tell_unreadable(&mut self, file: &Path, text: String) {
        self.tell(&Complaint { file: file.to_owned(), text });
        self.ill.insert(file.to_owned(), true);
    }

    fn tell(&mut self, Complaint { file, text }: &Complaint) {
        tracing::warn!(file = %file.display(), error = text, "manifest not applied");
        self.event(EventType::Warning, NOT_APPLIED, file, text);
        self.ill.entry(file.clone()).or_default();
    }

    /// Takes back what was said of files that are applied now, or gone.
    fn relieve(&mut self, queue: &Queue) {
        // Folders are told of by their errors alone: they are looked at here.
        let is_ill = |file: &Path, is_unreadable: bool| {
            file.exists() && (queue.waits_for(file) || (is_unreadable && std::fs::read_dir(file).is_err()))
        };
        let well: Vec<_> = self.ill.extract_if(|file, is_unreadable| !is_ill(file, *is_unreadable)).collect();
        for (file, _) in well {
            self.event(EventType::Normal, IN_ORDER, &file, "nothing of it waits any more");
        }
    }

    fn event(&self, kind: EventType, reason: &str, file: &Path, text: &str) {
        let node = ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Node".to_owned()),
            name: Some(self.node.clone()),
            // As the kubelet refers to its node.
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
    async fn a_complaint_lasts_until_its_file_is_in_order() {
        let folder = std::env::temp_dir().join(format!("rk-herald-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let (file, api) = (folder.join("a.yaml"), FakeApi::new());
        let mut herald = Herald::new(&api.client(), "one").await;
        let mut queue = Queue::default();
        let read = |text: &str, queue: &mut Queue, herald: &mut Herald| {
            std::fs::write(&file, text).unwrap();
            take(&folder, vec![(file.clone(), Ok(()))], queue, herald);
            herald.relieve(queue);
            herald.ill.contains_key(&file)
        };
        let map = "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}}\n";
        assert!(!read(map, &mut queue, &mut herald), "nobody has complained of it");
        assert!(read("kind: [\n", &mut queue, &mut herald));
        assert!(read(map, &mut queue, &mut herald), "it is still to be made");
        herald.relieve(&Queue::default());
        assert!(herald.ill.is_empty(), "all of it is there");
        let packaged = folder.join("rolebindings.yaml");
        std::fs::write(&packaged, map.replace("name: a", "name: kube-apiserver-kubelet-admin")).unwrap();
        take(&folder, vec![(packaged.clone(), Ok(()))], &mut queue, &mut herald);
        assert!(!queue.waits_for(&packaged), "rk has that itself");
        herald.tell(&Complaint { file: file.clone(), text: "refused".to_owned() });
        std::fs::remove_dir_all(&folder).unwrap();
        herald.relieve(&queue);
        assert!(herald.ill.is_empty(), "nobody wants it any more");
    }
}
