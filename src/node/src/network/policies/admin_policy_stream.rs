//! Receives the admin network policies from a server. Their kinds are custom resources that a cluster may not have, so
//! a node would otherwise have to poll for them.
//!
//! The stream has one JSON line with all policies, and another on each change. The last line is valid until the next
//! one. After a start without a server, it comes from the offline cache.

pub use crate::compat::in_network_policies_admin_policy_stream::*;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

use client::{ObjectCacheBackend, ObjectKey, format_error};
use futures::StreamExt as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::admin_policies::ClusterPolicy;
use crate::context::Context;
use crate::network::server_stream::{self, ServerStreamError};

/// The stream's path on the API port.
pub const PATH: &str = "/rk/v1/network-policies";

/// The complete list of admin policies.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct AdminPolicyList {
    pub policies: Vec<ClusterPolicy>,
}

/// `None` until the first list is known.
type Policies = Option<Arc<Vec<ClusterPolicy>>>;

/// Follows the stream until it is dropped.
pub(super) struct AdminPolicyStream {
    policies: watch::Receiver<Policies>,
    _reader: DropGuard,
}

struct StreamReader {
    client: kube::Client,
    cache: Option<Arc<dyn ObjectCacheBackend>>,
    policies: watch::Sender<Policies>,
}

impl AdminPolicyStream {
    pub(super) fn follow(context: &Context) -> Self {
        let cache = context.informers.offline_cache().map(|kept| kept.keeper().clone());
        Self::open(context.client.clone(), cache, context.is_offline())
    }

    fn open(client: kube::Client, cache: Option<Arc<dyn ObjectCacheBackend>>, is_offline: bool) -> Self {
        let (policies, stop) = (watch::Sender::new(None), CancellationToken::new());
        let receiver = policies.subscribe();
        let (reader, stopped) = (StreamReader { client, cache, policies }, stop.clone());
        tokio::spawn(async move { stopped.run_until_cancelled(reader.run(is_offline)).await });
        Self { policies: receiver, _reader: stop.drop_guard() }
    }

    /// Waits until the policies are known.
    pub(super) async fn synced(&mut self) {
        // The reader task does not end before this.
        self.policies.wait_for(Option::is_some).await.ok();
    }

    /// Waits for a change since the last snapshot.
    pub(super) async fn changed(&mut self) {
        if self.policies.changed().await.is_err() {
            std::future::pending().await
        }
    }

    pub(super) fn snapshot(&mut self) -> Arc<Vec<ClusterPolicy>> {
        self.policies.borrow_and_update().clone().unwrap_or_default()
    }
}

impl StreamReader {
    async fn run(self, is_offline: bool) {
        if is_offline {
            let cached = self.load_cached().await;
            self.policies.send_replace(Some(Arc::new(cached)));
        }
        let mut backoff = server_stream::backoff();
        loop {
            let mut received = false;
            let Err(error) = self.read(&mut received).await;
            if received {
                backoff.reset();
            }
            if matches!(&error, ServerStreamError::Api(error) if client::retry::is_not_found(error)) {
                // The server is too old to have this path, so it has no admin policies either.
                self.policies.send_if_modified(|policies| {
                    let is_first = policies.is_none();
                    if is_first {
                        *policies = Some(Arc::default());
                    }
                    is_first
                });
            }
            tracing::debug!(error = %format_error(&error), "restarting the admin network policy stream");
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn read(&self, received: &mut bool) -> Result<Infallible, ServerStreamError> {
        let mut lines = server_stream::lines(&self.client, PATH, self.cache.as_ref()).await?;
        while let Some(line) = lines.next().await {
            let line = line?;
            let AdminPolicyList { policies } = serde_json::from_str(&line)?;
            self.store(line.as_bytes());
            *received = true;
            self.policies.send_if_modified(|known| {
                let changed = known.as_deref() != Some(&policies);
                *known = Some(Arc::new(policies));
                changed
            });
        }
        Err(ServerStreamError::Ended)
    }

    fn store(&self, line: &[u8]) {
        if let Some(cache) = &self.cache {
            let key = ObjectKey::cluster("all");
            cache.keep(PATH, &key, line);
            cache.complete(PATH, &BTreeSet::from([key]));
        }
    }

    /// The policies from before the restart.
    async fn load_cached(&self) -> Vec<ClusterPolicy> {
        let Some(cache) = self.cache.clone() else { return Vec::new() };
        let kept = tokio::task::spawn_blocking(move || cache.recall(PATH)).await.ok().flatten().unwrap_or_default();
        let line = kept.first().and_then(|line| serde_json::from_slice::<AdminPolicyList>(line).ok());
        line.unwrap_or_default().policies
    }
}

#[cfg(test)]
mod tests {
    use client::testing::FakeApi;

    use super::*;
    use crate::offline::Store;

    #[tokio::test]
    async fn old_server_without_the_stream_means_no_policies() {
        let mut received = AdminPolicyStream::open(FakeApi::new().client(), None, false);
        received.synced().await;
        assert!(received.snapshot().is_empty());
    }

    #[tokio::test]
    async fn cached_policies_are_used_while_no_server_responds() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path().join("kept"), b"secret").unwrap();
        let policy = ClusterPolicy { name: "walls".into(), ..ClusterPolicy::default() };
        let fake = FakeApi::new();
        fake.silence(true);
        let cache: Arc<dyn ObjectCacheBackend> = Arc::new(store.clone());
        let (client, policies) = (fake.client(), watch::Sender::new(None));
        let reader = StreamReader { client: client.clone(), cache: Some(cache.clone()), policies };
        reader.store(&serde_json::to_vec(&AdminPolicyList { policies: vec![policy.clone()] }).unwrap());
        store.flush();
        let mut received = AdminPolicyStream::open(client, Some(cache), true);
        received.synced().await;
        assert_eq!(*received.snapshot(), [policy]);
    }
}
