//! Starts one container: image, environment, mounts, create, start, postStart. Part of the worker.

use std::collections::BTreeMap;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::{fs, io};

use client::{EventType, chain};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod, Secret};
use objects::app_armor;
use runtime::spec::Mount;
use runtime::{ContainerId, ContainerSpec, ImageRecord, RuntimeError, apart};

use super::worker::Worker;
use super::{cleanup, hooks};
use crate::images::{self, NoImage};
use crate::plan::Waiting;
use crate::plan::actions::Start;
use crate::plan::backoff::Backoff;
use crate::spec::container::{self as spec, ContainerInput};
use crate::spec::env::{self, EnvError, EnvInput, Sources};
use crate::spec::pod::has_own_users;
use crate::spec::security::SecurityError;
use crate::volumes::{self, VolumeError, mounts};

/// When a container that could not even be made is tried again.
const RETRY: SignedDuration = SignedDuration::from_secs(10);

/// A container's environment and mounts.
type EnvAndMounts = (BTreeMap<String, String>, Vec<Mount>);

#[derive(Debug, thiserror::Error)]
enum ConfigError {
    #[error(transparent)]
    Env(#[from] EnvError),
    #[error(transparent)]
    Security(#[from] SecurityError),
    #[error("failed to prepare subPath or volume for volumeMount of container \"{container}\"")]
    Volume { container: String, source: VolumeError },
    #[error("cannot make {}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("unable to find target container {0}")]
    Target(String),
}

/// Why the container does not run.
pub(super) struct NotStarted {
    waiting: Waiting,
    retry_at: Timestamp,
}

impl NotStarted {
    pub(super) fn new(reason: &str, message: String) -> NotStarted {
        let now = Timestamp::now();
        NotStarted { waiting: Waiting::new(reason, message), retry_at: now.checked_add(RETRY).unwrap_or(now) }
    }
}

impl From<NoImage> for NotStarted {
    fn from(none: NoImage) -> NotStarted {
        NotStarted { waiting: none.waiting, retry_at: none.retry_at }
    }
}

impl Worker {
    /// Starts the container; a failure is remembered as its waiting state, with the time of the next try.
    pub(super) async fn start(&mut self, pod: &Arc<Pod>, start: &Start) {
        let pod = &self.memory.resize.granted(pod);
        let Some((_, container)) = crate::spec::find(pod, &start.name) else { return };
        let container = container.into_owned();
        match self.try_start(pod, &container, start).await {
            Ok(()) => {
                self.memory.waiting.remove(&start.name);
                self.memory.retry_at.remove(&start.name);
            }
            Err(Some(failed)) => {
                self.context.deeds.begun("container", has_own_users(pod), false);
                self.memory.waiting.insert(start.name.clone(), failed.waiting);
                let image = container.image.unwrap_or_default();
                self.memory.retry_at.insert(start.name.clone(), (failed.retry_at, image));
            }
            // The pod is ending; nobody asks why it did not start.
            Err(None) => {}
        }
    }

    async fn try_start(
        &mut self,
        pod: &Arc<Pod>,
        container: &Container,
        start: &Start,
    ) -> Result<(), Option<NotStarted>> {
        self.await_volumes(pod).await?;
        self.await_claims(pod).await?;
        self.volumes.hold_briefly(&self.context.volume_context, pod).await;
        let image = self.fetch(pod, container).await?;
        let surrounded = self.surround(pod, container).await;
        let fail = |reason: &str, message: String| {
            self.context.container_event(
                pod,
                &container.name,
                EventType::Warning,
                "Failed",
                format!("Error: {message}"),
            );
            Some(NotStarted::new(reason, message))
        };
        let surrounded = surrounded.map_err(|error| error.and_then(|(reason, error)| fail(reason, chain(&error))))?;
        let wanted = apart::run(|| self.specification(pod, container, start, &image, surrounded));
        let mut wanted = wanted.map_err(|error| fail("CreateContainerConfigError", chain(&error)))?;
        let ending = self.ending();
        let equipped = tokio::select! {
            equipped = self.context.claims.equip(pod, &mut wanted, &image.config.env) => equipped,
            () = ending => return Err(None),
        };
        equipped.map_err(|error| fail("CreateContainerConfigError", chain(&error)))?;
        if let Some(half_made) = &start.replaces {
            let id = ContainerId::new(half_made.clone());
            let removed = self.context.deeds.asked("remove_container", self.context.runtime.remove_container(&id));
            removed.await.map_err(|e| fail("CreateContainerError", chain(&e)))?;
            apart::run(|| cleanup::unlink_log(&self.context.config.container_logs, half_made));
        }
        if let Some(failed_at) = start.failed_at {
            let entry = self.memory.backoff.get(&container.name);
            let next = Backoff::next(entry, failed_at, Timestamp::now());
            self.memory.backoff.insert(container.name.clone(), next);
        } else {
            self.memory.backoff.remove(&container.name);
        }
        let log = wanted.log_path.clone();
        let pod_id = self.pod_id();
        let created = self.context.runtime.create_container(&pod_id, wanted.clone());
        let id = match self.context.deeds.asked("create_container", created).await {
            Ok(id) => id,
            Err(error @ RuntimeError::CannotRun(_)) => {
                self.memory.replaced.remove(&container.name);
                // It counts as an end: the restart policy and the back-off decide what follows.
                self.messages.note_stillborn(&wanted, &image.id, &chain(&error));
                let failed = fail("RunContainerError", chain(&error));
                return Err(failed.map(|f| NotStarted { retry_at: Timestamp::now(), ..f }));
            }
            Err(error) => return Err(fail("CreateContainerError", chain(&error))),
        };
        self.memory.replaced.remove(&container.name);
        // A container that was started before is never linked again.
        let links = &self.context.config.container_logs;
        apart::run(|| link_log(links, pod, &container.name, id.as_str(), log.as_deref()));
        self.context.container_event(pod, &container.name, EventType::Normal, "Created", "Container created");
        let started = self.context.deeds.asked("start_container", self.context.runtime.start_container(&id)).await;
        started.map_err(|error| fail("RunContainerError", chain(&error)))?;
        self.context.container_event(pod, &container.name, EventType::Normal, "Started", "Container started");
        self.memory.waiting.remove(&container.name);
        self.memory.resize.settle(&container.name);
        self.post_start(pod, container, &id).await;
        self.prune(&container.name, start.attempt).await;
        Ok(())
    }

    /// The volumes of an adopted pod that were not complete. The pod's end does not wait for them.
    async fn await_volumes(&mut self, pod: &Arc<Pod>) -> Result<(), Option<NotStarted>> {
        let ending = self.ending();
        let ready = tokio::select! {
            ready = self.ready_volumes(pod) => ready,
            () = ending => return Err(None),
        };
        ready.map_err(|error| {
            self.context.pod_event(pod, EventType::Warning, "FailedMount", error.message());
            Some(NotStarted::new("ContainerCreating", String::new()))
        })
    }

    /// The container's image, and those that it mounts as volumes.
    async fn fetch(&mut self, pod: &Arc<Pod>, container: &Container) -> Result<ImageRecord, Option<NotStarted>> {
        let secrets = self.pull_secrets(pod);
        let context = self.context.clone();
        let mut fetching = pin!(async {
            let image = images::ensure(&context.image_context, pod, container, &secrets).await?;
            Ok::<_, NoImage>((image, volumes::image::set_up(&context.volume_context, pod, container, &secrets).await?))
        });
        let mut desired = self.desired.clone();
        // The first image comes before the pod is weighed: what it was let in with is what it has.
        if self.memory.resize.held.is_empty()
            && let Ok(status) = self.context.runtime.pod_status(&self.pod_id())
        {
            self.begin_resizes(pod, &status);
        }
        let fetched = loop {
            let (latest, ends) = {
                let now = desired.borrow_and_update();
                (now.pod.clone(), now.ends())
            };
            if ends {
                return Err(None);
            }
            self.acknowledge(&latest);
            tokio::select! {
                fetched = &mut fetching => break fetched,
                Ok(()) = desired.changed() => {}
            }
        };
        let (image, mounted) = fetched.map_err(|none| Some(NotStarted::from(none)))?;
        self.volumes.add(&context.volume_context, &self.uid, mounted);
        Ok(image)
    }

    /// Tells that the node has seen a change, though it may have to wait for a slow registry. One of the resources is weighed first, in
    /// its turn.
    fn acknowledge(&mut self, latest: &Arc<Pod>) {
        let is_new = latest.metadata.generation != self.memory.last_status.observed_generation;
        if is_new && !self.memory.resize.is_asked(latest) {
            self.observe(latest, Timestamp::now());
        }
    }

    /// The container's environment and mounts. An error comes with the reason of the waiting state; without one, the pod ends.
    async fn surround(
        &mut self,
        pod: &Arc<Pod>,
        container: &Container,
    ) -> Result<EnvAndMounts, Option<(&'static str, ConfigError)>> {
        const MISCONFIGURED: &str = "CreateContainerConfigError";
        let env = self.environment(pod, container);
        let env = env.map_err(|error| Some((MISCONFIGURED, ConfigError::Env(error))))?;
        let ending = self.ending();
        let mounts = tokio::select! {
            mounts = mounts::of_container(&self.context.config, pod, container, &env, &self.volumes.mounted) => mounts,
            () = ending => return Err(None),
        };
        match mounts {
            Ok(mounts) => Ok((env, mounts)),
            Err(source) => {
                // Upstream it is the runtime that finds out what an image lacks.
                let in_image = matches!(source, VolumeError::NotInImage { .. });
                let reason = if in_image { "CreateContainerError" } else { MISCONFIGURED };
                Err(Some((reason, ConfigError::Volume { container: container.name.clone(), source })))
            }
        }
    }

    fn pull_secrets(&self, pod: &Pod) -> Vec<Arc<Secret>> {
        let named = pod.spec.iter().flat_map(|s| s.image_pull_secrets.iter().flatten());
        named.filter_map(|reference| self.volumes.held.secret(&reference.name)).collect()
    }

    fn environment(&self, pod: &Pod, container: &Container) -> Result<BTreeMap<String, String>, EnvError> {
        let around = self.surroundings();
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let links = pod.spec.as_ref().and_then(|s| s.enable_service_links) != Some(false);
        let mut services = self.context.services.in_namespace(namespace);
        services.extend(self.context.services.get("default", "kubernetes").filter(|_| namespace != "default"));
        let sources = Sources { files: self.volumes.env_files(container), ..self.volumes.held.sources() };
        env::environment(&EnvInput {
            pod,
            container,
            sources: &sources,
            service_env: &env::service_variables(services.iter().map(AsRef::as_ref), namespace, links),
            addresses: &around.addresses,
            allocatable: &around.allocatable,
        })
    }

    fn specification(
        &self,
        pod: &Arc<Pod>,
        container: &Container,
        start: &Start,
        image: &ImageRecord,
        (env, mounts): EnvAndMounts,
    ) -> Result<ContainerSpec, ConfigError> {
        let config = &self.context.config;
        let volume_error = |source| ConfigError::Volume { container: container.name.clone(), source };
        let devices = mounts::devices(container, &self.volumes.mounted).map_err(volume_error)?;
        let termination = config.pod_root(&self.uid).join("containers").join(&container.name);
        let termination_log = termination.join(format!("{}-{:08x}", start.attempt, rand::random::<u32>()));
        make_file(&termination_log)?;
        let log_path = spec::log_path(&config.pod_logs, pod, &container.name, start.attempt);
        make_parent(&log_path)?;
        let processes_of = self.debugged(pod, &container.name)?;
        let mut wanted = spec::spec(ContainerInput {
            pod,
            container,
            attempt: start.attempt,
            image,
            env: &env,
            mounts,
            devices,
            log_path,
            log_limits: config.log_limits,
            termination_log: Some(termination_log),
            seccomp_root: &config.seccomp_root,
            node_memory: self.context.machine.memory,
        })?;
        self.volumes.let_in(&mut wanted.user.supplementary);
        self.tell_of_apparmor(pod, container);
        Ok(ContainerSpec { processes_of, ..wanted })
    }

    /// A container that asks for the default profile runs on a machine that has none, and whoever asked is told.
    fn tell_of_apparmor(&self, pod: &Pod, container: &Container) {
        let is_asked = app_armor::profile(pod, container).is_some_and(|profile| profile.type_ == "RuntimeDefault");
        if is_asked && !runtime::apparmor::is_enabled() {
            let text = "AppArmor is not enabled on the host: the container runs without its profile";
            self.context.container_event(pod, &container.name, EventType::Warning, "AppArmor", text);
        }
    }

    /// The container whose processes the debugger `name` is to see.
    fn debugged(&self, pod: &Pod, name: &str) -> Result<Option<ContainerId>, ConfigError> {
        let Some(target) = crate::spec::debug_target(pod, name) else { return Ok(None) };
        let known = self.context.runtime.pod_status(&self.pod_id());
        let instances = known.iter().flat_map(|status| &status.containers).filter(|c| c.spec.name == target);
        let newest = instances.max_by_key(|c| c.spec.attempt).map(|c| c.id.clone());
        newest.map(Some).ok_or_else(|| ConfigError::Target(target.to_owned()))
    }

    /// Runs the postStart hook; a container whose hook fails is killed.
    async fn post_start(&mut self, pod: &Arc<Pod>, container: &Container, id: &ContainerId) {
        let hook = container.lifecycle.as_ref().and_then(|l| l.post_start.as_ref());
        if let Some(hook) = hook {
            let ips = self.memory.pod_ips.clone();
            let ran = hooks::run(&self.context.probe_context, container, id, hook, &ips);
            let ending = self.ending();
            let result = tokio::select! {
                result = ran => result,
                () = ending => return,
            };
            if result.is_err() {
                // What it says may be secret, and events are for many eyes.
                let text = "PostStartHook failed".to_owned();
                self.context.container_event(pod, &container.name, EventType::Warning, "FailedPostStartHook", text);
                let kill = crate::plan::actions::Kill {
                    id: id.to_string(),
                    name: container.name.clone(),
                    cause: crate::plan::actions::KillCause::Hook,
                    message: "FailedPostStartHook".to_owned(),
                };
                self.kill(pod, &[kill]).await;
                return;
            }
        }
        self.probes.post_start_done(&container.name, id.as_str());
    }

    /// Drops instances older than the one before the newest, with their logs.
    async fn prune(&mut self, name: &str, newest: u32) {
        let Ok(status) = self.context.runtime.pod_status(&self.pod_id()) else { return };
        for old in status.containers.iter().filter(|c| c.spec.name == name && c.spec.attempt + 1 < newest) {
            let removed = self.context.deeds.asked("remove_container", self.context.runtime.remove_container(&old.id));
            if let Err(error) = removed.await {
                tracing::debug!(container = %old.id, error = %chain(&error), "cannot remove an old container");
                continue;
            }
            let files = [
                old.spec.log_path.as_deref(),
                old.spec.annotations.get(crate::spec::pod::labels::TERMINATION_LOG).map(Path::new),
            ];
            apart::run(|| {
                for file in files.into_iter().flatten() {
                    drop(fs::remove_file(file));
                }
                cleanup::unlink_log(&self.context.config.container_logs, old.id.as_str());
            });
        }
    }
}

fn make_file(path: &Path) -> Result<(), ConfigError> {
    make_parent(path)?;
    let made = fs::write(path, b"").and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o666)));
    made.map_err(|source| ConfigError::File { path: path.to_owned(), source })
}

fn make_parent(path: &Path) -> Result<(), ConfigError> {
    let Some(parent) = path.parent() else { return Ok(()) };
    fs::create_dir_all(parent).map_err(|source| ConfigError::File { path: parent.to_owned(), source })
}

/// `<pod>_<namespace>_<container>-<id>.log`, as log collectors look for it.
fn link_log(folder: &Path, pod: &Pod, container: &str, id: &str, log: Option<&Path>) {
    let Some(log) = log else { return };
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    let name = format!("{}_{}_{container}-{id}.log", text(&pod.metadata.name), text(&pod.metadata.namespace));
    if let Err(error) = symlink(log, folder.join(name)) {
        tracing::debug!(error = %error, "cannot link a container's log");
    }
}
