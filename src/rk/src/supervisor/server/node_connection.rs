//! The API client, informers and offline cache of a server's own node.
//!
//! The node has its own informers, as on an agent. It therefore caches only the objects that an agent would, and the
//! controllers never see cached objects. Objects that both receive from the API server are held in memory once.
//!
//! A single server always has quorum, so its cache stays on standby until a second server joins. With
//! `--no-offline-start`, it stays on standby permanently.

use super::Server;
use super::local_node::NodeSignals;
use crate::config::{NodeConfig, ServerConfig};
use anyhow::Context;
use apiserver::User;
use client::{Informers, OfflineCache};
use kube::Client;
use node::offline::Store;
use pki::Identity;
use std::path::PathBuf;
use std::sync::Arc;
use storage::MemberChanges;
use tower::ServiceExt as _;

pub(super) struct NodeConnection {
    pub(super) informers: Informers,
    pub(super) cache: Store,
}

impl NodeConnection {
    /// Stops the informers and writes the pending changes.
    pub(super) async fn close(&self) {
        self.informers.shutdown().await;
        self.cache.close();
    }
}

impl Server {
    /// Must be called on the node's runtime. Requests wait until the API server has started.
    pub(super) async fn connect_node(
        &self,
        config: &ServerConfig,
        node: &NodeConfig,
        has_peers: bool,
        signals: &NodeSignals,
    ) -> anyhow::Result<NodeConnection> {
        let cache = Store::on_standby(cache_dir(config), self.cache_secret(config)?.as_bytes())?;
        if !node.offline_start {
            remove_cache(config);
        } else if has_peers {
            activate(cache.clone()).await;
        } else {
            // It is outdated: the other servers were removed, or the cluster was restored from a snapshot.
            remove_cache(config);
            tokio::spawn(activate_when_a_server_joins(cache.clone(), self.store.member_changes()));
        }
        let offline = OfflineCache::new(Arc::new(cache.clone()));
        let informers = self.informers.sibling(self.node_client(&node.name, signals), Some(offline));
        Ok(NodeConnection { informers, cache })
    }

    /// Whether the cluster has other servers. The datastore knows that without quorum.
    pub(super) async fn has_peers(&self) -> bool {
        let mut changes = self.store.member_changes();
        while changes.next().await.is_some_and(|members| members.is_empty()) {}
        changes.current().len() > 1
    }

    /// Waiting requests succeed as soon as the API server starts. Failed requests would be in a back-off by then.
    fn node_client(&self, node: &str, signals: &NodeSignals) -> Client {
        let (api_started, stop) = (signals.api_started.clone(), signals.stop.clone());
        let identity = Identity::node(node);
        let api = self.api.service_for(User::new(&identity.user, &identity.groups));
        client::in_process(tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let (api, api_started, stop) = (api.clone(), api_started.clone(), stop.clone());
            async move {
                // During a shutdown without quorum, the API server responds with 503.
                stop.run_until_cancelled(api_started.cancelled()).await;
                api.oneshot(request).await
            }
        }))
    }

    /// Differs after a restore, a recovery or a new join, so that the cache from before is discarded.
    fn cache_secret(&self, config: &ServerConfig) -> anyhow::Result<String> {
        let path = config.data_dir.join("server/tls/service-account.key");
        let key = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let (cluster, generation) = (self.store.cluster_id(), self.store.cluster().generation);
        Ok(format!("{cluster} {generation} {} {key}", self.store.node_id()))
    }
}

async fn activate_when_a_server_joins(cache: Store, mut changes: MemberChanges) {
    while let Some(members) = changes.next().await {
        if members.len() > 1 {
            return activate(cache).await;
        }
    }
}

async fn activate(cache: Store) {
    if let Err(error) = tokio::task::spawn_blocking(move || cache.activate()).await {
        tracing::warn!(%error, "cannot open the offline cache; pods will not start without quorum after a reboot");
    }
}

fn cache_dir(config: &ServerConfig) -> PathBuf {
    config.data_dir.join("agent/kept")
}

pub(super) fn remove_cache(config: &ServerConfig) {
    let dir = cache_dir(config);
    if let Err(error) = Store::remove(&dir) {
        tracing::warn!(directory = %dir.display(), %error, "cannot remove the offline cache");
    }
}
