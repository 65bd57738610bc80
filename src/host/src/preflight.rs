//! What must hold before anything starts, each with an error that names the way out. Whether pods can run here: `admin::check`.

use anyhow::{Context, bail, ensure};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use std::fs;
use std::io::{self, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// A node mounts, makes namespaces and links: that takes root.
pub fn require_root(what: &str) -> anyhow::Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "{what} must run as root: use sudo, or `rk server --disable-agent` for the API server alone"
    );
    Ok(())
}

/// Makes a folder that only its owner can enter.
pub fn private_folder(path: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(path)
        .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o700)))
        .with_context(|| format!("make the private folder {}", path.display()))
}

/// Makes sure that no other rk has this folder, for as long as what is returned is kept. The file has the number of the process.
pub fn alone(data_dir: &Path) -> anyhow::Result<Flock<fs::File>> {
    let folder = data_dir.join("agent");
    private_folder(&folder)?;
    let path = folder.join("rk.pid");
    let place = || format!("lock {}", path.display());
    let file =
        fs::File::options().create(true).truncate(false).read(true).write(true).open(&path).with_context(place)?;
    let mut file = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(locked) => locked,
        Err((_, Errno::EWOULDBLOCK)) => bail!(
            "rk runs here already, as process {}, with the folder {}: stop that one, or start this one with another --data-dir, \
             --state-dir and --cgroup-root",
            fs::read_to_string(&path).unwrap_or_default().trim(),
            data_dir.display()
        ),
        Err((_, error)) => return Err(error).with_context(place),
    };
    file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id())).with_context(place)?;
    Ok(file)
}

/// Binds the API port, or says who has it.
pub fn bind(address: SocketAddr) -> anyhow::Result<TcpListener> {
    match TcpListener::bind(address) {
        Ok(listener) => {
            listener.set_nonblocking(true).context("set the listener non-blocking")?;
            Ok(listener)
        }
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let port = address.port();
            let owner = owner(port, Protocol::Tcp).unwrap_or_else(|| "another process".to_owned());
            bail!("port {port} is in use by {owner}: stop it, or choose another port with --https-listen-port")
        }
        Err(error) => Err(error).with_context(|| format!("listen on {address}")),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Tcp,
    Udp,
}

/// Who has a port of this network namespace, such as `nginx (pid 1)`; `None`: nobody. Looks at every process.
pub fn owner(port: u16, protocol: Protocol) -> Option<String> {
    let link = format!("socket:[{}]", bound(port, protocol)?);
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

/// The inode of the socket that has a port of this network namespace; 0 where it is the kernel's own.
pub fn bound(port: u16, protocol: Protocol) -> Option<u64> {
    // In state LISTEN, and in that of a UDP socket without a peer.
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

/// The address clients on this box use for a listener.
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
    fn a_taken_port_names_the_process_and_the_way_out() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let error = bind(taken.local_addr().unwrap()).unwrap_err().to_string();
        assert!(error.contains(&format!("pid {}", std::process::id())), "{error}");
        assert!(error.contains("--https-listen-port"), "{error}");
    }

    #[test]
    fn a_folder_has_one_rk_at_a_time() {
        let folder = std::env::temp_dir().join(format!("rk-preflight-{}", std::process::id()));
        let first = alone(&folder).unwrap();
        let error = alone(&folder).unwrap_err().to_string();
        assert!(error.contains(&format!("process {}, ", std::process::id())), "{error}");
        drop(first);
        alone(&folder).unwrap();
        fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn only_listening_sockets_count() {
        let table = "  sl  local_address rem_address   st\n   0: 0100007F:192B 00000000:0000 01 0:0 0:0 0 0 0 11 1\n   1: 00000000:192B 00000000:0000 0A 0:0 0:0 0 0 0 42 1\n";
        assert_eq!(bound_inode(table, 6443, "0A"), Some(42));
        assert_eq!(bound_inode(table, 6444, "0A"), None);
    }
}
