//! Who is served when not all can be: API priority and fairness, by the cluster's flow schemas and priority levels.
//!
//! A request belongs to a schema, and so to a level, which has its share of all seats ([`plan`]). It takes a seat, waits for one
//! in the queues of its level, or is asked to come again ([`levels`]). Decisions are made by these pure parts under one lock,
//! which nobody holds while waiting; nothing runs while no request comes. Changed objects are in force with the next request.
//!
//! Called by the handler for each request from the network, once it is whole: who sends slowly holds no seat. The components
//! of this process bound themselves, and stay outside.

mod figures;
mod levels;
mod plan;
mod queues;
mod rules;
pub(crate) mod suggested;

use std::{
    hash::{BuildHasher, RandomState},
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use futures::StreamExt;
use http::{HeaderMap, HeaderName, Response};
use k8s_openapi::{api::flowcontrol::v1::FlowSchema, serde::de::DeserializeOwned};
use objects::status::Status;
use prometheus_client::registry::Registry;
use storage::Revision;
use tokio::sync::oneshot;

pub(crate) use self::rules::Digest;
use self::{
    figures::{Figures, SchemaFigures},
    levels::{Arrival, Levels, Place, Refusal, Seated, Taken},
    plan::Plan,
};
use crate::{
    plain::{body::Body, limits::Limits},
    stored::cache::{Hub, KindCache},
};

pub(crate) const LEVELS: &str = "flowcontrol.apiserver.k8s.io/prioritylevelconfigurations";
pub(crate) const SCHEMAS: &str = "flowcontrol.apiserver.k8s.io/flowschemas";
const SCHEMA_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
const LEVEL_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");

/// Longest wait for a seat: a quarter of the time upstream gives a request.
const PATIENCE: Duration = Duration::from_secs(15);
/// So long a client may take to read a list before the seat is given to others.
const READING: Duration = Duration::from_secs(5);
/// So long it takes to be sent away: who asks again at once must not keep the processors busy with that.
const REFUSING: Duration = Duration::from_secs(1);
/// Seconds after which a client that was sent away may come again; upstream's.
const COME_AGAIN: u32 = 1;

type Caches = [Arc<KindCache>; 2];

/// See the module.
pub(crate) struct FlowControl {
    hub: Arc<Hub>,
    caches: OnceLock<Caches>,
    seats: u32,
    in_force: ArcSwap<InForce>,
    levels: Mutex<Levels<Waiter>>,
    figures: Figures,
    hasher: RandomState,
}

/// A plan, and what it was made of.
struct InForce {
    plan: Plan,
    /// Of each schema.
    figures: Vec<Arc<SchemaFigures>>,
    /// Newest change of levels and schemas that is in it; `None` when they could not be read yet.
    seen: Option<[Revision; 2]>,
}

/// Whom to tell that there is a seat.
struct Waiter {
    seats: oneshot::Sender<Seats>,
    figures: Arc<SchemaFigures>,
}

impl FlowControl {
    pub(crate) fn new(hub: Arc<Hub>, limits: &Limits) -> Arc<FlowControl> {
        let seats = u32::try_from(limits.reading.saturating_add(limits.writing)).unwrap_or(u32::MAX >> 8);
        let figures = Figures::new();
        let (in_force, levels) =
            (InForce::new(Plan::new(Vec::new(), Vec::new(), seats), &figures, None), Levels::new());
        let control = FlowControl {
            hub,
            caches: OnceLock::new(),
            seats,
            in_force: ArcSwap::from_pointee(in_force),
            levels: Mutex::new(levels),
            figures,
            hasher: RandomState::new(),
        };
        drop(control.levels().arrange(&control.in_force.load().plan.shapes, Instant::now()));
        Arc::new(control)
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        self.figures.register(registry);
    }

    /// The flow that a request is part of.
    pub(crate) fn flow_of(self: &Arc<Self>, request: &Digest<'_>) -> Flow {
        let in_force = self.current();
        let schema = in_force.plan.schema_of(request);
        let found = &in_force.plan.schemas[schema];
        let hash = self.hasher.hash_one((&found.name, found.flow(request)));
        Flow { control: self.clone(), in_force, schema, hash }
    }

    fn levels(&self) -> MutexGuard<'_, Levels<Waiter>> {
        self.levels.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn caches(&self) -> Result<&Caches, Status> {
        if let Some(caches) = self.caches.get() {
            return Ok(caches);
        }
        let caches = [self.hub.kind(LEVELS)?, self.hub.kind(SCHEMAS)?];
        Ok(self.caches.get_or_init(|| caches))
    }

    /// The plan of what the caches show.
    fn current(self: &Arc<Self>) -> Arc<InForce> {
        let in_force = self.in_force.load_full();
        let caches = match self.caches() {
            Ok(caches) => caches,
            Err(error) => {
                tracing::debug!(%error, "flow schemas cannot be read; what was in force stays so");
                return in_force;
            }
        };
        if in_force.seen == Some(newest(caches)) { in_force } else { self.renew(caches) }
    }

    fn renew(self: &Arc<Self>, caches: &Caches) -> Arc<InForce> {
        let mut levels = self.levels();
        // Read before the objects: these may show more, never less.
        let seen = newest(caches);
        let in_force = self.in_force.load_full();
        if in_force.seen == Some(seen) {
            return in_force;
        }
        let plan = Plan::new(objects(&caches[0]), objects::<FlowSchema>(&caches[1]), self.seats);
        let in_force = Arc::new(InForce::new(plan, &self.figures, Some(seen)));
        let seated = levels.arrange(&in_force.plan.shapes, Instant::now());
        self.in_force.store(in_force.clone());
        drop(levels);
        self.call(seated);
        in_force
    }

    /// Tells those who wait that they are seated. One who has gone meanwhile drops his seats, and so gives them back.
    fn call(self: &Arc<Self>, seated: Seated<Waiter>) {
        for (waiter, taken) in seated {
            drop(waiter.seats.send(Seats::new(self.clone(), Some(taken), waiter.figures)));
        }
    }
}

fn newest(caches: &Caches) -> [Revision; 2] {
    caches.each_ref().map(|cache| cache.revision())
}

fn objects<T: DeserializeOwned>(cache: &KindCache) -> Vec<T> {
    cache.list("", |_| true).entries.iter().filter_map(|entry| entry.typed().ok()).collect()
}

impl InForce {
    fn new(plan: Plan, figures: &Figures, seen: Option<[Revision; 2]>) -> InForce {
        figures.show(&plan.shapes);
        let of_schemas = plan.schemas.iter().map(|schema| Arc::new(figures.of_schema(&schema.level, &schema.name)));
        InForce { figures: of_schemas.collect(), plan, seen }
    }
}

/// A flow, as one request sees it.
pub(crate) struct Flow {
    control: Arc<FlowControl>,
    in_force: Arc<InForce>,
    schema: usize,
    hash: u64,
}

impl Flow {
    /// Says in the answer by what the request was judged.
    pub(crate) fn mark(&self, headers: &mut HeaderMap) {
        let uids = &self.in_force.plan.schemas[self.schema].uids;
        for (name, uid) in [SCHEMA_UID, LEVEL_UID].into_iter().zip(uids) {
            if let Some(uid) = uid {
                headers.insert(name, uid.clone());
            }
        }
    }

    /// Waits for so many seats, or fewer if the level has not got them.
    pub(crate) async fn seats(&self, wanted: u32) -> Result<Seats, Status> {
        let (schema, figures) = (&self.in_force.plan.schemas[self.schema], &self.in_force.figures[self.schema]);
        if schema.is_exempt {
            return Ok(Seats::new(self.control.clone(), None, figures.clone()));
        }
        let mut told = None;
        let arrival = self.control.levels().arrive(&schema.level, self.hash, wanted, Instant::now(), || {
            let (seats, receiver) = oneshot::channel();
            told = Some(receiver);
            Waiter { seats, figures: figures.clone() }
        });
        let seated = match (arrival, told) {
            (Arrival::Seated(taken), _) => Ok(Seats::new(self.control.clone(), Some(taken), figures.clone())),
            (Arrival::Waits(place), Some(told)) => self.wait(place, told).await,
            (Arrival::Refused(refusal), _) => Err(refusal),
            (Arrival::Waits(_), None) => Err(Refusal::NoSeat),
        };
        match seated {
            // Whoever has come meanwhile is looked at first. Otherwise short requests would leave their seats before anybody
            // else asked for one, and all would queue for the processors instead, where nobody's turn is fair.
            Ok(seats) => {
                tokio::task::yield_now().await;
                Ok(seats)
            }
            Err(refusal) => {
                self.control.figures.reject(figures, refusal);
                tokio::time::sleep(REFUSING).await;
                Err(Status::too_many_requests("Too many requests, please try again later.", COME_AGAIN))
            }
        }
    }

    async fn wait(&self, place: Place, told: oneshot::Receiver<Seats>) -> Result<Seats, Refusal> {
        let figures = &self.in_force.figures[self.schema];
        let (begun, waiting) = (Instant::now(), Waiting::new(self, place));
        let seats = tokio::time::timeout(PATIENCE, told).await;
        drop(waiting);
        let seats = seats.ok().and_then(Result::ok);
        self.control.figures.wait(figures, seats.is_some(), begun.elapsed());
        seats.ok_or(Refusal::TimeOut)
    }
}

/// A place in a queue, until this is dropped: also when the client has gone.
struct Waiting<'f> {
    flow: &'f Flow,
    place: Place,
}

impl Waiting<'_> {
    fn new(flow: &Flow, place: Place) -> Waiting<'_> {
        flow.in_force.figures[flow.schema].in_queue.inc();
        Waiting { flow, place }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.flow.in_force.figures[self.flow.schema].in_queue.dec();
        let control = &self.flow.control;
        let seated = control.levels().give_up(&self.place, Instant::now());
        control.call(seated);
    }
}

/// The seats of a request, until this is dropped.
pub(crate) struct Seats {
    control: Arc<FlowControl>,
    /// `None` for one that takes none.
    taken: Option<Taken>,
    figures: Arc<SchemaFigures>,
}

impl Seats {
    fn new(control: Arc<FlowControl>, taken: Option<Taken>, figures: Arc<SchemaFigures>) -> Seats {
        figures.begin(taken.as_ref().map_or(0, |taken| taken.width));
        Seats { control, taken, figures }
    }

    /// Keeps them until a long answer is sent, since it is made meanwhile; but not for ever for one who reads slowly.
    pub(crate) fn until_sent(self, response: Response<Body>) -> Response<Body> {
        let (head, body) = response.into_parts();
        let Body::Stream(chunks) = body else { return Response::from_parts(head, body) };
        let (sending, sent) = oneshot::channel::<()>();
        tokio::spawn(async move {
            drop(tokio::time::timeout(READING, sent).await);
            drop(self);
        });
        let chunks = chunks.map(move |chunk| {
            // Dropped with the stream, which ends the wait.
            let _ = &sending;
            chunk
        });
        Response::from_parts(head, Body::stream(chunks))
    }
}

impl Drop for Seats {
    fn drop(&mut self) {
        self.figures.end(self.taken.as_ref().map_or(0, |taken| taken.width));
        if let Some(taken) = self.taken.take() {
            let seated = self.control.levels().leave(&taken, Instant::now());
            self.control.call(seated);
        }
    }
}
