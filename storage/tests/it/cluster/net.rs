//! The test cluster and its fault-injecting network.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use proof::disk::MemoryDisk;
use storage::{
    Answer, Bytes, ClusterId, Config, Member, MemberId, Op, OpenError, PeerIdentity, RangeRequest, Role, Status, Store,
    StoreError, Timing, Transport, TransportError, Txn,
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep_until, timeout};

/// The timeout for any expected event.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The member with this ID is a witness.
pub(crate) const WITNESS: MemberId = 200;

/// The offset of the request type, and the type of a snapshot chunk.
const KIND_AT: usize = 56;
const SNAPSHOT_PART: u8 = 4;

/// Short timeouts, but long enough to avoid constant elections on a busy machine.
pub(crate) fn timing() -> Timing {
    Timing {
        heartbeat: Duration::from_millis(80),
        election: (Duration::from_millis(500), Duration::from_millis(900)),
        request: Duration::from_secs(5),
        answer: Duration::from_secs(5),
        hold: Duration::from_millis(50),
    }
}

/// Network faults, as percentages of requests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Faults {
    pub(crate) lose_request: u32,
    pub(crate) lose_answer: u32,
    pub(crate) repeat: u32,
    /// The maximum delay of a request or a response, in milliseconds.
    pub(crate) delay: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Net {
    stores: Mutex<BTreeMap<MemberId, Store>>,
    cuts: Mutex<HashSet<(MemberId, MemberId)>>,
    /// Directions in which no connection can be opened. Responses to requests in the other direction still pass.
    undialable: Mutex<HashSet<(MemberId, MemberId)>>,
    /// If set, requests over a cut link are dropped silently. Otherwise they fail immediately.
    cuts_swallow: AtomicBool,
    faults: Mutex<Faults>,
    /// A member that becomes unreachable after receiving this many snapshot bytes.
    carry_at_most: Mutex<Option<(MemberId, u64)>>,
    carried: Mutex<BTreeMap<MemberId, u64>>,
    /// Members that give a fixed response, or none, to every request.
    instead: Mutex<BTreeMap<MemberId, Option<Bytes>>>,
    /// The number of requests sent to each member.
    asked: Mutex<BTreeMap<MemberId, u64>>,
}

#[derive(Debug)]
struct TestTransport {
    net: Arc<Net>,
    from: MemberId,
    name: String,
}

fn happens(percent: u32) -> bool {
    percent > 0 && rand::random_range(0..100) < percent
}

impl Net {
    fn target(&self, from: MemberId, to: MemberId) -> Option<Store> {
        if self.cuts.lock().contains(&(from, to)) {
            return None;
        }
        self.stores.lock().get(&to).cloned()
    }

    async fn delay(&self) {
        let most = self.faults.lock().delay;
        if most > 0 {
            sleep_until(Instant::now() + Duration::from_millis(rand::random_range(0..=most))).await;
        }
    }

    async fn carry(&self, wire: &TestTransport, to: MemberId, request: Bytes) -> Result<Bytes, TransportError> {
        *self.asked.lock().entry(to).or_default() += 1;
        if let Some(answer) = self.instead.lock().get(&to).cloned() {
            return answer.ok_or(TransportError::Lost);
        }
        let dialable = !self.undialable.lock().contains(&(wire.from, to));
        let Some(store) = self.target(wire.from, to).filter(|_| dialable) else {
            if self.cuts_swallow.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            return Err(TransportError::Unreachable);
        };
        let faults = *self.faults.lock();
        self.delay().await;
        if happens(faults.lose_request) {
            return Err(TransportError::Lost);
        }
        let carried = {
            let mut carried = self.carried.lock();
            let carried = carried.entry(to).or_default();
            if request.get(KIND_AT) == Some(&SNAPSHOT_PART) {
                *carried += request.len() as u64;
            }
            *carried
        };
        if self.carry_at_most.lock().is_some_and(|(id, most)| id == to && carried > most) {
            return Err(TransportError::Unreachable);
        }
        let peer = PeerIdentity { name: Some(wire.name.clone()) };
        if happens(faults.repeat) {
            let (store, peer, request) = (store.clone(), peer.clone(), request.clone());
            tokio::spawn(async move { store.handle(request, &peer).await });
        }
        // The peer handles the request even if the caller stops waiting.
        let answer = tokio::spawn(async move { store.handle(request, &peer).await });
        let answer = answer.await.map_err(|_| TransportError::Lost)?;
        self.delay().await;
        // The response needs the reverse link.
        if happens(faults.lose_answer) || self.target(to, wire.from).is_none() {
            return Err(TransportError::Lost);
        }
        Ok(answer)
    }

    pub(crate) fn cut(&self, one: MemberId, other: MemberId) {
        self.cuts.lock().extend([(one, other), (other, one)]);
    }

    pub(crate) fn cut_one_way(&self, from: MemberId, to: MemberId) {
        self.cuts.lock().insert((from, to));
    }

    pub(crate) fn block_dialing(&self, from: MemberId, to: MemberId) {
        self.undialable.lock().insert((from, to));
    }

    pub(crate) fn isolate(&self, one: MemberId, others: &[MemberId]) {
        others.iter().filter(|other| **other != one).for_each(|other| self.cut(one, *other));
    }

    /// Sets whether requests over a cut link are dropped silently.
    pub(crate) fn lose_what_is_cut(&self, lose: bool) {
        self.cuts_swallow.store(lose, Ordering::Relaxed);
    }

    pub(crate) fn heal(&self) {
        self.cuts.lock().clear();
        self.undialable.lock().clear();
    }

    pub(crate) fn faults(&self, faults: Faults) {
        *self.faults.lock() = faults;
    }

    /// Makes a member respond to every request with these bytes, or not at all.
    pub(crate) fn answer_instead(&self, by: MemberId, answer: Option<Bytes>) {
        self.instead.lock().insert(by, answer);
    }

    pub(crate) fn answer_again(&self, by: MemberId) {
        self.instead.lock().remove(&by);
    }

    /// The number of requests sent to a member.
    pub(crate) fn asked(&self, who: MemberId) -> u64 {
        self.asked.lock().get(&who).copied().unwrap_or(0)
    }

    pub(crate) fn carry_at_most(&self, limit: Option<(MemberId, u64)>) {
        *self.carry_at_most.lock() = limit;
    }

    /// Bytes of snapshots that have reached a member.
    pub(crate) fn carried(&self, to: MemberId) -> u64 {
        self.carried.lock().get(&to).copied().unwrap_or(0)
    }
}

impl Transport for TestTransport {
    fn call<'a>(&'a self, id: MemberId, _to: &'a Member, request: Bytes, _limit: Duration) -> Answer<'a> {
        Box::pin(async move { self.net.carry(self, id, request).await })
    }

    fn encrypt(&self, entry: &[u8]) -> Option<Vec<u8>> {
        Some(entry.iter().map(|byte| !byte).collect())
    }

    fn decrypt(&self, encrypted: &[u8]) -> Option<Vec<u8>> {
        self.encrypt(encrypted)
    }
}

/// Members by their ids, running or not, with their directories.
pub(crate) struct Members {
    pub(crate) net: Arc<Net>,
    dirs: BTreeMap<MemberId, TempDir>,
    pub(crate) cluster: ClusterId,
    timing: Timing,
    small: bool,
    /// If set, in-memory disks are used instead of the directories.
    disks: Option<BTreeMap<MemberId, MemoryDisk>>,
    /// Members that present another member's certificate.
    pub(crate) certificates: BTreeMap<MemberId, MemberId>,
}

pub(crate) fn member(id: MemberId) -> Member {
    let prefix = if id == WITNESS { storage::WITNESS_PREFIX } else { "" };
    Member { name: format!("{prefix}m{id}"), addresses: vec![format!("10.0.0.{id}:6443")] }
}

pub(crate) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Txn {
    Txn { success: vec![Op::put(key, value)], ..Txn::default() }
}

impl Members {
    /// A cluster of `voters` voters, with IDs starting at 1.
    pub(crate) async fn of(voters: u64) -> Self {
        Self::with(voters, timing()).await
    }

    /// A single voter with small log files, so that it takes snapshots early.
    pub(crate) async fn with_small_files(timing: Timing) -> Self {
        Self::begin(1, timing, true, None).await
    }

    pub(crate) async fn with(voters: u64, timing: Timing) -> Self {
        Self::begin(voters, timing, false, None).await
    }

    /// A cluster on in-memory disks with fault injection.
    pub(crate) async fn in_memory(voters: u64, timing: Timing) -> Self {
        Self::begin(voters, timing, true, Some(BTreeMap::new())).await
    }

    pub(crate) fn disk(&self, id: MemberId) -> &MemoryDisk {
        &self.disks.as_ref().unwrap()[&id]
    }

    async fn begin(voters: u64, timing: Timing, small: bool, disks: Option<BTreeMap<MemberId, MemoryDisk>>) -> Self {
        let cluster = ClusterId { id: 0, generation: 0 };
        let (net, dirs, certificates) = (Arc::default(), BTreeMap::new(), BTreeMap::new());
        let mut this = Self { net, dirs, cluster, timing, small, disks, certificates };
        let first = this.start(1).await;
        this.cluster = first.cluster();
        for id in 2..=voters {
            this.join(id).await;
        }
        this
    }

    pub(crate) fn dir(&self, id: MemberId) -> std::path::PathBuf {
        self.dirs[&id].path().join("db")
    }

    fn config(&mut self, id: MemberId) -> Config {
        let dir = self.dirs.entry(id).or_insert_with(|| tempfile::tempdir().unwrap()).path().join("db");
        let mut config = Config {
            member: member(id),
            join: (id != 1).then_some(self.cluster),
            transport: Some(self.wire(id)),
            timing: self.timing,
            ..Config::new(dir, id)
        };
        if let Some(disks) = &mut self.disks {
            config.disk = Arc::new(disks.entry(id).or_insert_with(|| MemoryDisk::new(id)).clone());
            config.dir = "/data/store".into();
        }
        if self.small {
            config.segment_bytes = 64 << 10;
            config.snapshot_after_bytes = 64 << 10;
        }
        config
    }

    /// A member's transport.
    pub(crate) fn wire(&self, id: MemberId) -> Arc<dyn Transport> {
        let name = member(self.certificates.get(&id).copied().unwrap_or(id)).name;
        Arc::new(TestTransport { net: self.net.clone(), from: id, name })
    }

    /// Starts a new member, or restarts one with its data.
    pub(crate) async fn start(&mut self, id: MemberId) -> Store {
        self.try_start(id).await.unwrap()
    }

    pub(crate) async fn try_start(&mut self, id: MemberId) -> Result<Store, OpenError> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let store = loop {
            match Store::open(self.config(id)).await {
                // A killed member releases its directory lock a little later.
                Err(OpenError::Locked { .. }) if Instant::now() < deadline => tokio::task::yield_now().await,
                opened => break opened?,
            }
        };
        self.net.stores.lock().insert(id, store.clone());
        Ok(store)
    }

    /// Adds a new member and promotes it to voter.
    pub(crate) async fn join(&mut self, id: MemberId) {
        self.start(id).await;
        let some = self.stores().into_iter().find(|store| store.node_id() != id).unwrap();
        some.add_member(id, member(id)).await.unwrap();
        some.promote(id).await.unwrap();
    }

    /// Ends a member as `kill -9` would, as far as that is possible in one process.
    pub(crate) fn kill(&self, id: MemberId) {
        drop(self.net.stores.lock().remove(&id));
    }

    pub(crate) fn forget(&mut self, id: MemberId) {
        self.kill(id);
        self.dirs.remove(&id);
    }

    pub(crate) fn store(&self, id: MemberId) -> Store {
        self.net.stores.lock()[&id].clone()
    }

    pub(crate) fn stores(&self) -> Vec<Store> {
        self.net.stores.lock().values().cloned().collect()
    }

    pub(crate) fn ids(&self) -> Vec<MemberId> {
        self.net.stores.lock().keys().copied().collect()
    }

    /// The id of a leader that a quorum of the running members agrees on.
    pub(crate) async fn leader(&self) -> MemberId {
        self.wait("a leader", |members| {
            let stores = members.stores();
            let leads = |store: &&Store| store.is_leader() && store.status().leader == Some(store.node_id());
            let leader = stores.iter().filter(leads).max_by_key(|store| store.status().term)?.node_id();
            let follows = stores.iter().filter(|store| store.status().leader == Some(leader)).count();
            (follows * 2 > stores.len()).then_some(leader)
        })
        .await
    }

    /// Waits until `get` returns a value. On timeout, panics with the members' status.
    pub(crate) async fn wait<T>(&self, what: &str, mut get: impl FnMut(&Self) -> Option<T>) -> T {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Some(got) = get(self) {
                return got;
            }
            assert!(Instant::now() < deadline, "never seen: {what}; {:#?}", self.statuses());
            sleep_until(Instant::now() + Duration::from_millis(5)).await;
        }
    }

    pub(crate) fn statuses(&self) -> Vec<Status> {
        self.stores().iter().map(Store::status).collect()
    }

    pub(crate) fn voters(&self, by: MemberId) -> Vec<MemberId> {
        let members = self.store(by).members();
        members.iter().filter(|member| member.role == Role::Voter).map(|member| member.id).collect()
    }

    /// Waits until all running members have the same applied state.
    pub(crate) async fn agree(&self) {
        self.wait("the same state everywhere", |members| {
            let stores = members.stores();
            let first = stores.first()?.status().last;
            stores.iter().all(|store| store.status().applied == first && store.status().last == first).then_some(())
        })
        .await;
        let states: Vec<_> = self.stores().iter().map(all).collect();
        states.windows(2).for_each(|pair| assert_eq!(pair[0], pair[1]));
    }
}

/// All keys and values of a member.
pub(crate) fn all(store: &Store) -> Vec<storage::KeyValue> {
    store.range(&RangeRequest { end: Some(Bytes::new()), ..RangeRequest::default() }).unwrap().kvs
}

/// The value of a key as a member has it in memory.
pub(crate) fn value(store: &Store, key: &str) -> Option<String> {
    let found = store.range(&RangeRequest::key(key.to_owned())).unwrap().kvs.pop()?;
    Some(String::from_utf8(found.value.to_vec()).unwrap())
}

/// Retries a write until it is acknowledged. Only for idempotent writes.
pub(crate) async fn put_until_acknowledged(store: &Store, key: &str, value: &str) -> u64 {
    let insist = async {
        loop {
            match store.txn(put(key.to_owned(), value.to_owned())).await {
                Err(StoreError::NoLeader | StoreError::Unknown) => {}
                outcome => return outcome.unwrap().revision,
            }
        }
    };
    timeout(WAIT_TIMEOUT, insist).await.expect("a write is acknowledged in the end")
}
