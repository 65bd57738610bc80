//! Sends a worker's log events and panics to rk, which writes them to its own log.

use std::io;
use std::time::Duration;

use tokio::sync::mpsc;
use tracing::Metadata;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::Kind;
use crate::protocol::Report;

/// The time for sending a panic's message before the process exits.
const EXIT_DELAY: Duration = Duration::from_millis(50);

pub(super) fn start(kind: Kind, level: LevelFilter, reports: mpsc::Sender<Report>) {
    let own = ["dataplane", "net", "proxy"].map(|target| (target, level));
    let filter = Targets::new().with_default(level.min(LevelFilter::WARN)).with_targets(own);
    let format = tracing_subscriber::fmt::layer().without_time().with_level(false).with_target(false).with_ansi(false);
    tracing_subscriber::registry().with(filter).with(format.with_writer(Queue(reports))).init();
    std::panic::set_hook(Box::new(move |panic| {
        tracing::error!("internal error: {panic}");
        // The proxy loses one connection. The other kinds would stop serving, so rk must restart them.
        if kind != Kind::Proxy {
            std::thread::sleep(EXIT_DELAY);
            std::process::exit(1);
        }
    }));
}

struct Queue(mpsc::Sender<Report>);

/// Sends each write as one event, unless the queue is full.
struct EventWriter<'a> {
    reports: &'a mpsc::Sender<Report>,
    level: &'static str,
    target: String,
}

impl<'a> MakeWriter<'a> for Queue {
    type Writer = EventWriter<'a>;

    fn make_writer(&'a self) -> EventWriter<'a> {
        EventWriter { reports: &self.0, level: "INFO", target: String::new() }
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> EventWriter<'a> {
        EventWriter { reports: &self.0, level: event.level().as_str(), target: event.target().to_owned() }
    }
}

impl io::Write for EventWriter<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let message = String::from_utf8_lossy(line).into_owned();
        self.reports.try_send(Report::Log { level: self.level.to_owned(), target: self.target.clone(), message }).ok();
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
