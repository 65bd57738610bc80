//! Resets the `DisruptionTarget` condition of pods that were not deleted within two minutes.

use std::time::Duration;

use client::retry::optional;
use client::{Change, Informer, ObjectKey};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::PodCondition;
use kube::api::PostParams;
use objects::pods::CachedPod;

use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};
use crate::{conditions, pods};

const TYPE: &str = "DisruptionTarget";
const TIMEOUT: SignedDuration = SignedDuration::from_secs(120);

struct Controller {
    context: Context,
    pods: Informer<CachedPod>,
}

pub(super) fn start(context: &Context) {
    let pods = context.informers.of::<CachedPod>();
    let queue = context.queue("stale-pod-disruption");
    context.feed_pods(&queue, |change| {
        let pod = change.object();
        let concerned = !matches!(change, Change::Deleted(_)) && target(pod).is_some();
        if concerned { vec![ObjectKey::of(&**pod)] } else { Vec::new() }
    });
    let ready = vec![synced(&pods)];
    context.run(queue, Controller { context: context.clone(), pods }, ready);
}

/// The condition, unless the kubelet set it: the kubelet terminates the pod however long that takes.
fn target(pod: &CachedPod) -> Option<&PodCondition> {
    let condition = conditions::find(pods::conditions(pod), TYPE)?;
    let is_by_node = condition.reason.as_deref() == Some("TerminationByKubelet");
    (pods::is_active(pod) && condition.status == "True" && !is_by_node).then_some(condition)
}

/// How long the condition still holds; `None` if there is none.
fn left(pod: &CachedPod, now: Timestamp) -> Option<Duration> {
    let since = target(pod)?.last_transition_time.as_ref().map_or(Timestamp::MIN, |t| t.0);
    Some(Duration::try_from(TIMEOUT - now.duration_since(since)).unwrap_or(Duration::ZERO))
}

fn with_condition_reset(pod: &CachedPod, now: Timestamp) -> CachedPod {
    let mut pod = pod.clone();
    let all = pod.status.get_or_insert_default().conditions.get_or_insert_default();
    let condition = PodCondition { type_: TYPE.into(), status: "False".into(), ..PodCondition::default() };
    conditions::set(all, condition, now);
    pod
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(pod) = self.pods.get_key(&key) else { return Ok(Next::Done) };
        let now = Timestamp::now();
        match left(&pod, now) {
            None => return Ok(Next::Done),
            Some(left) if !left.is_zero() => return Ok(Next::After(left)),
            Some(_) => {}
        }
        let api = self.context.api::<CachedPod>(&key.namespace);
        optional(api.replace_status(&key.name, &PostParams::default(), &with_condition_reset(&pod, now)).await)?;
        Ok(Next::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disruption_target::{Disruption, marked};
    use crate::pods::fixture::{at, ready};

    #[test]
    fn resets_stale_condition_after_two_minutes() {
        let why = Disruption { reason: "EvictionByEvictionAPI", message: "" };
        let pod = marked(&ready("a", "n", 0), Some(why), false, at(10)).unwrap();
        assert_eq!(left(&pod, at(100)), Some(Duration::from_secs(30)));
        assert_eq!(left(&pod, at(130)), Some(Duration::ZERO));
        assert_eq!(left(&with_condition_reset(&pod, at(130)), at(131)), None);
        let by_node = Disruption { reason: "TerminationByKubelet", message: "" };
        assert_eq!(left(&marked(&ready("a", "n", 0), Some(by_node), false, at(10)).unwrap(), at(200)), None);
        let mut going = pod;
        going.metadata.deletion_timestamp = Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(11)));
        assert_eq!(left(&going, at(200)), None);
    }
}
