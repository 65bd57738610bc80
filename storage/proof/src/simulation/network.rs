//! The simulated network, with delay, loss, reordering and partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use storage::{Answer, Bytes, Member, MemberId, PeerIdentity, Store, Transport, TransportError};
use tokio::time::{Instant, sleep, sleep_until};

use super::cluster::member;
use super::trace::Trace;
use crate::seeded::Seeded;

/// Current packet loss and delay.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NetworkConditions {
    /// The percentage of requests and responses that are lost.
    pub(super) loss: u64,
    /// The maximum delay in each direction, in microseconds.
    pub(super) delay: u64,
}

/// How an attempt to open a connection fails.
#[derive(Clone, Copy, Debug)]
pub(super) enum DialFailure {
    Refused,
    /// The packets are dropped, so the attempt times out.
    Dropped,
}

#[derive(Debug)]
struct State {
    random: Seeded,
    members: BTreeMap<MemberId, (Store, Arc<AtomicBool>)>,
    /// Directions in which all messages are lost, both requests and responses.
    cuts: BTreeSet<(MemberId, MemberId)>,
    /// Directions in which no connection can be opened. Responses to requests in the other direction still pass.
    undialable: BTreeMap<(MemberId, MemberId), DialFailure>,
    /// Paused members, which neither send nor receive until the given time.
    stopped: BTreeMap<MemberId, Instant>,
    conditions: NetworkConditions,
}

#[derive(Clone, Debug)]
pub(super) struct Network {
    state: Arc<Mutex<State>>,
    trace: Trace,
}

/// A member's transport to its peers, valid while its process runs.
#[derive(Debug)]
pub(super) struct SimulatedTransport {
    pub(super) network: Network,
    pub(super) from: MemberId,
    pub(super) alive: Arc<AtomicBool>,
}

impl Network {
    pub(super) fn new(random: Seeded, trace: Trace) -> Self {
        let conditions = NetworkConditions { loss: 0, delay: 2000 };
        let (members, cuts, stopped) = (BTreeMap::new(), BTreeSet::new(), BTreeMap::new());
        let state = State { random, members, cuts, undialable: BTreeMap::new(), stopped, conditions };
        Self { state: Arc::new(Mutex::new(state)), trace }
    }

    pub(super) fn connect(&self, id: MemberId, store: Store, alive: Arc<AtomicBool>) {
        self.state.lock().members.insert(id, (store, alive));
    }

    pub(super) fn disconnect(&self, id: MemberId) {
        let gone = self.state.lock().members.remove(&id);
        drop(gone);
    }

    pub(super) fn cut(&self, from: MemberId, to: MemberId) {
        self.state.lock().cuts.insert((from, to));
    }

    pub(super) fn block_dialing(&self, from: MemberId, to: MemberId, failure: DialFailure) {
        self.state.lock().undialable.insert((from, to), failure);
    }

    pub(super) fn stop(&self, id: MemberId, until: Instant) {
        self.state.lock().stopped.insert(id, until);
    }

    pub(super) fn set_conditions(&self, weather: NetworkConditions) {
        self.state.lock().conditions = weather;
    }

    /// Removes all network faults.
    pub(super) fn heal(&self) {
        let mut state = self.state.lock();
        state.cuts.clear();
        state.undialable.clear();
        state.stopped.clear();
        state.conditions = NetworkConditions { loss: 0, delay: 2000 };
    }

    /// Simulates one direction of a call. Returns false if the message is lost.
    async fn simulate_transit(&self, from: MemberId, to: MemberId) -> bool {
        let (lost, delay) = {
            let mut state = self.state.lock();
            let NetworkConditions { loss, delay } = state.conditions;
            let lost = state.random.chance(loss) || state.cuts.contains(&(from, to));
            (lost, Duration::from_micros(200 + state.random.below(delay)))
        };
        sleep(delay).await;
        loop {
            let until = {
                let state = self.state.lock();
                state.stopped.get(&from).max(state.stopped.get(&to)).copied()
            };
            match until.filter(|until| *until > Instant::now()) {
                Some(until) => sleep_until(until).await,
                None => return !lost,
            }
        }
    }

    async fn carry(&self, from: MemberId, to: MemberId, request: Bytes) -> Result<Bytes, TransportError> {
        self.trace.note(|| format!("{from} asks {to}: {} bytes", request.len()));
        let failure = self.state.lock().undialable.get(&(from, to)).copied();
        match failure {
            Some(DialFailure::Refused) => return Err(TransportError::Unreachable),
            Some(DialFailure::Dropped) => std::future::pending().await,
            None => {}
        }
        if !self.simulate_transit(from, to).await {
            return Err(TransportError::Lost);
        }
        let found = self.state.lock().members.get(&to).cloned();
        let Some((store, alive)) = found else { return Err(TransportError::Unreachable) };
        let peer = PeerIdentity { name: Some(member(from).name) };
        // The peer handles the request even if the caller stops waiting.
        let answer = tokio::spawn(async move { store.handle(request, &peer).await }).await;
        let answer = answer.ok().filter(|_| alive.load(Ordering::SeqCst)).ok_or(TransportError::Lost)?;
        if !self.simulate_transit(to, from).await {
            return Err(TransportError::Lost);
        }
        self.trace.note(|| format!("{to} answers {from}: {} bytes", answer.len()));
        Ok(answer)
    }
}

impl Transport for SimulatedTransport {
    fn call<'a>(&'a self, id: MemberId, _to: &'a Member, request: Bytes, _limit: Duration) -> Answer<'a> {
        Box::pin(async move {
            if !self.alive.load(Ordering::SeqCst) {
                return Err(TransportError::Unreachable);
            }
            let answer = self.network.carry(self.from, id, request).await;
            if self.alive.load(Ordering::SeqCst) { answer } else { Err(TransportError::Lost) }
        })
    }

    fn encrypt(&self, entry: &[u8]) -> Option<Vec<u8>> {
        Some(entry.iter().map(|byte| !byte).collect())
    }

    fn decrypt(&self, encrypted: &[u8]) -> Option<Vec<u8>> {
        self.encrypt(encrypted)
    }
}
