//! Preconditions for starting: root, an exclusive data directory and a free API port. `check` covers whether pods can
//! run.

use crate::exiting_process::retry_while_held;
use anyhow::{Context, bail, ensure};
use nix::fcntl::{Flock, FlockArg};
use std::fs;
use std::io::{self, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Root is needed to create mounts, namespaces and network interfaces.
pub fn require_root(what: &str) -> anyhow::Result<()> {
    let alternative = if what == "rk server" { ", or add --disable-agent to run only the control plane" } else { "" };
    ensure!(nix::unistd::geteuid().is_root(), "{what} must run as root: use sudo{alternative}");
    Ok(())
}

/// Creates a directory with mode 0700. A new directory survives a power failure.
pub fn create_private_dir(path: &Path) -> anyhow::Result<()> {
    durable::create_dir_all(path)
        .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o700)))
        .with_context(|| format!("cannot create the private directory {}", path.display()))
}

/// Locks the data directory against other rk processes until the result is dropped. The lock file contains the PID.
/// Waits briefly for a process that is exiting.
pub fn lock_data_dir(data_dir: &Path) -> anyhow::Result<Flock<fs::File>> {
    let directory = data_dir.join("agent");
    create_private_dir(&directory)?;
    let path = directory.join("rk.pid");
    let place = || format!("lock {}", path.display());
    let lock = || {
        let file = fs::File::options().create(true).truncate(false).read(true).write(true).open(&path)?;
        Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| io::Error::from(errno))
    };
    let is_locked = |error: &io::Error| error.kind() == io::ErrorKind::WouldBlock;
    let mut file = match retry_while_held(lock, is_locked) {
        Ok(locked) => locked,
        Err(error) if is_locked(&error) => bail!(
            "rk is already running as process {} with the data directory {}: stop it, or start this instance \
             with a different --data-dir, --state-dir and --cgroup-root",
            fs::read_to_string(&path).unwrap_or_default().trim(),
            data_dir.display()
        ),
        Err(error) => return Err(error).with_context(place),
    };
    file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id())).with_context(place)?;
    Ok(file)
}

/// Binds the API port, or reports which process uses it. Waits briefly for a process that is exiting.
pub fn bind(address: SocketAddr) -> anyhow::Result<TcpListener> {
    let is_in_use = |error: &io::Error| error.kind() == io::ErrorKind::AddrInUse;
    match retry_while_held(|| TcpListener::bind(address), is_in_use) {
        Ok(listener) => {
            listener.set_nonblocking(true).context("cannot set the listener non-blocking")?;
            Ok(listener)
        }
        Err(error) if is_in_use(&error) => {
            let port = address.port();
            let owner = port_owner(port, Protocol::Tcp).unwrap_or_else(|| "another process".to_owned());
            bail!("port {port} is in use by {owner}: stop it, or choose another port with --https-listen-port")
        }
        Err(error) => Err(error).with_context(|| format!("cannot listen on {address}")),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Tcp,
    Udp,
}

/// The process that uses a port in this network namespace, such as `nginx (pid 1)`, or `None` if the port is free.
/// Scans all processes.
pub fn port_owner(port: u16, protocol: Protocol) -> Option<String> {
    let link = format!("socket:[{}]", socket_inode(port, protocol)?);
    let found = fs::read_dir("/proc").into_iter().flatten().flatten().find_map(|entry| {
        let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
        let holds = fs::read_dir(entry.path().join("fd"))
            .ok()?
            .flatten()
            .any(|descriptor| fs::read_link(descriptor.path()).is_ok_and(|target| target.as_os_str() == link.as_str()));
        let name = fs::read_to_string(entry.path().join("comm")).ok()?;
        holds.then(|| format!("{} (pid {pid})", name.trim()))
    });
    Some(found.unwrap_or_else(|| "another process".to_owned()))
}

/// The inode of the socket bound to a port in this network namespace. It is 0 for a kernel socket.
pub fn socket_inode(port: u16, protocol: Protocol) -> Option<u64> {
    // State 0A is TCP LISTEN, and 07 is an unconnected UDP socket.
    let (tables, state) = match protocol {
        Protocol::Tcp => (["/proc/net/tcp", "/proc/net/tcp6"], "0A"),
        Protocol::Udp => (["/proc/net/udp", "/proc/net/udp6"], "07"),
    };
    let mut tables = tables.iter().filter_map(|table| fs::read_to_string(table).ok());
    tables.find_map(|table| bound_inode(&table, port, state))
}

/// The inode of the socket in `state` on `port`, in the format of /proc/net/tcp (proc(5)).
fn bound_inode(table: &str, port: u16, state: &str) -> Option<u64> {
    table.lines().skip(1).find_map(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let (_, local_port) = fields.get(1)?.rsplit_once(':')?;
        let found = *fields.get(3)? == state && u16::from_str_radix(local_port, 16) == Ok(port);
        found.then(|| fields.get(9)?.parse().ok()).flatten()
    })
}

/// The address at which local clients reach a listener.
pub fn local_address(listen: SocketAddr) -> SocketAddr {
    match listen.ip() {
        ip if !ip.is_unspecified() => listen,
        IpAddr::V4(_) => SocketAddr::from(([127, 0, 0, 1], listen.port())),
        IpAddr::V6(_) => SocketAddr::new(IpAddr::V6(std::net::Ipv6Addr::LOCALHOST), listen.port()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_conflict_names_the_process_and_a_fix() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let error = bind(taken.local_addr().unwrap()).unwrap_err().to_string();
        assert!(error.contains(&format!("pid {}", std::process::id())), "{error}");
        assert!(error.contains("--https-listen-port"), "{error}");
    }

    #[test]
    fn data_directory_lock_is_exclusive() {
        let folder = std::env::temp_dir().join(format!("rk-preflight-{}", std::process::id()));
        let first = lock_data_dir(&folder).unwrap();
        let error = lock_data_dir(&folder).unwrap_err().to_string();
        assert!(error.contains(&format!("process {} with", std::process::id())), "{error}");
        drop(first);
        lock_data_dir(&folder).unwrap();
        fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn only_listening_sockets_count() {
        let table = "  sl  local_address rem_address   st\n   0: 0100007F:192B 00000000:0000 01 0:0 0:0 0 0 0 11 1\n   1: 00000000:192B 00000000:0000 0A 0:0 0:0 0 0 0 42 1\n";
        assert_eq!(bound_inode(table, 6443, "0A"), Some(42));
        assert_eq!(bound_inode(table, 6444, "0A"), None);
    }
}
