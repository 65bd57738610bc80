//! Keeps an agent from writing to the API until [`LeaseCheck`] has shown that no other machine runs as its node.
//!
//! The gate is in the API client, because after an offline start all of the node's tasks run before a server responds.
//! Until the gate is open, each write runs the check first. It fails if the check fails, as it would have without a
//! server or with a rejected certificate.

use http::{Method, Request};
use kube::client::Body;
use node::{LeaseCheck, LeaseVerdict};
use std::sync::Arc;
use tokio::sync::watch;

#[derive(Clone)]
pub(super) struct WriteGate {
    check: Arc<LeaseCheck>,
    ungated: kube::Client,
    /// The first verdict, which is final.
    verdict: watch::Sender<Option<LeaseVerdict>>,
}

impl WriteGate {
    pub(super) fn new(check: LeaseCheck, ungated: kube::Client) -> Self {
        Self { check: Arc::new(check), ungated, verdict: watch::Sender::new(None) }
    }

    /// A client whose writes pass the gate.
    pub(super) fn client(&self) -> kube::Client {
        let gate = self.clone();
        let send = move |request: Request<Body>| {
            let gate = gate.clone();
            async move {
                if request.method() != Method::GET {
                    gate.pass().await?;
                }
                gate.ungated.send(request).await
            }
        };
        kube::Client::new(tower::service_fn(send), self.ungated.default_namespace())
    }

    /// Resolves when this machine may act as the node.
    pub(super) async fn opened(&self) {
        self.until(|verdict| verdict == LeaseVerdict::Free).await;
    }

    /// Resolves when another machine turns out to run as the node.
    pub(super) async fn refused(&self) {
        self.until(|verdict| verdict == LeaseVerdict::HeldByAnotherMachine).await;
    }

    /// Never resolves on a clone, which is about to exit.
    async fn pass(&self) -> Result<(), kube::Error> {
        tokio::select! {
            biased;
            () = self.until(|_| true) => {}
            verdict = Box::pin(self.check.run(&self.ungated)) => {
                let verdict = verdict?;
                self.verdict.send_modify(|first| *first = first.or(Some(verdict)));
            }
        }
        self.opened().await;
        Ok(())
    }

    async fn until(&self, is_wanted: impl Fn(LeaseVerdict) -> bool) {
        // This cannot fail, because `self` has a sender.
        drop(self.verdict.subscribe().wait_for(|verdict| verdict.is_some_and(&is_wanted)).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::Api;
    use client::testing::FakeApi;
    use k8s_openapi::api::coordination::v1::Lease;
    use k8s_openapi::api::core::v1::Node;
    use kube::api::DeleteParams;
    use serde_json::json;
    use std::path::Path;
    use std::time::Duration;

    const RENEWAL: Duration = Duration::from_secs(10);

    fn gate(client: kube::Client) -> WriteGate {
        WriteGate::new(LeaseCheck::new("edge", Path::new("/"), [192, 0, 2, 1].into(), RENEWAL), client)
    }

    async fn delete_node(gate: &WriteGate) -> Result<(), kube::Error> {
        Api::<Node>::all(gate.client()).delete("edge", &DeleteParams::default()).await.map(drop)
    }

    #[tokio::test(start_paused = true)]
    async fn write_is_sent_only_if_no_other_machine_renews_the_lease() {
        let fake = FakeApi::new();
        let renew = |second: u8| {
            let lease = json!({"metadata": {"name": "edge", "namespace": "kube-node-lease"},
                "spec": {"renewTime": format!("2026-01-01T00:00:{second:02}.000000Z")}});
            fake.put(&serde_json::from_value::<Lease>(lease).unwrap()).unwrap();
        };
        fake.put(&serde_json::from_value::<Node>(json!({"metadata": {"name": "edge"}})).unwrap()).unwrap();
        renew(0);

        let clone = gate(fake.client());
        let original = async {
            tokio::time::sleep(RENEWAL).await;
            renew(10);
            clone.refused().await;
        };
        let (written, ()) = tokio::join!(tokio::time::timeout(RENEWAL * 6, delete_node(&clone)), original);
        assert!(written.is_err() && fake.get::<Node>("", "edge").is_some());

        let successor = gate(fake.client());
        delete_node(&successor).await.unwrap();
        successor.opened().await;
        assert!(fake.get::<Node>("", "edge").is_none());
    }

    #[tokio::test]
    async fn write_fails_with_the_status_that_failed_the_check() {
        let reject = |_: Request<Body>| async { http::Response::builder().status(401).body(Body::empty()) };
        let gate = gate(kube::Client::new(tower::service_fn(reject), "default"));
        let error = delete_node(&gate).await.unwrap_err();
        assert!(matches!(&error, kube::Error::Api(status) if status.code == 401), "{error:?}");
    }
}
