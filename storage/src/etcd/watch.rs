//! etcd's Watch service: many watches on one stream.
//!
//! One task reads all watches of a stream. A change wakes it once, however many watches match, and their responses are
//! batched. If the client reads slowly, the watch buffers overflow and each watch continues from the history at the
//! client's pace. Events are lost only if that history is compacted, which is reported to the client. Memory per stream
//! stays bounded.
//!
//! Many watches on one key cause many responses per change, which is expensive for the client. After such a burst the
//! stream pauses briefly, so that the following changes are batched into one response per watch.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use crate::error::WatchError;
use crate::store::Store;
use crate::types::{EventKind, WatchBatch, WatchRequest};
use crate::watch::{Ready, WatchPoll, Watcher};

use super::grpc::{self, Disconnected, Inbound};
use super::http2::Outbound;
use super::limits::Limits;
use super::status::Status;
use super::{Endpoint, range, wire};

/// A response batches revisions until it reaches this size or this number of events.
const RESPONSE_BYTES: usize = 256 << 10;
const RESPONSE_EVENTS: usize = 1024;
/// Responses are batched up to this many bytes.
const BATCH_BYTES: usize = 64 << 10;
/// The number of watches polled before client requests are read again.
const WATCHES_PER_POLL: usize = 1024;
/// The number of ready watches from which the stream pauses, the pause per watch, and the maximum pause.
const PAUSE_THRESHOLD: u32 = 32;
const PAUSE_PER_WATCH: Duration = Duration::from_micros(50);
const MAX_PAUSE: Duration = Duration::from_millis(10);
/// The minimum interval between progress notifications.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(1);
/// The maximum message size for a client that requested fragments. This is etcd's default request limit.
const FRAGMENT: usize = 3 << 19;
/// The watch ID that means all watches of the stream, or none.
const NO_WATCH: i64 = -1;

struct ActiveWatch {
    serial: u64,
    /// Kept in order to reopen the watch.
    request: WatchRequest,
    watcher: Watcher,
    /// A progress notification is owed, even if the watcher is reopened.
    progress_requested: bool,
    /// When the watch last sent a response.
    active: Instant,
    notify: bool,
    fragment: bool,
    puts: bool,
    deletions: bool,
    _counted: OwnedSemaphorePermit,
}

/// The events collected from a watch.
struct CollectedEvents {
    revision: u64,
    events: Vec<wire::Event>,
    then: NextStep,
}

enum NextStep {
    /// Wait until the watch is woken.
    Wait,
    /// More events may be ready now.
    Further,
    Progress(u64),
    End(WatchError),
}

impl ActiveWatch {
    /// Requests a progress notification, which follows all current events.
    fn request_progress(&mut self) {
        self.progress_requested = true;
        self.watcher.progress_handle().request();
    }

    /// Collects the available events, up to the size of one response. `reopen` replaces a watcher that fell behind.
    fn collect(&mut self, reopen: impl Fn(WatchRequest) -> Result<Watcher, WatchError>) -> CollectedEvents {
        self.watcher.mark_dequeued();
        let mut collected = CollectedEvents { revision: 0, events: Vec::new(), then: NextStep::Further };
        let mut size = 0;
        while size < RESPONSE_BYTES && collected.events.len() < RESPONSE_EVENTS {
            match self.watcher.take() {
                WatchPoll::Item(Ok(batch)) if batch.events.is_empty() => {
                    self.progress_requested = false;
                    collected.then = NextStep::Progress(batch.revision);
                    return collected;
                }
                WatchPoll::Item(Ok(batch)) => size += self.add(batch, &mut collected),
                // The missed changes can be replayed from the history.
                WatchPoll::Item(Err(WatchError::TooSlow { resume_from })) => {
                    self.request.from = resume_from;
                    match reopen(self.request.clone()) {
                        Ok(watcher) => self.watcher = watcher,
                        Err(error) => collected.then = NextStep::End(error),
                    }
                    if self.progress_requested {
                        self.watcher.progress_handle().request();
                    }
                    return collected;
                }
                WatchPoll::Item(Err(error)) => {
                    collected.then = NextStep::End(error);
                    return collected;
                }
                WatchPoll::Further => return collected,
                WatchPoll::Nothing => {
                    collected.then = NextStep::Wait;
                    return collected;
                }
            }
        }
        collected
    }

    /// Adds the events of one revision and returns their size.
    fn add(&self, batch: WatchBatch, collected: &mut CollectedEvents) -> usize {
        collected.revision = batch.revision;
        let mut size = 0;
        for event in batch.events {
            if if event.kind == EventKind::Put { self.puts } else { self.deletions } {
                size += event.kv.value.len() + event.prev.as_ref().map_or(0, |prev| prev.value.len());
                collected.events.push(wire::Event {
                    kind: i32::from(event.kind == EventKind::Delete),
                    kv: Some(event.kv.into()),
                    prev_kv: event.prev.map(Into::into),
                });
            }
        }
        size
    }
}

/// A stream-wide progress request that waits for each watch to report its revision.
struct PendingProgress {
    left: HashSet<i64>,
    revision: u64,
    /// Another progress request arrived meanwhile.
    again: bool,
}

struct Stream<'a> {
    endpoint: &'a Endpoint,
    outbound: &'a mut Outbound,
    limits: &'a Limits,
    /// Encoded messages that are not yet sent.
    written: BytesMut,
    watches: HashMap<i64, ActiveWatch>,
    /// The IDs of watches that have events. Some may have been cancelled.
    ready: Arc<Ready>,
    /// When to check the watches that requested periodic progress notifications.
    due: BinaryHeap<Reverse<(Instant, i64, u64)>>,
    next_id: i64,
    /// Distinguishes watches that reuse an ID.
    serial: u64,
    /// No events are collected before this time.
    paused_until: Option<Instant>,
    /// The store is closed.
    stopped: bool,
    gathering: Option<PendingProgress>,
}

impl Endpoint {
    pub(super) async fn watch(
        &self,
        inbound: &mut Inbound,
        outbound: &mut Outbound,
        limits: &Limits,
    ) -> Result<Status, Disconnected> {
        let mut stream = Stream {
            endpoint: self,
            outbound,
            limits,
            written: BytesMut::new(),
            watches: HashMap::new(),
            ready: Arc::default(),
            due: BinaryHeap::new(),
            next_id: 0,
            serial: 0,
            paused_until: None,
            stopped: false,
            gathering: None,
        };
        let mut listening = true;
        let mut end = None;
        while end.is_none() && (listening || !stream.watches.is_empty()) {
            let (ready, due) = (stream.ready.clone(), stream.due.peek().map(|Reverse((due, ..))| *due));
            let rest = stream.paused_until;
            tokio::select! {
                received = inbound.next::<wire::WatchRequest>(), if listening => match received {
                    Ok(Some(request)) => stream.handle_request(request).await?,
                    Ok(None) => listening = false,
                    Err(status) => end = Some(status),
                },
                () = ready.wait(), if rest.is_none() => end = stream.advance().await?,
                () = tokio::time::sleep_until(rest.unwrap_or_else(Instant::now)), if rest.is_some() => {
                    stream.paused_until = None;
                }
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => stream.request_due_progress(),
                gone = stream.outbound.gone(), if !listening => return Err(gone),
            }
            stream.flush().await?;
            if stream.stopped {
                end = Some(Status::stopped());
            }
        }
        Ok(end.unwrap_or_else(Status::ok))
    }
}

/// A watch's id as the token of its watcher.
fn token(watch_id: i64) -> u64 {
    watch_id.cast_unsigned()
}

fn open(store: &Store, request: WatchRequest, ready: &Arc<Ready>, watch_id: i64) -> Result<Watcher, WatchError> {
    store.watch_among(request, ready, token(watch_id))
}

impl Stream<'_> {
    async fn handle_request(&mut self, request: wire::WatchRequest) -> Result<(), Disconnected> {
        match request.ask {
            Some(wire::WatchAsk::Create(create)) => self.create(create).await,
            Some(wire::WatchAsk::Cancel(cancel)) => self.cancel(cancel.watch_id).await,
            Some(wire::WatchAsk::Progress(_)) => self.progress().await,
            None => Ok(()),
        }
    }

    async fn send(&mut self, revision: u64, response: wire::WatchResponse) -> Result<(), Disconnected> {
        let header = Some(self.endpoint.header(revision));
        grpc::write(&mut self.written, &wire::WatchResponse { header, ..response }).map_err(|_| Disconnected)?;
        if self.written.len() >= BATCH_BYTES { self.flush().await } else { Ok(()) }
    }

    /// Sends the buffered responses, subject to flow control.
    async fn flush(&mut self) -> Result<(), Disconnected> {
        if self.written.is_empty() { Ok(()) } else { self.outbound.push(self.written.split().freeze()).await }
    }

    async fn create(&mut self, create: wire::WatchCreateRequest) -> Result<(), Disconnected> {
        let now = self.endpoint.store().revision();
        let end = range::end(create.range_end);
        // The smallest possible key.
        let key = if create.key.is_empty() { vec![0] } else { create.key };
        let counted = self.limits.watch();
        let refusal = if end.as_ref().is_some_and(|end| !end.is_empty() && key.as_slice() >= end.as_ref()) {
            Some("mvcc: watcher range is empty")
        } else if create.watch_id != 0 && self.watches.contains_key(&create.watch_id) {
            Some("mvcc: duplicate watch ID provided on the WatchStream")
        } else {
            None
        };
        let (refusal, counted) = match (refusal, counted) {
            (None, None) => (Some("etcdserver: too many watches on one connection"), None),
            other => other,
        };
        let (None, Some(counted)) = (refusal, counted) else {
            let reason = refusal.unwrap_or_default();
            let cancel_reason = reason.to_owned();
            let refused = wire::WatchResponse {
                watch_id: NO_WATCH,
                created: true,
                canceled: true,
                cancel_reason,
                ..Default::default()
            };
            return self.send(now, refused).await;
        };
        let watch_id = if create.watch_id == 0 { self.free_id() } else { create.watch_id };
        let from = u64::try_from(create.start_revision).unwrap_or(0);
        // Use a fixed start revision, so that no event is missed when the watch is reopened.
        let from = if from == 0 { now + 1 } else { from };
        let request = WatchRequest { key: key.into(), end, from, prev_kv: create.prev_kv };
        self.send(now, wire::WatchResponse { watch_id, created: true, ..Default::default() }).await?;
        let watcher = match open(self.endpoint.store(), request.clone(), &self.ready, watch_id) {
            Ok(watcher) => watcher,
            Err(WatchError::Compacted { oldest, .. }) => return self.compacted(watch_id, oldest).await,
            Err(_) => {
                self.stopped = true;
                return Ok(());
            }
        };
        self.serial += 1;
        let filtered = |filter: wire::WatchFilter| create.filters.contains(&(filter as i32));
        let running = ActiveWatch {
            serial: self.serial,
            request,
            watcher,
            progress_requested: false,
            active: Instant::now(),
            notify: create.progress_notify,
            fragment: create.fragment,
            puts: !filtered(wire::WatchFilter::NoPut),
            deletions: !filtered(wire::WatchFilter::NoDelete),
            _counted: counted,
        };
        self.watches.insert(watch_id, running);
        if create.progress_notify {
            self.schedule_progress(Instant::now() + self.endpoint.inner.config.progress_every, watch_id, self.serial);
        }
        Ok(())
    }

    fn schedule_progress(&mut self, due: Instant, watch: i64, serial: u64) {
        // Otherwise the timers of cancelled watches would stay until they are due.
        if self.due.len() > 2 * self.watches.len() + 64 {
            let watches = &self.watches;
            let alive = |watch: &i64, serial: &u64| watches.get(watch).is_some_and(|running| running.serial == *serial);
            self.due.retain(|Reverse((_, watch, serial))| alive(watch, serial));
        }
        self.due.push(Reverse((due, watch, serial)));
    }

    fn free_id(&mut self) -> i64 {
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    async fn cancel(&mut self, watch_id: i64) -> Result<(), Disconnected> {
        if self.watches.remove(&watch_id).is_none() {
            return Ok(());
        }
        let now = self.endpoint.store().revision();
        self.send(now, wire::WatchResponse { watch_id, canceled: true, ..Default::default() }).await?;
        self.gathered(watch_id, u64::MAX).await
    }

    async fn progress(&mut self) -> Result<(), Disconnected> {
        if let Some(gathering) = &mut self.gathering {
            gathering.again = true;
            return Ok(());
        }
        let revision = self.endpoint.store().revision();
        if self.watches.is_empty() {
            return self.send(revision, wire::WatchResponse { watch_id: NO_WATCH, ..Default::default() }).await;
        }
        self.gather();
        Ok(())
    }

    fn gather(&mut self) {
        self.watches.values_mut().for_each(ActiveWatch::request_progress);
        let left = self.watches.keys().copied().collect();
        self.gathering = Some(PendingProgress { left, revision: u64::MAX, again: false });
    }

    /// Records that a watch has reached `revision`, and notifies the client once all watches have reported.
    async fn gathered(&mut self, watch: i64, revision: u64) -> Result<(), Disconnected> {
        let Some(gathering) = &mut self.gathering else { return Ok(()) };
        if gathering.left.remove(&watch) {
            gathering.revision = gathering.revision.min(revision);
        }
        if !gathering.left.is_empty() {
            return Ok(());
        }
        let PendingProgress { revision, again, .. } = *gathering;
        self.gathering = None;
        // With no watch left, no older event can follow.
        let revision = if revision == u64::MAX { self.endpoint.store().revision() } else { revision };
        self.send(revision, wire::WatchResponse { watch_id: NO_WATCH, ..Default::default() }).await?;
        if again && !self.watches.is_empty() {
            self.gather();
        }
        Ok(())
    }

    /// Requests progress from watches that have been idle for the progress interval.
    fn request_due_progress(&mut self) {
        let (now, every) = (Instant::now(), self.endpoint.inner.config.progress_every.max(MIN_PROGRESS_INTERVAL));
        while self.due.peek().is_some_and(|Reverse((due, ..))| *due <= now) {
            let Some(Reverse((_, watch, serial))) = self.due.pop() else { return };
            let Some(running) = self.watches.get_mut(&watch).filter(|running| running.serial == serial) else {
                continue;
            };
            let silent_until = running.active + every;
            if silent_until <= now {
                running.request_progress();
            }
            self.schedule_progress(if silent_until <= now { now + every } else { silent_until }, watch, serial);
        }
    }

    /// Sends the events of ready watches. Returns a status if the whole stream must end.
    async fn advance(&mut self) -> Result<Option<Status>, Disconnected> {
        let mut collected = 0;
        for _ in 0..WATCHES_PER_POLL {
            let Some(token) = self.ready.pop() else { break };
            collected += 1;
            // Yield, so that replaying a long history does not starve other tasks on this thread.
            tokio::task::consume_budget().await;
            if let Some(status) = self.send_events(token.cast_signed()).await? {
                return Ok(Some(status));
            }
        }
        if collected >= PAUSE_THRESHOLD {
            self.paused_until = Some(Instant::now() + (PAUSE_PER_WATCH * collected).min(MAX_PAUSE));
        }
        Ok(None)
    }

    async fn send_events(&mut self, watch: i64) -> Result<Option<Status>, Disconnected> {
        let Some(running) = self.watches.get_mut(&watch) else { return Ok(None) };
        let (store, ready) = (self.endpoint.store(), &self.ready);
        let CollectedEvents { revision, events, then } = running.collect(|request| open(store, request, ready, watch));
        let (fragment, notify) = (running.fragment, running.notify);
        if notify {
            running.active = Instant::now();
        }
        if matches!(then, NextStep::Further) {
            running.watcher.wake();
        }
        // Do not send an empty response: the client would take it for a progress notification.
        if !events.is_empty() {
            self.events(watch, revision, events, fragment).await?;
        }
        match then {
            NextStep::Wait | NextStep::Further => {}
            NextStep::Progress(revision) => {
                let requested = self.gathering.as_ref().is_some_and(|gathering| gathering.left.contains(&watch));
                if requested {
                    self.gathered(watch, revision).await?;
                } else if notify {
                    self.send(revision, wire::WatchResponse { watch_id: watch, ..Default::default() }).await?;
                }
            }
            NextStep::End(WatchError::Compacted { oldest, .. }) => {
                self.watches.remove(&watch);
                self.compacted(watch, oldest).await?;
            }
            NextStep::End(_) => return Ok(Some(Status::stopped())),
        }
        Ok(None)
    }

    /// Cancels a watch whose history was compacted.
    async fn compacted(&mut self, watch_id: i64, oldest: u64) -> Result<(), Disconnected> {
        let cancelled = wire::WatchResponse {
            watch_id,
            canceled: true,
            compact_revision: oldest.cast_signed(),
            cancel_reason: Status::compacted().message,
            ..Default::default()
        };
        let now = self.endpoint.store().revision();
        self.send(now, cancelled).await?;
        self.gathered(watch_id, u64::MAX).await
    }

    async fn events(
        &mut self,
        watch_id: i64,
        revision: u64,
        events: Vec<wire::Event>,
        split: bool,
    ) -> Result<(), Disconnected> {
        let response = |events, fragment| wire::WatchResponse { watch_id, events, fragment, ..Default::default() };
        if !split {
            return self.send(revision, response(events, false)).await;
        }
        let (mut part, mut size) = (Vec::new(), 0);
        for event in events {
            let length = event.encoded_len() + 8;
            if size + length > FRAGMENT && !part.is_empty() {
                self.send(revision, response(std::mem::take(&mut part), true)).await?;
                size = 0;
            }
            size += length;
            part.push(event);
        }
        self.send(revision, response(part, false)).await
    }
}
