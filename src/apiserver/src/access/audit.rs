//! The audit log: who asked what of the API, and what came of it, one `audit.k8s.io/v1` Event a line. [`trail`] follows a request and
//! makes its lines, [`policy`] says of which requests; lines wait in a [`queue`] for each place they go to, and one task writes them
//! to their [`file`](mod@file), another sends them to a [`webhook`].
//! The log never holds a request up and never fails one: what cannot be written is counted, and said once.

pub(crate) mod content;
pub(crate) mod event;
pub(crate) mod file;
mod origin;
pub(crate) mod policy;
mod queue;
mod reader;
mod sink;
pub(crate) mod trail;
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
    policy::{Asked, Level, Policy, Verdict},
    reader::Reader,
    sink::Sink,
    webhook::AuditWebhook,
};
use crate::plain::memory::Memory;

/// How long lines wait for others to be written with them. So many are lost when this process is killed.
const GATHER: Duration = Duration::from_millis(50);
/// Lines without objects are seldom longer, so that they need not be moved while they are written.
const USUAL: usize = 1024;
/// For the last lines to get to where they go.
const FAREWELL: Duration = Duration::from_secs(2);

/// What is written, and where to.
#[derive(Debug, Clone)]
pub struct AuditSettings {
    /// Which requests are written.
    pub policy: Policy,
    /// The log, if there is one.
    pub log: Option<AuditLog>,
    /// A service that gets them too.
    pub webhook: Option<AuditWebhook>,
}

/// Where the lines go.
#[derive(Debug, Clone)]
pub enum AuditLog {
    /// Standard output.
    Output,
    /// A file, and full ones beside it.
    File(AuditFile),
}

impl AuditLog {
    /// Where the lines of strangers go who were refused.
    fn of_strangers(&self) -> AuditLog {
        match self {
            AuditLog::Output => AuditLog::Output,
            AuditLog::File(file) => AuditLog::File(file.of_strangers()),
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

/// The log of one server; without settings it writes nothing.
pub(crate) struct Audit {
    policy: Option<Policy>,
    sinks: Vec<Arc<Sink>>,
    /// For what strangers were refused, of which there may be any number: it takes no room from the rest.
    strangers: Vec<Arc<Sink>>,
    writers: TaskTracker,
    reader: Reader,
    events: Counter,
    /// By [`Level`].
    levels: [Counter; 4],
}

impl Audit {
    /// Begins to write, and shows its figures among others. Objects are read in this memory.
    pub(crate) fn start(settings: Option<AuditSettings>, registry: &mut Registry, memory: Arc<Memory>) -> Arc<Audit> {
        let (events, levels) = (Counter::default(), Family::<LevelLabel, Counter>::default());
        let errors = Family::<PluginLabel, Counter>::default();
        registry.register("apiserver_audit_event", "Audit events that were made", events.clone());
        registry.register("apiserver_audit_level", "Requests by how much the policy wants of them", levels.clone());
        registry.register("apiserver_audit_error", "Audit events that were lost, by what lost them", errors.clone());
        let sink = |plugin: &'static str| {
            let lost = errors.get_or_create_owned(&PluginLabel { plugin: plugin.to_owned() });
            Arc::new(Sink::new(plugin, lost))
        };
        let writers = TaskTracker::new();
        let (mut policy, mut sinks, mut strangers) = (None, Vec::new(), Vec::new());
        if let Some(AuditSettings { policy: given, log, webhook }) = settings {
            policy = Some(given);
            let apart = log.as_ref().map(AuditLog::of_strangers);
            for (sinks, log) in [(&mut sinks, log), (&mut strangers, apart)] {
                if let Some(log) = log {
                    let sink = sink("log");
                    writers.spawn(write_all(sink.clone(), Writer::of(log)));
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
        Arc::new(Audit { policy, sinks, strangers, writers, reader: Reader::new(memory), events, levels })
    }

    /// What is to be written of a request.
    fn judge(&self, asked: &Asked<'_>) -> Verdict {
        let Some(policy) = self.policy.as_ref().filter(|_| !self.sinks.is_empty()) else { return Verdict::NOTHING };
        let verdict = policy.judge(asked);
        self.levels[verdict.level as usize].inc();
        verdict
    }

    /// Writes a line to some of its sinks.
    fn write(&self, sinks: &[Arc<Sink>], event: &Event<'_>) {
        self.events.inc();
        let mut line = Vec::with_capacity(USUAL);
        match serde_json::to_writer(&mut line, event) {
            Ok(()) => {
                line.push(b'\n');
                sinks.iter().for_each(|sink| sink.push(&line));
            }
            Err(error) => sinks.iter().for_each(|sink| sink.lose(1, &error)),
        }
    }

    /// Waits until all is written that has come, and takes no more.
    pub(crate) async fn close(&self) {
        let is_read = self.reader.close(FAREWELL).await;
        self.sinks.iter().chain(&self.strangers).for_each(|sink| sink.queue.end());
        self.writers.close();
        if tokio::time::timeout(FAREWELL, self.writers.wait()).await.is_err() || !is_read {
            tracing::warn!("the last audit events were not written in time");
        }
    }
}

enum Writer {
    Output,
    File(Box<LogFile>),
}

impl Writer {
    fn of(log: AuditLog) -> Writer {
        match log {
            AuditLog::Output => Writer::Output,
            AuditLog::File(file) => Writer::File(Box::new(LogFile::new(file))),
        }
    }

    /// When it fails, `lines` is what was not written.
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

/// Writes what comes until the end; on a thread that may wait for the disk.
async fn write_all(sink: Arc<Sink>, mut writer: Writer) {
    while let Some(lines) = sink.queue.take(GATHER).await {
        let sink = sink.clone();
        let written = tokio::task::spawn_blocking(move || {
            let mut rest = lines.as_slice();
            match writer.write(&mut rest) {
                Ok(()) => sink.goes_on(),
                Err(error) => sink.lose(rest.iter().filter(|byte| **byte == b'\n').count(), &error),
            }
            writer
        });
        match written.await {
            Ok(back) => writer = back,
            Err(error) => return tracing::error!(%error, "the writer of the audit log ended"),
        }
    }
}
