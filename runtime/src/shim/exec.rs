//! Starts an exec process from a forked child of the shim: joins the container's cgroup and namespaces, forks again to
//! enter its PID namespace, switches user, and launches like the container's init process, including seccomp.
//!
//! The container is running, and may have replaced any of its files. This process has all capabilities until the launch.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use super::fork_job::SpawnedProcess;
use super::process_setup::Launcher;
use super::rootfs;
use super::streams::ChildEnds;
use super::user_namespace;
use crate::bundle::{self, ProcessPlan, user};
use crate::cgroup::Cgroups;
use crate::protocol::{Failure, FailureKind};
use crate::records::{self, ContainerDir, ContainerRecord};
use crate::seccomp;
use crate::spec::ExecSpec;
use crate::sys;
use crate::sys::process::{self, Fork};
use crate::tenant_files::{Confine, Handle, Reopener};
use nix::fcntl::OFlag;
use nix::sched::CloneFlags;
use nix::unistd::{Gid, Pid, Uid};
use std::fmt::Display;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::Path;

pub(super) struct ExecParams<'a> {
    pub dir: ContainerDir,
    pub cgroups: &'a Cgroups,
    /// The host ID of the pod's root user, if the pod has a user namespace.
    pub first_id: Option<u32>,
    pub init: i32,
    pub spec: &'a ExecSpec,
    pub stdio: ChildEnds,
    pub status: RawFd,
}

fn cannot<E: Display>(what: &'static str) -> impl Fn(E) -> Failure {
    move |error| Failure::new(FailureKind::CannotRun, format!("{what}: {error}"))
}

pub(super) fn run(mut plan: ExecParams<'_>) -> Result<SpawnedProcess, Failure> {
    let record: ContainerRecord =
        records::read(&plan.dir.record()).map_err(cannot("cannot read the container record"))?;
    let init: ProcessPlan = records::read(&plan.dir.plan()).map_err(cannot("cannot read the process record"))?;
    // Compile now: the profile's file is on the host and is not visible inside the container.
    let filters = seccomp::compile(&init.seccomp, init.capabilities, init.compat).map_err(cannot("seccomp profile"))?;
    let pidfd = process::pidfd_open(Pid::from_raw(plan.init)).map_err(cannot("container process"))?;
    process::set_undumpable().map_err(cannot("dumpable"))?;
    plan.cgroups.join_container(&record.cgroup_path, plan.init).map_err(cannot("cannot join the cgroup"))?;
    if let Some(score) = init.oom_score_adj {
        set_oom_score(score);
    }
    let highest = process::highest_descriptor().map_err(cannot("open files"))?;
    let reopener = Reopener::new().map_err(cannot("open files"))?;
    let mut namespaces = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWPID;
    namespaces.set(CloneFlags::CLONE_NEWCGROUP, matches!(plan.cgroups, Cgroups::V2(_)));
    if let Some(first) = plan.first_id {
        namespaces |= CloneFlags::CLONE_NEWUSER;
        // Inside the user namespace, files owned by the host's root cannot be chowned.
        plan.stdio.chown(first, first).map_err(cannot("standard streams"))?;
    }
    process::join_namespaces(&pidfd, namespaces).map_err(cannot("cannot join the container's namespaces"))?;
    drop(pidfd);
    if plan.first_id.is_some() {
        user_namespace::become_root().map_err(cannot("cannot switch to the container's root user"))?;
    }

    let files = ContainerFiles { root: Handle::of_host_path("/").map_err(cannot("root directory"))?, reopener };
    let process = adapt(init, plan.spec, &record, &files)?;
    plan.stdio.chown(process.user.uid, 0).map_err(cannot("standard streams"))?;
    let master = plan.spec.tty.then(|| files.open_terminal()).transpose().map_err(cannot("/dev/ptmx"))?;
    let slave = master.as_ref().map(sys::tty::open_slave).transpose().map_err(cannot("terminal"))?;
    if master.is_none() && plan.stdio.stdin.is_none() {
        plan.stdio.stdin = Some(files.open_empty_input().map_err(cannot("standard input"))?);
    }
    drop(files);

    let launcher = Launcher::new(process.clone(), filters, plan.status);
    launcher.find_program().map_err(|error| Failure::new(FailureKind::CannotRun, error.to_string()))?;
    // Make the shim the parent, so that it can reap the process.
    match process::fork_with(CloneFlags::CLONE_PARENT).map_err(cannot("fork"))? {
        Fork::Parent(pid) => Ok(SpawnedProcess { pid: pid.as_raw(), master }),
        Fork::Child => {
            drop(master);
            match become_process(&process, plan.stdio, slave, highest) {
                Ok(()) => match launcher.launch() {
                    Ok(never) => match never {},
                    Err(error) => launcher.report_text(&error.to_string()),
                },
                Err(failure) => launcher.report_text(&failure.message),
            }
            process::exit_now(127)
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "the file belongs to the node")]
fn set_oom_score(score: i32) {
    if let Err(error) = fs::write("/proc/self/oom_score_adj", score.to_string()) {
        eprintln!("cannot set oom_score_adj to {score}: {error}");
    }
}

/// The files of the container whose mount namespace this process has joined.
struct ContainerFiles {
    root: Handle,
    reopener: Reopener,
}

impl ContainerFiles {
    fn read_text(&self, path: &'static str) -> Result<String, Failure> {
        rootfs::read_text(&self.root, path, &self.reopener).map_err(cannot(path))
    }

    /// Returns the master of a new terminal.
    fn open_terminal(&self) -> io::Result<OwnedFd> {
        let found = Handle::find(&self.root, "/dev/ptmx", Confine::InRoot)?;
        Ok(self.reopener.open_device(&found, 5, 2, OFlag::O_RDWR)?.into())
    }

    /// Opens the container's `/dev/null`, or an empty pipe if that path is anything else. The host's node is no
    /// alternative, because the container could change its owner and mode through the descriptor.
    fn open_empty_input(&self) -> io::Result<OwnedFd> {
        let found = Handle::find(&self.root, "/dev/null", Confine::InRoot);
        match found.and_then(|null| self.reopener.open_device(&null, 1, 3, OFlag::O_RDONLY)) {
            Ok(null) => Ok(null.into()),
            Err(_) => io::pipe().map(|(reader, _)| reader.into()),
        }
    }
}

/// The container's process plan with the exec's overrides.
fn adapt(
    mut plan: ProcessPlan,
    spec: &ExecSpec,
    record: &ContainerRecord,
    files: &ContainerFiles,
) -> Result<ProcessPlan, Failure> {
    if spec.args.is_empty() {
        return Err(Failure::new(FailureKind::CannotRun, "no command specified"));
    }
    plan.args.clone_from(&spec.args);
    if spec.tty {
        bundle::overlay(&mut plan.env, ["TERM=xterm"]);
    }
    bundle::overlay(&mut plan.env, spec.env.iter().map(String::as_str));
    if let Some(cwd) = &spec.cwd {
        plan.cwd.clone_from(cwd);
    }
    if let Some(wanted) = &spec.user {
        let passwd = files.read_text("/etc/passwd")?;
        let group = files.read_text("/etc/group")?;
        plan.user = user::resolve(wanted, &record.image.user, &passwd, &group).map_err(cannot("user"))?;
        let home = format!("HOME={}", plan.user.home);
        bundle::overlay(&mut plan.env, [home.as_str()]);
    }
    Ok(plan)
}

fn become_process(plan: &ProcessPlan, ends: ChildEnds, slave: Option<OwnedFd>, highest: u32) -> Result<(), Failure> {
    nix::unistd::setsid().map_err(cannot("setsid"))?;
    match slave {
        Some(slave) => {
            sys::tty::take_control(&slave).map_err(cannot("controlling terminal"))?;
            for target in 0..3 {
                nix::unistd::dup2(slave.as_raw_fd(), target).map_err(cannot("terminal"))?;
            }
            nix::unistd::fchown(0, Some(Uid::from_raw(plan.user.uid)), None).map_err(cannot("terminal owner"))?;
        }
        None => connect_pipes(&ends)?,
    }
    process::cloexec_from(3, highest).map_err(cannot("open files"))?;
    for limit in &plan.rlimits {
        set_rlimit(limit)?;
    }
    if plan.no_new_privs {
        process::set_no_new_privs().map_err(cannot("no_new_privs"))?;
    }
    let groups: Vec<Gid> = plan.user.groups.iter().copied().map(Gid::from_raw).collect();
    let (uid, gid) = (Uid::from_raw(plan.user.uid), Gid::from_raw(plan.user.gid));
    sys::caps::keep_on_setuid(true).map_err(cannot("capabilities"))?;
    nix::unistd::setgroups(&groups).map_err(cannot("setgroups"))?;
    nix::unistd::setresgid(gid, gid, gid).map_err(cannot("setgid"))?;
    nix::unistd::setresuid(uid, uid, uid).map_err(cannot("setuid"))?;
    sys::caps::keep_on_setuid(false).map_err(cannot("capabilities"))?;
    // Changing the user cleared the effective capabilities, which the launcher still needs.
    let all = sys::caps::permitted().map_err(cannot("capabilities"))?;
    sys::caps::set(all, all, 0).map_err(cannot("capabilities"))?;
    crate::container_path::enter(Path::new(&plan.cwd)).map_err(|error| {
        Failure::new(FailureKind::CannotRun, format!("chdir to cwd ({:?}) set in exec: {error}", plan.cwd))
    })
}

fn connect_pipes(ends: &ChildEnds) -> Result<(), Failure> {
    for (end, target) in [(&ends.stdin, 0), (&ends.stdout, 1), (&ends.stderr, 2)] {
        if let Some(end) = end {
            nix::unistd::dup2(end.as_raw_fd(), target).map_err(cannot("standard streams"))?;
        }
    }
    Ok(())
}

fn set_rlimit(limit: &crate::spec::Rlimit) -> Result<(), Failure> {
    use nix::sys::resource::{Resource, setrlimit};
    let resource = match limit.kind.as_str() {
        "RLIMIT_AS" => Resource::RLIMIT_AS,
        "RLIMIT_CORE" => Resource::RLIMIT_CORE,
        "RLIMIT_CPU" => Resource::RLIMIT_CPU,
        "RLIMIT_DATA" => Resource::RLIMIT_DATA,
        "RLIMIT_FSIZE" => Resource::RLIMIT_FSIZE,
        "RLIMIT_LOCKS" => Resource::RLIMIT_LOCKS,
        "RLIMIT_MEMLOCK" => Resource::RLIMIT_MEMLOCK,
        "RLIMIT_MSGQUEUE" => Resource::RLIMIT_MSGQUEUE,
        "RLIMIT_NICE" => Resource::RLIMIT_NICE,
        "RLIMIT_NOFILE" => Resource::RLIMIT_NOFILE,
        "RLIMIT_NPROC" => Resource::RLIMIT_NPROC,
        "RLIMIT_RSS" => Resource::RLIMIT_RSS,
        "RLIMIT_RTPRIO" => Resource::RLIMIT_RTPRIO,
        "RLIMIT_RTTIME" => Resource::RLIMIT_RTTIME,
        "RLIMIT_SIGPENDING" => Resource::RLIMIT_SIGPENDING,
        "RLIMIT_STACK" => Resource::RLIMIT_STACK,
        other => return Err(Failure::new(FailureKind::CannotRun, format!("rlimit {other:?} is unknown"))),
    };
    setrlimit(resource, limit.soft, limit.hard).map_err(cannot("rlimit"))
}
