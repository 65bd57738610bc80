//! Brings the pods of a volume to rest for a backup: runs the hooks in their annotations, and freezes their cgroups.
//!
//! A post-hook is recorded on disk before its pre-hook starts, so that it also runs after rk is killed.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use client::format_error;
use k8s_openapi::api::core::v1::Pod;
use objects::local_volumes::non_empty_value;
use objects::shared_volumes::Access;
use runtime::{ContainerId, ContainerState};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use transfer::{Request, Workload, freezer};

use super::maintenance::{self, VolumeUser};
use super::transfers::Cleanup;
use crate::pods::probes::action;
use crate::volumes::VolumeContext;

const PRE_HOOK: &str = "backup.rk.io/pre-hook";
const POST_HOOK: &str = "backup.rk.io/post-hook";
const HOOK_CONTAINER: &str = "backup.rk.io/hook-container";
const HOOK_TIMEOUT: &str = "backup.rk.io/hook-timeout";
/// 0 turns the freeze off.
const FREEZE_TIMEOUT: &str = "backup.rk.io/freeze-timeout";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_TIMEOUT: Duration = Duration::from_secs(600);
/// How much of a failed hook's output is reported.
const MAX_OUTPUT_CHARS: usize = 500;

/// A command in a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hook {
    /// The annotation and the pod, for messages.
    description: String,
    container: ContainerId,
    command: Vec<String>,
    timeout: Duration,
}

impl Hook {
    pub(super) async fn run(&self, context: &VolumeContext) -> io::Result<()> {
        let outcome = Box::pin(action::exec(&context.runtime, &self.container, &self.command, self.timeout)).await;
        if outcome.success {
            return Ok(());
        }
        // The message of a timeout quotes the command, which may contain a password.
        if outcome.output.starts_with("command timed out") {
            return Err(io::Error::other(format!("{} timed out after {}s", self.description, self.timeout.as_secs())));
        }
        // The support bundle redacts the output up to the next double quote or the end of the line.
        let output = outcome.output.trim().replace('"', "'").replace(char::is_control, " ");
        let output: String = output.chars().take(MAX_OUTPUT_CHARS).collect();
        Err(io::Error::other(format!("{} failed: {output}", self.description)))
    }
}

fn describe(pod: &Pod, annotation: &str) -> String {
    let (namespace, name) = (pod.metadata.namespace.as_deref(), pod.metadata.name.as_deref());
    format!("{annotation} of pod {}/{}", namespace.unwrap_or_default(), name.unwrap_or_default())
}

fn invalid(pod: &Pod, annotation: &str, why: &str) -> io::Error {
    io::Error::other(format!("{} {why}", describe(pod, annotation)))
}

fn timeout(pod: &Pod, annotation: &str) -> io::Result<Duration> {
    let Some(text) = non_empty_value(&pod.metadata, annotation) else { return Ok(DEFAULT_TIMEOUT) };
    let parsed = objects::duration::parse(text).ok().and_then(|parsed| Duration::try_from(parsed).ok());
    parsed.filter(|parsed| *parsed <= MAX_TIMEOUT).ok_or_else(|| invalid(pod, annotation, "must be between 0s and 10m"))
}

/// A JSON array is a program with its arguments. Anything else is a shell command, such as `[ -e /data ] && sync`.
fn command(text: &str) -> Vec<String> {
    serde_json::from_str(text).unwrap_or_else(|_| ["/bin/sh", "-c", text].map(str::to_owned).to_vec())
}

/// A pod's hook. There is none while its container is not running, because then there is nothing to prepare.
fn hook(user: &VolumeUser, annotation: &str) -> io::Result<Option<Hook>> {
    let (Some(pod), Some(sandbox)) = (&user.pod, &user.sandbox) else { return Ok(None) };
    let Some(text) = non_empty_value(&pod.metadata, annotation) else { return Ok(None) };
    let first = pod.spec.as_ref().and_then(|spec| spec.containers.first()).map(|container| container.name.as_str());
    let name = non_empty_value(&pod.metadata, HOOK_CONTAINER).or(first).unwrap_or_default();
    if crate::spec::find(pod, name).is_none() {
        return Err(invalid(pod, HOOK_CONTAINER, "is not a container of that pod"));
    }
    let timeout = timeout(pod, HOOK_TIMEOUT)?;
    let running = sandbox.containers.iter().find(|one| one.spec.name == name && one.state == ContainerState::Running);
    Ok(running.map(|running| Hook {
        description: describe(pod, annotation),
        container: running.id.clone(),
        command: command(text),
        timeout,
    }))
}

/// The pods of one volume. Its methods block.
pub(super) struct VolumePods<'a> {
    pub(super) context: &'a VolumeContext,
    pub(super) request: &'a Request,
    /// The post-hooks that are due, each with its record.
    pub(super) post_hooks: Vec<(Hook, PathBuf)>,
}

impl VolumePods<'_> {
    fn running(&self) -> Vec<VolumeUser> {
        let mut users = maintenance::users(self.context, self.request.claim.as_ref());
        users.retain(|user| user.sandbox.is_some());
        users
    }
}

impl Workload for VolumePods<'_> {
    fn is_running(&self) -> bool {
        let volume = self.context.local.volumes.get("", &self.request.volume);
        let has_remote_writers = volume.is_some_and(|volume| Access::ReadWrite.nodes(&volume).next().is_some());

        has_remote_writers || !self.running().is_empty()
    }

    fn run_pre_hooks(&mut self) -> io::Result<()> {
        let deadline = Instant::now() + MAX_TIMEOUT;
        for user in self.running() {
            let (pre, post) = (hook(&user, PRE_HOOK)?, hook(&user, POST_HOOK)?);
            if let Some(post) = post {
                let record = self.context.transfers.record(&Cleanup::PostHook(post.clone()))?;
                self.post_hooks.push((post, record));
            }
            if let Some(mut pre) = pre {
                // All pre-hooks share one limit, so that a tenant cannot hold up the backup with many pods.
                pre.timeout = pre.timeout.min(deadline.saturating_duration_since(Instant::now()));
                Handle::current().block_on(pre.run(self.context))?;
            }
        }
        Ok(())
    }

    fn run_post_hooks(&mut self) -> io::Result<()> {
        let mut result = Ok(());
        let hooks = std::mem::take(&mut self.post_hooks);
        let running = futures::future::join_all(hooks.iter().map(|(hook, _)| hook.run(self.context)));
        for (ran, (_, record)) in Handle::current().block_on(running).into_iter().zip(&hooks) {
            // If rk is stopping, the hook may not have run. The next start repeats it.
            if ran.is_ok() || !self.context.stop.is_cancelled() {
                result = result.and(durable::remove_file(record));
            }
            result = result.and(ran);
        }
        result
    }

    fn while_frozen(&mut self, work: &mut dyn FnMut(Option<Instant>) -> io::Result<()>) -> io::Result<u32> {
        // Pods that start now wait for this lock.
        let locked = Handle::current().block_on(self.context.local.lock(&self.request.path));
        let _lock = locked.map_err(|error| io::Error::other(format_error(&error)))?;
        let users = self.running();
        let (mut uids, mut cgroups, mut limit) = (Vec::new(), Vec::new(), MAX_TIMEOUT);
        for user in &users {
            let allowed = user.pod.as_deref().map_or(Ok(DEFAULT_TIMEOUT), |pod| timeout(pod, FREEZE_TIMEOUT))?;
            if let Some(sandbox) = user.sandbox.as_ref().filter(|_| !allowed.is_zero()) {
                uids.push(user.uid.clone());
                cgroups.push(sandbox.cgroup_path.clone());
                limit = limit.min(allowed);
            }
        }
        if cgroups.is_empty() {
            work(None)?;
        } else {
            let frozen = || freezer::while_frozen(&cgroups, limit, &mut |deadline| work(Some(deadline)));
            self.context.transfers.freezes.during(&uids, frozen).map_err(|error| explain_timeout(error, limit))?;
        }
        if self.running().iter().any(|now| users.iter().all(|before| before.uid != now.uid)) {
            return Err(io::Error::other("a pod started with the volume while its files were copied: try again"));
        }
        Ok(u32::try_from(uids.len()).unwrap_or(u32::MAX))
    }
}

fn explain_timeout(error: io::Error, limit: Duration) -> io::Error {
    if error.kind() != io::ErrorKind::TimedOut {
        return error;
    }
    io::Error::other(format!(
        "the changed files could not be copied within the freeze timeout of {limit:?}, and the pods run again: raise \
         the pod annotation {FREEZE_TIMEOUT}, or keep the volume on XFS or Btrfs"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn hook_is_an_argument_list_or_a_shell_command() {
        assert_eq!(command(r#"["psql", "-c", "CHECKPOINT"]"#), ["psql", "-c", "CHECKPOINT"]);
        assert_eq!(command("[ -e /data ] && sync"), ["/bin/sh", "-c", "[ -e /data ] && sync"]);
    }

    #[test]
    fn timeouts_have_a_default_and_a_limit() {
        let parse = |text: &str| {
            let pod = json!({"metadata": {"namespace": "a", "name": "db", "annotations": {HOOK_TIMEOUT: text}}});
            timeout(&serde_json::from_value(pod).unwrap(), HOOK_TIMEOUT).map_err(|error| error.to_string())
        };
        assert_eq!((parse(""), parse("0"), parse("10m")), (Ok(DEFAULT_TIMEOUT), Ok(Duration::ZERO), Ok(MAX_TIMEOUT)));
        for text in ["11m", "-1s", "soon"] {
            assert_eq!(parse(text).unwrap_err(), "backup.rk.io/hook-timeout of pod a/db must be between 0s and 10m");
        }
    }
}
