//! Shim startup: seals the executable, daemonizes, creates the pod's namespaces, opens the socket, and only then
//! reports readiness on stdout. It then joins the shim cgroup and serves.

use super::pause;
use super::server::Server;
use super::sysctls;
use super::user_namespace::UserNamespace;
use crate::cgroup::Cgroups;
use crate::private_files;
use crate::records::{self, PodDir, PodRecord};
use crate::sys;
use crate::sys::process::Fork;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::Pid;
use std::ffi::CString;
use std::fs;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixListener;
use std::path::Path;

/// The second argument when the shim re-executes itself from the sealed executable.
pub(super) const SEALED: &str = "--sealed";
/// The readiness line that the runtime expects.
pub(crate) const READY: &str = "ready";
/// The log line that separates startup messages from later ones. Older shims write it too, so it must not change.
pub(crate) const SERVING: &str = "serving";
const DEFAULT_SHM: u64 = 64 << 20;

/// The first stage, which runs as the runtime's child.
pub(super) fn from_runtime(pod_dir: &Path) -> i32 {
    sys::process::reset_signals();
    if let (Err(error), _) =
        (std::env::set_current_dir("/"), nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022)))
    {
        return fail(&format!("cannot enter /: {error}"));
    }
    if let Err(error) = sys::process::close_from(3) {
        return fail(&format!("cannot close inherited files: {error}"));
    }
    let Ok(dir_arg) = CString::new(pod_dir.as_os_str().as_bytes()) else {
        return fail("the pod directory's path contains a NUL byte");
    };
    let error = sys::exe::reexec_sealed(pod_dir, &[c"rk".into(), c"shim".into(), dir_arg, c"--sealed".into()]);
    // The shim still works, but its executable is less protected.
    eprintln!("cannot seal the executable: {error}");
    sealed(pod_dir)
}

fn fail(message: &str) -> i32 {
    if report(message).is_err() {
        eprintln!("{message}");
    }
    1
}

fn report(line: &str) -> io::Result<()> {
    let mut out = io::stdout();
    writeln!(out, "{line}").and_then(|()| out.flush())
}

/// The second stage, after the re-exec: daemonizes and becomes the shim.
pub(super) fn sealed(pod_dir: &Path) -> i32 {
    match sys::process::fork() {
        Ok(Fork::Parent(_)) => 0,
        Ok(Fork::Child) => match become_shim(&PodDir::new(pod_dir)) {
            Ok(server) => serve(server),
            Err(message) => fail(&message),
        },
        Err(error) => fail(&format!("cannot fork: {error}")),
    }
}

fn serve(mut server: Server) -> i32 {
    // The runtime has exited. The next one will treat this pod as dead and start another shim.
    if let Err(error) = report(READY) {
        return fail(&format!("cannot report readiness to the runtime: {error}"));
    }
    if let Err(error) = silence_stdout() {
        eprintln!("cannot close standard output: {error}");
    }
    eprintln!("{SERVING}");
    // Moving a process between cgroups is slow, so do it while the runtime sets up the pod's network.
    let moved = server.cgroups.join(&server.record.shim_cgroup);
    // The pause process would otherwise stay in rk's own cgroup, and a signal to rk's service would end the pod.
    if let Some(pause) = server.pause_pid
        && let Err(error) = server.cgroups.move_process(&server.record.shim_cgroup, pause.as_raw())
    {
        eprintln!("cannot move the pause process to the shims' cgroup: {error}");
    }

    match moved.and_then(|()| server.run()) {
        Ok(()) => 0,
        Err(error) => {
            eprintln!("shim exiting: {error}");
            1
        }
    }
}

fn silence_stdout() -> io::Result<()> {
    let null = fs::OpenOptions::new().write(true).open("/dev/null")?;
    nix::unistd::dup2(std::os::fd::AsRawFd::as_raw_fd(&null), 1)?;
    Ok(())
}

fn become_shim(dir: &PodDir) -> Result<Server, String> {
    let context = |what: &'static str| move |error: io::Error| format!("{what}: {error}");
    nix::unistd::setsid().map_err(|e| format!("setsid: {e}"))?;
    sys::process::set_name(c"rk-shim");
    sys::process::become_subreaper().map_err(context("subreaper"))?;
    let record: PodRecord = records::read(&dir.record()).map_err(context("cannot read the pod record"))?;
    let cgroups = Cgroups::detect().map_err(context("cgroups"))?;
    protect_from_oom();
    let (users, pid_holder) = enter_namespaces(dir, &record).map_err(context("cannot create the pod's namespaces"))?;
    set_up_network(&record).map_err(context("cannot configure the pod's namespaces"))?;
    sysctls::set_for_pod(&record)?;
    // systemd gives a service one keyring, which all pods would share.
    let labeled = record.selinux.as_ref().map_or(Ok(()), |label| crate::selinux::label_keyrings(&label.keyring));
    if let Err(error) = labeled.and(sys::process::new_session_keyring()) {
        eprintln!("cannot create a session keyring: {error}");
    }
    mount_shm(dir, &record).map_err(context("cannot mount /dev/shm"))?;
    let listener = listen(dir, &record).map_err(context("socket"))?;
    Server::new(dir.clone(), record, cgroups, listener, users, pid_holder).map_err(context("signals"))
}

/// Binds the socket, replacing any old one, unless the pod was recreated since this shim started.
fn listen(dir: &PodDir, record: &PodRecord) -> io::Result<UnixListener> {
    let current: PodRecord = records::read(&dir.record())?;
    if current.created_at != record.created_at {
        return Err(io::Error::other("the pod was recreated and has another shim"));
    }
    match fs::remove_file(dir.socket()) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => {
            let listener = sys::fd::bind_in(dir.path(), PodDir::SOCKET)?;
            private_files::restrict(&dir.socket())?;
            Ok(listener)
        }
    }
}

/// Containers set their own score. Without CAP_SYS_RESOURCE, the shim keeps its parent's.
fn protect_from_oom() {
    if let Err(error) = fs::write("/proc/self/oom_score_adj", "-998") {
        eprintln!("cannot lower the shim's oom_score_adj: {error}");
    }
}

/// Creates the pod's namespaces, and the pause process if containers share a PID namespace.
fn enter_namespaces(dir: &PodDir, record: &PodRecord) -> io::Result<(Option<UserNamespace>, Option<Pid>)> {
    let spec = &record.spec;
    let share_processes = spec.share_process_namespace && !spec.host_pid;
    if let Some(first) = record.first_id {
        let (users, holder) = UserNamespace::enter(dir, first, share_processes)?;
        return Ok((Some(users), holder));
    }
    let mut flags = CloneFlags::empty();
    flags.set(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWUTS, !spec.host_network);
    flags.set(CloneFlags::CLONE_NEWIPC, !spec.host_ipc);
    unshare(flags)?;
    let holder = if share_processes { Some(pause::start(dir)?) } else { None };
    Ok((None, holder))
}

fn set_up_network(record: &PodRecord) -> io::Result<()> {
    let spec = &record.spec;
    if spec.host_network {
        return Ok(());
    }
    if !spec.hostname.is_empty() {
        nix::unistd::sethostname(&spec.hostname)?;
    }
    sys::net::loopback_up()?;
    if let Some(path) = &record.netns {
        fs::write(path, "")?;
        let none: Option<&str> = None;
        mount(Some("/proc/self/ns/net"), path.as_path(), none, MsFlags::MS_BIND, none)?;
    }
    Ok(())
}

fn mount_shm(dir: &PodDir, record: &PodRecord) -> io::Result<()> {
    let spec = &record.spec;
    fs::create_dir_all(dir.shm())?;
    let none: Option<&str> = None;
    if spec.host_ipc {
        mount(Some("/dev/shm"), &dir.shm(), none, MsFlags::MS_BIND, none)?;
        return Ok(());
    }
    let size = if spec.shm_size == 0 { DEFAULT_SHM } else { spec.shm_size };
    // As with runc, programs may execute files here.
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let root = record.first_id.unwrap_or(0);
    let options = format!("mode=1777,size={size},uid={root},gid={root}");
    mount(Some("shm"), &dir.shm(), Some("tmpfs"), flags, Some(options.as_str()))?;
    Ok(())
}
