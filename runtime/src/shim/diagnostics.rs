//! Captures why creating a container failed. libcontainer returns only the outermost error from the new container and
//! logs the rest, so the forked child collects error events in a file and reports the first, which is the innermost
//! cause.

use std::fmt::{Debug, Write as _};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// The name of the file in the container's directory.
pub(super) const FILE: &str = "create.log";
/// The prefix of an error event whose message is complete.
pub(super) const OWN_MESSAGE: &str = "rk: ";

pub(super) struct Diagnostics {
    path: PathBuf,
}

impl Diagnostics {
    /// Collects the error events of this process and of those it forks.
    pub(super) fn start(path: PathBuf) -> io::Result<Self> {
        let file = fs::OpenOptions::new().create(true).append(true).open(&path)?;
        tracing::subscriber::set_global_default(Collector { file }).map_err(io::Error::other)?;
        Ok(Self { path })
    }

    /// The message for the container's status. `error` is what libcontainer returned.
    pub(super) fn explain(&self, error: &str) -> String {
        explain(error, &fs::read_to_string(&self.path).unwrap_or_default())
    }

    pub(super) fn discard(self) {
        remove(&self.path);
    }
}

fn explain(error: &str, log: &str) -> String {
    if let Some(own) = log.lines().find_map(|line| line.strip_prefix(OWN_MESSAGE)) {
        return own.to_owned();
    }
    // For a mount, libcontainer logs the whole request but not the kernel's error.
    let failed_mount = log.lines().find_map(|line| {
        let (_, rest) = line.split_once("failed to mount Mount { destination: \"")?;
        Some((rest.split_once('"')?.0, rest.rsplit_once("}: ")?.1))
    });
    match (failed_mount, log.lines().next()) {
        (Some((path, "syscall" | "io error" | "nix error")), _) => {
            format!("cannot mount {path}: the kernel refused the mount")
        }
        (Some((path, cause)), _) if cause.starts_with("create next directory") => {
            format!("cannot mount {path}: the path does not exist and cannot be created; its parent may be read-only")
        }
        (Some((path, cause)), _) => format!("cannot mount {path}: {cause}"),
        (None, Some(cause)) => format!("{error}: {cause}"),
        (None, None) => error.to_owned(),
    }
}

fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path) {
        eprintln!("{}: {error}", path.display());
    }
}

struct Collector {
    file: File,
}

/// An event as `message (field: value, …)`.
#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        // Writing to a string cannot fail.
        if field.name() == "message" {
            write!(self.message, "{value:?}").unwrap_or_default();
        } else {
            let separator = if self.fields.is_empty() { "" } else { ", " };
            write!(self.fields, "{separator}{}: {value:?}", field.name()).unwrap_or_default();
        }
    }
}

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::ERROR
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut line = Line::default();
        event.record(&mut line);
        let text = if line.fields.is_empty() { line.message } else { format!("{} ({})", line.message, line.fields) };
        // There is nowhere to report a failure.
        (&self.file).write_all(format!("{}\n", text.replace('\n', " ")).as_bytes()).unwrap_or_default();
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_mount_is_named_by_its_path() {
        let log = "failed to mount Mount { destination: \"/sys/x\", typ: Some(\"bind\") }: syscall\nfailed to prepare rootfs\n";
        assert_eq!(explain("outer", log), "cannot mount /sys/x: the kernel refused the mount");
        assert_eq!(explain("outer", "inner\nmiddle\n"), "outer: inner");
        assert_eq!(explain("outer", "rk: own\n"), "own");
    }
}
