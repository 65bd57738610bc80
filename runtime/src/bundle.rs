//! Translates a [`ContainerSpec`] into the OCI runtime spec for libcontainer, and into the [`ProcessPlan`] (user,
//! capabilities, seccomp) that the init process and each exec apply themselves.
//!
//! Does no I/O: everything from the host and the image is in [`BundleInputs`]. Called in the shim's forked child.

pub(crate) mod capability;
pub(crate) mod device;
mod hooks;
mod mounts;
pub(crate) mod user;

pub(crate) use mounts::{CGROUP_DIR, STAGED_PREFIX, has_cgroup_mount, initial_target};

use crate::images::ImageConfig;
use crate::selinux::Labels;
use crate::spec::{ContainerSpec, PodSpec, Rlimit, SeccompProfile};
use libcontainer::oci_spec::OciSpecError;
use libcontainer::oci_spec::runtime::{
    LinuxBuilder, LinuxNamespace, LinuxNamespaceBuilder, LinuxNamespaceType, PosixRlimitBuilder, PosixRlimitType,
    ProcessBuilder, RootBuilder, Spec, SpecBuilder, UserBuilder,
};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::path::PathBuf;

const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// What the spec depends on, besides the request.
#[derive(Debug)]
pub(crate) struct BundleInputs {
    pub rootfs: PathBuf,
    pub cgroup_path: String,
    /// The host directory mounted at /dev/shm in every container of the pod.
    pub shm: PathBuf,
    /// The PID namespace to join. `None` means a new one, or the host's with `hostPID`.
    pub shared_pid: Option<PathBuf>,
    /// The user namespace to join. Its root cannot create device nodes, so they are bind mounts.
    pub users: Option<PathBuf>,
    /// The capabilities that can be granted on this host.
    pub available_capabilities: u64,
    pub cgroups: CgroupView,
    pub devices: Vec<device::Node>,
    pub user: user::ResolvedUser,
    /// The kernel rejects a value below the shim's own without CAP_SYS_RESOURCE.
    pub oom_score_adj: Option<i32>,
    /// Name of the AppArmor profile.
    pub apparmor: Option<String>,
    pub selinux: Option<Labels>,
    /// The paths to mask by default that only some hosts have.
    pub masked_on_host: Vec<String>,
}

/// What a container sees at `/sys/fs/cgroup`.
#[derive(Debug)]
pub(crate) enum CgroupView {
    /// Its own cgroup in each v1 hierarchy, as the hierarchy's name and the cgroup's directory.
    V1(Vec<(String, PathBuf)>),
    /// Its own v2 cgroup, in a cgroup namespace.
    Own,
    /// The host's whole v2 hierarchy, without a cgroup namespace.
    Host,
}

/// The attributes of a container process, apart from its namespaces. Stored on disk for exec.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ProcessPlan {
    pub args: Vec<String>,
    /// `NAME=value`
    pub env: Vec<String>,
    pub cwd: String,
    pub user: user::ResolvedUser,
    pub capabilities: u64,
    pub no_new_privs: bool,
    pub seccomp: SeccompProfile,
    /// Name of the AppArmor profile.
    #[serde(default)]
    pub apparmor: Option<String>,
    /// The SELinux label.
    #[serde(default)]
    pub selinux: Option<String>,
    /// Whether the image is 32-bit on a 64-bit host.
    #[serde(default)]
    pub compat: bool,
    pub rlimits: Vec<Rlimit>,
    pub oom_score_adj: Option<i32>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum BundleError {
    #[error("no command specified")]
    NoCommand,
    #[error("rlimit {0:?} is unknown")]
    Rlimit(String),
    #[error("working directory {0:?} is not an absolute path")]
    RelativeCwd(String),
    #[error("cannot build the OCI runtime spec")]
    Spec(#[from] OciSpecError),
}

pub(crate) fn plan(
    pod: &PodSpec,
    spec: &ContainerSpec,
    image: &ImageConfig,
    inputs: &BundleInputs,
) -> Result<ProcessPlan, BundleError> {
    let args = if spec.args.is_empty() {
        image.entrypoint.iter().chain(&image.cmd).cloned().collect()
    } else {
        spec.args.clone()
    };
    if args.is_empty() {
        return Err(BundleError::NoCommand);
    }
    let cwd = [spec.cwd.as_str(), &image.working_dir, "/"].into_iter().find(|c| !c.is_empty()).unwrap_or("/");
    if !cwd.starts_with('/') {
        return Err(BundleError::RelativeCwd(cwd.to_owned()));
    }
    let wanted = capability::resolve(&spec.capabilities, spec.privileged);
    Ok(ProcessPlan {
        args,
        env: environment(pod, spec, image, &inputs.user),
        cwd: cwd.to_owned(),
        user: inputs.user.clone(),
        capabilities: wanted & inputs.available_capabilities,
        no_new_privs: spec.no_new_privs,
        seccomp: if spec.privileged { SeccompProfile::Unconfined } else { spec.seccomp.clone() },
        apparmor: inputs.apparmor.clone(),
        selinux: inputs.selinux.as_ref().and_then(|labels| labels.process.clone()),
        compat: image.compat,
        rlimits: spec.rlimits.clone(),
        oom_score_adj: inputs.oom_score_adj,
    })
}

/// The image's environment, overridden by the container's, plus defaults that programs rely on.
fn environment(pod: &PodSpec, spec: &ContainerSpec, image: &ImageConfig, user: &user::ResolvedUser) -> Vec<String> {
    let mut env: Vec<String> = Vec::new();
    overlay(&mut env, image.env.iter().chain(&spec.env).map(String::as_str));
    // As in runc, an empty value counts as unset. `HOME` must have a value: otherwise libcontainer looks the user up with
    // NSS, which reads the image's files and loads its libraries while the process still has all capabilities.
    env.retain(|variable| !matches!(variable.as_str(), "HOME" | "HOME="));
    let mut default = |variable: String| {
        if !env.iter().any(|known| name_of(known) == name_of(&variable)) {
            env.push(variable);
        }
    };
    default(DEFAULT_PATH.to_owned());
    if !pod.hostname.is_empty() {
        default(format!("HOSTNAME={}", pod.hostname));
    }
    if spec.tty {
        default("TERM=xterm".to_owned());
    }
    default(format!("HOME={}", user.home));
    env
}

fn name_of(variable: &str) -> &str {
    variable.split_once('=').map_or(variable, |(name, _)| name)
}

/// Sets variables, replacing earlier ones of the same name in place.
pub(crate) fn overlay<'a>(env: &mut Vec<String>, variables: impl IntoIterator<Item = &'a str>) {
    let mut positions: HashMap<String, usize> = HashMap::new();
    for (position, known) in env.iter().enumerate() {
        positions.entry(name_of(known).to_owned()).or_insert(position);
    }
    for variable in variables {
        match positions.get(name_of(variable)) {
            Some(position) => variable.clone_into(&mut env[*position]),
            None => {
                positions.insert(name_of(variable).to_owned(), env.len());
                env.push(variable.to_owned());
            }
        }
    }
}

/// Builds the OCI spec. Its process lists no capabilities, so libcontainer keeps them all until rk's executor, which
/// needs CAP_SYS_ADMIN to install seccomp filters, drops to the plan's. The executor also applies the AppArmor profile,
/// and creates the working directory before it makes the root read-only.
pub(crate) fn runtime_spec(
    pod: &PodSpec,
    spec: &ContainerSpec,
    plan: &ProcessPlan,
    inputs: &BundleInputs,
) -> Result<Spec, BundleError> {
    let user = UserBuilder::default()
        .uid(plan.user.uid)
        .gid(plan.user.gid)
        .additional_gids(plan.user.groups.clone())
        .build()?;
    let mut process = ProcessBuilder::default()
        .terminal(spec.tty)
        .user(user)
        .args(plan.args.clone())
        .env(plan.env.clone())
        .cwd("/")
        .no_new_privileges(plan.no_new_privs)
        .rlimits(rlimits(&plan.rlimits)?)
        .build()?;
    process.set_capabilities(None).set_apparmor_profile(None).set_oom_score_adj(plan.oom_score_adj);

    let devices = if inputs.users.is_some() { Vec::new() } else { device::nodes_to_make(&inputs.devices)? };
    let mut linux = LinuxBuilder::default()
        .namespaces(namespaces(pod, inputs)?)
        .cgroups_path(inputs.cgroup_path.clone())
        .devices(devices)
        .rootfs_propagation(mounts::rootfs_propagation(&spec.mounts))
        .build()?;
    let (masked, readonly) = hidden_paths(spec, inputs);
    linux.set_resources(None).set_seccomp(None).set_masked_paths(Some(masked)).set_readonly_paths(Some(readonly));

    let root = RootBuilder::default().path(inputs.rootfs.clone()).readonly(false).build()?;
    let hooks = hooks::all(&spec.hooks)?;
    let mut spec =
        SpecBuilder::default().root(root).process(process).linux(linux).mounts(mounts::all(spec, inputs)?).build()?;
    spec.set_hostname(None).set_hooks(hooks);
    Ok(spec)
}

/// The net, ipc and uts namespaces are inherited from the shim.
fn namespaces(pod: &PodSpec, inputs: &BundleInputs) -> Result<Vec<LinuxNamespace>, BundleError> {
    let new = |typ| LinuxNamespaceBuilder::default().typ(typ).build();
    let join = |typ, path: &PathBuf| LinuxNamespaceBuilder::default().typ(typ).path(path.clone()).build();
    let mut namespaces = vec![new(LinuxNamespaceType::Mount)?];
    if let Some(path) = &inputs.users {
        namespaces.push(join(LinuxNamespaceType::User, path)?);
    }
    match &inputs.shared_pid {
        Some(path) => namespaces.push(join(LinuxNamespaceType::Pid, path)?),
        None if pod.host_pid => {}
        None => namespaces.push(new(LinuxNamespaceType::Pid)?),
    }
    if matches!(inputs.cgroups, CgroupView::Own) {
        namespaces.push(new(LinuxNamespaceType::Cgroup)?);
    }
    Ok(namespaces)
}

fn rlimits(limits: &[Rlimit]) -> Result<Vec<libcontainer::oci_spec::runtime::PosixRlimit>, BundleError> {
    limits
        .iter()
        .map(|limit| {
            let typ: PosixRlimitType = serde_json::from_value(serde_json::Value::String(limit.kind.clone()))
                .map_err(|_| BundleError::Rlimit(limit.kind.clone()))?;
            Ok(PosixRlimitBuilder::default().typ(typ).soft(limit.soft).hard(limit.hard).build()?)
        })
        .collect()
}

const MASKED: &[&str] = &[
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];
const READONLY: &[&str] = &["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// The masked paths and the read-only paths.
pub(crate) fn hidden_paths(spec: &ContainerSpec, inputs: &BundleInputs) -> (Vec<String>, Vec<String>) {
    if spec.privileged {
        return (Vec::new(), Vec::new());
    }
    let owned = |paths: &[&str]| paths.iter().map(|path| (*path).to_owned()).collect::<Vec<_>>();
    let masked = spec.masked_paths.clone().unwrap_or_else(|| [owned(MASKED), inputs.masked_on_host.clone()].concat());
    (masked, spec.readonly_paths.clone().unwrap_or_else(|| owned(READONLY)))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn inputs() -> BundleInputs {
        BundleInputs {
            rootfs: "/rootfs".into(),
            cgroup_path: "/rk/pod1/c1".into(),
            shm: "/pods/1/shm".into(),
            shared_pid: None,
            users: None,
            available_capabilities: u64::MAX,
            cgroups: CgroupView::V1(vec![("pids".into(), "/cgroup/pids/c1".into())]),
            devices: Vec::new(),
            user: user::ResolvedUser { uid: 0, gid: 0, groups: vec![0], home: "/root".into() },
            oom_score_adj: None,
            apparmor: None,
            selinux: None,
            masked_on_host: Vec::new(),
        }
    }

    #[test]
    fn container_env_overrides_image_env() {
        let image = ImageConfig { env: vec!["A=image".into(), "B=image".into()], ..ImageConfig::default() };
        let spec = ContainerSpec { env: vec!["B=pod".into()], ..ContainerSpec::default() };
        let env = environment(&PodSpec::default(), &spec, &image, &inputs().user);
        assert_eq!(env, ["A=image", "B=pod", DEFAULT_PATH, "HOME=/root"]);
    }

    #[test]
    fn libcontainer_never_has_to_look_up_the_home_directory() {
        for env in [&["HOME"][..], &["HOME="], &["HOME=/a", "HOME"], &["HOME", "HOME="]] {
            let image = ImageConfig { env: env.iter().map(|&one| one.into()).collect(), ..ImageConfig::default() };
            let made = environment(&PodSpec::default(), &ContainerSpec::default(), &image, &inputs().user);
            assert_eq!(libcontainer::utils::parse_env(&made)["HOME"], "/root", "{env:?}");
        }
    }

    #[test]
    fn environment_merge_takes_linear_time() {
        let env = (0..200_000).map(|n| format!("VARIABLE_{n:08}=x")).collect();
        let spec = ContainerSpec { env, ..ContainerSpec::default() };
        let started = std::time::Instant::now();
        let made = environment(&PodSpec::default(), &spec, &ImageConfig::default(), &inputs().user);
        assert_eq!(made.len(), 200_000 + 2);
        // A quadratic algorithm would need twenty billion comparisons, which take minutes.
        assert!(started.elapsed().as_secs() < 20, "{:?}", started.elapsed());
    }

    #[test]
    fn a_container_without_any_command_is_refused() {
        let result = plan(&PodSpec::default(), &ContainerSpec::default(), &ImageConfig::default(), &inputs());
        assert!(matches!(result, Err(BundleError::NoCommand)));
    }

    #[test]
    fn defaults_to_image_command() {
        let image = ImageConfig { entrypoint: vec!["/e".into()], cmd: vec!["c".into()], ..ImageConfig::default() };
        let plan = plan(&PodSpec::default(), &ContainerSpec::default(), &image, &inputs()).unwrap();
        assert_eq!(plan.args, ["/e", "c"]);
        assert_eq!(plan.cwd, "/");
    }

    #[test]
    fn privileged_containers_have_no_masked_paths() {
        let spec = ContainerSpec { args: vec!["x".into()], privileged: true, ..ContainerSpec::default() };
        let pod = PodSpec::default();
        let plan = plan(&pod, &spec, &ImageConfig::default(), &inputs()).unwrap();
        let oci = runtime_spec(&pod, &spec, &plan, &inputs()).unwrap();
        let linux = oci.linux().as_ref().unwrap();
        assert_eq!(linux.masked_paths().as_deref(), Some(&[][..]));
        assert!(oci.process().as_ref().unwrap().capabilities().is_none());
    }

    #[test]
    fn user_namespace_spec_creates_no_devices() {
        let node = |path: &str| device::Node {
            path: path.into(),
            kind: 'c',
            major: 1,
            minor: 11,
            mode: 0o600,
            uid: 0,
            gid: 0,
            permissions: "r".into(),
        };
        let spec = ContainerSpec { args: vec!["x".into()], ..ContainerSpec::default() };
        let pod = PodSpec::default();
        for (users, made) in [(None, 2), (Some(PathBuf::from("/proc/self/fd/9")), 0)] {
            let facts =
                BundleInputs { users: users.clone(), devices: vec![node("/dev/kmsg"), node("/dev/null")], ..inputs() };
            let plan = plan(&pod, &spec, &ImageConfig::default(), &facts).unwrap();
            let oci = runtime_spec(&pod, &spec, &plan, &facts).unwrap();
            let linux = oci.linux().as_ref().unwrap();
            assert_eq!(linux.devices().as_ref().map(Vec::len), Some(made));
            let joined = linux.namespaces().iter().flatten().find(|n| n.typ() == LinuxNamespaceType::User);
            assert_eq!(joined.and_then(|n| n.path().clone()), users);
        }
    }

    #[test]
    fn host_pid_pod_gets_no_pid_namespace() {
        let pod = PodSpec { host_pid: true, ..PodSpec::default() };
        let all = namespaces(&pod, &inputs()).unwrap();
        assert!(all.iter().all(|n| n.typ() != LinuxNamespaceType::Pid));
    }
}
