//! Renews the node's Lease on a dedicated task, so that no other work can delay it.
//!
//! The Lease also detects cloned disks. An agent checks it before its first write ([`lease_check`]). If two machines
//! get past that, because they could not see each other, the later one stops ([`duplicate_node`]).

mod duplicate_node;
pub(crate) mod lease_check;
mod machine_id;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::{Api, format_error};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::Node as NodeObject;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, OwnerReference};
use kube::api::{ObjectMeta, PostParams};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::duplicate_node::{ANNOTATION, DuplicateDetector};
use self::machine_id::MachineId;
use crate::context::{Context, deref_to_base};

const NAMESPACE: &str = "kube-node-lease";

/// The handles that the node Lease needs.
pub(crate) struct HeartbeatContext {
    pub(crate) base: Arc<Context>,
    /// Whether the node's Lease was renewed recently.
    pub(crate) lease_fresh: watch::Sender<bool>,
    /// Cancelled when another machine turns out to use this node's identity.
    pub(crate) duplicate_detected: CancellationToken,
}

deref_to_base!(HeartbeatContext);

/// Renews the Lease periodically. Never returns.
pub(crate) fn task(context: &Arc<HeartbeatContext>) -> futures::future::BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(run(context))
}

async fn run(context: Arc<HeartbeatContext>) {
    let api: Api<Lease> = Api::namespaced(context.client.clone(), NAMESPACE);
    let mut current: Option<Lease> = None;
    let mut backoff = Backoff::without_jitter(Duration::from_millis(400), Duration::from_secs(7));
    let mut detector = DuplicateDetector::new(MachineId::probe(&context.config.root, context.config.ip).to_string());
    let mut renewed: Option<Instant> = None;
    loop {
        let request = async {
            match current.take() {
                Some(lease) => renew(&context, &api, lease).await,
                None => acquire(&context, &api, &mut detector).await,
            }
        };
        let until = renewed.map(|at| at + context.config.timing.lease_duration);
        let result = await_with_lease_expiry(Box::pin(request), until, &context.lease_fresh).await;
        let rest = match result {
            Ok(lease) => {
                current = Some(lease);
                renewed = Some(Instant::now());
                backoff.reset();
                context.config.timing.lease_renewal
            }
            // Without the current resource version, the next iteration reads the Lease again.
            Err(error) => {
                tracing::debug!(error = %format_error(&error), "cannot renew the node's lease");
                backoff.next_delay()
            }
        };
        let lease_fresh = renewed.is_some_and(|at| at.elapsed() < context.config.timing.lease_duration);
        context.lease_fresh.send_if_modified(|before| std::mem::replace(before, lease_fresh) != lease_fresh);
        // After an offline start, the node takes back its pool addresses as soon as the control plane returns.
        let is_offline = !lease_fresh && !context.node.is_synced_from_server();
        tokio::select! {
            () = tokio::time::sleep(rest) => {}
            () = context.node.synced_from_server(), if is_offline => {}
        }
    }
}

/// Waits for the request, which can take minutes if no server is reachable, and marks the Lease as expired at `until`.
async fn await_with_lease_expiry<T>(
    request: impl Future<Output = T>,
    until: Option<Instant>,
    lease_fresh: &watch::Sender<bool>,
) -> T {
    let mut request = std::pin::pin!(request);
    if let Some(until) = until
        && let Ok(response) = tokio::time::timeout_at(until, &mut request).await
    {
        return response;
    }
    lease_fresh.send_if_modified(std::mem::take);
    request.await
}

fn renew<'a>(
    context: &'a HeartbeatContext,
    api: &'a Api<Lease>,
    mut lease: Lease,
) -> impl Future<Output = Result<Lease, kube::Error>> + 'a {
    lease.spec = Some(spec(context, lease.spec.take()));
    // The server keeps the stored entries. They would be almost half of the request.
    lease.metadata.managed_fields = None;

    async move { api.replace(&context.config.name, &PostParams::default(), &lease).await }
}

fn spec(context: &HeartbeatContext, old: Option<LeaseSpec>) -> LeaseSpec {
    LeaseSpec {
        holder_identity: Some(context.config.name.clone()),
        lease_duration_seconds: i32::try_from(context.config.timing.lease_duration.as_secs()).ok(),
        renew_time: Some(MicroTime(Timestamp::now())),
        ..old.unwrap_or_default()
    }
}

async fn acquire(
    context: &HeartbeatContext,
    api: &Api<Lease>,
    detector: &mut DuplicateDetector,
) -> Result<Lease, kube::Error> {
    let known = api.get_opt(&context.config.name).await?;
    let annotations = known.as_ref().and_then(|lease| lease.metadata.annotations.as_ref());
    let found = annotations.and_then(|all| all.get(ANNOTATION)).map(String::as_str);
    let Ok(holder) = detector.next_holder(found, Instant::now()) else {
        tracing::error!(node = %context.config.name, "another machine already runs as this node (was its disk cloned?); no longer renewing the node's Lease");
        context.duplicate_detected.cancel();
        return std::future::pending().await;
    };
    let annotation = (ANNOTATION.to_owned(), holder.to_string());
    let lease = match known {
        Some(mut lease) => {
            lease.metadata.annotations.get_or_insert_default().extend([annotation]);
            renew(context, api, lease).await?
        }
        None => create(context, api, annotation).await?,
    };
    detector.written(holder);
    Ok(lease)
}

async fn create(
    context: &HeartbeatContext,
    api: &Api<Lease>,
    annotation: (String, String),
) -> Result<Lease, kube::Error> {
    // The Node owns the Lease, so that they are deleted together.
    let nodes: Api<NodeObject> = Api::all(context.client.clone());
    let owner = nodes.get_opt(&context.config.name).await?.and_then(|n| n.metadata.uid);
    let owners = owner.map(|uid| {
        vec![OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Node".to_owned(),
            name: context.config.name.clone(),
            uid,
            ..OwnerReference::default()
        }]
    });
    let lease = Lease {
        metadata: ObjectMeta {
            name: Some(context.config.name.clone()),
            namespace: Some(NAMESPACE.to_owned()),
            owner_references: owners,
            annotations: Some([annotation].into()),
            ..ObjectMeta::default()
        },
        spec: Some(spec(context, None)),
    };
    api.create(&PostParams::default(), &lease).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lease_expires_while_waiting_for_a_server() {
        let lease_fresh = watch::Sender::new(true);
        let until = Some(Instant::now() + Duration::from_secs(40));
        await_with_lease_expiry(std::future::ready(()), until, &lease_fresh).await;
        assert!(*lease_fresh.borrow());
        let silent = await_with_lease_expiry(std::future::pending::<()>(), until, &lease_fresh);
        assert!(tokio::time::timeout(Duration::from_secs(41), silent).await.is_err());
        assert!(!*lease_fresh.borrow());
    }
}
