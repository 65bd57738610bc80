//! The resource usage history of this node and its pods over the last week. It lets `rk top` and the dashboard work
//! without Prometheus.
//!
//! ```text
//! every minute: sampler ─► recorder ── every 15 minutes ─► files (downsampled after a day)
//! a query:      query ◄─ downsample ◄─ recorder, files
//! ```
//!
//! Invariants: there is one write per 15 minutes, without fsync. Disk and memory use are bounded for any number of
//! pods. Corrupt data is skipped and reported in the query result
//! (docs/internals/design/node-agent.md#usage-history).

mod block;
mod disk_and_nic_io;
mod downsample;
mod files;
mod query;
mod recorder;
mod sampler;
mod series;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::restart_on_panic::run_with_restart;
use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use runtime::block_in_place;
use tokio::time::MissedTickBehavior;

use self::block::HistoryBlock;
use self::files::HistoryFiles;
pub use self::query::{HistoryQuery, NodeHistory, PodHistory, UsageSeries};
use self::recorder::{ClockReading, Recorder, STEP_SECS};
use self::sampler::Sampler;
use crate::context::{Context, deref_to_base};
use crate::http::backend::Host;

pub const USAGE_SAMPLE_INTERVAL: Duration = Duration::from_secs(STEP_SECS);

/// The handles that the usage history needs.
pub(crate) struct HistoryContext {
    pub(crate) base: Arc<Context>,
    pub(crate) history: UsageHistory,
}

deref_to_base!(HistoryContext);

/// The recent samples in memory and the history files.
#[derive(Debug)]
pub(crate) struct UsageHistory {
    started_at: Instant,
    recorder: Mutex<Recorder>,
    /// One reader or writer at a time, so that concurrent queries use no more memory than one.
    files: tokio::sync::Mutex<HistoryFiles>,
}

impl UsageHistory {
    pub(crate) fn new(dir: PathBuf) -> UsageHistory {
        let files = tokio::sync::Mutex::new(HistoryFiles::new(dir));
        UsageHistory { started_at: Instant::now(), recorder: Mutex::default(), files }
    }

    fn now(&self) -> ClockReading {
        let wall = u64::try_from(Timestamp::now().as_second()).unwrap_or_default();
        ClockReading { wall, monotonic: self.started_at.elapsed().as_secs() }
    }

    fn recorder(&self) -> MutexGuard<'_, Recorder> {
        self.recorder.lock()
    }

    pub(crate) async fn query(&self, query: &HistoryQuery) -> io::Result<NodeHistory> {
        let files = self.files.lock().await;
        let (now, current) = {
            let recorder = self.recorder();
            (recorder.date(self.now()), recorder.current())
        };
        block_in_place::run(|| query.execute(now, current, &files))
    }

    async fn write(&self, block: HistoryBlock) {
        let files = self.files.lock().await;
        if let Err(error) = block_in_place::run(|| files.append(&block)) {
            tracing::warn!(%error, "cannot write the node's usage history; 15 minutes of samples are lost");
        }
    }
}

/// Records samples until the node stops, then writes the last block.
pub(crate) fn start(context: &Arc<HistoryContext>, node: Arc<dyn Host>, interval: Duration) {
    if context.config.history {
        let own = context.clone();
        context.tasks.spawn(async move { run_with_restart("history", || record(&own, &*node, interval)).await });
    }
}

async fn record(context: &HistoryContext, node: &dyn Host, interval: Duration) {
    let (history, stop) = (&context.history, &context.stop);
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut sampler = Sampler::default();
    let files = history.files.lock().await;
    let end = block_in_place::run(|| files.end());
    drop(files);
    *history.recorder() = Recorder::new(end, history.now());
    // The first sample is taken at once, as the baseline for the next.
    ticks.tick().await;
    stop.run_until_cancelled(sampler.sample(node)).await;
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let Some(rows) = stop.run_until_cancelled(sampler.sample(node)).await else { break };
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
