//! The scheduling queue: active pods by priority, pods in back-off, and unschedulable pods that wait for a cluster
//! change. No I/O: the time is a parameter.
//!
//! Pods that no node has capacity for wait by [`Shape`]. An event requeues only the first pod of a shape. Unless that
//! pod returns to the same shape, it activates the next one.

use crate::fair_order::{FairOrder, Rank};
use crate::metrics::Pending;
use crate::pod_groups::{GroupKey, GroupMembers, group_of};
use crate::pod_shape::{PodsByShape, Shape};
use crate::state::PodInfo;
use crate::work_count;
use jiff::{SignedDuration, Timestamp};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

const INITIAL_BACKOFF: SignedDuration = SignedDuration::from_secs(1);
const MAX_BACKOFF: SignedDuration = SignedDuration::from_secs(10);
/// The number of pods that an empty queue keeps memory for.
const RETAINED_CAPACITY: usize = 256;

/// A kind of cluster change that can help only some of the waiting pods.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Trigger {
    /// A pod was bound to a node.
    PodBound,
    /// A bound, assumed or nominated pod left its node, or its requests decreased.
    PodRemoved,
    /// A bound pod's labels changed or it started terminating, or a namespace's labels changed.
    Labels,
    /// This PodGroup changed, or another scheduler bound one of its pods.
    Group(GroupKey),
    /// A PV, StorageClass or CSI object changed.
    Storage,
    /// The PVC with this namespace and name changed.
    Claim(String, String),
    /// A DRA object changed.
    Devices,
}

/// The changes that can help a pod. A changed node can help every pod, so it needs no trigger.
fn triggers(pod: &PodInfo) -> Vec<Trigger> {
    let mut spread = pod.spec().into_iter().flat_map(|spec| spec.topology_spread_constraints.iter().flatten());
    let needs_pods =
        !pod.terms.required_affinity.is_empty() || spread.any(|one| one.when_unsatisfiable == "DoNotSchedule");
    let general = [
        Some(Trigger::PodRemoved),
        group_of(pod).map(Trigger::Group),
        needs_pods.then_some(Trigger::PodBound),
        (needs_pods || !pod.terms.required_anti_affinity.is_empty()).then_some(Trigger::Labels),
        (!pod.claims.is_empty()).then_some(Trigger::Storage),
        pod.wants_devices().then_some(Trigger::Devices),
    ];
    let claims = pod.claims.iter().map(|claim| Trigger::Claim(pod.namespace().to_owned(), claim.name.clone()));
    general.into_iter().flatten().chain(claims).collect()
}

/// The UIDs of waiting pods, also indexed by their triggers.
#[derive(Debug, Default)]
struct WaitingPods {
    all: BTreeMap<String, Vec<Trigger>>,
    by_trigger: HashMap<Trigger, BTreeSet<String>>,
}

impl WaitingPods {
    fn insert(&mut self, pod: &PodInfo) {
        let triggers = triggers(pod);
        for trigger in &triggers {
            self.by_trigger.entry(trigger.clone()).or_default().insert(pod.uid().to_owned());
        }
        self.all.insert(pod.uid().to_owned(), triggers);
    }

    fn remove(&mut self, uid: &str) {
        for trigger in self.all.remove(uid).into_iter().flatten() {
            let Some(uids) = self.by_trigger.get_mut(&trigger) else { continue };
            uids.remove(uid);
            if uids.is_empty() {
                self.by_trigger.remove(&trigger);
            }
        }
    }

    fn waiting_for(&self, trigger: &Trigger) -> impl Iterator<Item = &String> {
        self.by_trigger.get(trigger).into_iter().flatten()
    }
}

#[derive(Debug)]
struct QueuedPod {
    pod: Arc<PodInfo>,
    rank: Rank,
    attempts: u32,
    state: QueueState,
    /// Set while the pod waits for capacity, and after that until [`SchedulingQueue::activate_next_of_shape`].
    shape: Option<Shape>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QueueState {
    Active,
    /// Becomes active at this time.
    Backoff(Timestamp),
    /// Waits for a cluster change. The time is the end of its back-off.
    Unschedulable(Timestamp),
    /// Like `Unschedulable`, but waits with the other pods of its shape, and not for triggers.
    NoCapacity(Timestamp),
    /// Waits for its claims or its PodGroup; no other change can help.
    Held,
}

/// Each pod is also indexed in the collection for its state, so that no event or timer has to scan all pods.
#[derive(Debug, Default)]
pub(crate) struct SchedulingQueue {
    /// By uid.
    waiting: HashMap<String, QueuedPod>,
    /// Excludes the pod that is being scheduled.
    active: FairOrder,
    /// Pods in back-off, ordered by when the back-off expires.
    due: BTreeSet<(Timestamp, String)>,
    unschedulable: WaitingPods,
    no_capacity: PodsByShape,
    held: WaitingPods,
    members: GroupMembers,
    sequence: u64,
}

impl SchedulingQueue {
    fn insert(&mut self, uid: String, waiting: QueuedPod) {
        match waiting.state {
            QueueState::Active => self.active.insert(waiting.pod.namespace(), waiting.rank, uid.clone()),
            QueueState::Backoff(until) => {
                self.due.insert((until, uid.clone()));
            }
            QueueState::Unschedulable(_) => self.unschedulable.insert(&waiting.pod),
            QueueState::NoCapacity(_) => {
                if let Some(shape) = &waiting.shape {
                    self.no_capacity.insert(shape.clone(), waiting.rank, &waiting.pod);
                }
            }
            QueueState::Held => self.held.insert(&waiting.pod),
        }
        self.members.add(&waiting.pod);
        self.waiting.insert(uid, waiting);
    }

    fn take(&mut self, uid: &str) -> Option<QueuedPod> {
        let waiting = self.waiting.remove(uid)?;
        self.members.remove(uid);
        match waiting.state {
            QueueState::Active => self.active.remove(waiting.pod.namespace(), waiting.rank),
            QueueState::Backoff(until) => {
                self.due.remove(&(until, uid.to_owned()));
            }
            QueueState::Unschedulable(_) => self.unschedulable.remove(uid),
            QueueState::NoCapacity(_) => {
                if let Some(shape) = &waiting.shape {
                    self.no_capacity.remove(shape, waiting.rank, &waiting.pod);
                }
            }
            QueueState::Held => self.held.remove(uid),
        }
        Some(waiting)
    }

    fn change(&mut self, uid: &str, state: impl FnOnce(&QueuedPod) -> QueueState) {
        if let Some(mut waiting) = self.take(uid) {
            waiting.state = state(&waiting);
            self.insert(uid.to_owned(), waiting);
        }
    }

    /// Adds or updates a pod. A spec or label change makes an unschedulable pod eligible again; a status change does
    /// not. A pod without capacity is also retried if it gets a nomination, which only an attempt can clear.
    pub(crate) fn put(&mut self, pod: Arc<PodInfo>) {
        let uid = pod.uid().to_owned();
        if let Some(known) = self.waiting.get_mut(&uid)
            && known.pod.pod.spec == pod.pod.spec
            && known.pod.labels() == pod.labels()
            && (pod.nominated_node().is_none() || !matches!(known.state, QueueState::NoCapacity(_)))
        {
            self.members.add(&pod);
            known.pod = pod;
            return;
        }
        let known = self.take(&uid);
        let shape = known.as_ref().and_then(|known| known.shape.clone());
        self.sequence += 1;
        let order = known.as_ref().map_or(self.sequence, |known| known.rank.1);
        let rank = (Reverse(pod.priority()), order);
        let (attempts, state) = match known {
            Some(QueuedPod { attempts, state: QueueState::Backoff(until), .. }) => {
                (attempts, QueueState::Backoff(until))
            }
            Some(QueuedPod { attempts, .. }) => (attempts, QueueState::Active),
            None => (0, QueueState::Active),
        };
        self.insert(uid, QueuedPod { pod, rank, attempts, state, shape });
    }

    pub(crate) fn remove(&mut self, uid: &str) {
        self.activate_next_of_shape(uid);
        self.take(uid);
        if self.waiting.is_empty() {
            // A burst may have grown the map far beyond its usual size.
            self.waiting.shrink_to(RETAINED_CAPACITY);
        }
    }

    /// Takes the next pod to schedule. It stays tracked until [`SchedulingQueue::remove`],
    /// [`SchedulingQueue::mark_unschedulable`] or [`SchedulingQueue::retry`].
    pub(crate) fn pop(&mut self) -> Option<Arc<PodInfo>> {
        let uid = self.active.pop()?;
        let waiting = self.waiting.get_mut(&uid)?;
        waiting.attempts = waiting.attempts.saturating_add(1);
        Some(waiting.pod.clone())
    }

    /// Charges an attempt's duration to the namespace.
    pub(crate) fn charge(&mut self, namespace: &str, time: Duration) {
        self.active.charge(namespace, time);
    }

    /// Like [`SchedulingQueue::pop`], but only for a pod above this priority.
    pub(crate) fn pop_above(&mut self, priority: i32) -> Option<Arc<PodInfo>> {
        if self.active.highest()? > priority { self.pop() } else { None }
    }

    /// Whether the pod is pending, or assumed but not yet observed as bound.
    pub(crate) fn contains(&self, uid: &str) -> bool {
        self.waiting.contains_key(uid)
    }

    /// All queued pods of a group, in scheduling order.
    pub(crate) fn members(&self, group: &GroupKey) -> Vec<Arc<PodInfo>> {
        let mut found: Vec<&QueuedPod> =
            self.members.in_group(group).filter_map(|member| self.waiting.get(member.uid())).collect();
        found.sort_by_key(|waiting| waiting.rank);
        found.into_iter().map(|waiting| waiting.pod.clone()).collect()
    }

    pub(crate) fn count_members(&self, group: &GroupKey) -> usize {
        self.members.count(group)
    }

    /// Takes a specific pod for gang scheduling, as [`SchedulingQueue::pop`] would.
    pub(crate) fn pull(&mut self, uid: &str) {
        if let Some(waiting) = self.take(uid) {
            let attempts = waiting.attempts.saturating_add(1);
            self.members.add(&waiting.pod);
            self.waiting.insert(uid.to_owned(), QueuedPod { attempts, state: QueueState::Active, ..waiting });
        }
    }

    /// The latest state of a pulled pod; `None` if it is no longer pending. An update since the pull does not requeue
    /// it.
    pub(crate) fn current(&mut self, uid: &str) -> Option<Arc<PodInfo>> {
        let waiting = self.waiting.get(uid)?;
        self.active.remove(waiting.pod.namespace(), waiting.rank);
        Some(waiting.pod.clone())
    }

    /// Returns the pod to the active queue without back-off.
    pub(crate) fn put_back(&mut self, uid: &str) {
        self.change(uid, |_| QueueState::Active);
    }

    /// The pod waits for a cluster change.
    pub(crate) fn mark_unschedulable(&mut self, uid: &str, now: Timestamp) {
        self.activate_next_of_shape(uid);
        self.change(uid, |waiting| QueueState::Unschedulable(now + backoff(waiting.attempts)));
    }

    /// The pod waits with the other pods of its shape, because no node has capacity for it.
    pub(crate) fn mark_no_capacity(&mut self, uid: &str, shape: Shape, now: Timestamp) {
        if self.waiting.get(uid).is_some_and(|waiting| waiting.shape.as_ref() != Some(&shape)) {
            self.activate_next_of_shape(uid);
        }
        let Some(waiting) = self.take(uid) else { return };
        let (shape, until) = (self.no_capacity.intern(waiting.pod.namespace(), shape), now + backoff(waiting.attempts));
        let state = if shape.is_some() { QueueState::NoCapacity(until) } else { QueueState::Unschedulable(until) };
        self.insert(uid.to_owned(), QueuedPod { state, shape, ..waiting });
    }

    /// If the pod was requeued as the first of a shape, activates the next pod of that shape.
    pub(crate) fn activate_next_of_shape(&mut self, uid: &str) {
        let requeued = self.waiting.get_mut(uid).filter(|pod| !matches!(pod.state, QueueState::NoCapacity(_)));
        let Some(shape) = requeued.and_then(|pod| pod.shape.take()) else { return };
        if let Some(next) = self.no_capacity.first(&shape).cloned() {
            self.change(&next, |_| QueueState::Active);
        }
    }

    /// Parks the pod until [`SchedulingQueue::release`] reports a change of its claims.
    pub(crate) fn hold(&mut self, uid: &str) {
        self.activate_next_of_shape(uid);
        self.change(uid, |_| QueueState::Held);
    }

    /// The UIDs of those pods for which `concerns` is true.
    fn select<'a>(&self, uids: impl Iterator<Item = &'a String>, concerns: impl Fn(&PodInfo) -> bool) -> Vec<String> {
        let concerned = |uid: &&String| {
            work_count::add(1);
            self.waiting.get(*uid).is_some_and(|waiting| concerns(&waiting.pod))
        };
        uids.filter(concerned).cloned().collect()
    }

    /// Activates the held pods that wait for the trigger and for which `concerns` is true.
    pub(crate) fn release(&mut self, trigger: &Trigger, concerns: impl Fn(&PodInfo) -> bool) {
        for uid in self.select(self.held.waiting_for(trigger), concerns) {
            self.change(&uid, |_| QueueState::Active);
        }
    }

    /// Activates the pod if it is held.
    pub(crate) fn release_pod(&mut self, uid: &str) {
        if self.held.all.contains_key(uid) {
            self.change(uid, |_| QueueState::Active);
        }
    }

    /// Releases the held pods of a group.
    pub(crate) fn release_members(&mut self, group: &GroupKey) {
        let held = self.members.in_group(group).filter(|member| self.held.all.contains_key(member.uid()));
        let held: Vec<String> = held.map(|member| member.uid().to_owned()).collect();
        for uid in held {
            self.change(&uid, |_| QueueState::Active);
        }
    }

    /// Retries the pod after a back-off, for a transient failure such as an API error.
    pub(crate) fn retry(&mut self, uid: &str, now: Timestamp) {
        self.change(uid, |waiting| QueueState::Backoff(now + backoff(waiting.attempts)));
    }

    /// Requeues the unschedulable pods for which `concerns` is true, after their back-off.
    pub(crate) fn requeue_unschedulable(&mut self, now: Timestamp, concerns: impl Fn(&PodInfo) -> bool) {
        let uids = self.select(self.unschedulable.all.keys().chain(self.no_capacity.first_of_each()), concerns);
        self.back_off(uids, now);
    }

    /// Like [`SchedulingQueue::requeue_unschedulable`], but visits only the first pod of each shape.
    pub(crate) fn requeue_shapes(&mut self, now: Timestamp, concerns: impl Fn(&PodInfo) -> bool) {
        let uids = self.select(self.no_capacity.first_of_each(), concerns);
        self.back_off(uids, now);
    }

    /// Like [`SchedulingQueue::requeue_unschedulable`], but visits only the pods that wait for the trigger.
    pub(crate) fn requeue_for(&mut self, trigger: &Trigger, now: Timestamp, concerns: impl Fn(&PodInfo) -> bool) {
        let uids = self.select(self.unschedulable.waiting_for(trigger), concerns);
        self.back_off(uids, now);
    }

    fn back_off(&mut self, unschedulable: Vec<String>, now: Timestamp) {
        for uid in unschedulable {
            self.change(&uid, |waiting| match waiting.state {
                QueueState::Unschedulable(until) | QueueState::NoCapacity(until) => QueueState::Backoff(until),
                other => other,
            });
        }
        self.wake(now);
    }

    /// Activates all unschedulable and backing-off pods at once, because a new node has become ready.
    pub(crate) fn activate_all(&mut self) {
        let backing_off = self.due.iter().map(|(_, uid)| uid);
        let unschedulable = self.unschedulable.all.keys().chain(self.no_capacity.first_of_each());
        let waiting: Vec<String> = unschedulable.chain(backing_off).cloned().collect();
        for uid in waiting {
            self.change(&uid, |_| QueueState::Active);
        }
    }

    /// Moves pods whose back-off is over to the active ones.
    pub(crate) fn wake(&mut self, now: Timestamp) {
        while self.due.first().is_some_and(|(until, _)| *until <= now)
            && let Some((_, uid)) = self.due.pop_first()
        {
            self.change(&uid, |_| QueueState::Active);
        }
        // No back-off is this long, so the clock was set back.
        while self.due.last().is_some_and(|(until, _)| *until > now + MAX_BACKOFF)
            && let Some((_, uid)) = self.due.pop_last()
        {
            self.change(&uid, |_| QueueState::Active);
        }
    }

    pub(crate) fn pending(&self) -> Pending {
        let unschedulable = self.unschedulable.all.len() + self.no_capacity.count() + self.held.all.len();
        Pending { active: self.active.len(), backoff: self.due.len(), unschedulable }
    }

    /// When [`SchedulingQueue::wake`] must next be called; `None` if no pod is in back-off.
    pub(crate) fn next_wake(&self) -> Option<Timestamp> {
        self.due.first().map(|(until, _)| *until)
    }
}

fn backoff(attempts: u32) -> SignedDuration {
    let doublings = attempts.saturating_sub(1).min(10);
    INITIAL_BACKOFF.saturating_mul(1 << doublings).min(MAX_BACKOFF)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_groups::tests::{key, member};
    use serde_json::json;

    fn pod(uid: &str, priority: i32) -> Arc<PodInfo> {
        let pod = json!({"metadata": {"uid": uid}, "spec": {"containers": [], "priority": priority}});
        Arc::new(PodInfo::new(Arc::new(serde_json::from_value(pod).unwrap())))
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn orders_by_priority_then_age() {
        let mut queue = SchedulingQueue::default();
        for (uid, priority) in [("a", 0), ("b", 0), ("c", 9)] {
            queue.put(pod(uid, priority));
        }
        let order: Vec<_> = std::iter::from_fn(|| queue.pop().map(|pod| pod.uid().to_owned())).collect();
        assert_eq!(order, ["c", "a", "b"]);
    }

    #[test]
    fn unschedulable_pod_waits_for_change_and_backoff() {
        let mut queue = SchedulingQueue::default();
        queue.put(pod("a", 0));
        queue.pop().unwrap();
        queue.mark_unschedulable("a", at(100));
        assert_eq!(queue.next_wake(), None, "no timer while nothing changes");
        queue.requeue_unschedulable(at(100), |_| true);
        assert!(queue.pop().is_none());
        assert_eq!(queue.next_wake(), Some(at(101)));
        queue.wake(at(101));
        assert!(queue.pop().is_some());
        queue.mark_unschedulable("a", at(101));
        queue.requeue_unschedulable(at(110), |_| true);
        assert!(queue.pop().is_some(), "a change after the back-off acts at once");
    }

    #[test]
    fn backoff_survives_clock_being_set_back() {
        let mut queue = SchedulingQueue::default();
        queue.put(pod("a", 0));
        queue.pop().unwrap();
        queue.retry("a", at(7200));
        queue.wake(at(7195));
        assert!(queue.pop().is_none(), "a moment earlier or later makes no difference");
        queue.wake(at(100));
        assert!(queue.pop().is_some());
    }

    #[test]
    fn failed_binding_increases_backoff() {
        let mut queue = SchedulingQueue::default();
        queue.put(pod("a", 0));
        let mut now = at(100);
        for wait in [1, 2, 4, 8, 10, 10] {
            queue.pop().expect("its turn");
            // The pod is requeued in its latest version, which may have a different status or spec.
            queue.put(pod("a", wait));
            queue.retry("a", now);
            assert!(queue.pop().is_none(), "tried again without a pause");
            assert_eq!(queue.next_wake(), Some(now + SignedDuration::from_secs(i64::from(wait))));
            now += SignedDuration::from_secs(i64::from(wait));
            queue.wake(now);
        }
    }

    #[test]
    fn new_ready_node_skips_backoff() {
        let mut queue = SchedulingQueue::default();
        for uid in ["a", "b", "c"] {
            queue.put(pod(uid, 0));
            queue.pop().unwrap();
            queue.mark_unschedulable(uid, at(100));
        }
        queue.requeue_unschedulable(at(100), |pod| pod.uid() == "b");
        queue.hold("c");
        assert!(queue.pop().is_none());
        queue.activate_all();
        let order: Vec<_> = std::iter::from_fn(|| queue.pop().map(|pod| pod.uid().to_owned())).collect();
        assert_eq!((order, queue.next_wake()), (vec!["a".to_owned(), "b".to_owned()], None), "c waits for its claims");
    }

    #[test]
    fn a_trigger_visits_only_the_pods_that_wait_for_it() {
        let visited = |others: usize| {
            let mut queue = SchedulingQueue::default();
            for number in 0..others {
                queue.put(pod(&format!("plain-{number}"), 0));
                queue.put(with_claim(&format!("other-{number}")));
            }
            queue.put(with_claim("a"));
            while let Some(pod) = queue.pop() {
                queue.mark_unschedulable(pod.uid(), at(100));
            }
            let visited = work_count::measure(|| {
                for trigger in [Trigger::PodBound, Trigger::Labels, Trigger::Claim(String::new(), "a".to_owned())] {
                    queue.requeue_for(&trigger, at(200), |_| true);
                }
            });
            assert_eq!((queue.pop().unwrap().uid(), queue.pending().unschedulable), ("a", 2 * others));
            visited
        };
        assert_eq!((visited(5), visited(100)), (1, 1));
    }

    #[test]
    fn requeued_pod_activates_the_next_of_its_shape_unless_it_returns() {
        type Outcome = fn(&mut SchedulingQueue);
        let outcomes: [(Outcome, bool); 6] = [
            (|queue| queue.mark_no_capacity("a", "small".into(), at(200)), false),
            (|queue| queue.mark_no_capacity("a", "other".into(), at(200)), true),
            (|queue| queue.activate_next_of_shape("a"), true),
            (|queue| queue.mark_unschedulable("a", at(200)), true),
            (|queue| queue.hold("a"), true),
            (|queue| queue.remove("a"), true),
        ];
        for (outcome, activates) in outcomes {
            let mut queue = SchedulingQueue::default();
            for uid in ["a", "b", "c"] {
                queue.put(pod(uid, 0));
                queue.pop().unwrap();
                queue.mark_no_capacity(uid, "small".into(), at(100));
            }
            queue.requeue_shapes(at(200), |_| true);
            assert_eq!(queue.pop().unwrap().uid(), "a");
            outcome(&mut queue);
            let active: Vec<String> = std::iter::from_fn(|| queue.pop().map(|pod| pod.uid().to_owned())).collect();
            assert_eq!(active.concat(), if activates { "b" } else { "" });
        }
    }

    #[test]
    fn pods_beyond_the_limit_of_shapes_wait_for_any_removed_pod() {
        use crate::pod_shape::MAX_SHAPES_PER_NAMESPACE;
        let mut queue = SchedulingQueue::default();
        let add = |queue: &mut SchedulingQueue, number: usize| {
            let uid = number.to_string();
            queue.put(pod(&uid, 0));
            queue.pop().unwrap();
            queue.mark_no_capacity(&uid, uid.as_str().into(), at(100));
        };
        (0..MAX_SHAPES_PER_NAMESPACE + 5).for_each(|number| add(&mut queue, number));
        queue.remove("0");
        add(&mut queue, 1000);
        assert_eq!(queue.no_capacity.first_of_each().count(), MAX_SHAPES_PER_NAMESPACE);
        queue.requeue_for(&Trigger::PodRemoved, at(200), |_| true);
        assert_eq!(std::iter::from_fn(|| queue.pop()).count(), 5);
    }

    /// A pod whose PVC is named after it.
    fn with_claim(uid: &str) -> Arc<PodInfo> {
        let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": uid}});
        let pod = json!({"metadata": {"uid": uid}, "spec": {"containers": [], "volumes": [volume]}});
        Arc::new(PodInfo::new(Arc::new(serde_json::from_value(pod).unwrap())))
    }

    #[test]
    fn held_pod_wakes_only_on_release() {
        let mut queue = SchedulingQueue::default();
        queue.put(with_claim("a"));
        queue.pop().unwrap();
        queue.hold("a");
        queue.requeue_unschedulable(at(100), |_| true);
        assert!(queue.pop().is_none() && queue.next_wake().is_none());
        queue.release(&Trigger::Storage, |_| false);
        assert!(queue.pop().is_none());
        queue.release(&Trigger::Storage, |_| true);
        assert!(queue.pop().is_some());
    }

    #[test]
    fn tracks_group_members_in_every_state() {
        let mut queue = SchedulingQueue::default();
        for (uid, group) in [("a", "one"), ("b", "one"), ("c", "two"), ("d", "one")] {
            queue.put(member(uid, group));
        }
        queue.pull("a");
        queue.hold("b");
        queue.hold("c");
        let uids = |queue: &SchedulingQueue, group: &str| {
            queue.members(&key(group)).iter().map(|pod| pod.uid().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(
            (uids(&queue, "one"), uids(&queue, "two")),
            (vec!["a".into(), "b".into(), "d".into()], vec!["c".into()])
        );
        queue.release_members(&key("one"));
        assert_eq!(queue.pop().unwrap().uid(), "b");
        queue.remove("a");
        assert_eq!(uids(&queue, "one"), ["b", "d"]);
    }

    #[test]
    fn pulled_pod_is_not_popped_again() {
        let mut queue = SchedulingQueue::default();
        for (uid, priority) in [("a", 0), ("b", 9), ("c", 0)] {
            queue.put(pod(uid, priority));
        }
        queue.pull("b");
        queue.pull("a");
        assert_eq!(queue.pop().unwrap().uid(), "c");
        assert!(queue.pop().is_none());
        queue.mark_unschedulable("a", at(100));
        queue.requeue_unschedulable(at(101), |_| true);
        assert!(queue.pop().is_some());
    }

    #[test]
    fn pop_above_returns_only_higher_priority() {
        let mut queue = SchedulingQueue::default();
        for (uid, priority) in [("a", 5), ("b", 5)] {
            queue.put(pod(uid, priority));
        }
        queue.pull("a");
        assert!(queue.pop_above(5).is_none());
        queue.put(pod("c", 6));
        assert_eq!(queue.pop_above(5).unwrap().uid(), "c");
        queue.put_back("c");
        // The update is seen by the current attempt and does not cause a second one.
        queue.put(pod("a", 9));
        assert_eq!(queue.current("a").unwrap().priority(), 9);
        assert_eq!(queue.pop().unwrap().uid(), "c");
        queue.remove("a");
        assert!(queue.current("a").is_none());
    }

    #[test]
    fn empty_queue_frees_the_memory_of_a_burst() {
        let mut queue = SchedulingQueue::default();
        (0..2000).for_each(|number| queue.put(pod(&number.to_string(), 0)));
        (0..2000).for_each(|number| queue.remove(&number.to_string()));
        assert!(queue.waiting.capacity() <= 2 * RETAINED_CAPACITY);
    }

    #[test]
    fn a_removed_pod_is_not_tried() {
        let mut queue = SchedulingQueue::default();
        queue.put(pod("a", 0));
        queue.remove("a");
        assert!(queue.pop().is_none());
    }
}
