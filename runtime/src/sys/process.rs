//! Forks, signals and namespaces. Only the shim, which has a single thread, may call the forking functions.

use super::{check, check_int};
use nix::sched::CloneFlags;
use nix::unistd::Pid;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};

pub(crate) enum Fork {
    Parent(Pid),
    Child,
}

pub(crate) fn fork() -> io::Result<Fork> {
    // SAFETY: callers have a single thread, so the child may go on running Rust code.
    match unsafe { nix::unistd::fork() }? {
        nix::unistd::ForkResult::Parent { child } => Ok(Fork::Parent(child)),
        nix::unistd::ForkResult::Child => Ok(Fork::Child),
    }
}

/// Reaps a child that has ended, if there is one. Returns its PID, and its exit code or 128 plus its signal. nix's `waitpid`
/// would fail for a real-time signal, after it has reaped the child.
pub(crate) fn reap_child() -> Option<(i32, i32)> {
    let mut status = 0;
    // SAFETY: the pointer lives through the call.
    let pid = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) };
    let code = if libc::WIFSIGNALED(status) { 128 + libc::WTERMSIG(status) } else { libc::WEXITSTATUS(status) };
    (pid > 0).then_some((pid, code))
}

/// Replaces the inherited session keyring with an empty one.
pub(crate) fn new_session_keyring() -> io::Result<()> {
    // SAFETY: a null name is allowed, and selects an anonymous keyring.
    check(unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, 0usize) }).map(drop)
}

/// Forks with clone flags that need no further argument (`CLONE_PARENT`, `CLONE_NEWPID`).
pub(crate) fn fork_with(flags: CloneFlags) -> io::Result<Fork> {
    let bits = libc::c_long::from(flags.bits() | libc::SIGCHLD);
    // SAFETY: no stack is given, so the child continues on a copy of this one, as after fork; there is one thread.
    let pid = check(unsafe { libc::syscall(libc::SYS_clone, bits, 0, 0, 0, 0) })?;
    match i32::try_from(pid) {
        Ok(0) => Ok(Fork::Child),
        Ok(pid) => Ok(Fork::Parent(Pid::from_raw(pid))),
        Err(_) => Err(io::Error::from_raw_os_error(libc::EOVERFLOW)),
    }
}

pub(crate) fn page_size() -> usize {
    // SAFETY: takes an integer. It cannot fail for this name.
    usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(4096)
}

/// Exits a forked child without running the parent's exit handlers.
pub(crate) fn exit_now(code: i32) -> ! {
    // SAFETY: _exit takes any value and does not return.
    unsafe { libc::_exit(code) }
}

pub(crate) fn pidfd_open(pid: Pid) -> io::Result<OwnedFd> {
    // SAFETY: takes two integers.
    let fd = check(unsafe { libc::syscall(libc::SYS_pidfd_open, pid.as_raw(), 0) })?;
    let fd = i32::try_from(fd).map_err(|_| io::Error::from_raw_os_error(libc::EMFILE))?;
    // SAFETY: the kernel has just handed us this descriptor.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Joins several namespaces of a process at once.
pub(crate) fn join_namespaces(pidfd: impl AsFd, flags: CloneFlags) -> io::Result<()> {
    // SAFETY: takes a descriptor that lives through the call, and flags.
    check_int(unsafe { libc::setns(pidfd.as_fd().as_raw_fd(), flags.bits()) }).map(drop)
}

/// Gives all signals their default action and unblocks them, so that a program about to be executed starts clean.
pub(crate) fn reset_signals() {
    for signal in 1..=64 {
        // The C library would refuse the two signals that it reserves, which `posix_spawn` leaves ignored.
        let default = [0u64; 4];
        // SAFETY: all zeros are the kernel's `struct sigaction` for SIG_DFL, which is no larger than this array. Its
        // signal set has 8 bytes. Signals that cannot be changed only yield an error.
        unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, default.as_ptr(), 0usize, 8usize) };
    }
    // SAFETY: an all-zero sigset_t is an empty set on Linux; the pointer lives through the call.
    unsafe {
        let set: libc::sigset_t = std::mem::zeroed();
        libc::sigprocmask(libc::SIG_SETMASK, &raw const set, std::ptr::null_mut());
    }
}

/// The highest open descriptor. Call it where `/proc` is still the host's.
pub(crate) fn highest_descriptor() -> io::Result<u32> {
    let open = std::fs::read_dir("/proc/self/fd")?.flatten();
    Ok(open.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).max().unwrap_or(0))
}

/// Marks all descriptors from `first` on close-on-exec. Those above `highest` must have that flag already.
pub(crate) fn cloexec_from(first: u32, highest: u32) -> io::Result<()> {
    // SAFETY: takes three integers; descriptors stay open.
    match check(unsafe { libc::syscall(libc::SYS_close_range, first, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) }) {
        // The flag is new in Linux 5.11.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
            for fd in first..=highest {
                // SAFETY: takes integers only, and fails for a descriptor that is not open.
                unsafe { libc::fcntl(fd.cast_signed(), libc::F_SETFD, libc::FD_CLOEXEC) };
            }
            Ok(())
        }
        result => result.map(drop),
    }
}

/// Closes the descriptors in `range` that refer to directories.
///
/// Call it only where no owned descriptor of a directory exists.
pub(crate) fn close_directories(range: std::ops::Range<i32>) -> io::Result<()> {
    for fd in range {
        if nix::sys::stat::fstat(fd).is_ok_and(|stat| stat.st_mode & libc::S_IFMT == libc::S_IFDIR) {
            nix::unistd::close(fd)?;
        }
    }
    Ok(())
}

/// Closes all descriptors from `first` on.
///
/// Call it only where no owned descriptor at or above `first` exists.
pub(crate) fn close_from(first: u32) -> io::Result<()> {
    // SAFETY: the caller owns no descriptor in the range, so none is closed under an owner.
    check(unsafe { libc::syscall(libc::SYS_close_range, first, u32::MAX, 0) }).map(drop)
}

/// Makes this process the subreaper of its orphaned descendants.
pub(crate) fn become_subreaper() -> io::Result<()> {
    // SAFETY: takes integers only.
    check_int(unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) }).map(drop)
}

/// Has the kernel kill this process when its parent dies.
pub(crate) fn die_with_parent() -> io::Result<()> {
    // SAFETY: takes integers only.
    check_int(unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL, 0, 0, 0) }).map(drop)
}

pub(crate) fn set_no_new_privs() -> io::Result<()> {
    // SAFETY: takes integers only.
    check_int(unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) }).map(drop)
}

/// Hides this process from ptrace and /proc/pid/exe of others without CAP_SYS_PTRACE.
pub(crate) fn set_undumpable() -> io::Result<()> {
    // SAFETY: takes integers only.
    check_int(unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0, 0, 0, 0) }).map(drop)
}

pub(crate) fn set_name(name: &std::ffi::CStr) {
    // SAFETY: the string is NUL-terminated; the kernel copies at most 16 bytes.
    unsafe { libc::prctl(libc::PR_SET_NAME, name.as_ptr(), 0, 0, 0) };
}

/// Asks the kernel to evict this executable's code, and to read it back page by page instead of in large blocks.
pub(crate) fn evict_code() {
    advise_code(libc::MADV_RANDOM);
    advise_code(libc::MADV_PAGEOUT);
}

fn advise_code(advice: libc::c_int) {
    unsafe extern "C" {
        static __executable_start: u8;
        static etext: u8;
    }
    let (start, end) = (&raw const __executable_start, &raw const etext);
    // SAFETY: the linker defines both symbols. The range between them is a read-only mapping of the file and has no
    // relocations, so no advice changes its content. A kernel that rejects an advice keeps the pages.
    unsafe { libc::madvise(start.cast_mut().cast(), end.addr() - start.addr(), advice) };
}

/// Enables or disables transparent huge pages for this process and its future children.
pub(crate) fn allow_huge_pages(allowed: bool) {
    const NONE: libc::c_ulong = 0;
    // SAFETY: takes integers only.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, libc::c_ulong::from(!allowed), NONE, NONE, NONE) };
}

/// Closes all descriptors but 0, 1, 2 and those in `keep`.
///
/// For a forked child that never returns to code that owns the others.
pub(crate) fn close_all_but(keep: &[i32]) -> io::Result<()> {
    let mut keep: Vec<u32> = keep.iter().filter_map(|fd| u32::try_from(*fd).ok()).filter(|fd| *fd > 2).collect();
    keep.sort_unstable();
    keep.dedup();
    let mut first = 3;
    for fd in keep {
        if fd > first {
            // SAFETY: the caller promises that nothing will use the closed descriptors again.
            check(unsafe { libc::syscall(libc::SYS_close_range, first, fd - 1, 0) })?;
        }
        first = fd + 1;
    }
    close_from(first)
}

/// Sends any signal number, real-time ones included.
pub(crate) fn send_signal(pid: i32, signal: i32) -> io::Result<()> {
    // SAFETY: takes integers only.
    check_int(unsafe { libc::kill(pid, signal) }).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_pages_can_be_reenabled() {
        let status = || std::fs::read_to_string("/proc/self/status").unwrap();
        let allowed = || status().lines().any(|line| line.starts_with("THP_enabled:") && line.ends_with('1'));
        allow_huge_pages(false);
        assert!(!allowed());
        allow_huge_pages(true);
        assert_eq!(allowed(), std::path::Path::new("/sys/kernel/mm/transparent_hugepage").exists());
    }
}
