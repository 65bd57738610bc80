//! The checks that the `restricted` level adds. A pod must explicitly give up the privileges that it does not need.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{SeccompProfile, SecurityContext, Volume};

use super::{
    baseline::{added_capabilities, unconfined},
    rules::{PodView, Violation, containers, plural, quoted, quoted_all, violation},
};

/// Windows pods cannot set some required fields, and are exempt from 1.25 on.
fn is_exempt(pod_view: &PodView<'_>) -> bool {
    pod_view.minor >= 25 && pod_view.is_for_windows()
}

pub(super) fn privilege_escalation(pod_view: &PodView<'_>) -> Option<Violation> {
    let declines = |context: Option<&SecurityContext>| {
        context.is_some_and(|context| context.allow_privilege_escalation == Some(false))
    };
    let names = pod_view.containers_that(|part| !declines(part.context));
    if names.is_empty() || is_exempt(pod_view) {
        return None;
    }
    let detail = format!("{} must set securityContext.allowPrivilegeEscalation=false", containers(&names));
    violation("allowPrivilegeEscalation != false", detail)
}

pub(super) fn capabilities(pod_view: &PodView<'_>) -> Option<Violation> {
    if is_exempt(pod_view) {
        return None;
    }
    let keeping = pod_view.containers_that(|part| {
        let dropped = part.context.and_then(|context| context.capabilities.as_ref()?.drop.as_ref());
        !dropped.into_iter().flatten().any(|name| name == "ALL")
    });
    let keeping = (!keeping.is_empty())
        .then(|| format!("{} must set securityContext.capabilities.drop=[\"ALL\"]", containers(&keeping)));
    let details: Vec<String> = keeping.into_iter().chain(added_capabilities(pod_view, &["NET_BIND_SERVICE"])).collect();
    if details.is_empty() { None } else { violation("unrestricted capabilities", details.join("; ")) }
}

pub(super) fn proc_mount(pod_view: &PodView<'_>) -> Option<Violation> {
    let setters = pod_view.setters(|_| None, |context| context.proc_mount.as_deref().filter(|kind| *kind != "Default"));
    let values = quoted_all(&setters.values);
    let detail = format!("{} must not set securityContext.procMount to {values}", setters.text()?);
    violation("procMount", detail)
}

/// The volume's type, if it is restricted.
fn restricted_kind(volume: &Volume) -> Option<&'static str> {
    let is_free = volume.config_map.is_some()
        || volume.csi.is_some()
        || volume.downward_api.is_some()
        || volume.empty_dir.is_some()
        || volume.ephemeral.is_some()
        || volume.image.is_some()
        || volume.persistent_volume_claim.is_some()
        || volume.projected.is_some()
        || volume.secret.is_some();
    let kinds = [
        (volume.host_path.is_some(), "hostPath"),
        (volume.gce_persistent_disk.is_some(), "gcePersistentDisk"),
        (volume.aws_elastic_block_store.is_some(), "awsElasticBlockStore"),
        (volume.git_repo.is_some(), "gitRepo"),
        (volume.nfs.is_some(), "nfs"),
        (volume.iscsi.is_some(), "iscsi"),
        (volume.glusterfs.is_some(), "glusterfs"),
        (volume.rbd.is_some(), "rbd"),
        (volume.flex_volume.is_some(), "flexVolume"),
        (volume.cinder.is_some(), "cinder"),
        (volume.cephfs.is_some(), "cephfs"),
        (volume.flocker.is_some(), "flocker"),
        (volume.fc.is_some(), "fc"),
        (volume.azure_file.is_some(), "azureFile"),
        (volume.vsphere_volume.is_some(), "vsphereVolume"),
        (volume.quobyte.is_some(), "quobyte"),
        (volume.azure_disk.is_some(), "azureDisk"),
        (volume.photon_persistent_disk.is_some(), "photonPersistentDisk"),
        (volume.portworx_volume.is_some(), "portworxVolume"),
        (volume.scale_io.is_some(), "scaleIO"),
        (volume.storageos.is_some(), "storageos"),
    ];
    (!is_free).then(|| kinds.into_iter().find(|(given, _)| *given).map_or("unknown", |(_, name)| name))
}

pub(super) fn volumes(pod_view: &PodView<'_>) -> Option<Violation> {
    let all = pod_view.spec.volumes.iter().flatten();
    let bad: Vec<(&str, &str)> =
        all.filter_map(|volume| Some((volume.name.as_str(), restricted_kind(volume)?))).collect();
    if bad.is_empty() {
        return None;
    }
    let kinds: BTreeSet<&str> = bad.iter().map(|(_, kind)| *kind).collect();
    let detail = format!(
        "{} {} {} {} {}",
        plural(bad.len(), "volume", "volumes"),
        quoted(bad.iter().map(|(name, _)| *name)),
        plural(bad.len(), "uses", "use"),
        plural(kinds.len(), "restricted volume type", "restricted volume types"),
        quoted(kinds)
    );
    violation("restricted volume types", detail)
}

pub(super) fn non_root(pod_view: &PodView<'_>) -> Option<Violation> {
    const REASON: &str = "runAsNonRoot != true";
    if pod_view.minor >= 35 && pod_view.has_user_namespace() {
        return None;
    }
    let refuses = |value: Option<bool>| (value == Some(false)).then_some("");
    let setters =
        pod_view.setters(|context| refuses(context.run_as_non_root), |context| refuses(context.run_as_non_root));
    if let Some(who) = setters.text() {
        return violation(REASON, format!("{who} must not set securityContext.runAsNonRoot=false"));
    }
    let of_pod = pod_view.context.and_then(|context| context.run_as_non_root);
    let silent =
        pod_view.containers_that(|part| part.context.and_then(|context| context.run_as_non_root).or(of_pod).is_none());
    let detail = || format!("pod or {} must set securityContext.runAsNonRoot=true", containers(&silent));
    if silent.is_empty() { None } else { violation(REASON, detail()) }
}

pub(super) fn root_user(pod_view: &PodView<'_>) -> Option<Violation> {
    if pod_view.minor >= 35 && pod_view.has_user_namespace() {
        return None;
    }
    let is_root = |user: Option<i64>| (user == Some(0)).then_some("");
    let setters = pod_view.setters(|context| is_root(context.run_as_user), |context| is_root(context.run_as_user));
    violation("runAsUser=0", format!("{} must not set runAsUser=0", setters.text()?))
}

pub(super) fn seccomp(pod_view: &PodView<'_>) -> Option<Violation> {
    if is_exempt(pod_view) {
        return None;
    }
    let explicit = super::baseline::seccomp(pod_view);
    if explicit.is_some() {
        return explicit;
    }
    let of_pod = pod_view.context.and_then(|context| context.seccomp_profile.as_ref());
    let confined =
        |profile: Option<&SeccompProfile>| profile.is_some_and(|profile| unconfined(&profile.type_).is_none());
    let silent = pod_view.containers_that(|part| {
        !confined(part.context.and_then(|context| context.seccomp_profile.as_ref()).or(of_pod))
    });
    if silent.is_empty() {
        return None;
    }
    let detail = format!(
        "pod or {} must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"",
        containers(&silent)
    );
    violation("seccompProfile", detail)
}
