//! Reads a pod's state from the runtime, together with its containers' termination messages.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::collections::HashMap;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use jiff::Timestamp;
use runtime::tenant_files::Handle;
use runtime::{ContainerSpec, ContainerStatus, PodId};

use super::container_users::ContainerUsers;
use crate::images::repo_digest;
use crate::plan::view::{ContainerExit, ContainerView, InstanceState, PodView};
use crate::pods::PodContext;
use crate::spec::pod::labels;
use crate::volumes::bound_files::MAX_MESSAGE_BYTES;

/// The maximum size of a termination message that is taken from the log.
const MAX_LOG_MESSAGE_BYTES: u64 = 2048;
const MAX_LOG_LINES: usize = 80;
/// The exit code of a container that could not be run.
const CANNOT_RUN: i32 = 128;

/// Caches termination messages by container ID, so that each is read once.
#[derive(Default)]
pub(super) struct PodObserver {
    read: HashMap<String, Option<String>>,
    /// Instances whose command could not be run. They failed before the runtime recorded anything.
    failed_starts: Vec<ContainerView>,
    /// The image IDs as they are reported to the API, by runtime image ID.
    images: HashMap<String, String>,
    pub(super) users: ContainerUsers,
    /// The runs that the containers have recorded, by container ID.
    pub(super) runs: HashMap<String, u32>,
}

impl PodObserver {
    /// Records an instance that failed to start.
    pub(super) fn record_failed_start(&mut self, spec: &ContainerSpec, image: &str, message: &str) {
        let now = Timestamp::now();
        let exit = ContainerExit {
            code: CANNOT_RUN,
            reason: "StartError".to_owned(),
            message: Some(message.to_owned()),
            started_at: Some(now),
            finished_at: Some(now),
        };
        self.failed_starts.retain(|s| s.name != spec.name || s.attempt + 1 >= spec.attempt);
        let id = format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>());
        self.runs.extend(recorded_run(spec).map(|run| (id.clone(), run)));
        self.failed_starts.push(ContainerView {
            id,
            name: spec.name.clone(),
            attempt: spec.attempt,
            state: InstanceState::Exited(exit),
            image: spec.annotations.get(labels::IMAGE).cloned().unwrap_or_default(),
            image_id: image.to_owned(),
        });
    }

    /// The pod's current state.
    pub(super) fn view(&mut self, context: &PodContext, uid: &str) -> PodView {
        let status = context.runtime.pod_status(&PodId::new(uid)).ok();
        self.users.refresh(status.as_ref().map(|status| status.containers.as_slice()).unwrap_or_default());
        let read = std::cell::RefCell::new(std::mem::take(&mut self.read));
        let mut view = PodView::from_status(status.as_ref(), |container| {
            let id = container.id.to_string();
            read.borrow_mut().entry(id).or_insert_with(|| message(container)).clone()
        });
        self.read = read.into_inner();
        for container in &mut view.containers {
            let id = &container.image_id;
            // An image that did not come from a registry is reported by its ID.
            let look_up = || repo_digest(&context.runtime, id, &container.image).unwrap_or_else(|| id.clone());
            let known = self.images.entry(id.clone()).or_insert_with(look_up);
            container.image_id.clone_from(known);
        }
        self.read.retain(|id, _| view.containers.iter().any(|c| c.id == *id));
        self.failed_starts.retain(|s| view.latest(&s.name).is_none_or(|latest| latest.attempt <= s.attempt + 1));
        view.containers.extend(self.failed_starts.iter().cloned());
        view.containers.sort_by_key(|c| c.attempt);
        let containers = status.iter().flat_map(|status| &status.containers);
        self.runs.extend(containers.filter_map(|c| recorded_run(&c.spec).map(|run| (c.id.to_string(), run))));
        self.runs.retain(|id, _| view.containers.iter().any(|c| c.id == *id));
        view
    }
}

fn recorded_run(spec: &ContainerSpec) -> Option<u32> {
    spec.annotations.get(labels::RUN)?.parse().ok()
}

fn message(container: &ContainerStatus) -> Option<String> {
    let annotations = &container.spec.annotations;
    let from_file = annotations.get(labels::TERMINATION_LOG).and_then(|path| head(Path::new(path)).ok());
    if let Some(text) = from_file.filter(|t| !t.is_empty()) {
        return Some(text);
    }
    let failed = container.exit.as_ref().is_some_and(|e| e.code != 0);
    let from_log = annotations.get(labels::TERMINATION_POLICY).is_some_and(|p| p == "FallbackToLogsOnError");
    let log = container.spec.log_path.as_deref().filter(|_| failed && from_log)?;
    tail(log).ok().filter(|t| !t.is_empty())
}

fn head(path: &Path) -> io::Result<String> {
    let bytes = Handle::of_host_path(path)?.read_prefix(MAX_MESSAGE_BYTES)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// The last lines of a CRI-format log, without its prefixes.
fn tail(path: &Path) -> io::Result<String> {
    let mut file = Handle::of_host_path(path)?.open_file()?;
    let size = file.metadata()?.len();
    // The prefixes are about as long as short lines.
    file.seek(SeekFrom::Start(size.saturating_sub(MAX_LOG_MESSAGE_BYTES * 4)))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(last_lines(&String::from_utf8_lossy(&bytes)))
}

fn last_lines(log: &str) -> String {
    let mut pieces = Vec::new();
    let (mut size, mut lines) = (0, 0);
    for entry in log.lines().rev() {
        let mut fields = entry.splitn(4, ' ').skip(2);
        let (Some(tags), Some(text)) = (fields.next(), fields.next()) else { continue };
        // A partial entry has no newline.
        let end = if tags.starts_with('P') { "" } else { "\n" };
        lines += end.len();
        size += (text.len() + end.len()) as u64;
        if lines > MAX_LOG_LINES || size > MAX_LOG_MESSAGE_BYTES {
            break;
        }
        pieces.extend([end, text]);
    }
    pieces.into_iter().rev().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_prefixes_are_stripped() {
        let log = "2026-01-01T00:00:00Z stdout F one two\n2026-01-01T00:00:01Z stderr F three\n";
        assert_eq!(last_lines(log), "one two\nthree\n");
        assert_eq!(last_lines(""), "");
    }

    #[test]
    fn partial_line_gets_no_newline() {
        assert_eq!(last_lines("t stdout F one\nt stdout P DONE\n"), "one\nDONE");
        assert_eq!(last_lines("t stdout P long \nt stdout F line\n"), "long line\n");
    }

    #[test]
    fn reads_only_the_tail_of_a_long_log() {
        let log: String = (0..200).map(|n| format!("t stdout F line {n:04} {}\n", "x".repeat(40))).collect();
        let text = last_lines(&log);
        assert!(text.len() <= 2048 && text.contains("line 0199") && !text.contains("line 0100"));
    }
}
