//! How the cluster wants this node's GPUs to be shared and divided. Users say so as to NVIDIA's device plugin: a ConfigMap has named
//! configurations, and a label of the node names one.
//!
//! [`choose`] is pure. What it found lies in a file that the crate `gpu` follows: so it holds for a start without a server, and `rk gpu ls`
//! knows of it. On a node without GPUs nobody asks.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use client::backoff::Backoff;
use client::{EventType, Informer, Scope};
use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::ConfigMap;
use runtime::apart;

use super::replace;
use crate::devices::DeviceContext;
use crate::network::sleep;

/// In the node's data folder.
pub const FILE: &str = "gpu.yaml";
const NAMESPACE: &str = "kube-system";
const NAME: &str = "nvidia-device-plugin-configs";
const LABEL: &str = "nvidia.com/device-plugin.config";
/// For nodes without the label.
const DEFAULT: &str = "default";
/// Until a file is written again that could not be.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LAST_RETRY: Duration = Duration::from_secs(300);

/// Follows ConfigMap and label for ever.
pub(crate) fn task(context: &Arc<DeviceContext>) -> BoxFuture<'static, ()> {
    run(context.clone()).boxed()
}

async fn run(context: Arc<DeviceContext>) {
    let mut inventory = context.gpus.changes();
    if inventory.wait_for(|now| now.driver.is_some()).await.is_err() {
        return std::future::pending().await;
    }
    let scope = Scope { namespace: Some(NAMESPACE.to_owned()), ..Scope::fields(format!("metadata.name={NAME}")) };
    let maps: Informer<ConfigMap> = context.informers.scoped(scope);
    let (mut map_changes, mut node_changes) = (maps.subscribe(), context.node.subscribe());
    // What was chosen in an earlier life holds until a server says something else.
    tokio::join!(maps.told(), context.node.told());
    let file = context.config.root.join(FILE);
    let (mut former, mut backoff) = (None, Backoff::new(FIRST_RETRY, LAST_RETRY));
    loop {
        let mut retry = None;
        let choice = {
            let (node, map) = (context.own_node(), maps.get(NAMESPACE, NAME));
            let label = node.as_ref().and_then(|node| node.metadata.labels.as_ref()?.get(LABEL));
            choose(label.map(String::as_str), map.as_ref().and_then(|map| map.data.as_ref()))
        };
        if former.as_ref() != Some(&choice) {
            let complain = |problem: &str| context.node_event(EventType::Warning, "GpuConfigIgnored", problem);
            if follow(&file, &choice, complain) {
                former = Some(choice);
                backoff.reset();
            } else {
                retry = Some(backoff.next_delay());
            }
        }
        let is_alive = tokio::select! {
            () = sleep(retry) => true,
            change = map_changes.next() => change.is_some(),
            change = node_changes.next() => change.is_some(),
        };
        if !is_alive {
            // The informers have stopped, and the node is about to.
            return std::future::pending().await;
        }
    }
}

/// The configuration for a node with this label. Nothing: the machine's own file counts.
fn choose(label: Option<&str>, configs: Option<&BTreeMap<String, String>>) -> Result<Option<String>, String> {
    let label = label.filter(|label| !label.is_empty());
    let name = label.unwrap_or(DEFAULT);
    match configs.and_then(|configs| configs.get(name)) {
        Some(text) => gpu::check(text, &format!("{NAME}/{name}")).map(|()| Some(text.clone())),
        None if label.is_none() => Ok(None),
        None => Err(format!("{LABEL} is {name}, and the ConfigMap {NAME} in {NAMESPACE} has nothing of that name")),
    }
}

/// Puts the choice into the file. What cannot be followed changes nothing. False: it is to be tried again.
fn follow(file: &Path, choice: &Result<Option<String>, String>, complain: impl FnOnce(&str)) -> bool {
    match choice {
        Ok(text) => {
            let kept = keep(file, text.as_deref());
            if let Err(error) = &kept {
                tracing::warn!(file = %file.display(), %error, "the GPUs do not follow the cluster's configuration yet");
            }
            kept.is_ok()
        }
        Err(problem) => {
            tracing::warn!(problem, "the cluster's configuration of GPUs is ignored; what was there before holds");
            complain(problem);
            true
        }
    }
}

fn keep(file: &Path, text: Option<&str>) -> io::Result<()> {
    match text {
        Some(text) if apart::run(|| fs::read_to_string(file)).is_ok_and(|there| there == text) => Ok(()),
        Some(text) => replace(file, text.as_bytes()),
        None => match apart::run(|| fs::remove_file(file)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_label_names_a_configuration_and_default_is_for_the_others() {
        let text = |strategy: &str| format!("flags: {{migStrategy: {strategy}}}\n");
        let mut configs = BTreeMap::from([("lab".to_owned(), text("mixed"))]);
        assert_eq!(choose(None, None), Ok(None));
        assert_eq!(choose(None, Some(&configs)), Ok(None));
        assert_eq!(choose(Some("lab"), Some(&configs)), Ok(Some(text("mixed"))));
        configs.insert("default".to_owned(), text("single"));
        assert_eq!(choose(None, Some(&configs)), Ok(Some(text("single"))));
        assert_eq!(choose(Some(""), Some(&configs)), Ok(Some(text("single"))));
    }

    #[test]
    fn what_cannot_be_followed_is_told_by_name_and_line() {
        let configs = BTreeMap::from([("lab".to_owned(), "version: v1\nsharing:\n  mps: {}\n".to_owned())]);
        let error = choose(Some("lab"), Some(&configs)).unwrap_err();
        assert!(error.starts_with("nvidia-device-plugin-configs/lab: ") && error.ends_with("line 3"), "{error}");
        let error = choose(Some("labb"), Some(&configs)).unwrap_err();
        assert!(error.contains("is labb") && error.contains("nvidia-device-plugin-configs in kube-system"), "{error}");
        assert!(choose(Some("lab"), None).is_err());
    }

    #[test]
    fn a_choice_that_could_not_be_written_is_not_taken_for_followed() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("not-there-yet").join(FILE);
        let choice = Ok(Some("version: v1\n".to_owned()));
        let follow = || follow(&file, &choice, |problem| panic!("{problem}"));
        assert!(!follow());
        fs::create_dir(file.parent().unwrap()).unwrap();
        assert!(follow());
        assert_eq!(fs::read_to_string(&file).unwrap(), "version: v1\n");
    }

    #[test]
    fn the_file_is_there_as_long_as_there_is_something_to_say() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join(FILE);
        keep(&file, None).unwrap();
        for text in ["one", "two", "two"] {
            keep(&file, Some(text)).unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), text);
        }
        keep(&file, None).unwrap();
        assert!(!file.exists());
    }
}
