//! The audit log: one `audit.k8s.io/v1` Event per line. [`request_context`] follows a request and produces its events,
//! and [`policy`] selects the requests to log. Each backend has a [`queue`] and a task that drains it, into a
//! [`file`](mod@file) or to a [`webhook`]. Auditing never delays or fails a request: dropped events are counted, and
//! logged once.

pub(crate) mod body_decoder;
pub(crate) mod event;
pub(crate) mod file;
mod origin;
pub(crate) mod policy;
mod queue;
pub(crate) mod request_context;
mod response_decoder;
mod sink;
pub(crate) mod webhook;

use std::{
    io::{self, Write},
    sync::Arc,
    time::Duration,
};

use jiff::Timestamp;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};
use tokio_util::task::TaskTracker;

use self::{
    event::Event,
    file::{AuditFile, LogFile},
    policy::{AuditAttributes, Level, Policy, RequestAuditConfig},
    response_decoder::ResponseDecoder,
    sink::Sink,
    webhook::AuditWebhook,
};
use crate::support::memory_budget::MemoryBudget;

/// How long events are batched before a write. Events of this period are lost if the process is killed.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// Initial buffer size for an event. Events without objects rarely exceed it, so they need no reallocation.
const TYPICAL_EVENT_BYTES: usize = 1024;
/// How long shutdown waits for the remaining events to be written.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The audit policy and backends.
#[derive(Debug, Clone)]
pub struct AuditSettings {
    /// Selects the requests to log.
    pub policy: Policy,
    /// The log backend, if any.
    pub log: Option<AuditLog>,
    /// The webhook backend, if any.
    pub webhook: Option<AuditWebhook>,
}

/// The destination of the log backend.
#[derive(Debug, Clone)]
pub enum AuditLog {
    /// Standard output.
    Output,
    /// A file with rotation.
    File(AuditFile),
}

impl AuditLog {
    /// The separate log for rejected unauthenticated requests.
    fn for_unauthenticated(&self) -> AuditLog {
        match self {
            AuditLog::Output => AuditLog::Output,
            AuditLog::File(file) => AuditLog::File(file.for_unauthenticated()),
        }
    }
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct LevelLabel {
    level: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct PluginLabel {
    plugin: String,
}

/// The audit log of one server. It writes nothing without settings.
pub(crate) struct Audit {
    policy: Option<Policy>,
    sinks: Vec<Arc<Sink>>,
    /// Sinks for rejected unauthenticated requests. Anyone can cause such events, so they must not displace the others.
    unauthenticated_sinks: Vec<Arc<Sink>>,
    writers: TaskTracker,
    reader: ResponseDecoder,
    events: Counter,
    /// Indexed by [`Level`].
    levels: [Counter; 4],
}

impl Audit {
    /// Starts the writer tasks and registers the metrics. Decoding objects is charged to `memory`.
    pub(crate) fn start(
        settings: Option<AuditSettings>,
        registry: &mut Registry,
        memory: Arc<MemoryBudget>,
    ) -> Arc<Audit> {
        let (events, levels) = (Counter::default(), Family::<LevelLabel, Counter>::default());
        let errors = Family::<PluginLabel, Counter>::default();
        registry.register("apiserver_audit_event", "Number of audit events generated", events.clone());
        registry.register("apiserver_audit_level", "Number of requests by audit policy level", levels.clone());
        registry.register("apiserver_audit_error", "Number of audit events dropped, by backend plugin", errors.clone());
        let sink = |plugin: &'static str| {
            let lost = errors.get_or_create_owned(&PluginLabel { plugin: plugin.to_owned() });
            Arc::new(Sink::new(plugin, lost))
        };
        let writers = TaskTracker::new();
        let (mut policy, mut sinks, mut unauthenticated_sinks) = (None, Vec::new(), Vec::new());
        if let Some(AuditSettings { policy: given, log, webhook }) = settings {
            policy = Some(given);
            let apart = log.as_ref().map(AuditLog::for_unauthenticated);
            for (sinks, log) in [(&mut sinks, log), (&mut unauthenticated_sinks, apart)] {
                if let Some(log) = log {
                    let sink = sink("log");
                    writers.spawn(write_all(sink.clone(), Writer::new(log)));
                    sinks.push(sink);
                }
                if let Some(webhook) = webhook.clone() {
                    let sink = sink("webhook");
                    writers.spawn(webhook::send_all(sink.clone(), webhook));
                    sinks.push(sink);
                }
            }
        }
        let levels = Level::ALL.map(|level| levels.get_or_create_owned(&LevelLabel { level: format!("{level:?}") }));
        Arc::new(Audit {
            policy,
            sinks,
            unauthenticated_sinks,
            writers,
            reader: ResponseDecoder::new(memory),
            events,
            levels,
        })
    }

    /// Evaluates the audit policy for a request.
    fn evaluate(&self, attributes: &AuditAttributes<'_>) -> RequestAuditConfig {
        let Some(policy) = self.policy.as_ref().filter(|_| !self.sinks.is_empty()) else {
            return RequestAuditConfig::DISABLED;
        };
        let config = policy.evaluate(attributes);
        self.levels[config.level as usize].inc();
        config
    }

    /// Writes an event to the given sinks.
    fn write(&self, sinks: &[Arc<Sink>], event: &Event<'_>) {
        self.events.inc();
        let mut line = Vec::with_capacity(TYPICAL_EVENT_BYTES);
        match event.write_line(&mut line) {
            Ok(()) => sinks.iter().for_each(|sink| sink.push(&line)),
            Err(error) => sinks.iter().for_each(|sink| sink.record_dropped(1, &error)),
        }
    }

    /// Stops accepting events and waits until the queued ones are written.
    pub(crate) async fn close(&self) {
        let is_read = self.reader.close(SHUTDOWN_TIMEOUT).await;
        self.sinks.iter().chain(&self.unauthenticated_sinks).for_each(|sink| sink.queue.close());
        self.writers.close();
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, self.writers.wait()).await.is_err() || !is_read {
            tracing::warn!("timed out flushing the remaining audit events at shutdown");
        }
    }
}

enum Writer {
    Output,
    File(Box<LogFile>),
}

impl Writer {
    fn new(log: AuditLog) -> Writer {
        match log {
            AuditLog::Output => Writer::Output,
            AuditLog::File(file) => Writer::File(Box::new(LogFile::new(file))),
        }
    }

    /// On failure, `lines` holds the unwritten rest.
    fn write(&mut self, lines: &mut &[u8]) -> io::Result<()> {
        match self {
            Writer::Output => {
                let mut output = io::stdout().lock();
                output.write_all(lines)?;
                output.flush()
            }
            Writer::File(file) => file.write(lines, Timestamp::now()),
        }
    }
}

/// Writes queued events on a blocking thread until the queue is closed.
async fn write_all(sink: Arc<Sink>, mut writer: Writer) {
    while let Some(lines) = sink.queue.take(BATCH_DELAY).await {
        let sink = sink.clone();
        let written = tokio::task::spawn_blocking(move || {
            let mut rest = lines.as_slice();
            match writer.write(&mut rest) {
                Ok(()) => sink.record_delivered(),
                Err(error) => sink.record_dropped(rest.iter().filter(|byte| **byte == b'\n').count(), &error),
            }
            writer
        });
        match written.await {
            Ok(back) => writer = back,
            Err(error) => return tracing::error!(%error, "the audit log writer failed; no further events are written"),
        }
    }
}
