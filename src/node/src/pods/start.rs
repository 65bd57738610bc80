//! The worker's steps for starting one container: image, environment, mounts, create, start, postStart hook.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::{fs, io};

use client::{EventType, format_error};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod, Secret};
use objects::app_armor;
use runtime::images::ImageUse;
use runtime::selinux::{Labels, Options};
use runtime::spec::Mount;
use runtime::{ContainerId, ContainerSpec, ImageRecord, LayerEdits, RuntimeError, block_in_place};

use super::static_pods::dns_pod;
use super::worker::PodWorker;
use super::{hooks, log_files};
use crate::devices::gpu_injection::{self, InjectionError};
use crate::images::{self, ImageUnavailable};
use crate::plan::WaitingState;
use crate::plan::actions::ContainerToStart;
use crate::plan::backoff::Backoff;
use crate::plan::restart_all;
use crate::pod_memory::PodMemoryError;
use crate::spec::container::{self as spec, ContainerInput};
use crate::spec::env::{self, EnvError, EnvInput, EnvSources};
use crate::spec::pod::{has_user_namespace, labels};
use crate::spec::security::SecurityError;
use crate::spec::unexpand::unexpand;
use crate::volumes::{self, VolumeError, bound_files, mounts, selinux};

/// The delay before retrying a container that could not be created.
const RETRY_DELAY: SignedDuration = SignedDuration::from_secs(10);

/// A container's environment and mounts.
type EnvAndMounts = (BTreeMap<String, String>, Vec<Mount>);

#[derive(Debug, thiserror::Error)]
enum ContainerConfigError {
    #[error(transparent)]
    Env(#[from] EnvError),
    #[error(transparent)]
    Memory(#[from] PodMemoryError),
    #[error(transparent)]
    Security(#[from] SecurityError),
    #[error("failed to prepare subPath or volume for volumeMount of container \"{container}\"")]
    Volume { container: String, source: VolumeError },
    #[error("cannot create {}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("unable to find target container {0}")]
    Target(String),
    #[error("cannot find rk's own executable")]
    Executable(#[source] io::Error),
}

/// The reason why a container could not be started.
pub(super) struct StartFailure {
    waiting: WaitingState,
    retry_at: Timestamp,
}

impl StartFailure {
    pub(super) fn new(reason: &str, message: String) -> StartFailure {
        let now = Timestamp::now();
        StartFailure {
            waiting: WaitingState::new(reason, message),
            retry_at: now.checked_add(RETRY_DELAY).unwrap_or(now),
        }
    }
}

impl From<ImageUnavailable> for StartFailure {
    fn from(none: ImageUnavailable) -> StartFailure {
        StartFailure { waiting: none.waiting, retry_at: none.retry_at }
    }
}

impl PodWorker {
    /// Starts the container. A failure is recorded as its waiting state, with the time of the next attempt.
    pub(super) async fn start(&mut self, pod: &Arc<Pod>, start: &ContainerToStart) {
        let pod = &self.sync_state.resize.granted(pod);
        let Some((_, container)) = crate::spec::find(pod, &start.name) else { return };
        let container = container.into_owned();
        match self.try_start(pod, &container, start).await {
            Ok(()) => {
                self.sync_state.waiting.remove(&start.name);
                self.sync_state.retry_at.remove(&start.name);
            }
            Err(Some(failed)) => {
                self.context.metrics.record_start("container", has_user_namespace(pod), false);
                self.sync_state.waiting.insert(start.name.clone(), failed.waiting);
                let image = container.image.unwrap_or_default();
                self.sync_state.retry_at.insert(start.name.clone(), (failed.retry_at, image));
            }
            // The pod is terminating, so there is nothing to report.
            Err(None) => {}
        }
    }

    async fn try_start(
        &mut self,
        pod: &Arc<Pod>,
        container: &Container,
        start: &ContainerToStart,
    ) -> Result<(), Option<StartFailure>> {
        self.await_volumes(pod).await?;
        self.prepare_claims(pod).await?;
        self.volumes.watch_references_briefly(&self.context.volume_context, pod).await;
        let image = self.ensure_images(pod, container).await?;
        let prepared = self.env_and_mounts(pod, container).await;
        let context = self.context.clone();
        let fail = |reason: &str, message: String| {
            context.container_event(pod, &container.name, EventType::Warning, "Failed", format!("Error: {message}"));
            Some(StartFailure::new(reason, message))
        };
        let prepared =
            prepared.map_err(|error| error.and_then(|(reason, error)| fail(reason, format_error(&error))))?;
        let wanted = block_in_place::run(|| self.container_spec(pod, container, start, &image, prepared));
        let mut wanted = wanted.map_err(|error| fail("CreateContainerConfigError", format_error(&error)))?;
        let reserved = self.container_memory.reserve(&wanted);
        reserved.map_err(|error| fail("CreateContainerConfigError", error.to_string()))?;
        let ending = self.termination_requested();
        let equipped = tokio::select! {
            equipped = self.context.claims.apply_edits(pod, &mut wanted) => equipped,
            () = ending => return Err(None),
        };
        let gpus = equipped.map_err(|error| fail("CreateContainerConfigError", format_error(&error)))?;
        let layer = self.inject_gpus(pod, &gpus, &image, &mut wanted);
        let layer = layer.map_err(|error| fail("CreateContainerConfigError", format_error(&error)))?;
        let labels = self.label_volumes(pod, container, &wanted).await;
        let labels = labels.map_err(|message| fail("CreateContainerConfigError", message?))?;
        if let Some(half_made) = &start.replaces {
            let id = ContainerId::new(half_made.clone());
            let removed =
                self.context.metrics.runtime_operation("remove_container", self.context.runtime.remove_container(&id));
            removed.await.map_err(|e| fail("CreateContainerError", format_error(&e)))?;
        }
        if let Some(failed_at) = start.failed_at {
            let entry = self.sync_state.backoff.get(&container.name);
            let next = Backoff::next(entry, failed_at, Timestamp::now());
            self.sync_state.backoff.insert(container.name.clone(), next);
        } else {
            self.sync_state.backoff.remove(&container.name);
        }
        let log = wanted.log_path.clone();
        let pod_id = self.pod_id();
        let describe = |error: &RuntimeError| unexpand(&format_error(error), container, &wanted);
        let created = self.context.runtime.create_labeled_container(&pod_id, wanted.clone(), &layer, labels);
        let id = match self.context.metrics.runtime_operation("create_container", created).await {
            Ok(id) => id,
            Err(error @ RuntimeError::CannotRun(_)) => {
                self.sync_state.replaced.remove(&container.name);
                // This counts as an exit: the restart policy and the back-off decide what follows.
                self.observer.record_failed_start(&wanted, &image.id, &describe(&error));
                let failed = fail("RunContainerError", describe(&error));
                return Err(failed.map(|f| StartFailure { retry_at: Timestamp::now(), ..f }));
            }
            Err(error) => return Err(fail("CreateContainerError", describe(&error))),
        };
        self.sync_state.replaced.remove(&container.name);
        // Create the link before the start, because a container that is already running is never linked afterwards.
        if let Some(log) = &log {
            let links = &self.context.config.container_logs;
            block_in_place::run(|| log_files::link(links, pod, &container.name, id.as_str(), log));
        }
        self.context.container_event(pod, &container.name, EventType::Normal, "Created", "Container created");
        let started =
            self.context.metrics.runtime_operation("start_container", self.context.runtime.start_container(&id)).await;
        started.map_err(|error| fail("RunContainerError", describe(&error)))?;
        self.context.container_event(pod, &container.name, EventType::Normal, "Started", "Container started");
        self.sync_state.waiting.remove(&container.name);
        self.sync_state.resize.mark_applied(&container.name);
        self.post_start(pod, container, &id).await;
        self.prune(pod, &container.name, start.attempt).await;
        Ok(())
    }

    /// Returns the container's SELinux labels, after it has relabeled the container's volumes. An error without a message
    /// means that the pod is terminating.
    async fn label_volumes(
        &self,
        pod: &Arc<Pod>,
        container: &Container,
        spec: &ContainerSpec,
    ) -> Result<Option<Labels>, Option<String>> {
        let options = selinux::options(pod, Some(container));
        let labels = self.context.runtime.selinux_labels(&self.pod_id(), options, spec.privileged);
        let Some(labels) = labels.map_err(|error| format_error(&error))? else {
            if options != Options::default() {
                let text = "seLinuxOptions have no effect, because this node gives the pod no SELinux labels";
                self.context.container_event(pod, &container.name, EventType::Warning, "SELinuxDisabled", text);
            }
            return Ok(None);
        };
        let root = self.context.config.pod_root(&self.uid);
        let sources = selinux::sources(container, spec, &self.volumes.mounted, &root);
        tokio::select! {
            relabeled = selinux::relabel(sources, &labels, &root) => {
                relabeled.map_err(|error| format!("cannot change the SELinux labels of a volume: {error}"))?;
            }
            () = self.termination_requested() => return Err(None),
        }
        Ok(Some(labels))
    }

    /// Adds the GPUs `units` and their driver to the container, and reports warnings as events.
    fn inject_gpus(
        &self,
        pod: &Arc<Pod>,
        units: &[String],
        image: &ImageRecord,
        container: &mut ContainerSpec,
    ) -> Result<LayerEdits, InjectionError> {
        if units.is_empty() {
            return Ok(LayerEdits::default());
        }
        let (inventory, images) = (self.context.claims.gpu_inventory(), self.context.runtime.images());
        let injected = block_in_place::run(|| {
            gpu_injection::inject(&inventory, units, (images, image), container, has_user_namespace(pod))
        })?;
        if !injected.warnings.is_empty() {
            let message = injected.warnings.join("; ");
            self.context.container_event(pod, &container.name, EventType::Warning, "GPUInjection", message);
        }
        Ok(injected.layer)
    }

    /// Completes the volumes of an adopted pod. Pod termination interrupts the wait.
    async fn await_volumes(&mut self, pod: &Arc<Pod>) -> Result<(), Option<StartFailure>> {
        let ending = self.termination_requested();
        let ready = tokio::select! {
            ready = self.ensure_volumes(pod) => ready,
            () = ending => return Err(None),
        };
        ready.map_err(|error| {
            self.context.pod_event(pod, EventType::Warning, "FailedMount", error.message());
            Some(StartFailure::new("ContainerCreating", String::new()))
        })
    }

    /// Ensures the container's image and the images that it mounts as volumes.
    async fn ensure_images(
        &mut self,
        pod: &Arc<Pod>,
        container: &Container,
    ) -> Result<ImageRecord, Option<StartFailure>> {
        if dns_pod::is_dns_pod(pod) {
            let built = block_in_place::run(|| dns_pod::ensure_image(self.context.runtime.images()));
            let describe =
                |error: runtime::ImageError| format!("cannot build the image of the DNS pod: {}", format_error(&error));
            built.map_err(|error| Some(StartFailure::new("CreateContainerError", describe(error))))?;
        }

        let secrets = self.pull_secrets(pod);
        let context = self.context.clone();
        let mut fetching = pin!(async {
            let image = images::ensure(&context.image_context, pod, container, &secrets, ImageUse::Container).await?;
            Ok::<_, ImageUnavailable>((
                image,
                volumes::image::set_up(&context.volume_context, pod, container, &secrets).await?,
            ))
        });
        let mut desired = self.desired.clone();
        // The first pull precedes the first resize check, so the pod has the resources that it was admitted with.
        if self.sync_state.resize.held.is_empty()
            && let Ok(status) = self.context.runtime.pod_status(&self.pod_id())
        {
            self.init_resize_state(pod, &status);
        }
        let fetched = loop {
            let (latest, ends) = {
                let now = desired.borrow_and_update();
                (now.pod.clone(), now.should_stop())
            };
            if ends {
                return Err(None);
            }
            self.report_observed_generation(&latest);
            tokio::select! {
                fetched = &mut fetching => break fetched,
                Ok(()) = desired.changed() => {}
            }
        };
        let (image, mounted) = fetched.map_err(|none| Some(StartFailure::from(none)))?;
        self.volumes.add_image_volumes(&context.volume_context, &self.uid, mounted);
        Ok(image)
    }

    /// Reports the new observed generation while the pull is still in progress. A change of resources must go through
    /// resize admission first.
    fn report_observed_generation(&mut self, latest: &Arc<Pod>) {
        let is_new = latest.metadata.generation != self.sync_state.last_status.observed_generation;
        if is_new && !self.sync_state.resize.is_resize_requested(latest) {
            self.observe(latest, Timestamp::now());
        }
    }

    /// The container's environment and mounts. An error carries the waiting reason; `None` means that the pod is
    /// terminating.
    async fn env_and_mounts(
        &mut self,
        pod: &Arc<Pod>,
        container: &Container,
    ) -> Result<EnvAndMounts, Option<(&'static str, ContainerConfigError)>> {
        const MISCONFIGURED: &str = "CreateContainerConfigError";
        let env = self.environment(pod, container);
        let env = env.map_err(|error| Some((MISCONFIGURED, ContainerConfigError::Env(error))))?;
        let reserved = self.container_memory.reserve_variables(&container.name, env::size_of_variables(&env));
        reserved.map_err(|error| Some((MISCONFIGURED, error.into())))?;
        let ending = self.termination_requested();
        let mounts = tokio::select! {
            mounts = mounts::container_mounts(&self.context.config, pod, container, &env, &self.volumes.mounted) => mounts,
            () = ending => return Err(None),
        };
        match mounts {
            Ok(mounts) => Ok((env, mounts)),
            Err(source) => {
                // Upstream reports a path that is missing in an image as a runtime error.
                let in_image = matches!(source, VolumeError::NotInImage { .. });
                let reason = if in_image { "CreateContainerError" } else { MISCONFIGURED };
                Err(Some((reason, ContainerConfigError::Volume { container: container.name.clone(), source })))
            }
        }
    }

    fn pull_secrets(&self, pod: &Pod) -> Vec<Arc<Secret>> {
        let mut found = Vec::new();
        let mut missing = Vec::new();
        for reference in pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten()) {
            match self.volumes.referenced.secret(&reference.name) {
                Some(secret) => found.push(secret),
                // Helm charts often render an entry without a name.
                None if reference.name.is_empty() => {}
                None => missing.push(reference.name.as_str()),
            }
        }

        if !missing.is_empty() {
            let names = missing.join(", ");
            let message = format!(
                "Unable to retrieve some image pull secrets ({names}); attempting to pull the image may not succeed."
            );
            self.context.pod_event(pod, EventType::Warning, "FailedToRetrieveImagePullSecret", message);
        }
        found
    }

    fn environment(&self, pod: &Pod, container: &Container) -> Result<BTreeMap<String, String>, EnvError> {
        let around = self.volume_env();
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let links = pod.spec.as_ref().and_then(|s| s.enable_service_links) != Some(false);
        let mut services = self.context.services.in_namespace(namespace);
        services.extend(self.context.services.get("default", "kubernetes").filter(|_| namespace != "default"));
        let sources = EnvSources { files: self.volumes.env_files(container), ..self.volumes.referenced.sources() };
        env::environment(&EnvInput {
            pod,
            container,
            sources: &sources,
            service_env: &env::service_variables(services.iter().map(AsRef::as_ref), namespace, links),
            addresses: &around.addresses,
            allocatable: &around.allocatable,
        })
    }

    fn container_spec(
        &self,
        pod: &Arc<Pod>,
        container: &Container,
        start: &ContainerToStart,
        image: &ImageRecord,
        (env, mounts): EnvAndMounts,
    ) -> Result<ContainerSpec, ContainerConfigError> {
        let config = &self.context.config;
        let volume_error = |source| ContainerConfigError::Volume { container: container.name.clone(), source };
        let devices = mounts::devices(container, &self.volumes.mounted).map_err(volume_error)?;
        let termination = bound_files::termination_log_root(&config.pod_root(&self.uid)).join(&container.name);
        let termination_log = termination.join(format!("{}-{:08x}", start.attempt, rand::random::<u32>()));
        make_file(&termination_log)?;
        let log_path = spec::log_path(&config.pod_logs, pod, &container.name, start.attempt);
        make_parent(&log_path)?;
        let processes_of = self.target_container(pod, &container.name)?;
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
        if dns_pod::is_dns_pod(pod) {
            wanted.mounts.push(dns_pod::program_mount().map_err(ContainerConfigError::Executable)?);
        }
        self.volumes.add_supplemental_groups(&mut wanted.user.supplementary);
        if restart_all::has_rule(pod) {
            wanted.annotations.insert(labels::RUN.to_owned(), self.runs.current.to_string());
        }
        self.warn_if_apparmor_disabled(pod, container);
        let capabilities = wanted.capabilities.add.iter().chain(&wanted.capabilities.drop);
        let unknown: Vec<_> = capabilities.filter(|name| !runtime::is_known_capability(name)).collect();
        if !unknown.is_empty() {
            let text = format!("Ignoring unknown capabilities {unknown:?}");
            self.context.container_event(pod, &container.name, EventType::Warning, "UnknownCapability", text);
        }
        Ok(ContainerSpec { processes_of, ..wanted })
    }

    /// Records a warning event for a container that requests the default AppArmor profile on a host without AppArmor.
    /// The container still runs.
    fn warn_if_apparmor_disabled(&self, pod: &Pod, container: &Container) {
        let is_requested = app_armor::profile(pod, container).is_some_and(|profile| profile.type_ == "RuntimeDefault");
        if is_requested && !runtime::apparmor::is_enabled() {
            let text = "AppArmor is not enabled on the host: the container runs without its profile";
            self.context.container_event(pod, &container.name, EventType::Warning, "AppArmor", text);
        }
    }

    /// The target container whose PID namespace the ephemeral container `name` joins.
    fn target_container(&self, pod: &Pod, name: &str) -> Result<Option<ContainerId>, ContainerConfigError> {
        let Some(target) = crate::spec::debug_target(pod, name) else { return Ok(None) };
        let known = self.context.runtime.pod_status(&self.pod_id());
        let instances = known.iter().flat_map(|status| &status.containers).filter(|c| c.spec.name == target);
        let newest = instances.max_by_key(|c| c.spec.attempt).map(|c| c.id.clone());
        newest.map(Some).ok_or_else(|| ContainerConfigError::Target(target.to_owned()))
    }

    /// Runs the postStart hook; a container whose hook fails is killed.
    async fn post_start(&mut self, pod: &Arc<Pod>, container: &Container, id: &ContainerId) {
        let hook = container.lifecycle.as_ref().and_then(|l| l.post_start.as_ref());
        if let Some(hook) = hook {
            let ips = self.sync_state.pod_ips.clone();
            let ran = hooks::run(&self.context.probe_context, pod, container, id, hook, &ips);
            let ending = self.termination_requested();
            let result = tokio::select! {
                result = ran => result,
                () = ending => return,
            };
            if result.is_err() {
                // The hook's output may contain secrets, and events are widely readable.
                let text = "PostStartHook failed".to_owned();
                self.context.container_event(pod, &container.name, EventType::Warning, "FailedPostStartHook", text);
                let kill = crate::plan::actions::ContainerToKill {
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

    /// Removes all but the two newest instances, with their logs.
    async fn prune(&mut self, pod: &Pod, name: &str, newest: u32) {
        if newest < 2 {
            return;
        }

        let config = &self.context.config;
        let logs = spec::log_directory(&config.pod_logs, pod).join(name);
        block_in_place::run(|| log_files::remove_before(&config.container_logs, &logs, newest - 1));

        let Ok(status) = self.context.runtime.pod_status(&self.pod_id()) else { return };
        for old in status.containers.iter().filter(|c| c.spec.name == name && c.spec.attempt + 1 < newest) {
            let removed = self
                .context
                .metrics
                .runtime_operation("remove_container", self.context.runtime.remove_container(&old.id));
            if let Err(error) = removed.await {
                tracing::debug!(container = %old.id, error = %format_error(&error), "cannot remove an old container");
                continue;
            }
            if let Some(file) = old.spec.annotations.get(labels::TERMINATION_LOG) {
                block_in_place::run(|| drop(fs::remove_file(file)));
            }
        }
    }
}

fn make_file(path: &Path) -> Result<(), ContainerConfigError> {
    make_parent(path)?;
    let made = fs::write(path, b"").and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o666)));
    made.map_err(|source| ContainerConfigError::File { path: path.to_owned(), source })
}

fn make_parent(path: &Path) -> Result<(), ContainerConfigError> {
    let Some(parent) = path.parent() else { return Ok(()) };
    fs::create_dir_all(parent).map_err(|source| ContainerConfigError::File { path: parent.to_owned(), source })
}
