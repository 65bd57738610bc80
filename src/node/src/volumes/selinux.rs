//! Selects the files that get a container's SELinux label, and relabels them before it starts.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, Pod, SELinuxOptions};
use runtime::ContainerSpec;
use runtime::selinux::{self, Labels, Options};
use runtime::spec::MountKind;
use tokio_util::sync::CancellationToken;

use super::{MountedVolume, bound_files, hung_io, mountinfo};

/// The label that a volume gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Relabel {
    /// The files belong to the host or to a file server.
    #[default]
    Never,
    /// The container's, so that other pods cannot use the files.
    Private,
    /// The one that all containers may use.
    Shared,
}

impl Relabel {
    /// For a disk or directory of the administrator.
    pub(super) fn unless_read_only(is_read_only: bool) -> Self {
        if is_read_only { Self::Never } else { Self::Private }
    }
}

/// The options of the container, or else of its pod. A container without a level of its own has the pod's.
pub(crate) fn options<'a>(pod: &'a Pod, container: Option<&'a Container>) -> Options<'a> {
    let of_pod = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref()?.se_linux_options.as_ref());
    let own = container.and_then(|container| container.security_context.as_ref()?.se_linux_options.as_ref());
    let convert = |options: &'a SELinuxOptions| {
        let [user, role, type_, level] = [&options.user, &options.role, &options.type_, &options.level]
            .map(|field| field.as_deref().unwrap_or_default());
        Options { user, role, type_, level }
    };
    let of_pod = of_pod.map(convert).unwrap_or_default();
    let own = own.map_or(of_pod, convert);
    Options { level: if own.level.is_empty() { of_pod.level } else { own.level }, ..own }
}

/// The sources of the container's mounts that are relabeled. Its `volumeMounts` are the first mounts of `spec`.
pub(crate) fn sources(
    container: &Container,
    spec: &ContainerSpec,
    volumes: &BTreeMap<String, MountedVolume>,
    pod_root: &Path,
) -> BTreeSet<(PathBuf, Relabel)> {
    let mut names = container.volume_mounts.iter().flatten().map(|mount| &mount.name);
    let termination_logs = bound_files::termination_log_root(pod_root);
    let is_own_file = |source: &Path| source.parent() == Some(pod_root) || source.starts_with(&termination_logs);
    let select = |mount: &runtime::spec::Mount| {
        let name = names.next();
        let MountKind::Bind { source, .. } = &mount.kind else { return None };
        let relabel = match name {
            Some(name) => volumes.get(name)?.relabel,
            None => is_own_file(source).then_some(Relabel::Private)?,
        };
        (relabel != Relabel::Never).then(|| (source.clone(), relabel))
    };
    spec.mounts.iter().filter_map(select).collect()
}

/// Takes long for a volume with many files. Dropping the future stops the work, so that it cannot overwrite the labels of
/// the volume's next pod.
pub(crate) async fn relabel(sources: BTreeSet<(PathBuf, Relabel)>, labels: &Labels, pod_root: &Path) -> io::Result<()> {
    let (label, cancel) = (labels.file.clone(), CancellationToken::new());
    let _cancel_on_drop = cancel.clone().drop_guard();
    let work = move || {
        let labeled = mountinfo::LabeledMounts::read()?;
        sources.iter().filter(|(source, _)| labeled.contain(source)).try_for_each(|(source, relabel)| {
            let result = match selinux::policy().filter(|_| *relabel == Relabel::Shared) {
                Some(policy) => policy.share(source, &cancel),
                None => selinux::relabel(source, &label, &cancel),
            };
            result.map_err(|error| io::Error::other(format!("{}: {error}", source.display())))
        })
    };
    hung_io::run(&pod_root.join("relabel"), hung_io::BULK_TIMEOUT, work).await?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::container::bind;
    use serde_json::{from_value, json};

    #[test]
    fn container_options_replace_those_of_the_pod_but_keep_its_level() {
        let context = |options| json!({"seLinuxOptions": options});
        let pod: Pod = from_value(json!({"spec": {
            "securityContext": context(json!({"user": "u", "level": "s0:c1"})),
            "containers": [
                {"name": "a"},
                {"name": "b", "securityContext": context(json!({"type": "t"}))},
                {"name": "c", "securityContext": context(json!({"level": "s0:c2"}))}]}}))
        .unwrap();
        let all: Vec<_> = pod.spec.iter().flat_map(|spec| &spec.containers).map(|c| options(&pod, Some(c))).collect();
        let level = |level| Options { level, ..Options::default() };
        assert_eq!(
            all,
            [Options { user: "u", ..level("s0:c1") }, Options { type_: "t", ..level("s0:c1") }, level("s0:c2")]
        );
    }

    #[test]
    fn host_paths_and_driver_files_keep_their_labels() {
        let mounts = ["host", "claim", "scratch"].map(|name| json!({"name": name, "mountPath": name}));
        let container: Container = from_value(json!({"name": "c", "volumeMounts": mounts})).unwrap();
        let volumes = [("host", Relabel::Never), ("claim", Relabel::Shared), ("scratch", Relabel::Private)]
            .map(|(name, relabel)| (name.to_owned(), MountedVolume { relabel, ..MountedVolume::default() }));
        let message = bound_files::termination_log_root(Path::new("/pod")).join("c/0");
        let paths = ["/pod/hostname", "/storage/a", "/pod/volume-subpaths/0", "/pod/etc-hosts", "/usr/lib/libcuda.so"];
        let paths = paths.map(PathBuf::from).into_iter().chain([message.clone()]);
        let spec = ContainerSpec { mounts: paths.map(|path| bind(path, "/x", false)).collect(), ..Default::default() };
        let expected = [
            ("/storage/a".into(), Relabel::Shared),
            ("/pod/volume-subpaths/0".into(), Relabel::Private),
            ("/pod/etc-hosts".into(), Relabel::Private),
            (message, Relabel::Private),
        ];
        assert_eq!(sources(&container, &spec, &volumes.into(), Path::new("/pod")), expected.into());
    }
}
