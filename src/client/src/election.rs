//! Lease-based leader election, as in client-go.
//!
//! Invariants:
//! - Clocks are never compared. A candidate takes over when it has not seen the Lease change for the lease duration,
//!   measured on its own monotonic clock. The timestamps in the Lease are informational.
//! - The leader stops before another candidate may start: it counts from when it sent its last renewal, not from when
//!   the renewal succeeded.
//! - On a slow disk, the leader writes a longer duration into the Lease. It relies on that only after the write has
//!   succeeded, and on a shorter duration as soon as it sends it. While the disk is slow and the Lease still has
//!   the usual duration, the leader counts from the last response, as client-go always does. Two leaders can then overlap
//!   if that response was late and the next renewal fails.
//! - A sole candidate starts immediately, takes the Lease regardless of its holder, and does not renew it until another
//!   candidate can exist.
//!
//! The executable uses this for the controllers and the scheduler.

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use kube::Resource;
use kube::api::PostParams;
use tokio::sync::watch;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::api::Api;
use crate::informer::{Endpoint, Informer, Subscription};
use crate::informers::Scope;
use crate::retry::{is_already_exists, is_conflict};

/// Timeout of one attempt. A server that lost its Raft leader may block a request for longer than a retry takes.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(6);
/// Timeout for releasing the Lease at shutdown.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The limit of [`Election::with_slowdown`].
const MAX_SLOWDOWN: u32 = 4;

/// Leader election timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// How long an unrenewed Lease blocks other candidates.
    pub lease: Duration,
    /// How long the leader retries a renewal before it steps down. Less than `lease`.
    pub renew: Duration,
    /// The interval between renewals and between attempts to acquire the Lease.
    pub retry: Duration,
}

impl Default for Timing {
    /// Returns upstream's defaults.
    fn default() -> Self {
        Self { lease: Duration::from_secs(15), renew: Duration::from_secs(10), retry: Duration::from_secs(2) }
    }
}

/// A candidate in a leader election.
#[derive(Clone)]
pub struct Election {
    client: kube::Client,
    namespace: String,
    name: String,
    identity: String,
    alone: watch::Receiver<bool>,
    timing: Timing,
    slowdown: Arc<dyn Fn() -> u32 + Send + Sync>,
}

/// The Lease as this candidate last wrote it.
struct HeldLease {
    lease: Lease,
    /// When that write was sent.
    since: Instant,
    /// When its response arrived. The datastore delays renewals by seconds, to write them together.
    last_response: Instant,
}

/// The Lease as this candidate last observed it.
#[derive(Default)]
struct ObservedLease {
    /// The spec, and when it was first observed.
    spec: Option<(LeaseSpec, Instant)>,
}

/// A watch on the Lease.
struct LeaseWatch {
    changes: Subscription<Lease>,
    _stop: DropGuard,
}

#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error("the lease is now held by {0:?}")]
    Lost(String),
    #[error(transparent)]
    Api(#[from] kube::Error),
}

impl ObservedLease {
    /// Records the Lease. Expiry counts from its last observed change.
    fn observe(&mut self, lease: &Lease, now: Instant) {
        let spec = lease.spec.clone().unwrap_or_default();
        if self.spec.as_ref().is_none_or(|(known, _)| *known != spec) {
            self.spec = Some((spec, now));
        }
    }

    /// When the Lease expires. `None` if it has no holder.
    fn expires_at(&self) -> Option<Instant> {
        let (spec, at) = self.spec.as_ref()?;
        holder(spec)?;
        let seconds = spec.lease_duration_seconds.and_then(|seconds| u64::try_from(seconds).ok()).unwrap_or(0);
        Some(*at + Duration::from_secs(seconds))
    }
}

fn holder(spec: &LeaseSpec) -> Option<&str> {
    spec.holder_identity.as_deref().filter(|holder| !holder.is_empty())
}

impl Election {
    /// Creates a candidate for the Lease `namespace/name`. `identity` must be unique and should be stable across
    /// restarts. `alone` is true while no other candidate can exist.
    pub fn new(
        client: kube::Client,
        namespace: impl Into<String>,
        name: impl Into<String>,
        identity: impl Into<String>,
        alone: watch::Receiver<bool>,
    ) -> Self {
        let (namespace, name, identity) = (namespace.into(), name.into(), identity.into());
        Self { client, namespace, name, identity, alone, timing: Timing::default(), slowdown: Arc::new(|| 1) }
    }

    #[must_use]
    pub fn with_timing(mut self, timing: Timing) -> Self {
        self.timing = timing;
        self
    }

    /// Multiplies the lease duration and the timeouts by the current result of `factor`, which is limited to 4.
    #[doc(hidden)]
    #[must_use]
    pub fn with_slowdown(mut self, factor: impl Fn() -> u32 + Send + Sync + 'static) -> Self {
        self.slowdown = Arc::new(factor);
        self
    }

    fn slowdown(&self) -> u32 {
        (self.slowdown)().clamp(1, MAX_SLOWDOWN)
    }

    /// Waits for an attempt until it times out. The timeout grows if the disk becomes slow meanwhile.
    async fn limit<T>(&self, mut attempt: Pin<Box<impl Future<Output = T>>>) -> Result<T, Elapsed> {
        match timeout(ATTEMPT_TIMEOUT, &mut attempt).await {
            Err(_) if self.slowdown() > 1 => timeout(ATTEMPT_TIMEOUT * (self.slowdown() - 1), attempt).await,
            result => result,
        }
    }

    /// Campaigns until `stop`, and runs `work` after each win. The token passed to `work` is cancelled when the Lease
    /// is lost or on `stop`. The next campaign starts when the work has returned. On `stop`, the Lease is released
    /// after the work has returned.
    pub async fn run<W, F>(mut self, stop: CancellationToken, mut work: W)
    where
        W: FnMut(CancellationToken) -> F,
        F: Future<Output = ()>,
    {
        while !stop.is_cancelled() {
            let mut held = None;
            if !self.is_alone() {
                held = stop.run_until_cancelled(self.acquire()).await;
                if held.is_none() {
                    return;
                }
            }
            let leading = stop.child_token();
            let mut working = pin!(work(leading.clone()));
            let ended = tokio::select! {
                () = &mut working => true,
                () = self.hold(&mut held) => false,
            };
            if !ended {
                tracing::warn!(lease = %self.name, "cannot renew the leader lease in time; stepping down as leader");
                leading.cancel();
                working.await;
            } else if let Some(held) = held {
                self.release(held).await;
            }
            // Do not restart work immediately if it returned by itself.
            stop.run_until_cancelled(sleep(self.timing.retry)).await;
        }
    }

    /// Renews the Lease, acquiring it first if the work started without it. Returns when the Lease is lost.
    async fn hold(&mut self, held: &mut Option<HeldLease>) {
        if held.is_none() {
            let mut alone = self.alone.clone();
            tokio::select! {
                biased;
                taken = self.acquire() => *held = Some(taken),
                Ok(_) = alone.wait_for(|alone| !alone) => return,
            }
        }
        if let Some(held) = held {
            self.renew_loop(held).await;
        }
    }

    fn api(&self) -> Api<Lease> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    fn is_alone(&self) -> bool {
        *self.alone.borrow()
    }

    /// Returns once this candidate holds the Lease.
    async fn acquire(&mut self) -> HeldLease {
        let mut seen = ObservedLease::default();
        let mut watching = None;
        loop {
            let failed = match self.limit(Box::pin(self.attempt(&mut seen))).await {
                Ok(Ok(Some(held))) => {
                    tracing::info!(lease = %self.name, identity = %self.identity, "acquired the leader lease");
                    return held;
                }
                Ok(Ok(None)) => false,
                Ok(Err(error)) => {
                    tracing::debug!(lease = %self.name, %error, "cannot acquire the lease");
                    true
                }
                // If the write succeeded anyway, the next attempt finds this candidate as the holder.
                Err(_) => true,
            };
            let watching = watching.get_or_insert_with(|| self.watch());
            if failed {
                sleep(self.timing.retry.mul_f64(rand::random_range(1.0..1.2))).await;
            } else {
                self.wait(&mut seen, watching).await;
            }
        }
    }

    fn watch(&self) -> LeaseWatch {
        let stop = CancellationToken::new();
        let scope = Scope::fields(format!("metadata.name={}", self.name));
        let endpoint = Endpoint::new(Lease::url_path(&(), Some(&self.namespace))).scoped(&scope);
        let informer = Informer::start(&self.client, endpoint, &TaskTracker::new(), stop.clone());
        LeaseWatch { changes: informer.subscribe(), _stop: stop.drop_guard() }
    }

    /// Waits until the Lease can be acquired.
    async fn wait(&mut self, seen: &mut ObservedLease, watching: &mut LeaseWatch) {
        // If another candidate won the race, read the Lease again after the retry period.
        let mut ends = seen.expires_at().unwrap_or_else(|| Instant::now() + self.timing.retry);
        loop {
            tokio::select! {
                () = sleep_until(ends) => return,
                change = watching.changes.next() => match change {
                    Some(crate::Change::Deleted(_)) => return,
                    Some(change) => {
                        seen.observe(change.object(), Instant::now());
                        match seen.expires_at() {
                            Some(later) => ends = later,
                            None => return,
                        }
                    }
                    // The watch only stops when the process shuts down.
                    None => std::future::pending().await,
                },
                changed = self.alone.changed() => match changed {
                    Ok(()) if !self.is_alone() => {}
                    Ok(()) => return,
                    Err(_) => std::future::pending().await,
                },
            }
        }
    }

    /// Acquires the Lease if it is free. Returns `None` if another candidate holds it.
    async fn attempt(&self, seen: &mut ObservedLease) -> kube::Result<Option<HeldLease>> {
        let api = self.api();
        let since = Instant::now();
        let written = match api.get_opt(&self.name).await? {
            None => {
                let metadata = ObjectMeta {
                    name: Some(self.name.clone()),
                    namespace: Some(self.namespace.clone()),
                    ..ObjectMeta::default()
                };
                let lease = Lease { metadata, spec: Some(self.acquired_spec(None, self.slowdown())) };
                api.create(&PostParams::default(), &lease).await
            }
            Some(mut lease) => {
                seen.observe(&lease, Instant::now());
                let mine = lease.spec.as_ref().and_then(holder) == Some(self.identity.as_str());
                if !mine && !self.is_alone() && seen.expires_at().is_some_and(|ends| ends > Instant::now()) {
                    return Ok(None);
                }
                lease.spec = Some(self.acquired_spec(lease.spec.as_ref(), self.slowdown()));
                api.replace(&self.name, &PostParams::default(), &lease).await
            }
        };
        match written {
            Ok(lease) => Ok(Some(HeldLease { lease, since, last_response: Instant::now() })),
            Err(error) if is_conflict(&error) || is_already_exists(&error) => {
                // The winner of the race gets its full lease duration.
                if let Some(lease) = api.get_opt(&self.name).await? {
                    seen.observe(&lease, Instant::now());
                }
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// The spec to write to acquire or renew the Lease.
    fn acquired_spec(&self, before: Option<&LeaseSpec>, slowdown: u32) -> LeaseSpec {
        let now = Some(MicroTime(Timestamp::now()));
        let same = before.filter(|before| holder(before) == Some(self.identity.as_str()));
        let transitions = before.map_or(0, |before| before.lease_transitions.unwrap_or(0));
        LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: i32::try_from((self.timing.lease * slowdown).as_secs()).ok(),
            acquire_time: same.map_or_else(|| now.clone(), |same| same.acquire_time.clone()),
            renew_time: now,
            lease_transitions: Some(if before.is_none() || same.is_some() { transitions } else { transitions + 1 }),
            ..LeaseSpec::default()
        }
    }

    /// Renews the Lease while other candidates can exist. Returns when it is lost.
    async fn renew_loop(&mut self, held: &mut HeldLease) {
        loop {
            if self.is_alone() {
                // A new candidate starts its expiry timer only after it appears, so there is time to renew.
                if self.alone.wait_for(|alone| !alone).await.is_err() {
                    return std::future::pending().await;
                }
                (held.since, held.last_response) = (Instant::now(), Instant::now());
            } else if !self.is_too_short(self.duration_of(held)) {
                tokio::select! {
                    () = sleep(self.timing.retry) => {}
                    changed = self.alone.changed() => match changed {
                        Ok(()) => continue,
                        Err(_) => sleep(self.timing.retry).await,
                    },
                }
            }
            if !self.renew_in_time(held).await {
                return;
            }
        }
    }

    /// Returns false if the Lease is lost, or could soon be taken over.
    async fn renew_in_time(&self, held: &mut HeldLease) -> bool {
        let (duration, slowdown) = (self.duration_of(held), self.slowdown());
        let timeout = duration.saturating_sub(self.timing.retry);
        let give_up = (Instant::now() + self.timing.renew * slowdown).min(held.since + timeout);
        let give_up_if_slow = held.last_response + timeout.saturating_sub(self.timing.retry / 2);
        let mut renewal = pin!(self.renew_until_done(held, slowdown));
        match timeout_at(give_up, &mut renewal).await {
            Err(_) if self.is_too_short(duration) => timeout_at(give_up_if_slow, renewal).await.unwrap_or(false),
            renewed => renewed.unwrap_or(false),
        }
    }

    /// Whether the disk has become slower since a Lease with this duration was written.
    fn is_too_short(&self, duration: Duration) -> bool {
        (self.timing.lease * self.slowdown()).as_secs() > duration.as_secs()
    }

    /// The duration in the Lease, which has only whole seconds.
    fn duration_of(&self, held: &HeldLease) -> Duration {
        let seconds = held.lease.spec.as_ref().and_then(|spec| u64::try_from(spec.lease_duration_seconds?).ok());
        Duration::from_secs(seconds.unwrap_or(0)).max(self.timing.lease)
    }

    /// Retries until the Lease is renewed. Returns false if another candidate holds it.
    async fn renew_until_done(&self, held: &mut HeldLease, slowdown: u32) -> bool {
        loop {
            let since = Instant::now();
            match self.limit(Box::pin(self.renew(&mut held.lease, slowdown))).await {
                Ok(Ok(())) => {
                    (held.since, held.last_response) = (since, Instant::now());
                    return true;
                }
                Ok(Err(error @ RenewError::Lost(_))) => {
                    tracing::warn!(lease = %self.name, %error, "lost the leader lease; stepping down as leader");
                    return false;
                }
                Ok(Err(error)) => tracing::debug!(lease = %self.name, %error, "cannot renew the lease"),
                Err(_) => tracing::debug!(lease = %self.name, "lease renewal timed out"),
            }
            sleep((self.timing.retry / 4).mul_f64(rand::random_range(0.8..1.2))).await;
        }
    }

    async fn renew(&self, lease: &mut Lease, slowdown: u32) -> Result<(), RenewError> {
        let api = self.api();
        let mut wanted = lease.clone();
        wanted.spec = Some(self.acquired_spec(lease.spec.as_ref(), slowdown));
        match api.replace(&self.name, &PostParams::default(), &wanted).await {
            Ok(written) => *lease = written,
            // The conflict may come from this candidate's own earlier attempt.
            Err(error) if is_conflict(&error) => {
                let found = api.get(&self.name).await?;
                let holder = found.spec.as_ref().and_then(holder).unwrap_or_default();
                if holder != self.identity {
                    return Err(RenewError::Lost(holder.to_owned()));
                }
                wanted = found.clone();
                wanted.spec = Some(self.acquired_spec(found.spec.as_ref(), slowdown));
                *lease = api.replace(&self.name, &PostParams::default(), &wanted).await?;
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Releases the Lease so that the next leader does not have to wait.
    async fn release(&self, mut held: HeldLease) {
        let now = Some(MicroTime(Timestamp::now()));
        let release = |lease: &mut Lease| {
            let spec = lease.spec.get_or_insert_default();
            spec.holder_identity = Some(String::new());
            spec.lease_duration_seconds = Some(1);
            (spec.acquire_time, spec.renew_time) = (now.clone(), now.clone());
        };
        let api = self.api();
        let give_up = async {
            release(&mut held.lease);
            match api.replace(&self.name, &PostParams::default(), &held.lease).await {
                // A renewal was in flight.
                Err(error) if is_conflict(&error) => {
                    let mut found = api.get(&self.name).await?;
                    if found.spec.as_ref().and_then(holder) == Some(self.identity.as_str()) {
                        release(&mut found);
                        api.replace(&self.name, &PostParams::default(), &found).await?;
                    }
                    Ok(())
                }
                outcome => outcome.map(drop),
            }
        };
        match timeout(RELEASE_TIMEOUT, give_up).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::debug!(lease = %self.name, %error, "cannot release the lease; it will expire")
            }
            Err(_) => tracing::debug!(lease = %self.name, "releasing the lease timed out; it will expire"),
        }
    }
}

/// Leader election tests against the fake API server, with paused time.
#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

    use jiff::SignedDuration;
    use tokio::task::JoinHandle;

    use super::*;
    use crate::testing::FakeApi;

    const NAME: &str = "kube-scheduler";

    /// When each candidate started and stopped leading.
    #[derive(Clone, Default)]
    struct Record(Arc<Mutex<Vec<(String, bool, Instant)>>>);

    impl Record {
        fn note(&self, who: &str, begins: bool) {
            self.0.lock().push((who.to_owned(), begins, Instant::now()));
        }

        fn all(&self) -> Vec<(String, bool, Instant)> {
            self.0.lock().clone()
        }

        async fn until(&self, who: &str, begins: bool) -> Instant {
            let deadline = Instant::now() + Duration::from_secs(120);
            loop {
                if let Some((.., at)) = self.all().iter().rfind(|(name, kind, _)| name == who && *kind == begins) {
                    return *at;
                }
                assert!(Instant::now() < deadline, "{who} never did: {:?}", self.all());
                sleep(Duration::from_millis(10)).await;
            }
        }
    }

    struct Candidate {
        stop: CancellationToken,
        /// While set, this candidate's requests get no response.
        cut: Arc<AtomicBool>,
        /// The slowdown factor. Each step above 1 delays the requests by three seconds.
        slowdown: Arc<AtomicU32>,
        alone: watch::Sender<bool>,
        task: JoinHandle<()>,
    }

    fn start_candidate(fake: &FakeApi, who: &'static str, record: &Record, alone: bool) -> Candidate {
        let cut = Arc::new(AtomicBool::new(false));
        let slowdown = Arc::new(AtomicU32::new(1));
        let factor = Arc::new(AtomicU32::new(1));
        let (server, is_cut, steps, measured) = (fake.client(), cut.clone(), slowdown.clone(), factor.clone());
        let client = crate::in_process(tower::service_fn(move |request| {
            let (server, is_cut, measured) = (server.clone(), is_cut.clone(), measured.clone());
            let steps = steps.load(Ordering::SeqCst);
            let delay = Duration::from_secs(3) * (steps - 1);
            async move {
                // The store knows that its disk is slow only after the first flush.
                sleep(delay / 4).await;
                measured.store(steps, Ordering::SeqCst);
                sleep(delay * 3 / 4).await;
                if is_cut.load(Ordering::SeqCst) {
                    std::future::pending::<()>().await;
                }
                server.send(request).await
            }
        }));
        let (alone, is_alone) = watch::channel(alone);
        let (stop, record) = (CancellationToken::new(), record.clone());
        let election = Election::new(client, "kube-system", NAME, who, is_alone)
            .with_slowdown(move || factor.load(Ordering::SeqCst));
        let running = election.run(stop.clone(), move |leading| {
            let record = record.clone();
            async move {
                record.note(who, true);
                leading.cancelled().await;
                record.note(who, false);
            }
        });
        Candidate { stop, cut, slowdown, alone, task: tokio::spawn(running) }
    }

    fn spec(fake: &FakeApi) -> LeaseSpec {
        fake.get::<Lease>("kube-system", NAME).and_then(|lease| lease.spec).unwrap()
    }

    fn puts(fake: &FakeApi) -> usize {
        fake.writes().len()
    }

    #[tokio::test(start_paused = true)]
    async fn graceful_stop_transfers_leadership_within_a_second() {
        let (fake, record) = (FakeApi::new(), Record::default());
        let first = start_candidate(&fake, "a", &record, false);
        record.until("a", true).await;
        let taken = spec(&fake);
        assert_eq!((taken.holder_identity.as_deref(), taken.lease_transitions), (Some("a"), Some(0)));
        assert_eq!(taken.lease_duration_seconds, Some(15));
        let second = start_candidate(&fake, "b", &record, false);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(record.all().len(), 1, "the second waits while the first renews");
        assert!(spec(&fake).renew_time > taken.renew_time && spec(&fake).acquire_time == taken.acquire_time);
        let stopped = Instant::now();
        first.stop.cancel();
        first.task.await.unwrap();
        let begun = record.until("b", true).await;
        assert!(begun - stopped < Duration::from_secs(1), "{:?}", begun - stopped);
        assert!(record.until("a", false).await <= begun);
        assert_eq!((spec(&fake).holder_identity.as_deref(), spec(&fake).lease_transitions), (Some("b"), Some(1)));
        second.stop.cancel();
        second.task.await.unwrap();
        assert_eq!(spec(&fake).holder_identity.as_deref(), Some(""));
    }

    #[tokio::test(start_paused = true)]
    async fn takes_over_after_the_lease_of_a_dead_leader_expires() {
        let (fake, record) = (FakeApi::new(), Record::default());
        let first = start_candidate(&fake, "a", &record, false);
        record.until("a", true).await;
        let _second = start_candidate(&fake, "b", &record, false);
        sleep(Duration::from_secs(20)).await;
        first.task.abort();
        let killed = Instant::now();
        let waited = record.until("b", true).await - killed;
        assert!(waited > Duration::from_secs(12) && waited < Duration::from_secs(18), "{waited:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_with_a_slow_disk_keeps_the_lease_and_still_stops_before_the_next_starts() {
        let (fake, record) = (FakeApi::new(), Record::default());
        let first = start_candidate(&fake, "a", &record, false);
        record.until("a", true).await;
        let _second = start_candidate(&fake, "b", &record, false);
        for (slowdown, seconds) in [(4, 60), (1, 15), (4, 60)] {
            first.slowdown.store(slowdown, Ordering::SeqCst);
            sleep(Duration::from_secs(100)).await;
            assert_eq!((record.all().len(), spec(&fake).lease_duration_seconds), (1, Some(seconds)));
        }
        first.cut.store(true, Ordering::SeqCst);
        assert!(record.until("a", false).await < record.until("b", true).await);
    }

    #[tokio::test(start_paused = true)]
    async fn partitioned_leader_stops_before_the_next_starts() {
        let (fake, record) = (FakeApi::new(), Record::default());
        let first = start_candidate(&fake, "a", &record, false);
        record.until("a", true).await;
        let second = start_candidate(&fake, "b", &record, false);
        sleep(Duration::from_secs(30)).await;
        first.cut.store(true, Ordering::SeqCst);
        let begun = record.until("b", true).await;
        let ended = record.until("a", false).await;
        assert!(ended < begun, "{:?}", record.all());
        // After the partition heals, it waits as a candidate.
        first.cut.store(false, Ordering::SeqCst);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(record.all().len(), 3, "{:?}", record.all());
        second.stop.cancel();
        second.task.await.unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while record.all().len() < 5 {
            assert!(Instant::now() < deadline, "{:?}", record.all());
            sleep(Duration::from_millis(10)).await;
        }
        let last = record.all().pop().unwrap();
        assert_eq!((last.0.as_str(), last.1), ("a", true));
    }

    #[tokio::test(start_paused = true)]
    async fn tolerates_clock_skew() {
        for hours in [-48, 48] {
            let (fake, record) = (FakeApi::new(), Record::default());
            let write = || {
                let time = Timestamp::now() + SignedDuration::from_hours(hours);
                let spec = LeaseSpec {
                    holder_identity: Some("other".into()),
                    lease_duration_seconds: Some(15),
                    renew_time: Some(MicroTime(time)),
                    ..LeaseSpec::default()
                };
                let metadata = ObjectMeta {
                    name: Some(NAME.into()),
                    namespace: Some("kube-system".into()),
                    ..ObjectMeta::default()
                };
                fake.put(&Lease { metadata, spec: Some(spec) }).unwrap();
            };
            write();
            let candidate = start_candidate(&fake, "b", &record, false);
            for _ in 0..10 {
                sleep(Duration::from_secs(8)).await;
                assert!(record.all().is_empty(), "the other renews");
                write();
            }
            let waited = record.until("b", true).await;
            candidate.stop.cancel();
            candidate.task.await.unwrap();
            assert!(waited.elapsed() < Duration::from_secs(5), "taken over 15 s after the last renewal");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn restarted_leader_resumes_immediately() {
        let (fake, record) = (FakeApi::new(), Record::default());
        let first = start_candidate(&fake, "a", &record, false);
        record.until("a", true).await;
        first.task.abort();
        let again = Record::default();
        let started = Instant::now();
        let _back = start_candidate(&fake, "a", &again, false);
        assert!(again.until("a", true).await - started < Duration::from_secs(1));
        assert_eq!(spec(&fake).lease_transitions, Some(0));
    }

    #[tokio::test(start_paused = true)]
    async fn sole_candidate_takes_the_lease_and_does_not_renew() {
        let (fake, record) = (FakeApi::new(), Record::default());
        let dead = start_candidate(&fake, "dead", &record, false);
        record.until("dead", true).await;
        dead.task.abort();
        let started = Instant::now();
        let first = start_candidate(&fake, "a", &record, true);
        assert!(record.until("a", true).await - started < Duration::from_secs(1));
        let written = puts(&fake);
        sleep(Duration::from_secs(3600)).await;
        assert_eq!(puts(&fake), written);
        first.alone.send(false).unwrap();
        let _rival = start_candidate(&fake, "b", &record, false);
        sleep(Duration::from_secs(600)).await;
        assert!(puts(&fake) > written + 100, "renewals");
        assert_eq!(record.all().len(), 2, "{:?}", record.all());
        assert!(!first.task.is_finished());
    }

    #[tokio::test(start_paused = true)]
    async fn sole_candidate_stops_if_a_rival_appears_before_it_acquires() {
        let (fake, record) = (FakeApi::new(), Record::default());
        let candidate = start_candidate(&fake, "a", &record, true);
        candidate.cut.store(true, Ordering::SeqCst);
        record.until("a", true).await;
        candidate.alone.send(false).unwrap();
        record.until("a", false).await;
        candidate.cut.store(false, Ordering::SeqCst);
        sleep(Duration::from_secs(30)).await;
        assert!(record.all().last().unwrap().1, "stands again: {:?}", record.all());
        assert_eq!(spec(&fake).holder_identity.as_deref(), Some("a"));
    }
}
