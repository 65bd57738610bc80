//! The cluster's configuration for sharing and partitioning this node's GPUs. As with NVIDIA's device plugin, a
//! ConfigMap holds named configurations and a node label selects one.
//!
//! [`choose`] is pure. Its result is written to a file that the `gpu` crate watches, so the configuration also applies
//! when the node starts without a server, and `rk gpu ls` sees it. A node without GPUs does not watch the ConfigMap.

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
use runtime::block_in_place;

use super::write_atomically;
use crate::devices::DeviceContext;
use crate::network::sleep;

/// The file's name in the node's data directory.
pub const FILE: &str = "gpu.yaml";
const NAMESPACE: &str = "kube-system";
const NAME: &str = "nvidia-device-plugin-configs";
const LABEL: &str = "nvidia.com/device-plugin.config";
/// The configuration for nodes without the label.
const DEFAULT: &str = "default";
/// Back-off for retrying a failed write.
const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

/// Watches the ConfigMap and the node label. Never returns.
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
    // The configuration from before the restart applies until the informers have synced with a server.
    tokio::join!(maps.synced_from_server(), context.node.synced_from_server());
    let file = context.config.root.join(FILE);
    let (mut former, mut backoff) = (None, Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY));
    loop {
        let mut retry = None;
        let choice = {
            let (node, map) = (context.own_node(), maps.get(NAMESPACE, NAME));
            let label = node.as_ref().and_then(|node| node.metadata.labels.as_ref()?.get(LABEL));
            choose(label.map(String::as_str), map.as_ref().and_then(|map| map.data.as_ref()))
        };
        if former.as_ref() != Some(&choice) {
            let complain = |problem: &str| context.node_event(EventType::Warning, "GpuConfigIgnored", problem);
            if apply_config(&file, &choice, complain) {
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
            // The informers have stopped because the node is shutting down.
            return std::future::pending().await;
        }
    }
}

/// The configuration for a node with this label. `None`: the host's own configuration file applies.
fn choose(label: Option<&str>, configs: Option<&BTreeMap<String, String>>) -> Result<Option<String>, String> {
    let label = label.filter(|label| !label.is_empty());
    let name = label.unwrap_or(DEFAULT);
    match configs.and_then(|configs| configs.get(name)) {
        Some(text) => gpu::check(text, &format!("{NAME}/{name}")).map(|()| Some(text.clone())),
        None if label.is_none() => Ok(None),
        None => Err(format!("label {LABEL} is {name}, but ConfigMap {NAMESPACE}/{NAME} has no such key")),
    }
}

/// Writes the chosen configuration to the file. An invalid configuration changes nothing. Returns false if the write
/// must be retried.
fn apply_config(file: &Path, choice: &Result<Option<String>, String>, complain: impl FnOnce(&str)) -> bool {
    match choice {
        Ok(text) => {
            let written = write_config(file, text.as_deref());
            if let Err(error) = &written {
                tracing::warn!(file = %file.display(), %error, "cannot write the cluster's GPU configuration; retrying");
            }
            written.is_ok()
        }
        Err(problem) => {
            tracing::warn!(problem, "ignoring the cluster's invalid GPU configuration; keeping the previous one");
            complain(problem);
            true
        }
    }
}

fn write_config(file: &Path, text: Option<&str>) -> io::Result<()> {
    match text {
        Some(text) if block_in_place::run(|| fs::read_to_string(file)).is_ok_and(|there| there == text) => Ok(()),
        Some(text) => write_atomically(file, text.as_bytes()),
        None => block_in_place::run(|| durable::remove_file(file)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_selects_a_configuration_with_default_as_fallback() {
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
    fn invalid_configuration_is_reported_with_name_and_line() {
        let configs = BTreeMap::from([("lab".to_owned(), "version: v1\nsharing:\n  mps: {}\n".to_owned())]);
        let error = choose(Some("lab"), Some(&configs)).unwrap_err();
        assert!(error.starts_with("nvidia-device-plugin-configs/lab: ") && error.ends_with("line 3"), "{error}");
        let error = choose(Some("labb"), Some(&configs)).unwrap_err();
        assert!(error.contains("is labb") && error.contains("kube-system/nvidia-device-plugin-configs"), "{error}");
        assert!(choose(Some("lab"), None).is_err());
    }

    #[test]
    fn failed_write_is_retried() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("not-there-yet").join(FILE);
        let choice = Ok(Some("version: v1\n".to_owned()));
        let follow = || apply_config(&file, &choice, |problem| panic!("{problem}"));
        assert!(!follow());
        fs::create_dir(file.parent().unwrap()).unwrap();
        assert!(follow());
        assert_eq!(fs::read_to_string(&file).unwrap(), "version: v1\n");
    }

    #[test]
    fn file_exists_only_while_a_configuration_applies() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join(FILE);
        write_config(&file, None).unwrap();
        for text in ["one", "two", "two"] {
            write_config(&file, Some(text)).unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), text);
        }
        write_config(&file, None).unwrap();
        assert!(!file.exists());
    }
}
