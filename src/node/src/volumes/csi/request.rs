//! Builds the fields of CSI requests for a volume and its pod, according to the `CSIDriver` object. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::storage::v1::{CSIDriverSpec, VolumeAttachment};
use runtime::selinux::Options;

use super::driver::DriverClient;
use super::proto::{self, AccessMode, EmptyMessage, MountVolume, VolumeCapability};
use super::volume_spec::CsiVolumeSpec;
use crate::grpc::Code;
use crate::volumes::selinux;

/// The key under which the driver gets the ServiceAccount tokens.
pub(super) const TOKENS_KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// The volume capability. With `group`, the driver applies the fsGroup itself.
pub(super) fn capability(
    volume: &CsiVolumeSpec,
    driver: &DriverClient,
    group: Option<u32>,
    context: Option<&str>,
) -> VolumeCapability {
    let mode = volume.access_modes.first().map_or("ReadWriteOnce", String::as_str);
    let access_mode =
        Some(AccessMode { mode: access_mode(mode, driver.has_capability(proto::SINGLE_NODE_MULTI_WRITER)) });
    if volume.block {
        return VolumeCapability { block: Some(EmptyMessage {}), mount: None, access_mode };
    }
    let mut mount_flags = volume.mount_options.clone();
    mount_flags.extend(context.map(|context| format!("context={context:?}")));
    let volume_mount_group = group.map(|group| group.to_string()).unwrap_or_default();
    let mount = MountVolume { fs_type: volume.fs_type.clone(), mount_flags, volume_mount_group };
    VolumeCapability { block: None, mount: Some(mount), access_mode }
}

/// The access mode's number in the CSI spec.
fn access_mode(mode: &str, single_node_multi_writer: bool) -> i32 {
    match (mode, single_node_multi_writer) {
        ("ReadOnlyMany", _) => 3,
        ("ReadWriteMany", _) => 5,
        ("ReadWriteOncePod", true) => 6,
        ("ReadWriteOnce", true) => 7,
        _ => 1,
    }
}

/// The pod information for a driver with `podInfoOnMount`.
pub(super) fn pod_info(driver_spec: &CSIDriverSpec, pod: &Pod, inline: bool) -> BTreeMap<String, String> {
    if driver_spec.pod_info_on_mount != Some(true) {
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

/// Whether rk applies the pod's fsGroup to the volume, according to `fsGroupPolicy`.
pub(super) fn owned_by_group(driver_spec: &CSIDriverSpec, volume: &CsiVolumeSpec) -> bool {
    if volume.read_only || volume.block {
        return false;
    }
    match driver_spec.fs_group_policy.as_deref() {
        Some("None") => false,
        Some("File") => true,
        _ => !volume.fs_type.is_empty() && is_single_node(volume),
    }
}

/// Whether the volume has a single-node access mode. Inline volumes always do.
fn is_single_node(volume: &CsiVolumeSpec) -> bool {
    let once = |mode: &String| matches!(mode.as_str(), "ReadWriteOnce" | "ReadWriteOncePod");
    volume.is_inline() || volume.access_modes.iter().any(once)
}

/// Whether the driver supports this volume lifecycle mode.
pub(super) fn supports_lifecycle(driver_spec: &CSIDriverSpec, lifecycle: &str) -> bool {
    let modes = driver_spec.volume_lifecycle_modes.as_deref().unwrap_or_default();
    if modes.is_empty() { lifecycle == "Persistent" } else { modes.iter().any(|mode| mode == lifecycle) }
}

/// Whether the attachment failed because of the node's attach limit. This is trusted only for drivers that update their
/// limits.
pub(super) fn is_attach_limit_error(driver_spec: &CSIDriverSpec, attachment: Option<&VolumeAttachment>) -> bool {
    let error = attachment.and_then(|attachment| attachment.status.as_ref()?.attach_error.as_ref());
    let code = error.and_then(|error| u32::try_from(error.error_code?).ok()).map(Code);
    driver_spec.node_allocatable_update_period_seconds.is_some() && code == Some(Code::RESOURCE_EXHAUSTED)
}

/// The SELinux options for the whole volume, if the driver can mount it with one label. Only a ReadWriteOncePod volume
/// can have a single label, and only if the pod sets its level.
pub(super) fn selinux_options<'a>(
    driver_spec: &CSIDriverSpec,
    volume: &CsiVolumeSpec,
    pod: &'a Pod,
) -> Option<Options<'a>> {
    let alone = volume.access_modes.iter().any(|mode| mode == "ReadWriteOncePod");
    let recursive =
        pod.spec.as_ref()?.security_context.as_ref()?.se_linux_change_policy.as_deref() == Some("Recursive");
    let options = selinux::options(pod, None);
    (alone && driver_spec.se_linux_mount == Some(true) && !recursive && !options.level.is_empty()).then_some(options)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    fn volume_spec(modes: &[&str], fs_type: &str) -> CsiVolumeSpec {
        let access_modes = modes.iter().map(|mode| (*mode).to_owned()).collect();
        let source = from_value(json!({"driver": "d"})).unwrap();
        let inline = CsiVolumeSpec::inline(&Pod::default(), &"v".parse().unwrap(), &source).unwrap();
        CsiVolumeSpec { access_modes, fs_type: fs_type.to_owned(), claim: Some(Default::default()), ..inline }
    }

    #[test]
    fn access_modes_depend_on_driver_capabilities() {
        let mode = |mode: &str, abilities: &[i32]| {
            let capability =
                capability(&volume_spec(&[mode], ""), &DriverClient::with_capabilities(abilities), None, None);
            capability.access_mode.unwrap().mode
        };
        let cases =
            [("ReadWriteOnce", 1, 7), ("ReadWriteOncePod", 1, 6), ("ReadOnlyMany", 3, 3), ("ReadWriteMany", 5, 5)];
        for (name, plain, apart) in cases {
            assert_eq!((mode(name, &[]), mode(name, &[proto::SINGLE_NODE_MULTI_WRITER])), (plain, apart), "{name}");
        }
    }

    #[test]
    fn fs_group_follows_the_policy() {
        let driver_spec =
            |policy: &str| CSIDriverSpec { fs_group_policy: Some(policy.into()), ..CSIDriverSpec::default() };
        let by_type = driver_spec("ReadWriteOnceWithFSType");
        assert!(owned_by_group(&by_type, &volume_spec(&["ReadWriteOnce"], "ext4")));
        assert!(owned_by_group(&by_type, &volume_spec(&["ReadWriteOncePod"], "ext4")));
        assert!(owned_by_group(&by_type, &CsiVolumeSpec { claim: None, ..volume_spec(&[], "ext4") }), "inline");
        assert!(!owned_by_group(&by_type, &volume_spec(&["ReadWriteOnce"], "")));
        assert!(!owned_by_group(&by_type, &volume_spec(&["ReadWriteMany"], "ext4")));
        assert!(owned_by_group(&driver_spec("File"), &volume_spec(&["ReadWriteMany"], "")));
        assert!(!owned_by_group(&driver_spec("None"), &volume_spec(&["ReadWriteOnce"], "ext4")));
        let read_only = CsiVolumeSpec { read_only: true, ..volume_spec(&["ReadWriteOnce"], "ext4") };
        assert!(!owned_by_group(&driver_spec("File"), &read_only));
    }

    #[test]
    fn pod_info_and_selinux_context_are_sent_only_on_request() {
        let pod: Pod = from_value(json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"}, "spec": {
            "containers": [], "serviceAccountName": "a",
            "securityContext": {"seLinuxOptions": {"level": "s0:c1,c2"}}}}))
        .unwrap();
        let driver_spec =
            CSIDriverSpec { pod_info_on_mount: Some(true), se_linux_mount: Some(true), ..Default::default() };
        assert!(pod_info(&CSIDriverSpec::default(), &pod, true).is_empty());
        assert_eq!(pod_info(&driver_spec, &pod, true)["csi.storage.k8s.io/ephemeral"], "true");
        let alone = volume_spec(&["ReadWriteOncePod"], "");
        assert_eq!(selinux_options(&driver_spec, &alone, &pod).unwrap().level, "s0:c1,c2");
        let label = "system_u:object_r:container_file_t:s0:c1,c2";
        let flags = capability(&alone, &DriverClient::with_capabilities(&[]), Some(5), Some(label)).mount.unwrap();
        assert_eq!(flags.mount_flags, [r#"context="system_u:object_r:container_file_t:s0:c1,c2""#]);
        assert_eq!(flags.volume_mount_group, "5");
        assert_eq!(selinux_options(&driver_spec, &volume_spec(&["ReadWriteOnce"], ""), &pod), None);
        assert_eq!(selinux_options(&CSIDriverSpec::default(), &alone, &pod), None);
    }

    #[test]
    fn driver_supports_its_listed_lifecycle_modes() {
        let modes = |modes: &[&str]| CSIDriverSpec {
            volume_lifecycle_modes: Some(modes.iter().map(|mode| (*mode).to_owned()).collect()),
            ..CSIDriverSpec::default()
        };
        assert!(supports_lifecycle(&modes(&[]), "Persistent") && !supports_lifecycle(&modes(&[]), "Ephemeral"));
        assert!(
            supports_lifecycle(&modes(&["Ephemeral"]), "Ephemeral")
                && !supports_lifecycle(&modes(&["Ephemeral"]), "Persistent")
        );
    }
}
