//! The node's Lease, renewed on a task of its own: nothing else the node does can delay it. Who finds that another machine renews
//! it as well, and did so before, is a copy of that one ([`claim`]).

mod claim;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use client::{Api, chain};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::Node as NodeObject;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, OwnerReference};
use kube::api::{ObjectMeta, PostParams};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::claim::{ANNOTATION, Claim};
use crate::context::{Context, deref_to_base};

const NAMESPACE: &str = "kube-node-lease";

/// The handles that the node Lease needs.
pub(crate) struct HeartbeatContext {
    pub(crate) base: Arc<Context>,
    /// Whether the node's lease was renewed lately.
    pub(crate) in_touch: watch::Sender<bool>,
    /// Cancelled when another machine turns out to be this node.
    pub(crate) copied: CancellationToken,
}

deref_to_base!(HeartbeatContext);

/// Renews for ever.
pub(crate) fn task(context: &Arc<HeartbeatContext>) -> futures::future::BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(run(context))
}

async fn run(context: Arc<HeartbeatContext>) {
    let api: Api<Lease> = Api::namespaced(context.client.clone(), NAMESPACE);
    let mut current: Option<Lease> = None;
    let mut pause = Duration::from_millis(200);
    let mut claim = Claim::new(format!("{:016x}", rand::random::<u64>()));
    let mut renewed: Option<Instant> = None;
    loop {
        let asked = async {
            match current.take() {
                Some(lease) => renew(&context, &api, lease).await,
                None => acquire(&context, &api, &mut claim).await,
            }
        };
        let until = renewed.map(|at| at + context.config.timing.lease_duration);
        let result = answer(Box::pin(asked), until, &context.in_touch).await;
        let rest = match result {
            Ok(lease) => {
                current = Some(lease);
                renewed = Some(Instant::now());
                pause = Duration::from_millis(200);
                context.config.timing.lease_renewal
            }
            // Without the current revision the next round reads the lease again.
            Err(error) => {
                tracing::debug!(error = %chain(&error), "cannot renew the node's lease");
                pause = (pause * 2).min(Duration::from_secs(7));
                pause
            }
        };
        let in_touch = renewed.is_some_and(|at| at.elapsed() < context.config.timing.lease_duration);
        context.in_touch.send_if_modified(|before| std::mem::replace(before, in_touch) != in_touch);
        tokio::time::sleep(rest).await;
    }
}

/// Waits for a server's word for as long as it takes, which may be minutes where none can be reached; the lease runs out meanwhile.
async fn answer<T>(asked: impl Future<Output = T>, until: Option<Instant>, in_touch: &watch::Sender<bool>) -> T {
    let mut asked = std::pin::pin!(asked);
    if let Some(until) = until
        && let Ok(answer) = tokio::time::timeout_at(until, &mut asked).await
    {
        return answer;
    }
    in_touch.send_if_modified(std::mem::take);
    asked.await
}

fn renew<'a>(
    context: &'a HeartbeatContext,
    api: &'a Api<Lease>,
    mut lease: Lease,
) -> impl Future<Output = Result<Lease, kube::Error>> + 'a {
    lease.spec = Some(spec(context, lease.spec.take()));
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

async fn acquire(context: &HeartbeatContext, api: &Api<Lease>, claim: &mut Claim) -> Result<Lease, kube::Error> {
    let known = api.get_opt(&context.config.name).await?;
    let annotations = known.as_ref().and_then(|lease| lease.metadata.annotations.as_ref());
    let found = annotations.and_then(|all| all.get(ANNOTATION)).map(String::as_str);
    let Ok(holder) = claim.over(found, Instant::now()) else {
        tracing::error!(node = %context.config.name, "another machine is this node, and was so before: its lease is left to that one");
        context.copied.cancel();
        return std::future::pending().await;
    };
    let note = (ANNOTATION.to_owned(), holder.to_string());
    let lease = match known {
        Some(mut lease) => {
            lease.metadata.annotations.get_or_insert_default().extend([note]);
            renew(context, api, lease).await?
        }
        None => create(context, api, note).await?,
    };
    claim.written(holder);
    Ok(lease)
}

async fn create(context: &HeartbeatContext, api: &Api<Lease>, note: (String, String)) -> Result<Lease, kube::Error> {
    // Owned by the node, so that it goes with it.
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
            annotations: Some([note].into()),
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
    async fn a_node_knows_that_its_lease_has_run_out_while_it_waits_for_a_server() {
        let in_touch = watch::Sender::new(true);
        let until = Some(Instant::now() + Duration::from_secs(40));
        answer(std::future::ready(()), until, &in_touch).await;
        assert!(*in_touch.borrow());
        let silent = answer(std::future::pending::<()>(), until, &in_touch);
        assert!(tokio::time::timeout(Duration::from_secs(41), silent).await.is_err());
        assert!(!*in_touch.borrow());
    }
}
