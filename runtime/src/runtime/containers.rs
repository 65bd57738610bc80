//! Containers: create, start, stop, remove, exec, attach.

use super::{Result, Runtime, cleanup, io_error};
use crate::block_in_place;
use crate::error::RuntimeError;
use crate::images::LayerName;
use crate::lifecycle::Transition;
use crate::pod::{Entry, Pod};
use crate::private_files;
use crate::protocol::{Call, Reply, StateRecord};
use crate::records::{self, ContainerRecord};
use crate::selinux::{self, Labels, Options};
use crate::session::{Session, StreamSelection};
use crate::shim_client;
use crate::spec::{AttachSpec, ContainerId, ContainerSpec, ExecSpec, PodId, Resources};
use crate::status::{ContainerState, ContainerStatus, PodPhase};
use crate::writable_layer::{self, LayerEdits};
use jiff::Timestamp;
use rand::RngCore;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

/// A killed process that takes longer to exit is stuck in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

fn random_id() -> ContainerId {
    let mut bytes = [0u8; 32];
    rand::rng().fill_bytes(&mut bytes);
    ContainerId::new(bytes.iter().fold(String::with_capacity(64), |mut id, byte| {
        // Writing to a string cannot fail.
        write!(id, "{byte:02x}").unwrap_or_default();
        id
    }))
}

async fn call(pod: &Pod, call: Call) -> Result<Reply> {
    match (&pod.link, pod.phase()) {
        (Some(link), PodPhase::Ready) => link.call(call).await,
        (_, PodPhase::Gone { reason }) => Err(RuntimeError::ShimGone { pod: pod.record.spec.id.clone(), reason }),
        _ => Err(RuntimeError::ShimGone { pod: pod.record.spec.id.clone(), reason: "the pod is stopped".into() }),
    }
}

impl Runtime {
    /// Creates the container. Its process then waits to be started.
    pub async fn create_container(&self, pod: &PodId, spec: ContainerSpec) -> Result<ContainerId> {
        self.create_container_with(pod, spec, &LayerEdits::default()).await
    }

    /// Like [`create_container`](Self::create_container), with changes to the root file system. They also apply if the
    /// root file system is read-only, and if the pod's shim is from an older release.
    pub async fn create_container_with(
        &self,
        pod: &PodId,
        spec: ContainerSpec,
        edits: &LayerEdits,
    ) -> Result<ContainerId> {
        let labels = self.selinux_labels(pod, Options::default(), spec.privileged)?;
        self.create_labeled_container(pod, spec, edits, labels).await
    }

    /// The SELinux labels for a new container of the pod. `None` if the pod was started without labels.
    #[doc(hidden)]
    pub fn selinux_labels(&self, pod: &PodId, options: Options<'_>, is_privileged: bool) -> Result<Option<Labels>> {
        let pod = self.inner.pod(pod)?;
        let Some((policy, label)) = selinux::policy().zip(pod.record.selinux.as_ref()) else { return Ok(None) };
        policy.checked_labels(&label.level, options, is_privileged).map(Some).map_err(RuntimeError::Refused)
    }

    /// Like [`create_container_with`](Self::create_container_with). The caller has relabeled the sources of the mounts.
    #[doc(hidden)]
    pub async fn create_labeled_container(
        &self,
        pod: &PodId,
        spec: ContainerSpec,
        edits: &LayerEdits,
        selinux: Option<Labels>,
    ) -> Result<ContainerId> {
        let pod = self.inner.pod(pod)?;
        let apparmor = block_in_place::run(|| self.inner.profiles.profile_for(&spec))?;
        let images = &self.inner.images;
        let (mut image, layers) = block_in_place::run(|| images.for_container(&spec.image))?;
        let lease = images.lease(&layers);

        // The pod's shim may be from an earlier release. With a `HOME` that has no value, it would load the image's NSS
        // libraries while it has all capabilities.
        image.config.env.retain(|variable| variable != "HOME");

        let id = random_id();
        let record = ContainerRecord {
            id: id.clone(),
            pod_id: pod.record.spec.id.clone(),
            image_id: image.id,
            image: image.config,
            layers: layers.iter().map(LayerName::to_string).collect(),
            snapshots: images.snapshots_dir(),
            writable: self.inner.containers_dir().join(id.as_str()),
            cgroup_path: format!("{}/{id}", pod.record.cgroup_path),
            created_at: Timestamp::now(),
            apparmor,
            selinux,
            spec,
        };
        let dir = pod.dir.container(&id);
        block_in_place::run(|| -> Result<()> {
            for directory in [dir.path(), &record.writable] {
                private_files::create_dir(directory).map_err(io_error(directory))?;
            }
            records::write(&dir.record(), &record).map_err(io_error(&dir.record()))
        })?;
        let prepared = match *edits == LayerEdits::default() {
            true => Ok(()),
            false => block_in_place::run(|| writable_layer::prepare(&record, edits, pod.record.first_id)),
        };
        let state = StateRecord { state: ContainerState::Created, pid: 0, started_at: None, exit: None };
        // Register the container before the shim sends notices about it.
        pod.insert(Entry::new(record, state, lease));
        let created = match prepared {
            Ok(()) => call(&pod, Call::Create(id.clone())).await,
            Err(error) => Err(RuntimeError::CannotRun(format!("cannot add device files to the container: {error}"))),
        };
        if let Err(error) = created {
            self.discard(&pod, &id).await;
            return Err(error);
        }
        self.inner.publish_change(&pod, id.clone(), Transition::Created);
        Ok(id)
    }

    pub async fn start_container(&self, id: &ContainerId) -> Result<()> {
        call(&*self.inner.owner(id)?, Call::Start(id.clone())).await.map(drop)
    }

    /// Sends `signal` (by default the image's stop signal, or SIGTERM), waits up to `grace`, then sends SIGKILL.
    /// Returns once the container has exited.
    pub async fn stop_container(&self, id: &ContainerId, signal: Option<i32>, grace: Duration) -> Result<()> {
        let pod = self.inner.owner(id)?;
        let record = pod.container_record(id);
        let status = self.container_status(id)?;
        if status.state == ContainerState::Running && !grace.is_zero() {
            let own = record.as_ref().and_then(|r| r.image.stop_signal.as_deref()).and_then(crate::signals::number);
            match self.kill(id, signal.or(own).unwrap_or(libc::SIGTERM)).await {
                Ok(()) | Err(RuntimeError::NotRunning(_)) => {}
                Err(error) => return Err(error),
            }
            if tokio::time::timeout(grace, self.wait_container(id)).await.is_ok() {
                return Ok(());
            }
        }
        match self.kill(id, libc::SIGKILL).await {
            Ok(()) => {}
            // The shim does not know a container whose creation failed while no runtime was connected.
            Err(RuntimeError::NotRunning(_) | RuntimeError::NoSuchContainer(_) | RuntimeError::ShimGone { .. }) => {
                return Ok(());
            }
            // The shim is exiting, which ends its containers.
            Err(RuntimeError::Channel { .. }) => {}
            Err(error) => return Err(error),
        }
        match tokio::time::timeout(KILL_TIMEOUT, self.wait_container(id)).await {
            Ok(result) => result.map(drop),
            Err(_) => Err(RuntimeError::Refused(format!("container {id} did not exit after SIGKILL"))),
        }
    }

    /// Sends a signal to the container's init process.
    pub async fn kill(&self, id: &ContainerId, signal: i32) -> Result<()> {
        call(&*self.inner.owner(id)?, Call::Kill(id.clone(), signal)).await.map(drop)
    }

    /// Removes the container, killing it if necessary. Succeeds if it does not exist.
    pub async fn remove_container(&self, id: &ContainerId) -> Result<()> {
        let Ok(pod) = self.inner.owner(id) else { return Ok(()) };
        self.stop_container(id, None, Duration::ZERO).await?;
        match call(&pod, Call::Forget(id.clone())).await {
            // The pod can stop at any time, for example because this was its last container.
            Ok(_) | Err(RuntimeError::ShimGone { .. } | RuntimeError::Channel { .. }) => {}
            Err(error) => return Err(error),
        }
        self.discard(&pod, id).await;
        self.inner.publish_change(&pod, id.clone(), Transition::Removed);
        Ok(())
    }

    /// Removes an exited container's writable layer, keeping its record and log. Does nothing to a running container.
    pub async fn remove_writable_layer(&self, id: &ContainerId) -> Result<()> {
        if self.container_status(id)?.state != ContainerState::Exited {
            return Ok(());
        }
        let Some(record) = self.inner.owner(id)?.container_record(id) else { return Ok(()) };
        let removed = tokio::task::spawn_blocking(move || cleanup::writable_layer(&record)).await;
        removed.map_err(|error| RuntimeError::Refused(format!("removing files panicked: {error}")))
    }

    /// Removes the files and then the record of a container that has no process.
    async fn discard(&self, pod: &Arc<Pod>, id: &ContainerId) {
        let Some(record) = pod.container_record(id) else { return };
        let (inner, owner) = (Arc::clone(&self.inner), Arc::clone(pod));
        let removed = tokio::task::spawn_blocking(move || cleanup::container_files(&inner, &owner, &record)).await;
        if let Err(error) = removed {
            tracing::error!(container = %id, %error, "internal error: the task that removes a container panicked");
        }
        pod.forget(id);
    }

    /// Resolves when the container has exited.
    pub async fn wait_container(&self, id: &ContainerId) -> Result<ContainerStatus> {
        let pod = self.inner.owner(id)?;
        let mut changes = pod.changes();
        loop {
            let status = pod.container(id).ok_or_else(|| RuntimeError::NoSuchContainer(id.clone()))?;
            if status.state == ContainerState::Exited || changes.changed().await.is_err() {
                return Ok(status);
            }
        }
    }

    pub async fn exec(&self, id: &ContainerId, spec: ExecSpec) -> Result<Session> {
        let pod = self.inner.owner(id)?;
        if let Some(record) = pod.container_record(id) {
            block_in_place::run(|| self.inner.profiles.ensure_loaded(record.apparmor.as_deref()))?;
        }
        let streams = StreamSelection { stdin: spec.stdin, stdout: true, stderr: !spec.tty };
        self.session(&pod, Call::Exec(id.clone(), spec), streams).await
    }

    /// Starts a command that is killed when the caller stops waiting for it, by a timeout or by cancellation.
    #[doc(hidden)]
    pub async fn exec_kill_on_drop(&self, id: &ContainerId, args: Vec<String>) -> Result<Session> {
        let runtime = self.clone();
        let id = id.clone();
        let spec = ExecSpec { args, ..ExecSpec::default() };

        // If the caller is cancelled while the process starts, the task still gets the session and drops it.
        let starting = tokio::spawn(async move { runtime.exec(&id, spec).await.map(Session::kill_on_drop) });
        starting.await.map_err(|error| RuntimeError::Refused(format!("cannot start the command: {error}")))?
    }

    pub async fn attach(&self, id: &ContainerId, spec: AttachSpec) -> Result<Session> {
        let pod = self.inner.owner(id)?;
        let tty = self.container_status(id)?.spec.tty;
        let streams = StreamSelection { stdin: spec.stdin, stdout: spec.stdout, stderr: spec.stderr && !tty };
        self.session(&pod, Call::Attach(id.clone(), spec), streams).await
    }

    async fn session(&self, pod: &Pod, call: Call, streams: StreamSelection) -> Result<Session> {
        if let PodPhase::Gone { reason } = pod.phase() {
            return Err(RuntimeError::ShimGone { pod: pod.record.spec.id.clone(), reason });
        }
        let stream = shim_client::open_session(&pod.record.spec.id, &pod.dir, call).await?;
        Ok(Session::start(stream, streams))
    }

    /// Updates a running container's limits. Unset limits are left unchanged.
    pub async fn update_resources(&self, id: &ContainerId, resources: &Resources) -> Result<()> {
        let pod = self.inner.owner(id)?;
        let record = pod.container_record(id).ok_or_else(|| RuntimeError::NoSuchContainer(id.clone()))?;
        let path = &record.cgroup_path;
        let applied = block_in_place::run(|| self.inner.cgroups.apply(path, resources));
        applied.map_err(|source| RuntimeError::Cgroup { path: path.clone(), source })
    }

    /// Reopens the log file after external rotation.
    pub async fn reopen_log(&self, id: &ContainerId) -> Result<()> {
        call(&*self.inner.owner(id)?, Call::ReopenLog(id.clone())).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_ids_are_long_hexadecimal() {
        let id = random_id();
        assert_eq!(id.as_str().len(), 64);
        assert!(id.is_safe());
    }
}
