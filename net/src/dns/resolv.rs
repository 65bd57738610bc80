//! Reads the upstream DNS servers from the host's `resolv.conf`, reloading it on demand when it changes.

use futures::future::BoxFuture;
use nix::net::if_::if_nametoindex;
use parking_lot::Mutex;
use std::fs;
use std::net::{SocketAddr, SocketAddrV6};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The file in which systemd-resolved lists its upstream servers.
const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";

/// Minimum time between two reads of the files.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
const PORT: u16 = 53;

/// Provides the host's DNS servers in query order. It is called for each forwarded query.
pub type ResolverSource = Box<dyn Fn() -> BoxFuture<'static, Vec<SocketAddr>> + Send + Sync>;

/// The DNS servers in a `resolv.conf`.
#[derive(Debug)]
pub struct HostResolvers {
    path: PathBuf,
    /// This server's own address, which is excluded to avoid a forwarding loop.
    own: SocketAddr,
    checked: Option<Instant>,
    /// Read if `path` lists only a loopback stub.
    systemd_path: PathBuf,
    list: Vec<SocketAddr>,
}

impl HostResolvers {
    /// `own` is the address of the server that forwards to them.
    pub fn new(path: PathBuf, own: SocketAddr) -> Self {
        Self { path, own, checked: None, systemd_path: SYSTEMD_RESOLV_CONF.into(), list: Vec::new() }
    }

    /// The current servers in query order, and whether the list has changed.
    pub fn current(&mut self, now: Instant) -> (Vec<SocketAddr>, bool) {
        let fresh = self.checked.is_some_and(|checked| now.saturating_duration_since(checked) < RECHECK_INTERVAL);
        if fresh {
            return (self.list.clone(), false);
        }
        self.checked = Some(now);
        // Comments may be in any encoding.
        let read = |path: &Path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
        let list = choose(&read(&self.path), || read(&self.systemd_path), self.own);
        let changed = list != self.list;
        self.list = list;
        if changed {
            tracing::info!(servers = ?self.list, file = %self.path.display(), "using upstream DNS servers");
        }
        (self.list.clone(), changed)
    }

    pub(super) fn into_source(self) -> ResolverSource {
        let file = Mutex::new(self);
        Box::new(move || {
            let (list, _) = file.lock().current(Instant::now());
            Box::pin(std::future::ready(list))
        })
    }
}

/// Chooses the upstream servers. A loopback stub is used only if there is no other server.
fn choose(main: &str, behind_stub: impl FnOnce() -> String, own: SocketAddr) -> Vec<SocketAddr> {
    let not_us = |server: &SocketAddr| server.ip() != own.ip() || server.port() != own.port();
    let servers: Vec<SocketAddr> = nameservers(main).into_iter().filter(not_us).collect();
    let (stubs, real): (Vec<_>, Vec<_>) = servers.into_iter().partition(|server| server.ip().is_loopback());
    if !real.is_empty() {
        return real;
    }
    let behind: Vec<_> =
        nameservers(&behind_stub()).into_iter().filter(|server| !server.ip().is_loopback() && not_us(server)).collect();
    if behind.is_empty() { stubs } else { behind }
}

/// Parses the `nameserver` lines.
fn nameservers(text: &str) -> Vec<SocketAddr> {
    text.lines()
        .filter_map(|line| {
            let mut words = line.split_whitespace();
            (words.next() == Some("nameserver")).then(|| words.next()).flatten()
        })
        .filter_map(address)
        .collect()
}

/// Parses an address, which may be link-local with a zone (`fe80::1%eth0`, `fe80::1%2`), as in router advertisements.
fn address(word: &str) -> Option<SocketAddr> {
    let Some((ip, link)) = word.split_once('%') else { return Some(SocketAddr::new(word.parse().ok()?, PORT)) };
    let link = link.parse::<u32>().ok().or_else(|| if_nametoindex(link).ok())?;
    Some(SocketAddrV6::new(ip.parse().ok()?, PORT, 0, link).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(main: &str, behind: &str) -> Vec<String> {
        let own = "10.42.0.1:53".parse().unwrap();
        choose(main, || behind.to_owned(), own).iter().map(|server| server.ip().to_string()).collect()
    }

    #[test]
    fn prefers_upstream_servers_to_loopback_stubs() {
        assert_eq!(chosen("nameserver 127.0.0.53\nnameserver 192.0.2.1 # x\n", ""), ["192.0.2.1"]);
        assert_eq!(chosen("nameserver 127.0.0.53\n", "nameserver 192.0.2.9\n"), ["192.0.2.9"]);
        assert_eq!(chosen("nameserver 127.0.0.1\n", ""), ["127.0.0.1"]);
    }

    #[test]
    fn skips_comments_invalid_lines_and_own_address() {
        let text =
            "# nameserver 192.0.2.1\nsearch a b\nnameserver\nnameserver ten\nnameserver 10.42.0.1\nnameserver ::2\n";
        assert_eq!(chosen(text, ""), ["::2"]);
    }

    #[test]
    fn accepts_link_local_server_with_zone() {
        let link = if_nametoindex("lo").unwrap();
        let expected = |link| vec![SocketAddr::from(SocketAddrV6::new("fe80::1".parse().unwrap(), PORT, 0, link))];
        assert_eq!(nameservers("nameserver fe80::1%lo\n"), expected(link));
        assert_eq!(nameservers("nameserver fe80::1%7\n"), expected(7));
        assert!(nameservers("nameserver fe80::1%nolink\nnameserver 192.0.2.1%lo\n").is_empty());
    }

    #[test]
    fn a_changed_file_is_read_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        fs::write(&path, b"# B\xfcro\nnameserver 192.0.2.1\n").unwrap();
        let mut servers = HostResolvers::new(path.clone(), "10.42.0.1:53".parse().unwrap());
        let now = Instant::now();
        assert_eq!(servers.current(now), (vec!["192.0.2.1:53".parse().unwrap()], true));
        fs::write(&path, "nameserver 192.0.2.22\n").unwrap();
        assert!(!servers.current(now).1, "not looked at again so soon");
        assert_eq!(servers.current(now + RECHECK_INTERVAL), (vec!["192.0.2.22:53".parse().unwrap()], true));
    }

    #[test]
    fn follows_systemd_resolved_while_the_stub_file_is_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let (path, systemd_path) = (dir.path().join("stub"), dir.path().join("systemd"));
        fs::write(&path, "nameserver 127.0.0.53\n").unwrap();
        let mut servers = HostResolvers::new(path, "10.42.0.1:53".parse().unwrap());
        servers.systemd_path.clone_from(&systemd_path);
        let mut now = Instant::now();
        assert_eq!(servers.current(now).0, [address("127.0.0.53").unwrap()]);
        for ip in ["192.0.2.1", "192.0.2.2"] {
            fs::write(&systemd_path, format!("nameserver {ip}\n")).unwrap();
            now += RECHECK_INTERVAL;
            assert_eq!(servers.current(now), (vec![address(ip).unwrap()], true));
        }
    }
}
