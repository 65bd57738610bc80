//! Translates a Pod into the specs for the container runtime and the network. Pure: no tokio, files or clock.
//!
//! The pod worker calls this while it starts a pod. Everything that must be fetched (objects, images, addresses) is an
//! input.

pub mod container;
pub mod downward_api;
pub mod env;
pub mod env_file;
pub mod expand;
pub mod hosts_and_dns;
pub mod pod;
pub mod quantities;
pub mod resources;
pub mod security;
pub(crate) mod unexpand;

pub use crate::compat::in_spec::*;
use k8s_openapi::api::core::v1::{Container, EphemeralContainer, Pod};

/// `name_namespace(uid)`, as upstream's messages name a pod.
pub fn describe(pod: &Pod) -> String {
    let meta = &pod.metadata;
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    format!("{}_{}({})", text(&meta.name), text(&meta.namespace), text(&meta.uid))
}

/// The type of a container within its pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ContainerRole {
    /// Runs to completion before the next one starts.
    Init,
    /// An init container that is kept running (`restartPolicy: Always`).
    Sidecar,
    Main,
    /// Added for debugging, and never restarted.
    Ephemeral,
}

/// The pod's containers with their roles, in start order.
pub fn containers(pod: &Pod) -> Vec<(ContainerRole, std::borrow::Cow<'_, Container>)> {
    use std::borrow::Cow;
    let Some(spec) = &pod.spec else { return Vec::new() };
    let init = spec.init_containers.iter().flatten().map(|c| {
        let sidecar = c.restart_policy.as_deref() == Some("Always");
        (if sidecar { ContainerRole::Sidecar } else { ContainerRole::Init }, Cow::Borrowed(c))
    });
    let ephemeral = spec.ephemeral_containers.iter().flatten();
    init.chain(spec.containers.iter().map(|c| (ContainerRole::Main, Cow::Borrowed(c))))
        .chain(ephemeral.map(|c| (ContainerRole::Ephemeral, Cow::Owned(from_ephemeral(c)))))
        .collect()
}

/// The container called `name`.
pub fn find<'a>(pod: &'a Pod, name: &str) -> Option<(ContainerRole, std::borrow::Cow<'a, Container>)> {
    containers(pod).into_iter().find(|(_, c)| c.name == name)
}

/// The `targetContainerName` of the ephemeral container `name`.
pub fn debug_target<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    let mut ephemeral_containers = pod.spec.as_ref()?.ephemeral_containers.iter().flatten();
    let ephemeral_container = ephemeral_containers.find(|c| c.name == name)?;
    ephemeral_container.target_container_name.as_deref().filter(|target| !target.is_empty())
}

fn from_ephemeral(from: &EphemeralContainer) -> Container {
    Container {
        args: from.args.clone(),
        command: from.command.clone(),
        env: from.env.clone(),
        env_from: from.env_from.clone(),
        image: from.image.clone(),
        image_pull_policy: from.image_pull_policy.clone(),
        name: from.name.clone(),
        resources: from.resources.clone(),
        security_context: from.security_context.clone(),
        stdin: from.stdin,
        stdin_once: from.stdin_once,
        termination_message_path: from.termination_message_path.clone(),
        termination_message_policy: from.termination_message_policy.clone(),
        tty: from.tty,
        volume_devices: from.volume_devices.clone(),
        volume_mounts: from.volume_mounts.clone(),
        working_dir: from.working_dir.clone(),
        ..Container::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn ephemeral_container_keeps_all_its_fields() {
        let asked = json!({
            "name": "debug", "image": "busybox", "imagePullPolicy": "Never", "command": ["sh"], "args": ["-c", "ls"],
            "workingDir": "/w", "env": [{"name": "A", "value": "b"}], "envFrom": [{"configMapRef": {"name": "c"}}],
            "volumeMounts": [{"name": "v", "mountPath": "/v"}], "volumeDevices": [{"name": "d", "devicePath": "/dev/d"}],
            "securityContext": {"runAsUser": 7}, "terminationMessagePath": "/m", "terminationMessagePolicy": "File",
            "resources": {}, "stdin": true, "stdinOnce": true, "tty": true,
        });
        let ephemeral_container: EphemeralContainer = serde_json::from_value(asked.clone()).unwrap();
        assert_eq!(serde_json::to_value(from_ephemeral(&ephemeral_container)).unwrap(), asked);
    }
}
