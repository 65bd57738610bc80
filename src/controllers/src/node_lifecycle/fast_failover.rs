//! Applies fast failover to pods that were created before it was enabled. Admission gave them upstream's default
//! tolerations of 300 s. For eviction, these count as the current defaults. The Pod objects are not changed.
//!
//! Invariant: a toleration that a user wrote is never shortened. Only the owner's template shows who wrote a toleration,
//! so this applies only to pods of ReplicaSets and Jobs.

use std::time::Duration;

use client::Informer;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Toleration;
use objects::pods::CachedPod;

use super::taints::{NO_EXECUTE, NOT_READY, UNREACHABLE};
use crate::context::Context;
use crate::controller_ref::controller_of;

const UPSTREAM_TOLERATION_SECONDS: i64 = 300;

/// The settings of fast failover: the default tolerations that admission gives to new pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FastFailover {
    pub not_ready_toleration_seconds: i64,
    pub unreachable_toleration_seconds: i64,
}

impl FastFailover {
    /// The node monitor grace period. A node renews its Lease every 10 s, and needs up to 6 s to leave a dead server.
    pub const NODE_GRACE: Duration = Duration::from_secs(20);
    /// An unreachable node has already had its grace period. A NotReady node has not, so its pods get more time.
    pub const DEFAULT: Self = Self { not_ready_toleration_seconds: 20, unreachable_toleration_seconds: 3 };
    /// The controllers' leader election. If the dead node was the leader, the grace period starts only after the Lease
    /// expires.
    pub const ELECTION: client::election::Timing = client::election::Timing {
        lease: Duration::from_secs(5),
        renew: Duration::from_secs(4),
        retry: Duration::from_secs(1),
    };
}

pub(super) struct DefaultTolerations {
    settings: FastFailover,
    pub(super) replica_sets: Informer<ReplicaSet>,
    pub(super) jobs: Informer<Job>,
}

impl DefaultTolerations {
    /// `None` if fast failover is disabled.
    pub(super) fn new(context: &Context) -> Option<Self> {
        let settings = context.config.fast_failover?;
        Some(Self { settings, replica_sets: context.informers.of(), jobs: context.informers.of() })
    }

    /// The pod with the current default tolerations. `None` if its template is unknown.
    pub(super) fn apply(&self, pod: &CachedPod) -> Option<CachedPod> {
        let (owner, namespace) = (controller_of(&pod.metadata)?, pod.metadata.namespace.as_deref()?);
        let (uid, template) = match owner.kind.as_str() {
            "ReplicaSet" => {
                let set = self.replica_sets.get(namespace, &owner.name)?;
                (set.metadata.uid.clone()?, set.spec.template.clone()?)
            }
            "Job" => {
                let job = self.jobs.get(namespace, &owner.name)?;
                (job.metadata.uid.clone()?, job.spec.as_ref()?.template.clone())
            }
            _ => return None,
        };
        let written = template.spec?.tolerations.unwrap_or_default();
        (uid == owner.uid).then(|| with_defaults(pod, &written, self.settings))
    }
}

/// Replaces the time of each upstream default toleration that is not among the `written` tolerations.
fn with_defaults(pod: &CachedPod, written: &[Toleration], settings: FastFailover) -> CachedPod {
    let mut pod = pod.clone();
    for toleration in pod.spec.iter_mut().flat_map(|spec| spec.tolerations.iter_mut().flatten()) {
        let seconds = match toleration.key.as_deref() {
            Some(NOT_READY) => settings.not_ready_toleration_seconds,
            Some(UNREACHABLE) => settings.unreachable_toleration_seconds,
            _ => continue,
        };
        let is_written = written.iter().any(|own| own.key == toleration.key && own.effect == toleration.effect);
        let is_default = toleration.toleration_seconds == Some(UPSTREAM_TOLERATION_SECONDS)
            && toleration.effect.as_deref() == Some(NO_EXECUTE);
        if is_default && !is_written {
            toleration.toleration_seconds = Some(seconds);
        }
    }
    pod
}
