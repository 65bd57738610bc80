//! What a driver is told of a volume and its pod, by the `CSIDriver` object's rules. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::storage::v1::{CSIDriverSpec, VolumeAttachment};

use super::driver::Driver;
use super::wanted::Wanted;
use super::wire::{self, AccessMode, MountVolume, Nothing, VolumeCapability};
use crate::plugins::grpc::Code;

/// The key by which a driver finds tokens of the pod's service account.
pub(super) const TOKENS: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// How the volume is to be used. With `group`, the driver sees to the files' group itself.
pub(super) fn capability(
    wanted: &Wanted,
    driver: &Driver,
    group: Option<u32>,
    context: Option<&str>,
) -> VolumeCapability {
    let mode = wanted.access_modes.first().map_or("ReadWriteOnce", String::as_str);
    let access_mode = Some(AccessMode { mode: access_mode(mode, driver.can(wire::SINGLE_NODE_MULTI_WRITER)) });
    if wanted.block {
        return VolumeCapability { block: Some(Nothing {}), mount: None, access_mode };
    }
    let mut mount_flags = wanted.mount_options.clone();
    mount_flags.extend(context.map(|context| format!("context={context:?}")));
    let volume_mount_group = group.map(|group| group.to_string()).unwrap_or_default();
    let mount = MountVolume { fs_type: wanted.fs_type.clone(), mount_flags, volume_mount_group };
    VolumeCapability { block: None, mount: Some(mount), access_mode }
}

/// By the interface's numbers.
fn access_mode(mode: &str, tells_writers_apart: bool) -> i32 {
    match (mode, tells_writers_apart) {
        ("ReadOnlyMany", _) => 3,
        ("ReadWriteMany", _) => 5,
        ("ReadWriteOncePod", true) => 6,
        ("ReadWriteOnce", true) => 7,
        _ => 1,
    }
}

/// What the driver wants to know of the pod.
pub(super) fn pod_info(rules: &CSIDriverSpec, pod: &Pod, inline: bool) -> BTreeMap<String, String> {
    if rules.pod_info_on_mount != Some(true) {
        return BTreeMap::new();
    }
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone());
    let info = [
        ("csi.storage.k8s.io/pod.name", text(&pod.metadata.name)),
        ("csi.storage.k8s.io/pod.namespace", text(&pod.metadata.namespace)),
        ("csi.storage.k8s.io/pod.uid", text(&pod.metadata.uid)),
        ("csi.storage.k8s.io/serviceAccount.name", account.unwrap_or_default()),
        ("csi.storage.k8s.io/ephemeral", inline.to_string()),
    ];
    info.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

/// Whether rk gives the volume's files to the pod's group, as `fsGroupPolicy` says.
pub(super) fn owned_by_group(rules: &CSIDriverSpec, wanted: &Wanted) -> bool {
    if wanted.read_only || wanted.block {
        return false;
    }
    match rules.fs_group_policy.as_deref() {
        Some("None") => false,
        Some("File") => true,
        _ => !wanted.fs_type.is_empty() && is_of_one_node(wanted),
    }
}

/// Inline volumes always are.
fn is_of_one_node(wanted: &Wanted) -> bool {
    let once = |mode: &String| matches!(mode.as_str(), "ReadWriteOnce" | "ReadWriteOncePod");
    wanted.is_inline() || wanted.access_modes.iter().any(once)
}

/// Whether volumes of the kind (inline or not) are what the driver is for.
pub(super) fn serves(rules: &CSIDriverSpec, lifecycle: &str) -> bool {
    let modes = rules.volume_lifecycle_modes.as_deref().unwrap_or_default();
    if modes.is_empty() { lifecycle == "Persistent" } else { modes.iter().any(|mode| mode == lifecycle) }
}

/// Whether a volume is not attached for want of room on the node. It is believed of drivers that keep their limits current.
pub(super) fn has_no_room(rules: &CSIDriverSpec, attachment: Option<&VolumeAttachment>) -> bool {
    let error = attachment.and_then(|attachment| attachment.status.as_ref()?.attach_error.as_ref());
    let code = error.and_then(|error| u32::try_from(error.error_code?).ok()).map(Code);
    rules.node_allocatable_update_period_seconds.is_some() && code == Some(Code::RESOURCE_EXHAUSTED)
}

/// The label that the whole volume is to have, for a driver that mounts with one, on a machine that enforces them. Only a volume that
/// one pod has alone can have one label.
pub(super) fn context(rules: &CSIDriverSpec, wanted: &Wanted, pod: &Pod, enforced: bool) -> Option<String> {
    let alone = wanted.access_modes.iter().any(|mode| mode == "ReadWriteOncePod");
    if !enforced || !alone || rules.se_linux_mount != Some(true) {
        return None;
    }
    let security = pod.spec.as_ref()?.security_context.as_ref()?;
    let options = security.se_linux_options.as_ref()?;
    let level = options.level.as_deref().filter(|level| !level.is_empty())?;
    let or = |field: &Option<String>, default: &str| {
        field.clone().filter(|text| !text.is_empty()).unwrap_or_else(|| default.to_owned())
    };
    let (user, role) = (or(&options.user, "system_u"), or(&options.role, "object_r"));
    let recursive = security.se_linux_change_policy.as_deref() == Some("Recursive");
    (!recursive).then(|| format!("{user}:{role}:{}:{level}", or(&options.type_, "container_file_t")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    fn wanted(modes: &[&str], fs_type: &str) -> Wanted {
        let access_modes = modes.iter().map(|mode| (*mode).to_owned()).collect();
        Wanted { access_modes, fs_type: fs_type.to_owned(), claim: Some(Default::default()), ..Wanted::default() }
    }

    #[test]
    fn access_modes_say_what_the_driver_can_tell_apart() {
        let mode = |mode: &str, abilities: &[i32]| {
            let capability = capability(&wanted(&[mode], ""), &Driver::with(abilities), None, None);
            capability.access_mode.unwrap().mode
        };
        let cases =
            [("ReadWriteOnce", 1, 7), ("ReadWriteOncePod", 1, 6), ("ReadOnlyMany", 3, 3), ("ReadWriteMany", 5, 5)];
        for (name, plain, apart) in cases {
            assert_eq!((mode(name, &[]), mode(name, &[wire::SINGLE_NODE_MULTI_WRITER])), (plain, apart), "{name}");
        }
    }

    #[test]
    fn files_change_their_group_as_the_policy_says() {
        let rules = |policy: &str| CSIDriverSpec { fs_group_policy: Some(policy.into()), ..CSIDriverSpec::default() };
        let by_type = rules("ReadWriteOnceWithFSType");
        assert!(owned_by_group(&by_type, &wanted(&["ReadWriteOnce"], "ext4")));
        assert!(owned_by_group(&by_type, &wanted(&["ReadWriteOncePod"], "ext4")));
        assert!(owned_by_group(&by_type, &Wanted { claim: None, ..wanted(&[], "ext4") }), "inline");
        assert!(!owned_by_group(&by_type, &wanted(&["ReadWriteOnce"], "")));
        assert!(!owned_by_group(&by_type, &wanted(&["ReadWriteMany"], "ext4")));
        assert!(owned_by_group(&rules("File"), &wanted(&["ReadWriteMany"], "")));
        assert!(!owned_by_group(&rules("None"), &wanted(&["ReadWriteOnce"], "ext4")));
        let read_only = Wanted { read_only: true, ..wanted(&["ReadWriteOnce"], "ext4") };
        assert!(!owned_by_group(&rules("File"), &read_only));
    }

    #[test]
    fn drivers_hear_of_the_pod_and_its_label_only_when_they_ask() {
        let pod: Pod = from_value(json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"}, "spec": {
            "containers": [], "serviceAccountName": "a",
            "securityContext": {"seLinuxOptions": {"level": "s0:c1,c2"}}}}))
        .unwrap();
        let asks = CSIDriverSpec { pod_info_on_mount: Some(true), se_linux_mount: Some(true), ..Default::default() };
        assert!(pod_info(&CSIDriverSpec::default(), &pod, true).is_empty());
        assert_eq!(pod_info(&asks, &pod, true)["csi.storage.k8s.io/ephemeral"], "true");
        let alone = wanted(&["ReadWriteOncePod"], "");
        let label = context(&asks, &alone, &pod, true).unwrap();
        assert_eq!(label, "system_u:object_r:container_file_t:s0:c1,c2");
        let flags = capability(&alone, &Driver::with(&[]), Some(5), Some(&label)).mount.unwrap();
        assert_eq!(flags.mount_flags, [r#"context="system_u:object_r:container_file_t:s0:c1,c2""#]);
        assert_eq!(flags.volume_mount_group, "5");
        assert_eq!(context(&asks, &wanted(&["ReadWriteOnce"], ""), &pod, true), None);
        assert_eq!(context(&asks, &alone, &pod, false), None);
    }

    #[test]
    fn a_driver_serves_the_kinds_it_names() {
        let modes = |modes: &[&str]| CSIDriverSpec {
            volume_lifecycle_modes: Some(modes.iter().map(|mode| (*mode).to_owned()).collect()),
            ..CSIDriverSpec::default()
        };
        assert!(serves(&modes(&[]), "Persistent") && !serves(&modes(&[]), "Ephemeral"));
        assert!(serves(&modes(&["Ephemeral"]), "Ephemeral") && !serves(&modes(&["Ephemeral"]), "Persistent"));
    }
}
