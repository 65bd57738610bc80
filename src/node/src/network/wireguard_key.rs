//! Publishes this node's WireGuard public key in a Node annotation. The key is rotated once a year, and when an
//! administrator rotates certificates and keys. It is replaced if another node published it first, as happens with a
//! cloned disk.

use std::time::{Duration, SystemTime};

use client::{Api, EventType};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node as NodeObject;
use kube::api::{Patch, PatchParams};
use net::{Backend, OwnTunnel};
use objects::nodes::{KEYS_FROM, WIREGUARD};
use serde_json::json;
use tokio::time::timeout;

use super::format_error;
use crate::network::{NetworkContext, conflicts};

pub(super) const KEY_LIFETIME: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// Added to the requested rotation time to allow for clock granularity.
const CLOCK_MARGIN: Duration = Duration::from_secs(1);
/// A reachable API server responds within this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Brings the annotation up to date. Returns the delay until the next check, or `None` after a failure.
pub(super) async fn sync_key(context: &NetworkContext) -> Option<Duration> {
    let own = context.net.tunnel().await;
    let Some(node) = context.own_node() else { return Some(KEY_LIFETIME) };
    let annotation = |name: &str| node.metadata.annotations.as_ref().and_then(|all| all.get(name)).map(String::as_str);
    let published = annotation(WIREGUARD);
    let Some(own) = own else {
        // The cluster may have used WireGuard before.
        let is_left = published.is_some() && context.net.config().backend != Backend::Wireguard;
        return (!is_left || publish_key(context, None).await).then_some(KEY_LIFETIME);
    };
    if published == Some(annotation_value(&own).as_str())
        && let Some(owner) = conflicts::copied_keys(&context.node.list()).get(context.config.name.as_str())
    {
        let message = format!("this node's WireGuard key belongs to node {owner}; generating a new key");
        tracing::warn!("{message}");
        context.node_event(EventType::Warning, "WireGuardKeyConflict", message);
        return rotate_key(context).await.then_some(KEY_LIFETIME);
    }
    let remaining =
        remaining_lifetime(own.made, annotation(KEYS_FROM).and_then(|from| from.parse().ok()), SystemTime::now());
    if remaining.is_zero() {
        // Do not rotate while no server responds: the new key could not be published, and each attempt would end all
        // sessions.
        return (publish_key(context, Some(&own)).await && rotate_key(context).await).then_some(KEY_LIFETIME);
    }
    (published == Some(annotation_value(&own).as_str()) || publish_key(context, Some(&own)).await).then_some(remaining)
}

async fn rotate_key(context: &NetworkContext) -> bool {
    match context.net.renew_tunnel(|own| async move { publish_key(context, Some(&own)).await }).await {
        Ok(is_published) => {
            if is_published {
                tracing::info!("rotated this node's WireGuard key");
            }
            is_published
        }
        Err(error) => {
            tracing::warn!(error = %format_error(&error), "cannot rotate this node's WireGuard key; retrying");
            false
        }
    }
}

async fn publish_key(context: &NetworkContext, own: Option<&OwnTunnel>) -> bool {
    let api: Api<NodeObject> = Api::all(context.client.clone());
    let patch = json!({"metadata": {"annotations": {WIREGUARD: own.map(annotation_value)}}});
    let (parameters, patch) = (PatchParams::default(), Patch::Merge(patch));
    let error = match timeout(REQUEST_TIMEOUT, api.patch(&context.config.name, &parameters, &patch)).await {
        Ok(Ok(_)) => return true,
        Ok(Err(error)) => format_error(&error),
        Err(late) => late.to_string(),
    };
    tracing::warn!(%error, "cannot update the WireGuard key annotation of this node; retrying");
    false
}

fn annotation_value(own: &OwnTunnel) -> String {
    format!("{}:{}", own.key, own.port)
}

/// The key's remaining lifetime.
fn remaining_lifetime(created: SystemTime, rotate_at: Option<Timestamp>, now: SystemTime) -> Duration {
    let end = created + KEY_LIFETIME;
    let rotate_at = rotate_at.map(SystemTime::from).filter(|from| created < *from).map(|from| from + CLOCK_MARGIN);
    rotate_at.map_or(end, |rotate_at| rotate_at.min(end)).duration_since(now).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_lasts_a_year_unless_rotation_is_requested() {
        let created = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let after = |seconds| created + Duration::from_secs(seconds);
        let rotate_at = |seconds| Some(Timestamp::try_from(after(seconds)).unwrap());
        assert_eq!(remaining_lifetime(created, None, after(10)), KEY_LIFETIME - Duration::from_secs(10));
        assert_eq!(remaining_lifetime(created, None, created + KEY_LIFETIME), Duration::ZERO);
        assert_eq!(
            remaining_lifetime(created, rotate_at(0), after(10)),
            KEY_LIFETIME - Duration::from_secs(10),
            "it is new enough"
        );
        assert_eq!(
            remaining_lifetime(created, rotate_at(100), after(100)),
            CLOCK_MARGIN,
            "one of that second may be too old"
        );
        assert_eq!(remaining_lifetime(created, rotate_at(100), after(101)), Duration::ZERO);
    }
}
