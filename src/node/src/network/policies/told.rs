//! The policies of administrators, as servers tell them: their kinds are custom resources, which a cluster may have or not, and
//! a node would have to ask for them again and again.
//!
//! One answer that does not end: a line of JSON with all of them, then another at each change. What was told last counts until
//! the next; after a start without a server, what an earlier life was told.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

use client::{Keeper, ObjectKey, chain};
use futures::StreamExt as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::decrees::ClusterPolicy;
use crate::context::Context;
use crate::network::endless::{self, BrokenOff};

/// Where servers tell them, on the API port.
pub const PATH: &str = "/rk/v1/network-policies";

/// All policies that there are.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Line {
    pub policies: Vec<ClusterPolicy>,
}

/// `None`: nobody has said anything yet.
type Policies = Option<Arc<Vec<ClusterPolicy>>>;

/// Follows them until it is dropped.
pub(super) struct Told {
    policies: watch::Receiver<Policies>,
    _following: DropGuard,
}

struct Follower {
    client: kube::Client,
    keeper: Option<Arc<dyn Keeper>>,
    policies: watch::Sender<Policies>,
}

impl Told {
    pub(super) fn follow(context: &Context) -> Self {
        let keeper = context.informers.kept().map(|kept| kept.keeper().clone());
        Self::open(context.client.clone(), keeper, context.is_offline())
    }

    fn open(client: kube::Client, keeper: Option<Arc<dyn Keeper>>, is_offline: bool) -> Self {
        let (policies, stop) = (watch::Sender::new(None), CancellationToken::new());
        let receiver = policies.subscribe();
        let (follower, stopped) = (Follower { client, keeper, policies }, stop.clone());
        tokio::spawn(async move { stopped.run_until_cancelled(follower.run(is_offline)).await });
        Self { policies: receiver, _following: stop.drop_guard() }
    }

    /// Waits until it is known which there are.
    pub(super) async fn known(&mut self) {
        // The follower ends after this only.
        self.policies.wait_for(Option::is_some).await.ok();
    }

    /// Waits for a change since the last look.
    pub(super) async fn changed(&mut self) {
        if self.policies.changed().await.is_err() {
            std::future::pending().await
        }
    }

    pub(super) fn look(&mut self) -> Arc<Vec<ClusterPolicy>> {
        self.policies.borrow_and_update().clone().unwrap_or_default()
    }
}

impl Follower {
    async fn run(self, is_offline: bool) {
        if is_offline {
            let recalled = self.recall().await;
            self.policies.send_replace(Some(Arc::new(recalled)));
        }
        let mut backoff = endless::backoff();
        loop {
            let mut told = false;
            let Err(error) = self.read(&mut told).await;
            if told {
                backoff.reset();
            }
            if matches!(&error, BrokenOff::Api(error) if client::retry::is_not_found(error)) {
                // The server is older than this path, and knows no such policies.
                self.policies.send_if_modified(|policies| {
                    let is_first = policies.is_none();
                    if is_first {
                        *policies = Some(Arc::default());
                    }
                    is_first
                });
            }
            tracing::debug!(error = %chain(&error), "what servers tell of administrators' network policies begins anew");
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn read(&self, told: &mut bool) -> Result<Infallible, BrokenOff> {
        let mut lines = endless::lines(&self.client, PATH).await?;
        while let Some(line) = lines.next().await {
            let line = line?;
            let Line { policies } = serde_json::from_str(&line)?;
            self.keep(line.as_bytes());
            *told = true;
            self.policies.send_if_modified(|known| {
                let is_news = known.as_deref() != Some(&policies);
                *known = Some(Arc::new(policies));
                is_news
            });
        }
        Err(BrokenOff::Ended)
    }

    fn keep(&self, line: &[u8]) {
        if let Some(keeper) = &self.keeper {
            let key = ObjectKey::cluster("all");
            keeper.keep(PATH, &key, line);
            keeper.complete(PATH, &BTreeSet::from([key]));
        }
    }

    /// What an earlier life was told last.
    async fn recall(&self) -> Vec<ClusterPolicy> {
        let Some(keeper) = self.keeper.clone() else { return Vec::new() };
        let kept = tokio::task::spawn_blocking(move || keeper.recall(PATH)).await.ok().flatten().unwrap_or_default();
        let line = kept.first().and_then(|line| serde_json::from_slice::<Line>(line).ok());
        line.unwrap_or_default().policies
    }
}

#[cfg(test)]
mod tests {
    use client::testing::FakeApi;

    use super::*;
    use crate::offline::Store;

    #[tokio::test]
    async fn servers_that_know_no_such_policies_have_none() {
        let mut told = Told::open(FakeApi::new().client(), None, false);
        told.known().await;
        assert!(told.look().is_empty());
    }

    #[tokio::test]
    async fn while_no_server_answers_those_of_before_count() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path().join("kept"), b"secret").unwrap();
        let policy = ClusterPolicy { name: "walls".into(), ..ClusterPolicy::default() };
        let fake = FakeApi::new();
        fake.silence(true);
        let keeper: Arc<dyn Keeper> = Arc::new(store.clone());
        let (client, policies) = (fake.client(), watch::Sender::new(None));
        let follower = Follower { client: client.clone(), keeper: Some(keeper.clone()), policies };
        follower.keep(&serde_json::to_vec(&Line { policies: vec![policy.clone()] }).unwrap());
        store.flush();
        let mut told = Told::open(client, Some(keeper), true);
        told.known().await;
        assert_eq!(*told.look(), [policy]);
    }
}
