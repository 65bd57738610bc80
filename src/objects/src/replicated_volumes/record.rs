//! The record of a replicated volume, and the changes that a node may make to it.
//!
//! Invariant: a [`ReplicaState::Current`] replica has every write that was acknowledged to a pod. Each change is a
//! compare-and-swap on the PersistentVolume, so the datastore orders the decisions of the two nodes.

use serde::{Deserialize, Serialize};

use super::recovery::{Recovery, Report};

/// How far a reported epoch may be ahead of the record's. A node must not be able to use up all epochs.
const MAX_EPOCH_LEAD: u64 = 1 << 30;
/// The longest [`Replica::problem`], in bytes.
const MAX_PROBLEM_BYTES: usize = 400;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Replication {
    /// The name of the DRBD resource, without its prefix, and of each replica's directory.
    pub name: String,
    /// The parent of each replica's directory. If it is empty, each node uses its data directory.
    pub directory: String,
    pub port: u16,
    /// The requested size.
    pub bytes: u64,
    /// The size that the device has reached.
    pub device_bytes: u64,
    /// Increases before a node writes alone, so that a delayed older request fails. It is 0 until the first use.
    pub epoch: u64,
    /// The only node that may write.
    pub primary: Option<String>,
    /// The node that was the primary most recently.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_primary: Option<String>,
    pub formatted: bool,
    pub replicas: [Replica; 2],
    /// Set while the nodes repair the record after a restore of the datastore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Recovery>,
    /// Whether the API server has started the last recovery. If a node has, the restore is only that node's claim.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restored: bool,
    /// The last complete comparison of the replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comparison: Option<Comparison>,
    /// When the next comparison is due, in seconds since 1970. `rk volume verify` sets it to 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_comparison: Option<i64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Comparison {
    /// When it ended, in seconds since 1970.
    pub time: i64,
    pub differing_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Replica {
    pub node: String,
    pub state: ReplicaState,
    /// Identifies the files that `state` describes. Another disk at the same path has other files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<String>,
    /// The size of the data file, or 0 if the node does not find it.
    #[serde(default)]
    pub bytes: u64,
    /// Increases when the replica starts again, so that a delayed request cannot mark it as current.
    #[serde(default)]
    pub starts: u64,
    /// The node's last error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The node deletes the replica, and the controller then replaces it with one on this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_to: Option<String>,
    /// The node is shutting down, so the other node need not wait for it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// The node's report in the last recovery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<Report>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaState {
    Current,
    /// It is new, or may lack writes.
    Outdated,
    /// It is outdated, and receives what it lacks.
    Syncing,
    /// It is outdated, and may still be a suspended primary. Its peer must not connect, because that would resume it.
    Fenced,
    /// Its node has stopped it permanently.
    Removed,
}

impl Replica {
    pub fn new(node: &str) -> Self {
        let node = node.to_owned();
        Self {
            node,
            state: ReplicaState::Outdated,
            files: None,
            bytes: 0,
            starts: 0,
            problem: None,
            move_to: None,
            stopped: false,
            report: None,
        }
    }

    pub fn is_current(&self) -> bool {
        self.state == ReplicaState::Current
    }

    /// Shortens a message to a valid [`Self::problem`].
    pub fn problem_text(message: &str) -> String {
        let line: String = message.chars().map(|one| if one.is_control() { ' ' } else { one }).collect();
        line[..line.floor_char_boundary(MAX_PROBLEM_BYTES)].to_owned()
    }
}

impl Replication {
    pub fn new(name: String, directory: String, port: u16, bytes: u64, nodes: [&str; 2]) -> Self {
        let replicas = nodes.map(Replica::new);
        Self {
            name,
            directory,
            port,
            bytes,
            device_bytes: 0,
            epoch: 0,
            primary: None,
            last_primary: None,
            formatted: false,
            replicas,
            recovery: None,
            restored: false,
            comparison: None,
            next_comparison: None,
        }
    }

    /// `None` if the text is not a valid record.
    pub fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok().filter(Self::is_valid)
    }

    fn is_valid(&self) -> bool {
        let is_name = |text: &str| {
            (1..=100).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        let is_valid_report = |report: &Report| {
            report.files.as_deref().is_none_or(is_name)
                && report.history.peer.len() <= 253
                && report.history.peer.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
        };
        let is_well_formed = |replica: &Replica| {
            replica.report.as_ref().is_none_or(is_valid_report)
                && replica.files.as_deref().is_none_or(is_name)
                && replica.problem.as_ref().is_none_or(|text| *text == Replica::problem_text(text))
        };
        is_name(&self.name)
            && (self.directory.is_empty() || self.directory.starts_with('/'))
            && self.replicas[0].node != self.replicas[1].node
            && self.replicas.iter().all(is_well_formed)
            && self.primary.as_ref().is_none_or(|node| self.replica(node).is_some_and(Replica::is_current))
    }

    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    pub fn device(&self) -> String {
        format!("/dev/drbd{}", self.port)
    }

    /// The size that each replica needs. A restored record can be older than an expansion.
    pub fn replica_bytes(&self) -> u64 {
        let current = self.replicas.iter().filter(|replica| self.restored && replica.is_current());
        current.map(|replica| replica.bytes).fold(self.bytes, u64::max)
    }

    pub fn nodes(&self) -> [&str; 2] {
        self.replicas.each_ref().map(|replica| replica.node.as_str())
    }

    pub fn replica(&self, node: &str) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.node == node)
    }

    pub(super) fn index_of(&self, node: &str) -> Option<usize> {
        self.replicas.iter().position(|replica| replica.node == node)
    }

    /// The node's replica, and the other one.
    pub fn pair(&self, node: &str) -> Option<[&Replica; 2]> {
        let [first, second] = &self.replicas;
        [[first, second], [second, first]].into_iter().find(|[own, _]| own.node == node)
    }

    pub fn is_primary(&self, node: &str) -> bool {
        self.primary.as_deref() == Some(node)
    }

    /// Whether a new pod on this node can use the volume.
    pub fn is_usable_on(&self, node: &str) -> bool {
        let Some([own, peer]) = self.pair(node) else { return false };
        match &self.primary {
            _ if self.is_undecided() => false,
            Some(primary) => primary == node,
            None if own.is_current() && peer.is_current() && own.stopped != peer.stopped => peer.stopped,
            None if peer.is_current() => {
                let is_worse = own.move_to.is_some() || (own.problem.is_some() && peer.problem.is_none());
                own.is_current() && (!is_worse || peer.move_to.is_some())
            }
            None => own.is_current() || self.epoch == 0,
        }
    }

    /// Whether `node` may replace this record with `new`.
    pub fn allows(&self, node: &str, new: &Self) -> bool {
        let Some(index) = self.index_of(node).filter(|_| new.is_valid()) else { return false };
        let new_own = &new.replicas[index];
        let report =
            new_own.report.as_ref().filter(|report| report.history.epoch.saturating_sub(self.epoch) <= MAX_EPOCH_LEAD);
        if report.is_some_and(|report| *new == self.with_report(node, report.clone())) {
            return true;
        }

        if self.is_undecided() || (self.recovery.is_some() && self.replicas[index].report.is_none()) {
            let mut allowed = self.clone();
            allowed.replicas[index].problem.clone_from(&new_own.problem);
            return *new == allowed;
        }

        let is_from_earlier_release = self.recovery.is_none() && *new == new.without_newer_fields();
        if is_from_earlier_release {
            return self.without_newer_fields().allows_transition(node, new);
        }
        self.allows_transition(node, new)
    }

    /// The record as the first release with replicated volumes writes it back.
    fn without_newer_fields(&self) -> Self {
        let replicas = self.replicas.clone().map(|replica| Replica { stopped: false, report: None, ..replica });
        Self { replicas, recovery: None, restored: false, comparison: None, next_comparison: None, ..self.clone() }
    }

    fn allows_transition(&self, node: &str, new: &Self) -> bool {
        use ReplicaState::{Current, Fenced, Outdated, Removed, Syncing};
        let (Some([own, peer]), Some([new_own, new_peer])) = (self.pair(node), new.pair(node)) else { return false };
        let fixed = |record: &Self| (record.name.clone(), record.directory.clone(), record.port, record.bytes);
        let is_first_use = self.epoch == 0;
        let is_in_charge = self.is_primary(node) || (self.primary.is_none() && (own.is_current() || is_first_use));
        let takes_over = self.is_primary(&peer.node) && own.is_current() && new.is_primary(node);
        let is_own_state_valid = match (own.state, new_own.state) {
            (old, new) if old == new => true,
            (_, Current) => is_first_use,
            (Current, Removed) => true,
            (Current, _) => peer.is_current() || is_first_use,
            _ => true,
        };
        let is_peer_state_valid = match (peer.state, new_peer.state) {
            (Current, Fenced) => takes_over,
            (Current | Outdated | Syncing, Current | Outdated | Syncing) if is_in_charge => true,
            (old, new) => old == new && !takes_over,
        };
        let is_primary_valid = new.primary == self.primary
            || (new.primary.is_none() && self.is_primary(node))
            || (new.is_primary(node) && own.is_current());
        let is_comparison_unchanged = (self.comparison, self.next_comparison) == (new.comparison, new.next_comparison);
        self.recovery == new.recovery
            && self.restored == new.restored
            && own.report == new_own.report
            && (is_comparison_unchanged || own.is_current())
            && fixed(self) == fixed(new)
            && self.nodes() == new.nodes()
            && own.move_to == new_own.move_to
            && *peer == Replica { state: peer.state, ..new_peer.clone() }
            && (new.epoch == self.epoch || (new.is_primary(node) && Some(new.epoch) == self.epoch.checked_add(1)))
            && (new.formatted == self.formatted || (new.formatted && self.is_primary(node)))
            && (new.device_bytes == self.device_bytes || (is_in_charge && new.device_bytes == self.bytes))
            && (new.last_primary == self.last_primary || (new.is_primary(node) && new.last_primary == new.primary))
            && is_own_state_valid
            && is_peer_state_valid
            && is_primary_valid
    }
}

#[cfg(test)]
mod tests {
    use super::ReplicaState::{Current, Fenced, Outdated};
    use super::*;

    fn record(primary: Option<&str>, states: [ReplicaState; 2]) -> Replication {
        let mut record = Replication::new("pvc-1".into(), "/data".into(), 17000, 1 << 30, ["a", "b"]);
        (record.epoch, record.formatted, record.primary) = (3, true, primary.map(str::to_owned));
        record.replicas.iter_mut().zip(states).for_each(|(replica, state)| replica.state = state);
        record
    }

    #[test]
    fn the_stored_format_stays_readable() {
        let text = r#"{"name":"pvc-1","directory":"/data","port":17000,"bytes":1073741824,"deviceBytes":0,"epoch":3,"primary":"a","formatted":true,"replicas":[{"node":"a","state":"Current","bytes":0,"starts":0},{"node":"b","state":"Fenced","bytes":0,"starts":0}]}"#;
        assert_eq!(Replication::parse(text), Some(record(Some("a"), [Current, Fenced])));
        for (valid, invalid) in [("pvc-1", "../x"), ("/data", "data"), (r#""primary":"a""#, r#""primary":"b""#)] {
            assert_eq!(Replication::parse(&text.replace(valid, invalid)), None, "{invalid}");
        }
    }

    #[test]
    fn only_the_first_of_two_fencing_decisions_is_allowed() {
        let healthy = record(Some("a"), [Current, Current]);
        let (alone, taken_over) = (record(Some("a"), [Current, Outdated]), record(Some("b"), [Fenced, Current]));
        assert!(healthy.allows("a", &alone) && healthy.allows("b", &taken_over));
        assert!(!alone.allows("b", &taken_over) && !taken_over.allows("a", &alone));
        assert!(!healthy.allows("c", &alone));
    }

    #[test]
    fn an_outdated_node_can_neither_promote_itself_nor_harm_the_good_replica() {
        for primary in [None, Some("a")] {
            let old = record(primary, [Current, Outdated]);
            let changed = |change: fn(&mut Replication)| {
                let mut new = old.clone();
                change(&mut new);
                old.allows("b", &new)
            };
            assert!(changed(|new| new.replicas[1].problem = Some("the disk is full".into())));
            let forbidden: [fn(&mut Replication); 10] = [
                |new| new.replicas[1].state = Current,
                |new| new.replicas[0].state = Outdated,
                |new| new.replicas[0].move_to = Some("b".into()),
                |new| new.replicas[0].files = Some("other".into()),
                |new| new.replicas[1].problem = Some("\u{1b}[2J".into()),
                |new| new.primary = Some("b".into()),
                |new| new.formatted = false,
                |new| new.epoch = 0,
                |new| new.directory = "/etc".into(),
                |new| new.device_bytes = new.bytes,
            ];
            assert_eq!(forbidden.map(changed), [false; 10]);
        }
    }

    #[test]
    fn a_node_of_the_earlier_release_can_drop_the_fields_that_it_does_not_know() {
        let mut old = record(Some("a"), [Current, Current]);
        old.next_comparison = Some(7);
        old.replicas[1].stopped = true;

        assert!(old.allows("a", &record(Some("a"), [Current, Outdated])));
    }

    #[test]
    fn pods_go_to_the_primary_or_else_to_a_current_replica() {
        let usable = |record: Replication| ["a", "b", "c"].map(|node| record.is_usable_on(node));
        assert_eq!(usable(record(Some("a"), [Current, Current])), [true, false, false]);
        assert_eq!(usable(record(None, [Current, Current])), [true, true, false]);
        assert_eq!(usable(record(None, [Fenced, Current])), [false, true, false]);
        assert_eq!(usable(Replication { epoch: 0, ..record(None, [Outdated, Outdated]) }), [true, true, false]);
    }
}
