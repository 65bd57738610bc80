//! Turns a new process into a sandbox: a daemon in its own cgroup, with an empty root directory, an unprivileged user,
//! no capabilities, and a seccomp filter that allows little more than threads, memory and IP sockets.

use std::env;
use std::ffi::CStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::net::UnixListener;
use std::path::Path;

use nix::unistd::{Gid, Uid, dup2, setgroups, setresgid, setresuid, setsid};
use serde_json::{Value, json};

use super::{CGROUP_VARIABLE, DIRECTORY_VARIABLE};
use crate::cgroup::Cgroups;
use crate::sys::process::Fork;
use crate::{seccomp, sys};

/// The calls that are allowed with any arguments. Names that an architecture lacks are skipped.
const ALLOWED_CALLS: &str = "accept accept4 brk clock_gettime clock_nanosleep close connect epoll_create1 \
    epoll_ctl epoll_pwait epoll_pwait2 epoll_wait eventfd2 exit exit_group fcntl futex getpeername getpid getrandom \
    getsockname getsockopt gettid gettimeofday madvise mremap munmap nanosleep poll ppoll read readv recv recvfrom \
    recvmsg restart_syscall rseq rt_sigaction rt_sigprocmask rt_sigreturn sched_getaffinity sched_yield send sendmsg \
    sendto set_robust_list shutdown sigaltstack tgkill time write writev";
/// The socket options that may be set. Others could make `close` block in the parent (`SO_LINGER`), or change the filter
/// of a socket that the parent passes on to the next sandbox.
const SOCKET_OPTIONS: [(i32, i32); 8] = [
    (libc::SOL_SOCKET, libc::SO_KEEPALIVE),
    (libc::IPPROTO_TCP, libc::TCP_KEEPCNT),
    (libc::IPPROTO_TCP, libc::TCP_KEEPIDLE),
    (libc::IPPROTO_TCP, libc::TCP_KEEPINTVL),
    (libc::IPPROTO_TCP, libc::TCP_NODELAY),
    (libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT),
    (libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT),
    (libc::IPPROTO_IPV6, libc::IPV6_ADD_MEMBERSHIP),
];
/// The bits of a socket type that are not flags.
const SOCKET_TYPE_MASK: i32 = 0xf;

/// What differs between sandboxes.
#[derive(Clone, Copy, Debug)]
pub struct Confinement {
    /// The name that `ps` shows.
    pub name: &'static CStr,
    /// The user and group ID.
    pub user: u32,
    /// Whether the process gets packet sockets. It may then read the host's interfaces over rtnetlink, but may bind only
    /// netlink sockets: binding a packet socket could make it receive all of the host's traffic.
    pub packet_sockets: bool,
}

/// The view from inside a sandbox.
#[derive(Debug)]
pub struct Sandbox {
    pub control: UnixListener,
    /// An error if the kernel has no seccomp filters. The other restrictions still apply.
    pub seccomp: io::Result<()>,
}

/// Confines a process that [`super::Sandboxes::spawn`] started. The process must have one thread and no open files of
/// its own. The caller reports an error on standard error.
pub fn enter(confinement: Confinement) -> io::Result<Sandbox> {
    let (Ok(cgroup), Some(directory)) = (env::var(CGROUP_VARIABLE), env::var_os(DIRECTORY_VARIABLE)) else {
        return Err(io::Error::other("this is an internal rk command"));
    };
    step("close inherited files", sys::process::close_from(3))?;
    // Join before the fork, so that killing the cgroup cannot miss a process that the parent no longer waits for.
    step("join the cgroup", Cgroups::detect().and_then(|cgroups| cgroups.join(&cgroup)))?;
    if let Fork::Parent(_) = step("fork", sys::process::fork())? {
        sys::process::exit_now(0);
    }
    setsid()?;
    sys::process::set_name(confinement.name);
    let (listener, null) = (io::stdin().as_fd().try_clone_to_owned()?, File::options().write(true).open("/dev/null")?);
    let last_capability = sys::caps::last_capability();
    // In a static executable, `rand` reads /dev/urandom, which it opens on first use and keeps open.
    rand::random::<u8>();
    step("change the root directory", enter_empty_root(Path::new(&directory)))?;
    step("drop privileges", drop_privileges(confinement.user, last_capability))?;
    let filters = seccomp::compile_json(profile(confinement.packet_sockets)).map_err(io::Error::other)?;
    // The parent takes the end of standard error as the sign of success.
    for standard in 0..=2 {
        dup2(null.as_raw_fd(), standard)?;
    }
    // The first filter is the allow list, after which no other can be installed.
    let seccomp = filters.iter().rev().try_for_each(sys::seccomp::install);
    Ok(Sandbox { control: listener.into(), seccomp })
}

fn step<T>(what: &str, result: io::Result<T>) -> io::Result<T> {
    result.map_err(|error| io::Error::new(error.kind(), format!("cannot {what}: {error}")))
}

/// The new root is a deleted directory, which can never contain a file.
fn enter_empty_root(parent: &Path) -> io::Result<()> {
    let root = parent.join(format!("root-{}", std::process::id()));
    fs::create_dir_all(&root)?;
    env::set_current_dir(&root)?;
    fs::remove_dir(&root)?;
    std::os::unix::fs::chroot(".")
}

fn drop_privileges(id: u32, last_capability: u32) -> io::Result<()> {
    let (user, group) = (Uid::from_raw(id), Gid::from_raw(id));
    sys::caps::limit_bounding(0, last_capability)?;
    setgroups(&[])?;
    setresgid(group, group, group)?;
    setresuid(user, user, user)?;
    sys::caps::set(0, 0, 0)?;
    sys::process::set_undumpable()?;
    sys::process::set_no_new_privs()
}

fn profile(packet_sockets: bool) -> Value {
    let equals = |index: u8, value: Value| json!({"index": index, "op": "SCMP_CMP_EQ", "value": value});
    let masked = |index: u8, mask: i32, value: i32| json!({"index": index, "op": "SCMP_CMP_MASKED_EQ", "value": mask, "valueTwo": value});
    let allow = |names: &str, args: &[Value]| json!({"names": names.split_whitespace().collect::<Vec<_>>(), "action": "SCMP_ACT_ALLOW", "args": args});
    let mut calls = vec![
        allow(ALLOWED_CALLS, &[]),
        allow("mmap mprotect", &[masked(2, libc::PROT_EXEC, 0)]),
        allow("clone", &[masked(0, libc::CLONE_THREAD, libc::CLONE_THREAD)]),
        // A filter cannot read clone3's flags. The C library falls back to clone.
        json!({"names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": libc::ENOSYS}),
        allow("ioctl", &[equals(1, libc::FIONBIO.into())]),
        allow("prctl", &[equals(0, libc::PR_SET_NAME.into())]),
        // tokio's signal driver needs a pair. Unlike a datagram socket, it cannot reach other Unix sockets.
        allow("socketpair", &[equals(0, libc::AF_UNIX.into()), masked(1, SOCKET_TYPE_MASK, libc::SOCK_STREAM)]),
    ];
    for family in [libc::AF_INET, libc::AF_INET6] {
        for protocol in [0, libc::IPPROTO_TCP, libc::IPPROTO_UDP] {
            calls.push(allow("socket", &[equals(0, family.into()), equals(2, protocol.into())]));
        }
    }
    for (level, option) in SOCKET_OPTIONS {
        calls.push(allow("setsockopt", &[equals(1, level.into()), equals(2, option.into())]));
    }
    if packet_sockets {
        calls.push(allow("bind", &[equals(2, size_of::<libc::sockaddr_nl>().into())]));
        calls.push(allow("socket", &[equals(0, libc::AF_NETLINK.into()), equals(2, libc::NETLINK_ROUTE.into())]));
    } else {
        calls.push(allow("bind", &[]));
    }
    json!({"defaultAction": "SCMP_ACT_ERRNO", "syscalls": calls})
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::os::unix::net::{UnixDatagram, UnixStream};
    use std::process::Command;

    use nix::errno::Errno;
    use nix::ifaddrs::getifaddrs;
    use nix::sys::socket::{AddressFamily, Backlog, SockFlag, SockType, listen, setsockopt, socket, sockopt};

    use super::*;

    /// Runs `test` on a thread that has the filter.
    fn filtered(packet_sockets: bool, test: fn()) {
        let filters = seccomp::compile_json(profile(packet_sockets)).unwrap();
        let confined = std::thread::spawn(move || {
            sys::process::set_no_new_privs().unwrap();
            filters.iter().rev().try_for_each(sys::seccomp::install).unwrap();
            test();
        });
        confined.join().unwrap();
    }

    fn is_denied<T>(result: io::Result<T>) -> bool {
        result.err().and_then(|error| error.raw_os_error()) == Some(libc::EPERM)
    }

    #[test]
    fn denies_files_programs_listeners_and_most_socket_options() {
        filtered(false, || {
            assert!(is_denied(File::open("/dev/null")));
            assert!(is_denied(Command::new("/bin/true").status()));
            assert!(is_denied(UnixDatagram::unbound()) && is_denied(UnixDatagram::pair()));
            assert_eq!(getifaddrs().err(), Some(Errno::EPERM));
            let tcp = socket(AddressFamily::Inet, SockType::Stream, SockFlag::empty(), None).unwrap();
            assert_eq!(listen(&tcp, Backlog::MAXCONN), Err(Errno::EPERM));
            let linger = libc::linger { l_onoff: 1, l_linger: 60 };
            assert_eq!(setsockopt(&tcp, sockopt::Linger, &linger), Err(Errno::EPERM));
            setsockopt(&tcp, sockopt::TcpNoDelay, &true).unwrap();
        });
    }

    #[test]
    fn allows_threads_and_ip_sockets() {
        filtered(false, || {
            std::thread::spawn(|| ()).join().unwrap();
            UdpSocket::bind("127.0.0.1:0").unwrap().set_nonblocking(true).unwrap();
            UnixStream::pair().unwrap();
        });
    }

    #[test]
    fn with_packet_sockets_only_netlink_sockets_can_be_bound() {
        filtered(true, || {
            assert!(getifaddrs().unwrap().any(|interface| interface.interface_name == "lo"));
            assert!(is_denied(UdpSocket::bind("127.0.0.1:0")));
        });
    }
}
