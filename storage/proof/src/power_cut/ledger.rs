//! Records the responses that clients received, and checks a reopened store against them.
//!
//! Every transaction writes a token, so each revision identifies its request. Replaying the requests on a map in
//! revision order must produce exactly the store's changes and state.

use std::collections::{BTreeMap, BTreeSet};

use storage::{Bytes, Compare, Durability, Event, EventKind, KeyValue, Op, Revision, Txn};

/// The key that every transaction writes its token to.
pub(super) const TOKEN: &[u8] = b"token";

pub(super) type Token = u64;

/// A client's request.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) txn: Txn,
    pub(super) fate: RequestOutcome,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestOutcome {
    /// It may or may not have happened.
    Unknown,
    /// Rejected, or found missing after a restart. It must never become visible.
    Never,
    Acknowledged(Revision),
}

/// A revision that a client or watcher has observed.
#[derive(Clone, Copy, Debug)]
struct ObservedRevision {
    token: Token,
    durable: bool,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) requests: BTreeMap<Token, Request>,
    facts: BTreeMap<Revision, ObservedRevision>,
    /// Revisions lost in a power failure. They must never be reused.
    lost: BTreeSet<Revision>,
    /// The highest revision observed so far.
    pub(super) newest: Revision,
    pub(super) compacted: Revision,
    /// Compactions that may or may not have happened.
    pub(super) maybe_compacted: BTreeSet<Revision>,
}

/// The reference model: the value of each key.
pub(super) type Model = BTreeMap<Bytes, KeyValue>;

fn holds(model: &Model, compare: &Compare) -> bool {
    match compare {
        Compare::ModRevision { key, revision, .. } => model.get(key).map_or(0, |kv| kv.mod_revision) == *revision,
        _ => false,
    }
}

/// Runs a transaction at a revision; returns whether its compares held and the changes in key order.
fn run(model: &mut Model, txn: &Txn, revision: Revision) -> (bool, Vec<(Bytes, Option<Bytes>)>) {
    let succeeded = txn.compares.iter().all(|compare| holds(model, compare));
    let mut changes = Vec::new();
    for op in if succeeded { &txn.success } else { &txn.failure } {
        match op {
            Op::Put { key, value, lease, .. } => {
                let before = model.get(key);
                let kv = KeyValue {
                    key: key.clone(),
                    value: value.clone(),
                    create_revision: before.map_or(revision, |kv| kv.create_revision),
                    mod_revision: revision,
                    version: before.map_or(1, |kv| kv.version + 1),
                    lease: *lease,
                };
                model.insert(key.clone(), kv);
                changes.push((key.clone(), Some(value.clone())));
            }
            Op::Delete { key, .. } => {
                if model.remove(key).is_some() {
                    changes.push((key.clone(), None));
                }
            }
            Op::Range(_) | Op::Update { .. } | Op::Txn(_) => {}
        }
    }
    changes.sort();
    (succeeded, changes)
}

/// The token among the changes of one revision.
pub(super) fn token(events: &[Event]) -> Option<Token> {
    let event = events.iter().find(|event| event.kv.key == TOKEN)?;
    std::str::from_utf8(&event.kv.value).ok()?.parse().ok()
}

fn changes(events: &[Event]) -> Vec<(Bytes, Option<Bytes>)> {
    let value = |event: &Event| (event.kind == EventKind::Put).then(|| event.kv.value.clone());
    events.iter().map(|event| (event.kv.key.clone(), value(event))).collect()
}

impl Ledger {
    pub(super) fn submit(&mut self, token: Token, txn: Txn) {
        self.requests.insert(token, Request { txn, fate: RequestOutcome::Unknown });
    }

    pub(super) fn refuse(&mut self, token: Token) {
        if let Some(request) = self.requests.get_mut(&token) {
            request.fate = RequestOutcome::Never;
        }
    }

    /// Records that a transaction was acknowledged at `revision`.
    pub(super) fn acknowledge(&mut self, token: Token, revision: Revision) -> Result<(), String> {
        self.see(token, revision)?;
        let request = self.requests.get_mut(&token).ok_or("an answer without a request")?;
        request.fate = RequestOutcome::Acknowledged(revision);
        if request.txn.durability == Durability::Synced {
            self.promote(revision);
        }
        Ok(())
    }

    /// Records that a response or a watch showed the request at `revision`.
    pub(super) fn see(&mut self, token: Token, revision: Revision) -> Result<(), String> {
        if self.lost.contains(&revision) {
            return Err(format!("revision {revision} was lost and came back, now with request {token}"));
        }
        let fact = ObservedRevision { token, durable: false };
        let before = self.facts.entry(revision).or_insert(fact).token;
        if before != token {
            return Err(format!("revision {revision} was request {before} and now is request {token}"));
        }
        self.newest = self.newest.max(revision);
        Ok(())
    }

    /// Marks everything up to `upto` as durable.
    pub(super) fn promote(&mut self, upto: Revision) {
        self.facts.range_mut(..=upto).for_each(|(_, fact)| fact.durable = true);
    }

    /// Checks the history of a store that has just opened, and adopts it as the new baseline.
    pub(super) fn opened(
        &mut self,
        history: &BTreeMap<Revision, Vec<Event>>,
        compacted: Revision,
        power_cut: bool,
    ) -> Result<(), String> {
        self.check_compaction(compacted)?;
        for (revision, events) in history {
            let token =
                token(events).ok_or_else(|| format!("revision {revision} belongs to no request: {events:?}"))?;
            let request = self.requests.get(&token).ok_or_else(|| format!("request {token} was never made"))?;
            match request.fate {
                RequestOutcome::Never => {
                    return Err(format!("request {token} was refused or lost, yet is revision {revision}"));
                }
                RequestOutcome::Acknowledged(told) if told != *revision => {
                    return Err(format!("request {token} was acknowledged at {told}, now it is {revision}"));
                }
                RequestOutcome::Unknown | RequestOutcome::Acknowledged(_) => {}
            }
            self.see(token, *revision)?;
        }
        let gone: Vec<_> = self.facts.range(compacted + 1..).filter(|(at, _)| !history.contains_key(at)).collect();
        if let Some((revision, fact)) = gone.iter().find(|(_, fact)| fact.durable || !power_cut) {
            return Err(format!("request {} was acknowledged at revision {revision} and is lost", fact.token));
        }
        let gone: Vec<Revision> = gone.into_iter().map(|(revision, _)| *revision).collect();
        if let Some(first) = gone.first()
            && let Some(later) = history.range(first..).next()
        {
            return Err(format!("revision {first} is lost, but {} after it is not", later.0));
        }
        for revision in gone {
            self.facts.remove(&revision);
            self.lost.insert(revision);
        }
        let applied: BTreeSet<Token> = self.facts.values().map(|fact| fact.token).collect();
        if applied.len() != self.facts.len() {
            return Err("a request was applied twice".to_owned());
        }
        for (token, request) in &mut self.requests {
            request.fate = match self.facts.iter().find(|(_, fact)| fact.token == *token) {
                Some((revision, _)) => RequestOutcome::Acknowledged(*revision),
                None => RequestOutcome::Never,
            };
        }
        self.promote(Revision::MAX);
        self.check_changes(history)
    }

    fn check_compaction(&mut self, compacted: Revision) -> Result<(), String> {
        if compacted < self.compacted {
            return Err(format!("compacted up to {}, now only {compacted}", self.compacted));
        }
        if compacted > self.compacted && !self.maybe_compacted.contains(&compacted) {
            return Err(format!("compacted up to {compacted}, which was never requested"));
        }
        self.compacted = compacted;
        self.maybe_compacted.clear();
        Ok(())
    }

    fn check_changes(&self, history: &BTreeMap<Revision, Vec<Event>>) -> Result<(), String> {
        let mut model = Model::new();
        for (revision, fact) in &self.facts {
            let Some(request) = self.requests.get(&fact.token) else { continue };
            let (_, expected) = run(&mut model, &request.txn, *revision);
            if let Some(events) = history.get(revision)
                && changes(events) != expected
            {
                return Err(format!("revision {revision} made {:?}, not {expected:?}", changes(events)));
            }
        }
        Ok(())
    }

    /// The state that results from all observed changes.
    pub(super) fn model(&self) -> Model {
        let mut model = Model::new();
        for (revision, fact) in &self.facts {
            if let Some(request) = self.requests.get(&fact.token) {
                run(&mut model, &request.txn, *revision);
            }
        }
        model
    }

    /// Whether the model says that a request's compares succeed.
    pub(super) fn succeeded(&self, token: Token, revision: Revision) -> Option<bool> {
        let mut model = Model::new();
        for (at, fact) in self.facts.range(..revision) {
            run(&mut model, &self.requests.get(&fact.token)?.txn, *at);
        }
        Some(run(&mut model, &self.requests.get(&token)?.txn, revision).0)
    }
}
