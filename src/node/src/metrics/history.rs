//! What this node and its pods used in the last week, for `rk top` and the dashboard: a cluster has that without Prometheus.
//!
//! ```text
//! every minute: sampler ─► recorder ── every quarter of an hour ─► files (block by block; in longer steps after a day)
//! a question:   view ◄─ grid ◄─ recorder, files
//! ```
//!
//! Invariants: a write in a quarter of an hour, none flushed; disk and memory have limits that no number of pods exceeds; what is
//! damaged is passed over, and named to whoever asks ([ADR 0050](../../../../docs/internals/adr/0050-usage-history.md)).

mod block;
mod cards;
mod figures;
mod files;
mod grid;
mod recorder;
mod sampler;
mod view;

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use client::persist::persist;
use jiff::Timestamp;
use runtime::apart;
use tokio::time::MissedTickBehavior;

use self::block::Block;
use self::files::Files;
use self::recorder::{Moment, Recorder, STEP};
use self::sampler::Sampler;
pub use self::view::{Figures, HistoryWish, NodeHistory, PodHistory};
use crate::context::{Context, deref_to_base};
use crate::http::host::Host;

/// The handles that the usage history needs.
pub(crate) struct HistoryContext {
    pub(crate) base: Arc<Context>,
    pub(crate) history: History,
}

deref_to_base!(HistoryContext);

/// What is known, and where it is written.
#[derive(Debug)]
pub(crate) struct History {
    born: Instant,
    recorder: Mutex<Recorder>,
    /// One reads or writes at a time, so that many questions take no more memory than one.
    files: tokio::sync::Mutex<Files>,
}

impl History {
    pub(crate) fn new(folder: PathBuf) -> History {
        let files = tokio::sync::Mutex::new(Files::new(folder));
        History { born: Instant::now(), recorder: Mutex::default(), files }
    }

    fn now(&self) -> Moment {
        let wall = u64::try_from(Timestamp::now().as_second()).unwrap_or_default();
        Moment { wall, up: self.born.elapsed().as_secs() }
    }

    fn recorder(&self) -> MutexGuard<'_, Recorder> {
        self.recorder.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn look(&self, wish: &HistoryWish) -> io::Result<NodeHistory> {
        let files = self.files.lock().await;
        let (now, current) = {
            let recorder = self.recorder();
            (recorder.date(self.now()), recorder.current())
        };
        apart::run(|| wish.look(now, current, &files))
    }

    async fn write(&self, block: Block) {
        let files = self.files.lock().await;
        if let Err(error) = apart::run(|| files.append(&block)) {
            tracing::warn!(%error, "a quarter of an hour is missing in the node's history");
        }
    }
}

/// Records until the node stops, and writes what there is then.
pub(crate) fn start(context: &Arc<HistoryContext>, node: Arc<dyn Host>) {
    if context.config.history {
        let own = context.clone();
        context.tasks.spawn(async move { persist("history", || record(&own, &*node)).await });
    }
}

async fn record(context: &HistoryContext, node: &dyn Host) {
    let (history, stop) = (&context.history, &context.stop);
    let mut ticks = tokio::time::interval(Duration::from_secs(STEP));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut sampler = Sampler::default();
    let files = history.files.lock().await;
    let end = apart::run(|| files.end());
    drop(files);
    *history.recorder() = Recorder::new(end, history.now());
    // The first look, at once, is what the next one is compared with.
    ticks.tick().await;
    stop.run_until_cancelled(sampler.look(node)).await;
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let Some(rows) = stop.run_until_cancelled(sampler.look(node)).await else { break };
        let whole = history.recorder().add(history.now(), rows);
        if let Some(block) = whole {
            history.write(block).await;
        }
    }
    let rest = history.recorder().close();
    if let Some(block) = rest {
        history.write(block).await;
    }
}
