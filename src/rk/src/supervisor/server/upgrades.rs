//! Starts the server's own part in cluster upgrades.

use super::Server;
use crate::config::ServerConfig;
use crate::manifests;
use crate::supervisor::upgrade_routes::other_servers;
use node::Node;
use pki::Identity;
use std::sync::{Arc, OnceLock};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use upgrade::cluster::{DEFINITIONS, ReleaseCache, Worker};
use upgrade::machine::Machine;

/// Set once the server has started, to its node if it runs one.
pub(super) type Started = Arc<OnceLock<Option<Node>>>;

impl Server {
    /// Creates the CRDs, and then serves the plan to the machines.
    pub(super) fn start_upgrade_routes(&self, stop: &CancellationToken) -> JoinHandle<()> {
        let (client, routes, stop) = (self.manifests_client(), self.upgrades.clone(), stop.clone());
        tokio::spawn(async move {
            Box::pin(manifests::create_missing_with_retry(client, DEFINITIONS, "the upgrade CRDs", stop.clone())).await;
            routes.follow_plan(stop).await;
        })
    }

    /// The worker does not wait for the rest of the server, so that it can record why a trial is not healthy.
    pub(super) async fn start_upgrade_worker(&self, config: &ServerConfig, stop: &CancellationToken) -> Started {
        let started = Started::default();
        let (state, own) = (started.clone(), &self.registration);
        let local_problem = move || match state.get() {
            None => Some("the API server or the node has not started".to_owned()),
            Some(node) => node.as_ref().and_then(Node::problem),
        };
        let worker = Worker {
            machine: Machine::open(&config.data_dir, &config.release_key).await,
            client: Some(self.client(&Identity::server(&config.name))),
            servers: other_servers(&own.store, &own.credentials, &own.peers, &own.me),
            cache: Some(ReleaseCache::new(&config.data_dir, &config.release_key)),
            runs_node: config.node.is_some(),
            local_problem: Box::new(local_problem),
        };
        tokio::spawn(worker.run(stop.clone()));
        started
    }
}
