//! By which key the others know this node where pods reach each other by WireGuard: it stands in the node's own object. It is made anew
//! once a year, and when administrators want new certificates and keys.

use std::time::{Duration, SystemTime};

use client::Api;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node as NodeObject;
use kube::api::{Patch, PatchParams};
use net::{Backend, OwnTunnel};
use objects::nodes::{KEYS_FROM, WIREGUARD};
use serde_json::json;
use tokio::time::timeout;

use super::chain;
use crate::network::NetworkContext;

pub(super) const LIFE: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// After the time from which on keys are to be: clocks have their grain.
const GRAIN: Duration = Duration::from_secs(1);
/// A server that is there has answered by then.
const ANSWER: Duration = Duration::from_secs(15);

/// Has the node's object say what holds. When to look again, whatever else happens; `None`: something failed.
pub(super) async fn follow(context: &NetworkContext) -> Option<Duration> {
    let own = context.net.tunnel().await;
    let Some(node) = context.own_node() else { return Some(LIFE) };
    let annotation = |name: &str| node.metadata.annotations.as_ref().and_then(|all| all.get(name)).map(String::as_str);
    let told = annotation(WIREGUARD);
    let Some(own) = own else {
        // The cluster may have had another network before.
        let is_left = told.is_some() && context.net.config().backend != Backend::Wireguard;
        return (!is_left || tell(context, None).await).then_some(LIFE);
    };
    let rest = rest(own.made, annotation(KEYS_FROM).and_then(|from| from.parse().ok()), SystemTime::now());
    if rest.is_zero() {
        // While no server answers, nobody could be told of another key, and each attempt would end all sessions.
        return (tell(context, Some(&own)).await && renew(context).await).then_some(LIFE);
    }
    (told == Some(text(&own).as_str()) || tell(context, Some(&own)).await).then_some(rest)
}

async fn renew(context: &NetworkContext) -> bool {
    match context.net.renew_tunnel(|own| async move { tell(context, Some(&own)).await }).await {
        Ok(is_told) => {
            if is_told {
                tracing::info!("this node has a new WireGuard key");
            }
            is_told
        }
        Err(error) => {
            tracing::warn!(error = %chain(&error), "no new WireGuard key for this node; trying again");
            false
        }
    }
}

async fn tell(context: &NetworkContext, own: Option<&OwnTunnel>) -> bool {
    let api: Api<NodeObject> = Api::all(context.client.clone());
    let patch = json!({"metadata": {"annotations": {WIREGUARD: own.map(text)}}});
    let (parameters, patch) = (PatchParams::default(), Patch::Merge(patch));
    let error = match timeout(ANSWER, api.patch(&context.config.name, &parameters, &patch)).await {
        Ok(Ok(_)) => return true,
        Ok(Err(error)) => chain(&error),
        Err(late) => late.to_string(),
    };
    tracing::warn!(%error, "the other nodes have not heard of this node's WireGuard key, or that it has none; trying again");
    false
}

fn text(own: &OwnTunnel) -> String {
    format!("{}:{}", own.key, own.port)
}

/// How long the key may still be used.
fn rest(made: SystemTime, wanted: Option<Timestamp>, now: SystemTime) -> Duration {
    let end = made + LIFE;
    let wanted = wanted.map(SystemTime::from).filter(|from| made < *from).map(|from| from + GRAIN);
    wanted.map_or(end, |wanted| wanted.min(end)).duration_since(now).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_lasts_a_year_unless_new_ones_are_wanted() {
        let made = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let after = |seconds| made + Duration::from_secs(seconds);
        let wanted = |seconds| Some(Timestamp::try_from(after(seconds)).unwrap());
        assert_eq!(rest(made, None, after(10)), LIFE - Duration::from_secs(10));
        assert_eq!(rest(made, None, made + LIFE), Duration::ZERO);
        assert_eq!(rest(made, wanted(0), after(10)), LIFE - Duration::from_secs(10), "it is new enough");
        assert_eq!(rest(made, wanted(100), after(100)), GRAIN, "one of that second may be too old");
        assert_eq!(rest(made, wanted(100), after(101)), Duration::ZERO);
    }
}
