//! API Priority and Fairness, configured by FlowSchemas and PriorityLevelConfigurations.
//!
//! A request matches a schema, and so a priority level, which has a share of all seats ([`plan`]). The request takes a
//! seat, waits in the level's queues, or is rejected with 429 ([`levels`]). Those modules do no I/O and run under one
//! lock that is never held while waiting. There is no background task. Configuration changes take effect with the next
//! request.
//!
//! The handler calls this for each network request after reading its body, so that a slow sender holds no seat.
//! In-process components limit their own load and bypass it.

mod levels;
mod metrics;
mod plan;
mod queues;
mod rules;
pub(crate) mod suggested;

use std::{
    hash::{BuildHasher, RandomState},
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use futures::StreamExt;
use http::{HeaderMap, HeaderName, Response};
use k8s_openapi::{api::flowcontrol::v1::FlowSchema, serde::de::DeserializeOwned};
use objects::status::Status;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::registry::Registry;
use storage::Revision;
use tokio::sync::oneshot;

pub(crate) use self::rules::RequestDigest;
use self::{
    levels::{ArrivalOutcome, Levels, OccupiedSeats, QueuePosition, RejectionReason, Seated},
    metrics::{FlowControlMetrics, SchemaMetrics},
    plan::FlowControlPlan,
};
use crate::{
    persistence::cache::{KindCache, WatchCache},
    support::{body::Body, limits::Limits},
};

pub(crate) const LEVELS: &str = "flowcontrol.apiserver.k8s.io/prioritylevelconfigurations";
pub(crate) const SCHEMAS: &str = "flowcontrol.apiserver.k8s.io/flowschemas";
const SCHEMA_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
const LEVEL_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");

/// Maximum wait for a seat: a quarter of upstream's request timeout.
const MAX_QUEUE_WAIT: Duration = Duration::from_secs(15);
/// How long a client may take to read a list before its seats are released.
const RESPONSE_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// A rejection is delayed this long, so that clients that retry immediately cannot consume the CPU.
const REJECTION_DELAY: Duration = Duration::from_secs(1);
/// The Retry-After value of a rejection; the same as upstream's.
const RETRY_AFTER_SECONDS: u32 = 1;

type Caches = [Arc<KindCache>; 2];

/// The server's API Priority and Fairness state.
pub(crate) struct FlowControl {
    hub: Arc<WatchCache>,
    caches: OnceLock<Caches>,
    seats: u32,
    active: ArcSwap<ActivePlan>,
    levels: Mutex<Levels<SeatWaiter>>,
    metrics: FlowControlMetrics,
    hasher: RandomState,
}

/// The active plan and the revisions that it was built from.
struct ActivePlan {
    plan: FlowControlPlan,
    /// One entry per schema.
    metrics: Vec<Arc<SchemaMetrics>>,
    /// The latest revisions of levels and schemas in the plan; `None` if they could not be read yet.
    seen: Option<[Revision; 2]>,
}

/// A queued request, with the channel that delivers its seats.
struct SeatWaiter {
    seats: oneshot::Sender<Seats>,
    metrics: Arc<SchemaMetrics>,
}

impl FlowControl {
    pub(crate) fn new(watch_cache: Arc<WatchCache>, limits: &Limits) -> Arc<FlowControl> {
        let seats = u32::try_from(limits.reading.saturating_add(limits.writing)).unwrap_or(u32::MAX >> 8);
        let metrics = FlowControlMetrics::new();
        let (active, levels) =
            (ActivePlan::new(FlowControlPlan::new(Vec::new(), Vec::new(), seats), &metrics, None), Levels::new());
        let control = FlowControl {
            hub: watch_cache,
            caches: OnceLock::new(),
            seats,
            active: ArcSwap::from_pointee(active),
            levels: Mutex::new(levels),
            metrics,
            hasher: RandomState::new(),
        };
        drop(control.levels().reconfigure(&control.active.load().plan.level_configs, Instant::now()));
        Arc::new(control)
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        self.metrics.register(registry);
    }

    /// Classifies a request into a flow.
    pub(crate) fn classify(self: &Arc<Self>, request: &RequestDigest<'_>) -> Flow {
        let active = self.current();
        let schema = active.plan.schema_of(request);
        let found = &active.plan.schemas[schema];
        let hash = self.hasher.hash_one((&found.name, found.flow(request)));
        Flow { control: self.clone(), active, schema, hash }
    }

    fn levels(&self) -> MutexGuard<'_, Levels<SeatWaiter>> {
        self.levels.lock()
    }

    fn caches(&self) -> Result<&Caches, Status> {
        if let Some(caches) = self.caches.get() {
            return Ok(caches);
        }
        let caches = [self.hub.kind(LEVELS)?, self.hub.kind(SCHEMAS)?];
        Ok(self.caches.get_or_init(|| caches))
    }

    /// The plan for the current cache contents.
    fn current(self: &Arc<Self>) -> Arc<ActivePlan> {
        let active = self.active.load_full();
        let caches = match self.caches() {
            Ok(caches) => caches,
            Err(error) => {
                tracing::debug!(%error, "cannot read FlowSchemas; keeping the previous configuration");
                return active;
            }
        };
        if active.seen == Some(newest(caches)) { active } else { self.rebuild_plan(caches) }
    }

    fn rebuild_plan(self: &Arc<Self>, caches: &Caches) -> Arc<ActivePlan> {
        let mut levels = self.levels();
        // Read the revisions before the objects, so that the plan is never older than the recorded revisions.
        let seen = newest(caches);
        let active = self.active.load_full();
        if active.seen == Some(seen) {
            return active;
        }
        let plan = FlowControlPlan::new(objects(&caches[0]), objects::<FlowSchema>(&caches[1]), self.seats);
        let active = Arc::new(ActivePlan::new(plan, &self.metrics, Some(seen)));
        let seated = levels.reconfigure(&active.plan.level_configs, Instant::now());
        self.active.store(active.clone());
        drop(levels);
        self.notify_dispatched(seated);
        active
    }

    /// Sends their seats to the dispatched waiters. If a waiter has gone, its seats are dropped and so released.
    fn notify_dispatched(self: &Arc<Self>, seated: Seated<SeatWaiter>) {
        for (waiter, taken) in seated {
            drop(waiter.seats.send(Seats::new(self.clone(), Some(taken), waiter.metrics)));
        }
    }
}

fn newest(caches: &Caches) -> [Revision; 2] {
    caches.each_ref().map(|cache| cache.revision())
}

fn objects<T: DeserializeOwned>(cache: &KindCache) -> Vec<T> {
    cache.list("", |_| true).entries.iter().filter_map(|entry| entry.typed().ok()).collect()
}

impl ActivePlan {
    fn new(plan: FlowControlPlan, metrics: &FlowControlMetrics, seen: Option<[Revision; 2]>) -> ActivePlan {
        metrics.set_nominal_seats(&plan.level_configs);
        let of_schemas = plan.schemas.iter().map(|schema| Arc::new(metrics.for_schema(&schema.level, &schema.name)));
        ActivePlan { metrics: of_schemas.collect(), plan, seen }
    }
}

/// The flow that a request was classified into.
pub(crate) struct Flow {
    control: Arc<FlowControl>,
    active: Arc<ActivePlan>,
    schema: usize,
    hash: u64,
}

impl Flow {
    /// Adds the UIDs of the flow schema and priority level to the response headers.
    pub(crate) fn add_headers(&self, headers: &mut HeaderMap) {
        let uids = &self.active.plan.schemas[self.schema].uids;
        for (name, uid) in [SCHEMA_UID, LEVEL_UID].into_iter().zip(uids) {
            if let Some(uid) = uid {
                headers.insert(name, uid.clone());
            }
        }
    }

    /// Waits for `width` seats, capped at the level's share.
    pub(crate) async fn acquire_seats(&self, width: u32) -> Result<Seats, Status> {
        let (schema, metrics) = (&self.active.plan.schemas[self.schema], &self.active.metrics[self.schema]);
        if schema.is_exempt {
            return Ok(Seats::new(self.control.clone(), None, metrics.clone()));
        }
        let mut granted = None;
        let arrival = self.control.levels().arrive(&schema.level, self.hash, width, Instant::now(), || {
            let (seats, receiver) = oneshot::channel();
            granted = Some(receiver);
            SeatWaiter { seats, metrics: metrics.clone() }
        });
        let seated = match (arrival, granted) {
            (ArrivalOutcome::Seated(taken), _) => Ok(Seats::new(self.control.clone(), Some(taken), metrics.clone())),
            (ArrivalOutcome::Queued(position), Some(granted)) => self.wait(position, granted).await,
            (ArrivalOutcome::Rejected(refusal), _) => Err(refusal),
            (ArrivalOutcome::Queued(_), None) => Err(RejectionReason::NoSeat),
        };
        match seated {
            // Yield so that newly arrived requests are classified first. Otherwise short requests would release their
            // seats before others asked for one, and all would queue for the CPU instead, where there is no fairness.
            Ok(seats) => {
                tokio::task::yield_now().await;
                Ok(seats)
            }
            Err(refusal) => {
                self.control.metrics.reject(metrics, refusal);
                tokio::time::sleep(REJECTION_DELAY).await;
                Err(Status::too_many_requests("Too many requests, please try again later.", RETRY_AFTER_SECONDS))
            }
        }
    }

    async fn wait(&self, position: QueuePosition, granted: oneshot::Receiver<Seats>) -> Result<Seats, RejectionReason> {
        let metrics = &self.active.metrics[self.schema];
        let (begun, waiting) = (Instant::now(), QueueGuard::new(self, position));
        let seats = tokio::time::timeout(MAX_QUEUE_WAIT, granted).await;
        drop(waiting);
        let seats = seats.ok().and_then(Result::ok);
        self.control.metrics.wait(metrics, seats.is_some(), begun.elapsed());
        seats.ok_or(RejectionReason::TimeOut)
    }
}

/// A queue position, which is given up on drop, for example when the client disconnects.
struct QueueGuard<'f> {
    flow: &'f Flow,
    position: QueuePosition,
}

impl QueueGuard<'_> {
    fn new(flow: &Flow, position: QueuePosition) -> QueueGuard<'_> {
        flow.active.metrics[flow.schema].in_queue.inc();
        QueueGuard { flow, position }
    }
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        self.flow.active.metrics[self.flow.schema].in_queue.dec();
        let control = &self.flow.control;
        let seated = control.levels().cancel(&self.position, Instant::now());
        control.notify_dispatched(seated);
    }
}

/// The seats of a request, released on drop.
pub(crate) struct Seats {
    control: Arc<FlowControl>,
    /// `None` for an exempt request.
    taken: Option<OccupiedSeats>,
    metrics: Arc<SchemaMetrics>,
}

impl Seats {
    fn new(control: Arc<FlowControl>, taken: Option<OccupiedSeats>, metrics: Arc<SchemaMetrics>) -> Seats {
        metrics.begin(taken.as_ref().map_or(0, |taken| taken.width));
        Seats { control, taken, metrics }
    }

    /// Holds the seats while a streamed response is generated and sent, but at most for `RESPONSE_READ_TIMEOUT`.
    pub(crate) fn until_sent(self, response: Response<Body>) -> Response<Body> {
        let (head, body) = response.into_parts();
        let Body::Stream(chunks) = body else { return Response::from_parts(head, body) };
        let (sending, sent) = oneshot::channel::<()>();
        tokio::spawn(async move {
            drop(tokio::time::timeout(RESPONSE_READ_TIMEOUT, sent).await);
            drop(self);
        });
        let chunks = chunks.map(move |chunk| {
            // The stream owns `sending`. Dropping the stream drops it, which wakes the task above.
            let _ = &sending;
            chunk
        });
        Response::from_parts(head, Body::stream(chunks))
    }
}

impl Drop for Seats {
    fn drop(&mut self) {
        self.metrics.end(self.taken.as_ref().map_or(0, |taken| taken.width));
        if let Some(taken) = self.taken.take() {
            let seated = self.control.levels().release(&taken, Instant::now());
            self.control.notify_dispatched(seated);
        }
    }
}
