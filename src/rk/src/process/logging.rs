//! Log output: one line per event on standard error, quiet by default.
//!
//! Messages and fields can contain text from agents, data plane processes and tenants. Both formats escape line breaks
//! and escape sequences, so such text cannot forge a line.

use anyhow::Context;
use std::fmt;
use std::io::IsTerminal;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// The crates to which the log level of the target `rk` also applies, unless the filter names them.
const PARTS_OF_RK: [&str; 5] = ["admin", "backup", "host", "membership", "upgrade"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    Text,
    Json,
}

/// `verbose` counts `-v`. `RK_LOG` (levels by target, such as `info,node=debug`) overrides it.
pub(crate) fn start(verbose: u8, format: Format) -> anyhow::Result<()> {
    let filter = match std::env::var("RK_LOG") {
        Ok(filter) => parse(&filter).with_context(|| format!("RK_LOG={filter:?} is not a valid log filter"))?,
        Err(_) => parse(&default_filter(verbose))?,
    };
    let registry = tracing_subscriber::registry().with(without_response_bodies(filter));
    let layer = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    match format {
        Format::Text => {
            registry.with(layer.with_ansi(std::io::stderr().is_terminal()).fmt_fields(EscapedFields)).init()
        }
        Format::Json => registry.with(layer.json()).init(),
    }
    Ok(())
}

/// The default format of a message and its fields, with control characters escaped.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'writer>, fields: R) -> fmt::Result {
        DefaultFields::new().format_fields(Writer::new(&mut Escaping(writer)), fields)
    }
}

struct Escaping<'writer>(Writer<'writer>);

impl fmt::Write for Escaping<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        text.chars().try_for_each(|character| {
            // Some log viewers also break a line at Unicode's line and paragraph separators.
            if character.is_control() || matches!(character, '\u{2028}' | '\u{2029}') {
                write!(self.0, "{}", character.escape_default())
            } else {
                self.0.write_char(character)
            }
        })
    }
}

fn parse(filter: &str) -> anyhow::Result<Targets> {
    let targets: Targets = filter.parse()?;
    let level_of = |name: &str| targets.iter().find(|(target, _)| *target == name).map(|(_, level)| level);
    let Some(level) = level_of("rk") else { return Ok(targets) };
    let inherited = PARTS_OF_RK.into_iter().filter(|name| level_of(name).is_none()).map(|name| (name, level));
    Ok(targets.clone().with_targets(inherited))
}

/// kube logs an undecodable response in full, including any secrets. Suppress that; the caller still gets the error.
fn without_response_bodies(filter: Targets) -> Targets {
    filter.with_target("kube_client::client", tracing::Level::ERROR)
}

fn default_filter(verbose: u8) -> String {
    // openraft logs every unreachable peer and leader change as an error. The datastore reports fatal errors itself.
    let (level, openraft) = match verbose {
        0 => ("info", "off"),
        1 => ("debug", "warn"),
        _ => ("trace", "warn"),
    };
    format!(
        "{level},openraft={openraft},hyper=warn,h2=warn,rustls=warn,kube=warn,tower=warn,libcontainer=warn,libcgroups=warn,hickory_resolver=warn,hickory_proto=warn"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::Level;

    #[test]
    fn filter_sets_levels_by_target() {
        let filter = parse(&default_filter(1)).unwrap();
        assert!(filter.would_enable("node::pods", &Level::DEBUG));
        assert!(!filter.would_enable("openraft::core", &Level::INFO));
        let filter = parse("info,node=debug").unwrap();
        assert!(filter.would_enable("node", &Level::DEBUG) && !filter.would_enable("net", &Level::DEBUG));
        assert!(parse("node=loud").is_err());
    }

    #[test]
    fn the_level_of_rk_applies_to_its_library_crates() {
        let filter = parse("warn,rk=debug,backup=error").unwrap();
        assert!(filter.would_enable("membership::join", &Level::DEBUG));
        assert!(!filter.would_enable("backup::snapshot", &Level::WARN));
        assert!(!filter.would_enable("node", &Level::INFO));
    }

    #[test]
    fn never_logs_undecodable_response_bodies() {
        for filter in [default_filter(0), "trace".to_owned(), "info,kube_client::client=trace".to_owned()] {
            let filter = without_response_bodies(parse(&filter).unwrap());
            assert!(!filter.would_enable("kube_client::client", &Level::WARN));
        }
    }

    #[test]
    fn text_in_messages_and_fields_stays_on_its_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let layer = tracing_subscriber::fmt::layer().with_writer(file.reopen().unwrap());
        let subscriber = tracing_subscriber::registry().with(layer.with_ansi(false).fmt_fields(EscapedFields));
        let text = "é\nforged\r\u{1b}[0m\u{85}\u{2028}";
        let error = std::io::Error::other(text);
        tracing::subscriber::with_default(subscriber, || {
            let _span = tracing::info_span!("span", %text).entered();
            tracing::warn!(shown = %text, text, error = &error as &dyn std::error::Error, "{text}");
        });
        let log = std::fs::read_to_string(file.path()).unwrap();
        let line = log.strip_suffix('\n').unwrap();
        assert!(!line.contains(|c: char| c.is_control() || c == '\u{2028}'), "{line:?}");
        assert_eq!(line.matches(r"é\nforged\r").count(), 5, "{line}");
    }
}
