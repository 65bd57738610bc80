//! Lists, inspects, stops and removes containers.

use std::time::Duration;

use runtime::spec::{Mount, MountKind, Propagation, Resources};
use runtime::{ContainerState, ContainerStatus, PodStatus};
use serde_json::{Value, json};

use super::proto::{self, ContainerFilter, IdRequest, ImageSpec, StringMap};
use super::sandboxes::sandbox_id;
use super::{Cri, has_labels, nanoseconds, only_match, unless_not_found, verbose_info};
use crate::grpc::Status;
use crate::spec::container::MAX_GRACE_SECONDS;
use crate::spec::pod::labels;

/// The container as lists show it.
pub(super) fn summary(pod: &PodStatus, container: &ContainerStatus) -> proto::Container {
    let spec = &container.spec;
    let grace = spec.annotations.get(labels::GRACE).cloned();
    let mut annotations = StringMap::from([("io.kubernetes.container.restartCount".into(), spec.attempt.to_string())]);
    annotations.extend(grace.map(|seconds| ("io.kubernetes.pod.terminationGracePeriod".to_owned(), seconds)));
    proto::Container {
        id: container.id.to_string(),
        pod_sandbox_id: sandbox_id(pod),
        metadata: Some(proto::ContainerMetadata { name: spec.name.clone(), attempt: spec.attempt }),
        image: Some(ImageSpec { image: container.image_id.clone(), user_specified_image: requested_image(container) }),
        image_ref: container.image_id.clone(),
        state: match container.state {
            ContainerState::Created => proto::CONTAINER_CREATED,
            ContainerState::Running => proto::CONTAINER_RUNNING,
            ContainerState::Exited => proto::CONTAINER_EXITED,
        },
        created_at: nanoseconds(container.created_at),
        labels: pod.spec.labels.clone().into_iter().chain(spec.labels.clone()).collect(),
        annotations,
        image_id: container.image_id.clone(),
    }
}

fn requested_image(container: &ContainerStatus) -> String {
    container.spec.annotations.get(labels::IMAGE).cloned().unwrap_or_default()
}

/// The requested name in its canonical form.
pub(crate) fn image_name(container: &ContainerStatus) -> String {
    let name = requested_image(container).parse::<runtime::ImageRef>();
    name.map_or_else(|_| container.image_id.clone(), |name| name.to_string())
}

fn mount(mount: &Mount) -> proto::Mount {
    let (host_path, is_recursive) = match &mount.kind {
        MountKind::Bind { source, recursive_readonly } => (source.display().to_string(), *recursive_readonly),
        MountKind::Tmpfs { .. } => (String::new(), false),
    };
    proto::Mount {
        container_path: mount.destination.display().to_string(),
        host_path,
        readonly: mount.readonly,
        propagation: match mount.propagation {
            Propagation::Private => proto::PROPAGATION_PRIVATE,
            Propagation::HostToContainer => proto::PROPAGATION_HOST_TO_CONTAINER,
            Propagation::Bidirectional => proto::PROPAGATION_BIDIRECTIONAL,
        },
        recursive_read_only: mount.readonly && is_recursive,
    }
}

fn resources(resources: &Resources) -> proto::ContainerResources {
    let signed = |value: Option<u64>| value.and_then(|value| i64::try_from(value).ok()).unwrap_or_default();
    let linux = Some(proto::LinuxContainerResources {
        cpu_period: signed(resources.cpu_period),
        cpu_quota: resources.cpu_quota.unwrap_or_default(),
        cpu_shares: signed(resources.cpu_shares),
        memory_limit_in_bytes: resources.memory_limit.unwrap_or_default(),
        oom_score_adj: resources.oom_score_adj.unwrap_or_default().into(),
        cpuset_cpus: resources.cpuset_cpus.clone().unwrap_or_default(),
        memory_swap_limit_in_bytes: resources.memory_swap_limit.unwrap_or_default(),
    });
    proto::ContainerResources { linux }
}

/// The environment is omitted, because it contains the values of Secrets.
fn info(pod: &PodStatus, container: &ContainerStatus) -> Value {
    let spec = &container.spec;
    json!({
        "sandboxID": sandbox_id(pod),
        "pid": container.pid,
        "privileged": spec.privileged,
        "config": {"image": {"image": container.image_id}, "linux": {"security_context": {"privileged": spec.privileged}}},
        "runtimeSpec": {
            "annotations": {"io.kubernetes.cri.image-name": image_name(container)},
            "linux": {"cgroupsPath": format!("{}/{}", pod.cgroup_path, container.id)},
            "process": {"args": spec.args, "terminal": spec.tty},
            "root": {"readonly": spec.readonly_rootfs},
        },
    })
}

impl Cri {
    /// The containers that the filter selects, with their sandboxes.
    pub(super) fn containers(&self, filter: &ContainerFilter) -> Vec<(PodStatus, ContainerStatus)> {
        let mut found = Vec::new();
        for pod in self.sandboxes(&filter.pod_sandbox_id) {
            for container in pod.containers.iter().filter(|container| container.id.as_str().starts_with(&filter.id)) {
                let summary = summary(&pod, container);
                if filter.state.as_ref().is_none_or(|state| state.value == summary.state)
                    && has_labels(&summary.labels, &filter.label_selector)
                {
                    found.push((pod.clone(), container.clone()));
                }
            }
        }
        found
    }

    pub(super) fn find_container(&self, id: &str) -> Result<(PodStatus, ContainerStatus), Status> {
        only_match("container", id, self.containers(&ContainerFilter { id: id.to_owned(), ..Default::default() }))
    }

    pub(super) fn container_statuses(&self, pod: &PodStatus) -> Vec<proto::ContainerStatus> {
        pod.containers.iter().map(|container| self.container_status(pod, container)).collect()
    }

    fn container_status(&self, pod: &PodStatus, container: &ContainerStatus) -> proto::ContainerStatus {
        let proto::Container { id, metadata, state, created_at, labels, annotations, image_id, .. } =
            summary(pod, container);
        let (spec, exit) = (&container.spec, container.exit.as_ref());
        let digest = crate::images::repo_digest(&self.runtime, &image_id, &requested_image(container));
        let user = self.runtime.container_user(&container.id).map(|(uid, gid, groups)| {
            let supplemental_groups = groups.into_iter().map(i64::from).collect();
            proto::LinuxContainerUser { uid: uid.into(), gid: gid.into(), supplemental_groups }
        });
        proto::ContainerStatus {
            id,
            metadata,
            state,
            created_at,
            started_at: container.started_at.map_or(0, nanoseconds),
            finished_at: exit.map_or(0, |exit| nanoseconds(exit.finished_at)),
            exit_code: exit.map_or(0, |exit| exit.code),
            image: Some(ImageSpec { image: image_name(container), user_specified_image: requested_image(container) }),
            image_ref: digest.unwrap_or_else(|| image_id.clone()),
            reason: exit.map(|exit| exit.reason.clone()).unwrap_or_default(),
            message: exit.map(|exit| exit.message.clone()).unwrap_or_default(),
            labels,
            annotations,
            mounts: spec.mounts.iter().map(mount).collect(),
            log_path: spec.log_path.as_ref().map(|path| path.display().to_string()).unwrap_or_default(),
            resources: Some(resources(&spec.resources)),
            image_id,
            user: Some(proto::ContainerUser { linux: user }),
        }
    }

    pub(super) fn list_containers(&self, request: proto::ListContainersRequest) -> proto::ListContainersResponse {
        let found = self.containers(&request.filter.unwrap_or_default());
        proto::ListContainersResponse { containers: found.iter().map(|(pod, one)| summary(pod, one)).collect() }
    }

    pub(super) fn inspect_container(&self, request: &IdRequest) -> Result<proto::ContainerStatusResponse, Status> {
        let (pod, container) = self.find_container(&request.id)?;
        let info = verbose_info(request.verbose, || info(&pod, &container));
        Ok(proto::ContainerStatusResponse { status: Some(self.container_status(&pod, &container)), info })
    }

    pub(super) async fn stop_container(&self, request: &proto::StopContainerRequest) -> Result<(), Status> {
        let Some((pod, container)) = unless_not_found(self.find_container(&request.container_id))? else {
            return Ok(());
        };
        let grace = Duration::from_secs(request.timeout.clamp(0, MAX_GRACE_SECONDS).unsigned_abs());
        let stop = |runtime: runtime::Runtime| async move { runtime.stop_container(&container.id, None, grace).await };
        self.change(pod.spec.id.as_str(), stop).await
    }

    pub(super) async fn remove_container(&self, request: &IdRequest) -> Result<(), Status> {
        let Some((pod, container)) = unless_not_found(self.find_container(&request.id))? else { return Ok(()) };
        self.change(pod.spec.id.as_str(), |runtime| async move { runtime.remove_container(&container.id).await }).await
    }

    pub(super) async fn reopen_log(&self, request: &IdRequest) -> Result<(), Status> {
        Ok(self.runtime.reopen_log(&self.find_container(&request.id)?.1.id).await?)
    }
}
