//! The record of when each namespace first used each host name. It is stored in ConfigMaps in `kube-system`, one for
//! each namespace. No I/O.
//!
//! Each host has a position, and a lower position means earlier. A position counts only after the ConfigMap `rk-hosts`
//! commits it, so that an update of several namespaces takes effect at once or not at all.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;

/// The ConfigMap with the highest committed position, and its key.
const COMMIT: (&str, &str) = ("rk-hosts", "committed");
/// The name prefix of a namespace's ConfigMap, and its key. Each line of the value is a host and its position.
const HOSTS: (&str, &str) = ("rk-hosts.", "hosts");

/// The limit on a namespace's record. Further hosts are served, but any other namespace can take them.
const MAX_BYTES_PER_NAMESPACE: usize = 512 << 10;
/// The size of a line without its host: a space, the position and the line break.
const LINE_OVERHEAD: usize = 16;

/// The data of a ConfigMap.
pub(crate) type RecordData = BTreeMap<String, String>;

/// A host name or listener port that a namespace uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HostUse {
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// The recorded position of the name, or of the namespace's wildcard that contains it.
    pub(crate) position: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostRecords {
    committed: u64,
    by_namespace: BTreeMap<String, BTreeMap<String, u64>>,
}

impl HostRecords {
    pub(crate) fn read(maps: &[Arc<ConfigMap>]) -> Self {
        let mut records = Self::default();
        for map in maps {
            let name = map.metadata.name.as_deref().unwrap_or_default();
            let value = |key: &str| map.data.as_ref().and_then(|data| data.get(key)).map_or("", String::as_str);
            if name == COMMIT.0 {
                records.committed = value(COMMIT.1).parse().unwrap_or_default();
            } else if let Some(namespace) = name.strip_prefix(HOSTS.0) {
                let lines = value(HOSTS.1).lines().filter_map(|line| line.split_once(' '));
                let hosts = lines.filter_map(|(host, position)| Some((host.to_owned(), position.parse().ok()?)));
                records.by_namespace.insert(namespace.to_owned(), hosts.collect());
            }
        }
        records
    }

    /// Whether anything was ever recorded. This is false in a cluster that was upgraded from a release without records.
    pub(super) fn exist(&self) -> bool {
        self.committed > 0
    }

    pub(super) fn position(&self, namespace: &str, name: &str) -> Option<u64> {
        self.by_namespace.get(namespace)?.get(name).copied().filter(|position| *position <= self.committed)
    }

    /// Whether any namespace has a committed name that starts with `prefix`.
    pub(super) fn has_prefix(&self, prefix: &str) -> bool {
        self.by_namespace.keys().any(|namespace| self.suffix(namespace, prefix).is_some())
    }

    /// The rest of the namespace's first committed name that starts with `prefix`.
    pub(super) fn suffix(&self, namespace: &str, prefix: &str) -> Option<&str> {
        let (name, position) = self.by_namespace.get(namespace)?.range(prefix.to_owned()..).next()?;
        name.strip_prefix(prefix).filter(|_| *position <= self.committed)
    }

    /// The records of exactly `uses`, which must be ordered earliest first. A new position is the time in milliseconds,
    /// but always follows all earlier positions. The first records of a cluster count from 1, because their time is
    /// unknown.
    pub(crate) fn updated(&self, uses: &[HostUse], now: Timestamp) -> Self {
        let now = if self.exist() { u64::try_from(now.as_millisecond()).unwrap_or_default() } else { 0 };
        let mut updated = Self { committed: self.committed, by_namespace: BTreeMap::new() };
        let mut sizes: BTreeMap<&str, usize> = BTreeMap::new();
        for HostUse { namespace, name, position } in uses {
            let size = sizes.entry(namespace).or_default();
            *size += name.len() + LINE_OVERHEAD;
            if *size > MAX_BYTES_PER_NAMESPACE || !name.bytes().all(|byte| byte.is_ascii_graphic()) {
                continue;
            }
            let known = position.iter().copied().chain(self.position(namespace, name)).min();
            let position = known.unwrap_or_else(|| {
                updated.committed = now.max(updated.committed.saturating_add(1));
                updated.committed
            });
            updated.by_namespace.entry(namespace.clone()).or_default().insert(name.clone(), position);
        }
        updated
    }

    /// The ConfigMaps to write, in order, to get `updated`. A ConfigMap without data must be deleted.
    pub(crate) fn changes(&self, updated: &Self) -> Vec<(String, RecordData)> {
        let namespaces: BTreeSet<&String> = self.by_namespace.keys().chain(updated.by_namespace.keys()).collect();
        let changed =
            namespaces.into_iter().filter(|one| self.by_namespace.get(*one) != updated.by_namespace.get(*one));
        let hosts = changed.map(|namespace| {
            let data = updated.by_namespace.get(namespace).map(|hosts| {
                let lines: Vec<String> = hosts.iter().map(|(host, position)| format!("{host} {position}\n")).collect();
                (HOSTS.1.to_owned(), lines.concat())
            });
            (format!("{}{namespace}", HOSTS.0), data.into_iter().collect())
        });
        let commit = (COMMIT.0.to_owned(), RecordData::from([(COMMIT.1.to_owned(), updated.committed.to_string())]));
        hosts.chain((updated.committed != self.committed).then_some(commit)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn new_use(namespace: &str, name: &str) -> HostUse {
        HostUse { namespace: namespace.to_owned(), name: name.to_owned(), position: None }
    }

    fn stored(changes: &[(String, RecordData)]) -> HostRecords {
        let map = |(name, data): &(String, RecordData)| json!({"metadata": {"name": name}, "data": data});
        let maps: Vec<_> = changes.iter().map(|one| Arc::new(serde_json::from_value(map(one)).unwrap())).collect();
        HostRecords::read(&maps)
    }

    #[test]
    fn interrupted_update_has_no_effect() {
        let (none, uses) = (HostRecords::default(), [new_use("b", "pay.x"), new_use("a", "*.x")]);
        let updated = none.updated(&uses, Timestamp::now());
        let changes = none.changes(&updated);
        assert_eq!(changes.len(), 3);
        for written in 0..3 {
            let partial = stored(&changes[..written]);
            assert_eq!((partial.position("a", "*.x"), partial.position("b", "pay.x")), (None, None));
        }
        let whole = stored(&changes);
        assert_eq!((whole.position("b", "pay.x"), whole.position("a", "*.x")), (Some(1), Some(2)));
        assert_eq!(whole.changes(&whole.updated(&uses, Timestamp::now())), []);
        assert_eq!(whole.changes(&whole.updated(&uses[..1], Timestamp::now())), [("rk-hosts.a".to_owned(), [].into())]);
    }

    #[test]
    fn positions_increase_when_the_clock_goes_back() {
        let uses = [new_use("a", "one.x"), new_use("b", "two.x"), new_use("c", "three.x")];
        let at = |second| Timestamp::from_second(second).unwrap();
        let records =
            HostRecords::default().updated(&uses[..1], at(9)).updated(&uses[..2], at(9)).updated(&uses, at(5));
        let positions = uses.map(|one| records.position(&one.namespace, &one.name));
        assert_eq!(positions, [Some(1), Some(9_000), Some(9_001)]);
    }

    #[test]
    fn record_is_bounded_per_namespace_and_cannot_be_injected() {
        let mut uses = vec![new_use("a", "x 1\npay.x")];
        uses.extend((0..5_000).map(|at| new_use("a", &format!("{at:0>200}.x"))));
        uses.push(new_use("b", "pay.x"));
        let first = HostRecords::default().updated(&uses[1..2], Timestamp::now());
        let changes = first.changes(&first.updated(&uses, Timestamp::now()));
        assert!(changes.iter().flat_map(|(_, data)| data.values()).all(|text| text.len() <= MAX_BYTES_PER_NAMESPACE));
        let records = stored(&changes);
        assert!(records.position("b", "pay.x").is_some() && records.position("a", &uses[1].name).is_some());
        assert_eq!((records.position("a", "pay.x"), records.position("a", &uses[5_000].name)), (None, None));
    }
}
