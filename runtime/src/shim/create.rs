//! Creates a container in a forked child of the shim: mounts its rootfs, resolves its user, writes the bundle, applies
//! its limits, and has libcontainer set it up to wait for the start.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use super::diagnostics::{self, Diagnostics};
use super::fork_job::SpawnedProcess;
use super::idmapped_staging;
use super::image_volumes;
use super::legacy_mounts;
use super::mount_points::FileTree;
use super::process_setup::Launcher;
use super::root_setup::RootSetup;
use super::rootfs;
use super::streams::ChildEnds;
use super::sysctls;
use super::user_namespace::UserNamespace;
use crate::bundle::{self, BundleInputs, CgroupView, ProcessPlan, device, user};
use crate::cgroup::Cgroups;
use crate::libraries;
use crate::overlay;
use crate::private_files;
use crate::protocol::{Failure, FailureKind};
use crate::records::{self, ContainerDir, ContainerRecord, PodDir, PodRecord};
use crate::seccomp;
use crate::selinux;
use crate::spec::{ContainerSpec, MountKind};
use crate::sys;
use crate::tenant_files::{Handle, Reopener};
use crate::userns_ids;
use libcontainer::container::Container;
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::syscall::syscall::SyscallType;
use std::error::Error;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, IntoRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use tokio_util::sync::CancellationToken;

/// With less, the process is OOM-killed before it can report an error.
const MIN_MEMORY_BYTES: i64 = 512 << 10;

/// The inputs for creating a container.
pub(super) struct CreateParams<'a> {
    pub pod_dir: &'a PodDir,
    pub pod: &'a PodRecord,
    pub dir: ContainerDir,
    pub cgroups: &'a Cgroups,
    /// Set if the pod has a user namespace.
    pub users: Option<&'a UserNamespace>,
    pub pid_namespace_holder: Option<i32>,
    pub stdio: ChildEnds,
    pub status: RawFd,
}

/// Formats an error with its causes. libcontainer's useful detail is in the innermost one.
fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}

fn cannot<E: Error>(what: &'static str) -> impl Fn(E) -> Failure {
    move |error| Failure::new(FailureKind::CannotRun, format!("{what}: {}", chain(&error)))
}

pub(super) fn run(plan: CreateParams<'_>) -> Result<SpawnedProcess, Failure> {
    let mut record: ContainerRecord =
        records::read(&plan.dir.record()).map_err(cannot("cannot read the container record"))?;
    crate::generated_files::add_mounts(&mut record.spec, plan.dir.path()).map_err(cannot("generated files"))?;
    // With a user namespace, the sources of the mounts are rewritten below.
    let proc_files = crate::generated_files::proc_files(&record.spec, plan.dir.path());
    check_sources(&record.spec)?;
    sysctls::set_for_interfaces(plan.pod).map_err(|message| Failure::new(FailureKind::CannotRun, message))?;
    if plan.users.is_some() {
        idmapped_staging::unshare_mounts().map_err(cannot("cannot create a mount namespace"))?;
    }
    let owner = plan.users.map(|users| users.first);
    let rootfs = rootfs::mount_overlay(&record, plan.users).map_err(cannot("cannot mount the image"))?;
    libraries::register(&rootfs, &record.spec.library_folders, &record.spec.mounts, &[], owner)
        .map_err(cannot("cannot update the dynamic loader's cache"))?;
    let mut inputs = gather_inputs(&plan, &record, rootfs)?;
    let process = bundle::plan(&plan.pod.spec, &record.spec, &record.image, &inputs).map_err(cannot("container"))?;
    limit(&plan, &record, &inputs)?;
    place_mounts(&mut record, &mut inputs, owner)?;
    label_own_files(&plan, &record).map_err(cannot("cannot set SELinux labels"))?;
    overlay::allow_devices(&inputs.rootfs).map_err(cannot("cannot mount the image"))?;
    if let Some(users) = plan.users {
        check_ids(&process.user)?;
        let shifted = record.image_volumes();
        idmapped_staging::stage_mounts(users, plan.pod_dir.path(), &shifted, &mut record.spec, &mut inputs)
            .map_err(cannot("volumes"))?;
    }
    write_bundle(&plan, &record, &process, &inputs)?;
    plan.cgroups.join_named(&record.cgroup_path).map_err(cannot("cannot join the cgroup"))?;
    build(plan, &record, &inputs, process, proc_files)
}

/// Replaces the spec's mounts with those to make, in their order, and resolves the paths of the device nodes.
fn place_mounts(record: &mut ContainerRecord, inputs: &mut BundleInputs, owner: Option<u32>) -> Result<(), Failure> {
    let mut tree = FileTree::new(&inputs.rootfs).map_err(cannot("cannot use the image"))?;
    let added = tree.add_all(std::mem::take(&mut record.spec.mounts));
    added.map_err(|error| Failure::new(FailureKind::CannotRun, error.to_string()))?;
    let placed = tree.place_devices(std::mem::take(&mut inputs.devices));
    inputs.devices = placed.map_err(|error| Failure::new(FailureKind::CannotRun, error.to_string()))?;
    let volumes = image_volumes::create(record, &inputs.rootfs, &tree, owner);
    record.spec.mounts = volumes.map_err(cannot("cannot create a volume that the image declares"))?;
    record.spec.mounts.extend(tree.into_mounts());
    Ok(())
}

/// Labels what the runtime itself mounts: generated files, the image's volumes and the pod's `/dev/shm`.
fn label_own_files(plan: &CreateParams<'_>, record: &ContainerRecord) -> io::Result<()> {
    let Some(label) = record.file_label() else { return Ok(()) };
    let sources = record.spec.mounts.iter().filter_map(|mount| match &mount.kind {
        MountKind::Bind { source, .. } => Some(source.clone()),
        MountKind::Tmpfs { .. } => None,
    });
    let generated = sources.filter(|source| crate::generated_files::is_generated(source, plan.dir.path()));
    let volumes = Some(record.image_volumes()).filter(|dir| dir.exists());
    let shm = Some(plan.pod_dir.shm()).filter(|_| !plan.pod.spec.host_ipc);
    generated.chain(volumes).chain(shm).try_for_each(|path| selinux::relabel(&path, label, &CancellationToken::new()))
}

fn check_sources(spec: &ContainerSpec) -> Result<(), Failure> {
    for mount in &spec.mounts {
        if let MountKind::Bind { source, .. } = &mount.kind {
            fs::metadata(source).map_err(|error| {
                let text = format!("failed to mount {:?} at {:?}: {error}", source, mount.destination);
                Failure::new(FailureKind::CannotRun, text)
            })?;
        }
    }
    Ok(())
}

/// Only IDs that are mapped in the pod's user namespace can be used.
fn check_ids(user: &user::ResolvedUser) -> Result<(), Failure> {
    let beyond = [user.uid, user.gid].into_iter().chain(user.groups.iter().copied()).find(|id| *id >= userns_ids::SIZE);
    beyond.map_or(Ok(()), |id| {
        let text = format!(
            "user or group {id} is out of range: a pod with a user namespace has IDs 0 to {}",
            userns_ids::SIZE - 1
        );
        Err(Failure::new(FailureKind::CannotRun, text))
    })
}

fn gather_inputs(plan: &CreateParams<'_>, record: &ContainerRecord, rootfs: PathBuf) -> Result<BundleInputs, Failure> {
    let root = Handle::of_host_path(&rootfs).map_err(cannot("cannot use the image"))?;
    let reopener = Reopener::new().map_err(cannot("open files"))?;
    let passwd = rootfs::read_text(&root, "/etc/passwd", &reopener).map_err(cannot("/etc/passwd"))?;
    let group = rootfs::read_text(&root, "/etc/group", &reopener).map_err(cannot("/etc/group"))?;
    let user = user::resolve(&record.spec.user, &record.image.user, &passwd, &group)
        .map_err(cannot("cannot resolve the container's user"))?;
    let mut devices = if record.spec.privileged { device::host_devices() } else { Vec::new() };
    if plan.users.is_some() {
        devices = device::world_accessible(devices);
    } else if crate::sandbox::USERS.contains(&user.uid) {
        let text = format!("user {} is reserved for rk's data plane: use another one, or `hostUsers: false`", user.uid);
        return Err(Failure::new(FailureKind::CannotRun, text));
    }
    for requested in &record.spec.devices {
        let nodes = device::inspect(requested).map_err(|error| {
            Failure::new(FailureKind::CannotRun, format!("device {}: {error}", requested.host_path.display()))
        })?;
        devices.retain(|d| !nodes.iter().any(|n| n.path == d.path));
        devices.extend(nodes);
    }
    Ok(BundleInputs {
        rootfs,
        cgroup_path: record.cgroup_path.clone(),
        shm: plan.pod_dir.shm(),
        users: plan.users.map(UserNamespace::path),
        shared_pid: plan
            .pid_namespace_holder
            .map(process_namespace)
            .transpose()
            .map_err(cannot("cannot open the PID namespace"))?,
        available_capabilities: sys::caps::permitted().map_err(cannot("capabilities"))?,
        cgroups: match plan.cgroups.v1_directories(&record.cgroup_path) {
            Some(directories) => CgroupView::V1(directories),
            // As with containerd. Node agents such as Cilium need the host's hierarchy.
            None if record.spec.privileged && plan.users.is_none() => CgroupView::Host,
            None => CgroupView::Own,
        },
        devices,
        user,
        oom_score_adj: apply_oom_score(record.spec.resources.oom_score_adj),
        apparmor: record.apparmor.clone(),
        selinux: record.selinux.clone(),
        masked_on_host: thermal_throttle_dirs(),
    })
}

/// The kubelet masks these counters, because they are a side channel between containers.
fn thermal_throttle_dirs() -> Vec<String> {
    let cpus = fs::read_dir("/sys/devices/system/cpu").into_iter().flatten().flatten();
    let dirs = cpus.map(|cpu| cpu.path().join("thermal_throttle")).filter(|dir| dir.exists());
    dirs.map(|dir| dir.display().to_string()).collect()
}

/// Opens the PID namespace and returns a path that child processes can use. The container's root may not be allowed to
/// open it.
#[expect(clippy::disallowed_methods, reason = "the file belongs to the node")]
fn process_namespace(holder: i32) -> io::Result<PathBuf> {
    let namespace = File::open(format!("/proc/{holder}/ns/pid"))?;
    // It stays open until this process ends.
    Ok(PathBuf::from(format!("/proc/self/fd/{}", namespace.into_raw_fd())))
}

/// Sets this process's OOM score, which its children inherit. If the kernel rejects it, this only logs.
#[expect(clippy::disallowed_methods, reason = "the file belongs to the node")]
fn apply_oom_score(requested: Option<i32>) -> Option<i32> {
    let requested = requested.unwrap_or(0);
    match fs::write("/proc/self/oom_score_adj", requested.to_string()) {
        Ok(()) => Some(requested),
        Err(error) => {
            eprintln!("cannot set oom_score_adj to {requested}: {error}");
            None
        }
    }
}

fn write_bundle(
    plan: &CreateParams<'_>,
    record: &ContainerRecord,
    process: &ProcessPlan,
    inputs: &BundleInputs,
) -> Result<(), Failure> {
    let mut spec =
        bundle::runtime_spec(&plan.pod.spec, &record.spec, process, inputs).map_err(cannot("runtime spec"))?;
    if !sys::mount::has_mount_setattr() {
        legacy_mounts::replace_with_hook(&mut spec, &inputs.rootfs, plan.dir.path()).map_err(cannot("mounts"))?;
    }
    private_files::create_dir(&plan.dir.bundle()).map_err(cannot("bundle"))?;
    records::write(&plan.dir.bundle().join("config.json"), &spec).map_err(cannot("bundle"))?;
    records::write(&plan.dir.plan(), process).map_err(cannot("cannot write the process record"))
}

fn limit(plan: &CreateParams<'_>, record: &ContainerRecord, inputs: &BundleInputs) -> Result<(), Failure> {
    let path = &record.cgroup_path;
    if let Some(limit) = record.spec.resources.memory_limit.filter(|limit| (1..MIN_MEMORY_BYTES).contains(limit)) {
        let text = format!("memory limit of {limit} bytes is too low: a container needs at least {MIN_MEMORY_BYTES}");
        return Err(Failure::new(FailureKind::CannotRun, text));
    }
    plan.cgroups.create(path).map_err(cannot("cannot create the cgroup"))?;
    plan.cgroups.apply(path, &record.spec.resources).map_err(cannot("cannot set resource limits"))?;
    // Images and volumes may contain device nodes owned by the pod's root. Allowing all devices would expose the host's
    // disks through them.
    let rules = device::rules(&inputs.devices, record.spec.privileged && plan.users.is_none());
    plan.cgroups.limit_devices(path, &rules).map_err(cannot("cannot set device rules"))?;
    match plan.users {
        // A privileged container has a writable cgroup mount.
        Some(users) if record.spec.privileged => {
            plan.cgroups.delegate(path, users.first).map_err(cannot("cannot delegate the cgroup"))
        }
        _ => Ok(()),
    }
}

fn build(
    plan: CreateParams<'_>,
    record: &ContainerRecord,
    inputs: &BundleInputs,
    process: ProcessPlan,
    proc_files: Vec<PathBuf>,
) -> Result<SpawnedProcess, Failure> {
    let root = plan.users.map_or(0, |users| users.first);
    plan.stdio
        .chown(root + process.user.uid, root)
        .map_err(cannot("cannot change the owner of the standard streams"))?;
    let filters =
        seccomp::compile(&process.seccomp, process.capabilities, process.compat).map_err(cannot("seccomp profile"))?;
    let root_setup = RootSetup::new(&plan.pod.spec, &record.spec, inputs, proc_files);
    let launcher = Launcher::new(process, filters, plan.status).with_root_setup(root_setup);
    let diagnostics = Diagnostics::start(plan.dir.path().join(diagnostics::FILE)).map_err(cannot("diagnostics"))?;
    let console = if record.spec.tty { Some(Console::listen(plan.dir.path())?) } else { None };
    let mut builder = ContainerBuilder::new(record.id.to_string(), SyscallType::default())
        .with_root_path(plan.pod_dir.oci_root())
        .map_err(cannot("runtime state"))?
        .with_executor(launcher)
        .with_console_socket(console.as_ref().map(|c| c.path.clone()));
    if let Some(stdin) = plan.stdio.stdin {
        builder = builder.with_stdin(stdin);
    }
    if let Some(stdout) = plan.stdio.stdout {
        builder = builder.with_stdout(stdout);
    }
    if let Some(stderr) = plan.stdio.stderr {
        builder = builder.with_stderr(stderr);
    }
    let container = builder
        .as_init(plan.dir.bundle())
        .with_systemd(false)
        .with_detach(true)
        .build()
        .map_err(|error| Failure::new(FailureKind::CannotRun, diagnostics.explain(&chain(&error))))?;
    diagnostics.discard();
    let master = console.map(|console| console.receive()).transpose()?;
    Ok(SpawnedProcess { pid: first_process(&container)?, master })
}

fn first_process(container: &Container) -> Result<i32, Failure> {
    container
        .pid()
        .map(nix::unistd::Pid::as_raw)
        .ok_or_else(|| Failure::new(FailureKind::Refused, "the container has no process"))
}

/// The socket over which libcontainer sends the master of the container's terminal.
struct Console {
    listener: UnixListener,
    path: PathBuf,
}

impl Console {
    fn listen(socket_dir: &Path) -> Result<Self, Failure> {
        let path = socket_dir.join("console.sock");
        let listener = sys::fd::bind_in(socket_dir, "console.sock").map_err(cannot("console socket"))?;
        Ok(Self { listener, path })
    }

    fn receive(self) -> Result<OwnedFd, Failure> {
        let (stream, _) = self.listener.accept().map_err(cannot("console socket"))?;
        let mut buffer = [0; 256];
        let (_, master) = sys::fd::receive_message(&stream, &mut buffer).map_err(cannot("console socket"))?;
        if let Err(error) = fs::remove_file(&self.path) {
            eprintln!("cannot remove console socket {} (fd {}): {error}", self.path.display(), stream.as_raw_fd());
        }
        master.ok_or_else(|| Failure::new(FailureKind::Refused, "the container sent no terminal"))
    }
}
