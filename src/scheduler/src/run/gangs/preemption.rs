//! Preemption for a PodGroup. It simulates removing victims until enough members fit, then restores the state. Victims
//! are evicted only if the whole gang fits.

use super::{GangAttempt, GroupStatus};
use crate::cycle::schedule;
use crate::pod_groups::{TopologyDomain, domains};
use crate::preempt::{Budgets, PreemptionPlan, SearchLimits, plan};
use crate::run::{AssumedPod, Scheduler};
use crate::state::PodInfo;
use jiff::Timestamp;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time limit of the search, which blocks other scheduling. A group that needs longer waits for pods to exit.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Upstream's message while preemption is in progress.
const WAITING_FOR_PREEMPTION: &str = "pod group is waiting for preemption to complete";

/// The members' nominated nodes and the victims.
pub(super) struct GangPreemption {
    nominations: Vec<(Arc<PodInfo>, String)>,
    victims: Vec<Arc<PodInfo>>,
}

impl Scheduler {
    /// The pod and its nominated node.
    pub(super) fn nomination_of(&self, pod: &Arc<PodInfo>) -> Option<(Arc<PodInfo>, String)> {
        self.cluster.nomination(pod.uid()).map(|node| (pod.clone(), node.to_owned()))
    }

    /// Whether the group may preempt and any lower-priority pod exists.
    fn may_preempt(&self, members: &[Arc<PodInfo>], priority: i32) -> bool {
        let never = |pod: &Arc<PodInfo>| pod.spec().and_then(|s| s.preemption_policy.as_deref()) == Some("Never");
        !members.iter().any(never) && self.cluster.has_pod_below(priority)
    }

    pub(super) async fn plan_preemption(&mut self, attempt: &GangAttempt<'_>) -> Option<GangPreemption> {
        let members: Vec<_> = attempt.members.iter().filter_map(|member| self.queue.current(member.uid())).collect();
        if !self.may_preempt(&members, attempt.priority) {
            return None;
        }
        let (budgets, end) = (Budgets::new(self.budgets.list()), Instant::now() + SEARCH_TIMEOUT);
        let domains: Vec<Option<Arc<TopologyDomain>>> = match self.cluster.domain(attempt.key) {
            Some((topology, None)) => domains(&self.cluster, topology).into_iter().map(Some).collect(),
            _ => vec![None],
        };
        for domain in domains {
            self.cluster.trial_domain = domain.map(|domain| (attempt.key.clone(), domain));
            let preemption = self.simulate(&members, attempt.needed, &budgets, end).await;
            self.cluster.trial_domain = None;
            if preemption.is_some() || Instant::now() > end {
                return preemption;
            }
        }
        None
    }

    /// Simulates scheduling `needed` members with preemption, and restores the state.
    async fn simulate(
        &mut self,
        members: &[Arc<PodInfo>],
        needed: usize,
        budgets: &Budgets,
        end: Instant,
    ) -> Option<GangPreemption> {
        let mut placed: Vec<AssumedPod> = Vec::new();
        let mut gone: Vec<(Arc<PodInfo>, String)> = Vec::new();
        for (tried, member) in members.iter().enumerate() {
            let in_reach = placed.len() + members.len() - tried >= needed;
            if placed.len() == needed || !in_reach || Instant::now() > end {
                break;
            }
            tokio::task::yield_now().await;
            let node = match schedule(member, &self.cluster, self.round) {
                Ok(node) => node,
                Err(unfit) => {
                    let extent = SearchLimits { from: self.round, timed_out: &|| Instant::now() > end };
                    let Ok(plan) = plan(member, &self.cluster, &unfit, budgets, &extent) else { continue };
                    for victim in plan.victims {
                        let node = self.cluster.node_name_of(&victim).map(str::to_owned);
                        self.cluster.forget(victim.uid());
                        self.cluster.devices.simulated_victims.insert(victim.uid().to_owned());
                        gone.extend(node.map(|node| (victim, node)));
                    }
                    plan.node
                }
            };
            let place = self.assume(member, node);
            self.cluster.assumed_volumes.assume(&place.volume_bindings, &place.node);
            placed.push(place);
        }
        for place in &placed {
            self.cluster.assumed_volumes.revert(&place.volume_bindings, &place.node);
        }
        let victims = gone.iter().map(|(victim, _)| victim.clone()).collect();
        gone.into_iter().for_each(|(victim, node)| self.cluster.place(victim, &node));
        self.cluster.devices.simulated_victims.clear();
        // This requeues the pods that fit, so the victims must be back in place.
        self.revert_assumed(&placed);
        let nominations = placed.into_iter().map(|place| (place.pod, place.node)).collect::<Vec<_>>();
        (nominations.len() >= needed).then_some(GangPreemption { nominations, victims })
    }

    /// Evicts the victims and nominates the members.
    pub(super) fn preempt_for_gang(&mut self, attempt: &GangAttempt<'_>, preemption: GangPreemption) {
        for (member, node) in &preemption.nominations {
            self.nominate(member, node);
        }
        for member in attempt.members {
            // Without victims no deletion event will requeue the pod.
            match preemption.victims.is_empty() {
                true => self.queue.retry(member.uid(), Timestamp::now()),
                false => self.queue.mark_unschedulable(member.uid(), Timestamp::now()),
            }
            let plan = self.nomination_of(member).map(|(_, node)| PreemptionPlan { node, victims: Vec::new() });
            self.writer.report_unschedulable(member.clone(), WAITING_FOR_PREEMPTION.to_owned(), plan);
        }
        self.writer.report_group(attempt.group.clone(), GroupStatus::Unschedulable(WAITING_FOR_PREEMPTION.to_owned()));
        self.writer.evict_for(attempt.group.clone(), preemption.victims);
    }
}
