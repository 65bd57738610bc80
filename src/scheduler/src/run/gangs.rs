//! Gang scheduling for PodGroups. All pods are tried in turn, within one topology domain if the group has a constraint.
//! If too few fit, none is bound and no capacity stays reserved; [`preemption`] then makes space for the whole group or
//! not at all.

mod preemption;

use super::writes::GroupStatus;
use super::{AssumedPod, EventSources, Scheduler};
use crate::cycle::FitError;
use crate::pod_groups::{GroupKey, TopologyDomain, domains, group_of, min_count};
use crate::queue::Trigger;
use crate::state::PodInfo;
use client::{Change, ObjectKey};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use kube::ResourceExt;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a failed attempt continues, only to report how many pods fit.
const COUNTING_TIMEOUT: Duration = Duration::from_millis(100);
/// After a failed attempt, the group waits this many times the attempt's duration.
const BACKOFF_FACTOR: u32 = 9;
/// Time limit for trying domains in one attempt, because each node may be its own domain.
const DOMAIN_SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Resume points of groups with too many domains for one attempt.
pub(super) struct DomainSearches {
    limit: Duration,
    /// The next domain to try for each group.
    next: HashMap<GroupKey, String>,
}

impl Default for DomainSearches {
    fn default() -> Self {
        Self { limit: DOMAIN_SEARCH_TIMEOUT, next: HashMap::new() }
    }
}

/// A group that is being tried.
struct GangAttempt<'a> {
    key: &'a GroupKey,
    group: &'a Arc<PodGroup>,
    members: &'a [Arc<PodInfo>],
    /// The number of pods that must fit.
    needed: usize,
    priority: i32,
    placed: Vec<AssumedPod>,
    unschedulable: Vec<(Arc<PodInfo>, FitError)>,
    /// Higher-priority pods that are retried after the group.
    deferred: Vec<String>,
}

impl GangAttempt<'_> {
    fn has_failed(&self) -> bool {
        self.members.len() - self.unschedulable.len() < self.needed
    }
}

impl Scheduler {
    pub(super) fn group_changed(&mut self, change: Change<PodGroup>) {
        let key = (change.object().namespace().unwrap_or_default(), change.object().name_any());
        let same = change.old().is_some_and(|old| old.spec == change.object().spec);
        match change {
            Change::Deleted(_) => {
                self.cluster.groups.remove(&key);
                self.searches.next.remove(&key);
            }
            Change::Added(new) | Change::Modified { new, .. } => drop(self.cluster.groups.insert(key.clone(), new)),
        }
        if !same {
            self.queue.release_members(&key);
            self.queue.requeue_for(&Trigger::Group(key), Timestamp::now(), |_| true);
        }
    }

    /// A member was bound by someone else, which may complete its gang.
    pub(super) fn member_placed(&mut self, pod: &PodInfo) {
        if let Some(key) = group_of(pod).filter(|_| !self.cluster.is_placed(pod.uid())) {
            self.queue.release_members(&key);
            self.queue.requeue_for(&Trigger::Group(key), Timestamp::now(), |_| true);
        }
    }

    /// Schedules the pod's whole gang. Returns false if the pod can be scheduled individually.
    pub(super) async fn schedule_gang(&mut self, pod: &Arc<PodInfo>, sources: &mut EventSources) -> bool {
        let Some(key) = group_of(pod) else { return false };
        let name = &key.1;
        let Some(group) = self.cluster.groups.get(&key).cloned() else {
            self.hold_for_group(pod, format!("waiting for PodGroup \"{name}\" to be created"));
            return true;
        };
        let priority = group.spec.priority;
        let is_alike = |member: &PodInfo| priority.is_none_or(|priority| priority == member.priority());
        if !is_alike(pod) {
            let (own, wanted) = (pod.priority(), priority.unwrap_or_default());
            let rule = "all pods in a single pod group should have the same priority as the pod group's priority";
            let why = format!("{rule}, got {own} and {wanted}");
            self.writer.report_group(group, GroupStatus::Invalid(why.clone()));
            self.hold_for_group(pod, why);
            return true;
        }
        let Some(least) = min_count(&group) else { return false };
        let running = self.cluster.running(&key, least);
        if running >= least {
            return false;
        }
        // Every pod of a large, growing group gets here, so avoid listing the members.
        let mut missing = least.saturating_sub(running + self.queue.count_members(&key));
        let mut members = Vec::new();
        if missing == 0 {
            members = self.queue.members(&key);
            members.retain(|member| !self.cluster.is_placed(member.uid()) && is_alike(member));
            missing = least.saturating_sub(running + members.len());
        }
        if missing > 0 {
            let pods = if missing == 1 { "pod" } else { "pods" };
            self.hold_for_group(pod, format!("waiting for {missing} more {pods} of PodGroup \"{name}\""));
            return true;
        }
        for other in members.iter().filter(|other| other.uid() != pod.uid()) {
            self.queue.pull(other.uid());
        }
        let attempt = GangAttempt {
            key: &key,
            group: &group,
            members: &members,
            needed: least - running,
            priority: pod.priority(),
            placed: Vec::new(),
            unschedulable: Vec::new(),
            deferred: Vec::new(),
        };
        self.place_all(attempt, sources).await;
        true
    }

    /// Parks the pod until its group changes.
    fn hold_for_group(&mut self, pod: &Arc<PodInfo>, why: String) {
        self.queue.hold(pod.uid());
        self.writer.report_unschedulable(pod.clone(), why, None);
    }

    /// Binds the members that fit, if they are as many as are needed.
    async fn place_all(&mut self, mut attempt: GangAttempt<'_>, sources: &mut EventSources) {
        let begun = Instant::now();
        let nominations: Vec<_> = attempt.members.iter().filter_map(|member| self.nomination_of(member)).collect();
        self.assume_in_best_domain(&mut attempt, sources).await;
        if attempt.placed.len() >= attempt.needed {
            attempt.placed.into_iter().for_each(|place| self.start_binding(place));
            // The remaining pods preempt in their own cycles, because there may be thousands.
            attempt.unschedulable.iter().for_each(|(member, _)| self.queue.put_back(member.uid()));
            self.writer.report_group(attempt.group.clone(), GroupStatus::Scheduled);
        } else {
            self.revert_assumed(&attempt.placed);
            self.handle_failed_gang(&attempt, nominations, begun).await;
        }
        for uid in attempt.deferred.iter().filter(|uid| !self.cluster.is_placed(uid)) {
            self.queue.put_back(uid);
        }
    }

    /// Assumes the members on nodes. With a topology constraint, picks the first domain that fits all, or else the best
    /// one found in time.
    async fn assume_in_best_domain(&mut self, attempt: &mut GangAttempt<'_>, sources: &mut EventSources) {
        let (begun, needed) = (Instant::now(), i64::try_from(attempt.needed).unwrap_or(i64::MAX));
        let mut domains = match self.cluster.domain(attempt.key) {
            Some((topology, None)) => domains(&self.cluster, topology),
            _ => Vec::new(),
        };
        domains.retain(|domain| domain.free_slots >= needed);
        if let Some(next) = self.searches.next.remove(attempt.key) {
            let tried = domains.iter().position(|domain| domain.value == next).unwrap_or(0);
            domains.drain(..tried);
        }
        let mut most: Option<(usize, Arc<TopologyDomain>)> = None;
        for domain in domains {
            if let Some((most, _)) = &most
                && begun.elapsed() >= self.searches.limit
            {
                if *most >= attempt.needed {
                    break;
                }
                self.searches.next.insert(attempt.key.clone(), domain.value.clone());
                return;
            }
            self.assume_members(attempt, Some(&domain), Duration::ZERO, sources).await;
            if attempt.placed.len() == attempt.members.len() {
                return;
            }
            if most.as_ref().is_none_or(|(most, _)| attempt.placed.len() > *most) {
                most = Some((attempt.placed.len(), domain));
            }
            self.revert_assumed(&attempt.placed);
            attempt.placed.clear();
            attempt.unschedulable.clear();
        }
        let domain = most.map(|(_, domain)| domain);
        self.assume_members(attempt, domain.as_ref(), COUNTING_TIMEOUT, sources).await;
    }

    /// Assumes the members on nodes, stopping `counting` after it is clear that too few fit.
    async fn assume_members(
        &mut self,
        attempt: &mut GangAttempt<'_>,
        domain: Option<&Arc<TopologyDomain>>,
        counting: Duration,
        sources: &mut EventSources,
    ) {
        let begun = Instant::now();
        for member in attempt.members {
            self.yield_to_higher_priority(attempt, sources).await;
            // The pod may have been deleted or updated.
            let Some(member) = self.queue.current(member.uid()) else { continue };
            self.cluster.trial_domain = domain.map(|domain| (attempt.key.clone(), domain.clone()));
            match self.select_and_assume(&member) {
                Ok(place) => {
                    // Reserve the volumes, so that the next member does not match them.
                    self.cluster.assumed_volumes.assume(&place.volume_bindings, &place.node);
                    attempt.placed.push(place);
                }
                Err(why) => attempt.unschedulable.push((member, why)),
            }
            self.cluster.trial_domain = None;
            if attempt.has_failed() && begun.elapsed() >= counting {
                break;
            }
        }
        for place in &attempt.placed {
            self.cluster.assumed_volumes.revert(&place.volume_bindings, &place.node);
        }
        self.drop_lost(&mut attempt.placed);
    }

    /// Reverts the assumed pods.
    pub(super) fn revert_assumed(&mut self, placed: &[AssumedPod]) {
        for place in placed {
            let counted_on = self.cluster.placed_node(place.pod.uid());
            self.cluster.forget(place.pod.uid());
            self.cluster.devices.revert(place.pod.uid());
            // The assumed pod may have hidden capacity that was freed during the attempt.
            self.requeue_shapes_that_fit(counted_on);
        }
    }

    /// Between two members: yields, applies pending events and schedules higher-priority pods. Other pods wait, or they
    /// would take the group's capacity.
    async fn yield_to_higher_priority(&mut self, attempt: &mut GangAttempt<'_>, sources: &mut EventSources) {
        loop {
            tokio::task::yield_now().await;
            self.catch_up(sources);
            let Some(pod) = self.queue.pop_above(attempt.priority) else { return };
            if attempt.members.iter().any(|member| member.uid() == pod.uid()) {
                continue;
            }
            match group_of(&pod).is_none().then(|| self.select_and_assume(&pod)) {
                Some(Ok(place)) => self.start_binding(place),
                // It may fit without this group, and assumed pods must not be preempted.
                _ => attempt.deferred.push(pod.uid().to_owned()),
            }
        }
    }

    /// Drops assumed pods that were deleted, or whose node was, during the attempt.
    fn drop_lost(&mut self, placed: &mut Vec<AssumedPod>) {
        let is_lost =
            |place: &mut AssumedPod| !self.queue.contains(place.pod.uid()) || self.cluster.node(&place.node).is_none();
        let lost: Vec<AssumedPod> = placed.extract_if(.., is_lost).collect();
        for place in lost {
            self.not_bound(place.pod.uid(), &ObjectKey::of(place.pod.pod.as_ref()));
        }
    }

    /// Handles a failed attempt: waits for terminating victims, preempts, or waits for a cluster change.
    async fn handle_failed_gang(
        &mut self,
        attempt: &GangAttempt<'_>,
        nominations: Vec<(Arc<PodInfo>, String)>,
        begun: Instant,
    ) {
        for (member, node) in nominations.into_iter().filter(|(member, _)| self.queue.contains(member.uid())) {
            self.cluster.nominate(member, &node);
        }
        if attempt.members.iter().any(|member| self.awaits_victims(member)) {
            let until = retry_time(begun);
            attempt.members.iter().for_each(|member| self.queue.mark_unschedulable(member.uid(), until));
            return;
        }
        for member in attempt.members {
            self.cluster.clear_nomination(member.uid());
        }
        if self.searches.next.contains_key(attempt.key) {
            // An untried domain may still fit.
            let until = retry_time(begun);
            attempt.members.iter().for_each(|member| self.queue.retry(member.uid(), until));
            return;
        }
        // Deallocating one claim that pins the group is enough to retry.
        let is_tied = attempt.unschedulable.iter().any(|(member, why)| self.deallocate_pinning_claim(member, why));
        let preemption = if is_tied { None } else { self.plan_preemption(attempt).await };
        match preemption {
            Some(preemption) => self.preempt_for_gang(attempt, preemption),
            None => self.give_up(attempt, retry_time(begun)),
        }
    }

    /// Marks the group unschedulable. `until` keeps a large group from starving other pods.
    fn give_up(&mut self, attempt: &GangAttempt<'_>, until: Timestamp) {
        let (fits, needed, name) = (attempt.placed.len(), attempt.needed, attempt.group.name_any());
        let why = attempt.unschedulable.first().map(|(_, why)| why.message(None)).unwrap_or_default();
        let message = format!("only {fits} of the {needed} pods that PodGroup \"{name}\" needs fit: {why}");
        for member in attempt.members {
            self.queue.mark_unschedulable(member.uid(), until);
            self.writer.report_unschedulable(member.clone(), message.clone(), None);
        }
        // Members with unready claims wake on claim changes, and retry the whole group.
        for (member, _) in attempt.unschedulable.iter().filter(|(_, why)| why.for_all.is_some()) {
            self.queue.hold(member.uid());
        }
        self.writer.report_group(attempt.group.clone(), GroupStatus::Unschedulable(message));
    }
}

/// The earliest retry time after an attempt that started at `begun`.
fn retry_time(begun: Instant) -> Timestamp {
    Timestamp::now() + SignedDuration::try_from(begun.elapsed().saturating_mul(BACKOFF_FACTOR)).unwrap_or_default()
}

/// Gang scheduling and preemption against the fake API server.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::tests::{node_of, pod, put};
    use crate::{Config, run};
    use client::testing::FakeApi;
    use client::{Api, Informers};
    use k8s_openapi::api::core::v1::Node;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
    use kube::api::DeleteParams;
    use objects::pods::CachedPod;
    use serde_json::{Value, json};
    use tokio_util::sync::CancellationToken;

    /// Creates a node in a rack, with capacity for `places` pods.
    fn node(fake: &FakeApi, name: &str, rack: &str, places: usize) {
        let room = json!({"cpu": "9", "memory": "9Gi", "pods": places.to_string()});
        let meta = json!({"name": name, "labels": {"example.com/rack": rack}});
        put::<Node>(fake, json!({"metadata": meta, "status": {"allocatable": room}}));
    }

    fn member(fake: &FakeApi, group: &str, name: &str, priority: i32) {
        let mut member = pod(name, json!([]));
        member["spec"]["schedulingGroup"] = json!({"podGroupName": group});
        member["spec"]["priority"] = priority.into();
        put::<CachedPod>(fake, member);
    }

    /// A gang of these pods.
    fn gang(fake: &FakeApi, name: &str, priority: i32, members: &[&str], constraints: Value) {
        let policy = json!({"gang": {"minCount": members.len()}});
        let spec = json!({"schedulingPolicy": policy, "priority": priority, "schedulingConstraints": constraints});
        put::<PodGroup>(fake, json!({"metadata": {"name": name, "namespace": "ns", "uid": name}, "spec": spec}));
        members.iter().for_each(|pod| member(fake, name, pod, priority));
    }

    fn group_condition(fake: &FakeApi, group: &str) -> Option<Condition> {
        fake.get::<PodGroup>("ns", group)?.status?.conditions?.into_iter().next()
    }

    #[tokio::test]
    async fn all_pods_of_a_group_go_to_one_domain_of_its_topology() {
        let fake = FakeApi::new();
        for (name, rack) in [("a1", "a"), ("b1", "b"), ("b2", "b"), ("c1", "c")] {
            node(&fake, name, rack, 2);
        }
        let topology = json!({"topology": [{"key": "example.com/rack"}]});
        gang(&fake, "train", 0, &["x", "y", "z"], topology);
        let informers = Informers::new(fake.client());
        let (mut scheduler, outcomes) = Scheduler::new(fake.client(), &informers, Config::default());
        let mut sources = EventSources::synced(&informers, outcomes).await;
        scheduler.catch_up(&mut sources);
        let first = scheduler.queue.pop().expect("the first of the group");
        scheduler.schedule_one(&first, &mut sources).await;
        for name in ["x", "y", "z"] {
            let node = fake.wait_for(|fake| node_of(fake, name)).await.expect("a node");
            assert!(node.starts_with('b'), "{name} is on {node}");
        }
        // Members that are created later join the same rack, or stay pending.
        for (name, fits) in [("v", true), ("w", false)] {
            member(&fake, "train", name, 0);
            assert!(scheduler.pods.until("ns", name, |_| true).await);
            scheduler.catch_up(&mut sources);
            let next = scheduler.queue.pop().expect("its turn has come");
            scheduler.schedule_one(&next, &mut sources).await;
            assert_eq!(scheduler.cluster.is_placed(name), fits, "{name}");
        }
    }

    #[tokio::test]
    async fn domain_search_resumes_in_next_attempt() {
        let fake = FakeApi::new();
        // The fullest domains are tried first, and reject the pods.
        for (name, places, closed) in [("a", "2", true), ("b", "3", true), ("c", "4", false)] {
            let room = json!({"cpu": "9", "memory": "9Gi", "pods": places});
            let meta = json!({"name": name, "labels": {"example.com/rack": name}});
            let spec = json!({"unschedulable": closed});
            put::<Node>(&fake, json!({"metadata": meta, "spec": spec, "status": {"allocatable": room}}));
        }
        gang(&fake, "train", 0, &["x", "y"], json!({"topology": [{"key": "example.com/rack"}]}));
        let informers = Informers::new(fake.client());
        let (mut scheduler, outcomes) = Scheduler::new(fake.client(), &informers, Config::default());
        let mut sources = EventSources::synced(&informers, outcomes).await;
        scheduler.catch_up(&mut sources);
        scheduler.searches.limit = Duration::ZERO;
        for fits in [false, false, true] {
            scheduler.queue.put_back("x");
            let first = scheduler.queue.pop().expect("its turn");
            scheduler.schedule_one(&first, &mut sources).await;
            assert_eq!(scheduler.cluster.is_placed("x") && scheduler.cluster.is_placed("y"), fits);
            assert_eq!(scheduler.queue.next_wake().is_some(), !fits, "it has another turn though nothing changes");
        }
        assert!(scheduler.searches.next.is_empty());
    }

    #[tokio::test]
    async fn pods_beyond_min_count_are_scheduled_individually() {
        let fake = FakeApi::new();
        node(&fake, "n1", "a", 2);
        let spec = json!({"schedulingPolicy": {"gang": {"minCount": 1}}});
        put::<PodGroup>(&fake, json!({"metadata": {"name": "train", "namespace": "ns", "uid": "train"}, "spec": spec}));
        ["x", "y", "z"].into_iter().for_each(|name| member(&fake, "train", name, 0));
        let informers = Informers::new(fake.client());
        let (mut scheduler, outcomes) = Scheduler::new(fake.client(), &informers, Config::default());
        let mut sources = EventSources::synced(&informers, outcomes).await;
        scheduler.catch_up(&mut sources);
        let first = scheduler.queue.pop().expect("the first of the group");
        scheduler.schedule_one(&first, &mut sources).await;
        let left = scheduler.queue.pop().expect("the one that did not fit");
        assert!(!scheduler.cluster.is_placed(left.uid()));
        scheduler.schedule_one(&left, &mut sources).await;
        assert!(scheduler.queue.pop().is_none(), "it waits for a change");
    }

    #[tokio::test]
    async fn preempts_for_whole_gang_or_not_at_all() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        for name in ["n1", "n2"] {
            node(&fake, name, "a", 2);
            for number in ["a", "b"] {
                let mut lesser = pod(&format!("{name}-{number}"), json!([]));
                lesser["spec"]["nodeName"] = name.into();
                put::<CachedPod>(&fake, lesser);
            }
        }
        gang(&fake, "large", 5, &["l1", "l2", "l3", "l4", "l5"], json!(null));
        let running = run(fake.client(), Informers::new(fake.client()), Config::default(), stop.clone());
        let running = tokio::spawn(running);
        let condition =
            fake.wait_for(|fake| group_condition(fake, "large")).await.expect("it is told that it does not fit");
        assert!(condition.message.starts_with("only 0 of the 5 pods"), "{condition:?}");
        let ending = |fake: &FakeApi| {
            let pods = fake.list::<CachedPod>().into_iter().filter(|pod| pod.metadata.deletion_timestamp.is_some());
            pods.map(|pod| pod.name_any()).collect::<Vec<_>>()
        };
        assert!(ending(&fake).is_empty(), "there are places for four");

        gang(&fake, "train", 6, &["x", "y", "z"], json!(null));
        let victims = fake.wait_for(|fake| Some(ending(fake)).filter(|ending| ending.len() == 3)).await;
        let waits = |fake: &FakeApi| {
            group_condition(fake, "train").filter(|told| told.message.contains("waiting for preemption"))
        };
        fake.wait_for(waits).await.expect("the group is told that it waits");
        let api: Api<CachedPod> = Api::namespaced(fake.client(), "ns");
        for victim in victims.expect("three have to go") {
            api.delete(&victim, &DeleteParams::default().grace_period(0)).await.unwrap();
        }
        for name in ["x", "y", "z"] {
            fake.wait_for(|fake| node_of(fake, name)).await.expect("a node");
        }
        assert!(ending(&fake).is_empty(), "the fourth stays");
        stop.cancel();
        running.await.unwrap();
    }

    #[tokio::test]
    async fn pod_priority_must_match_group() {
        let fake = FakeApi::new();
        node(&fake, "n1", "a", 9);
        gang(&fake, "train", 5, &["a"], json!(null));
        member(&fake, "train", "b", 4);
        let informers = Informers::new(fake.client());
        let (mut scheduler, outcomes) = Scheduler::new(fake.client(), &informers, Config::default());
        let mut sources = EventSources::synced(&informers, outcomes).await;
        scheduler.catch_up(&mut sources);
        while let Some(pod) = scheduler.queue.pop() {
            scheduler.schedule_one(&pod, &mut sources).await;
        }
        assert!(scheduler.cluster.is_placed("a") && !scheduler.cluster.is_placed("b"));
        let refused = |fake: &FakeApi| {
            let conditions = fake.get::<CachedPod>("ns", "b")?.status?.conditions?;
            conditions.into_iter().find_map(|condition| condition.message)
        };
        let why = fake.wait_for(refused).await.expect("it is told why");
        assert!(why.ends_with("the same priority as the pod group's priority, got 4 and 5"), "{why}");
    }
}
