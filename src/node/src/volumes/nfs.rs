//! NFS volumes, mounted directly through the kernel. `mount.nfs` is not needed, and small hosts often lack it.
//!
//! This module does what that helper would add: it resolves the server's address, negotiates the newest common version,
//! and fails quickly if the server is unreachable.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use egress::DialError;
use k8s_openapi::api::core::v1::NFSVolumeSource;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use tokio::net::TcpStream;

use super::server_address::ServerResolver;
use super::volume_plugins::VolumeTarget;
use super::{MountedVolume, UsageSource, VolumeError, create_dir, hung_io, io_error, mount_options, mountinfo};

const NFS_PORT: u16 = 2049;
const PORTMAPPER_PORT: u16 = 111;
/// The timeout for connecting to the NFS server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub(crate) enum NfsError {
    #[error("cannot resolve the NFS server {server}")]
    Name { server: String, source: Box<egress::ResolveError> },
    #[error("only a PersistentVolume can use the NFS server {server}")]
    Forbidden { server: String, source: Box<DialError> },
    #[error("the NFS server {server} is not reachable on port {port}")]
    Unreachable { server: String, port: u16, source: io::Error },
    #[error("cannot mount {export}: this node's kernel has no NFS client (module nfs)")]
    NoClient { export: String },
    #[error("cannot mount {export}")]
    Mount { export: String, source: io::Error },
}

/// The arguments of mount(2), except the NFS version.
#[derive(Clone)]
struct NfsMount {
    export: String,
    dir: PathBuf,
    flags: MsFlags,
    address: IpAddr,
    data: Vec<String>,
}

pub(super) async fn set_up(
    source: &NFSVolumeSource,
    resolver: &ServerResolver,
    target: &VolumeTarget,
) -> Result<MountedVolume, VolumeError> {
    let dir = target.dir("nfs");
    let read_only = target.read_only || source.read_only == Some(true);
    let mounted = MountedVolume { read_only, usage_source: UsageSource::FileSystem, ..MountedVolume::at(dir.clone()) };
    if mountinfo::is_listed(&dir).map_err(io_error(&dir))? {
        return Ok(mounted);
    }
    create_dir(&dir, 0o750).map_err(io_error(&dir))?;
    let options = mount_options::parse(&target.options, read_only);
    let (versions, data) = versions(options.data);
    let address = reachable_address(&source.server, resolver, &data).await?;
    let export = export(&source.server, &source.path);
    let nfs_mount = NfsMount { export, dir, flags: options.flags, address, data };
    negotiate(&nfs_mount, &versions).await?;
    Ok(mounted)
}

/// The export in the form that the kernel expects and `mount` shows.
fn export(server: &str, path: &str) -> String {
    let bare = server.contains(':') && !server.starts_with('[');
    if bare { format!("[{server}]:{path}") } else { format!("{server}:{path}") }
}

/// The server's first reachable address that `resolver` allows. The kernel gets this address and resolves nothing.
async fn reachable_address(server: &str, resolver: &ServerResolver, data: &[String]) -> Result<IpAddr, NfsError> {
    let addresses = resolver.resolve(server).await.map_err(|error| match error {
        DialError::Resolve(source) => NfsError::Name { server: server.to_owned(), source },
        other => NfsError::Forbidden { server: server.to_owned(), source: Box::new(other) },
    })?;
    let port = data.iter().find_map(|option| option.strip_prefix("port=")?.parse().ok()).unwrap_or(NFS_PORT);
    let by_tcp = !data
        .iter()
        .any(|option| matches!(option.as_str(), "udp" | "proto=udp" | "proto=udp6" | "rdma" | "proto=rdma"));
    if let Some(first) = addresses.first().filter(|_| !by_tcp) {
        return Ok(*first);
    }
    let call = |address: SocketAddr| async move { TcpStream::connect(address).await.map(|_| address.ip()) };
    let requested = egress::connect_first(addresses.into_iter().map(|ip| SocketAddr::new(ip, port)), call);
    let response = match tokio::time::timeout(CONNECT_TIMEOUT, requested).await {
        Ok(response) => response.unwrap_or_else(|| Err(io::ErrorKind::NotFound.into())),
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    };
    response.map_err(|source| NfsError::Unreachable { server: server.to_owned(), port, source })
}

/// The versions to try in order, and the options other than the version.
fn versions(data: Vec<String>) -> (Vec<String>, Vec<String>) {
    let (mut major, mut minor, mut rest) = (None, None, Vec::new());
    for option in data {
        let short = || option.strip_prefix('v').filter(|version| version.starts_with(['3', '4']));
        let version = option.strip_prefix("nfsvers=").or_else(|| option.strip_prefix("vers=")).or_else(short);
        if let Some(version) = version {
            major = Some(version.to_owned());
        } else if let Some(version) = option.strip_prefix("minorversion=") {
            minor = Some(version.to_owned());
        } else {
            rest.push(option);
        }
    }
    let list = |versions: &[&str]| versions.iter().map(|version| (*version).to_owned()).collect();
    let versions = match (major.as_deref(), minor) {
        (None | Some("4"), Some(minor)) => vec![format!("4.{minor}")],
        (None, None) => list(&["4.2", "4.1", "4.0", "3"]),
        (Some("4"), None) => list(&["4.2", "4.1", "4.0"]),
        (Some(version), _) => list(&[version]),
    };
    (versions, rest)
}

/// Tries each version until the server accepts one.
async fn negotiate(nfs_mount: &NfsMount, versions: &[String]) -> Result<(), NfsError> {
    let mut best_error: Option<io::Error> = None;
    for version in versions {
        // Version 3 needs the portmapper. Without one, the kernel would retry for minutes.
        if version == "3" && versions.len() > 1 && !has_portmapper(nfs_mount.address).await {
            break;
        }
        let attempt = (nfs_mount.clone(), version.clone());
        let tried = hung_io::run(&nfs_mount.dir, MOUNT_TIMEOUT, move || try_version(&attempt.0, &attempt.1)).await;
        let Err(error) = tried.and_then(|result| result) else { return Ok(()) };
        let errno = error.raw_os_error().map(Errno::from_raw);
        if errno == Some(Errno::ENODEV) {
            return Err(NfsError::NoClient { export: nfs_mount.export.clone() });
        }
        let done = !is_version_error(&error) && errno != Some(Errno::ENOENT);
        // Prefer any other error, such as a missing export, to an unsupported version.
        if best_error.as_ref().is_none_or(is_version_error) {
            best_error = Some(error);
        }
        if done {
            break;
        }
    }
    let source = best_error.unwrap_or_else(|| Errno::EPROTONOSUPPORT.into());
    Err(NfsError::Mount { export: nfs_mount.export.clone(), source })
}

/// Whether another version might work.
fn is_version_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::EPROTONOSUPPORT | Errno::EINVAL))
}

async fn has_portmapper(address: IpAddr) -> bool {
    let call = TcpStream::connect(SocketAddr::new(address, PORTMAPPER_PORT));
    matches!(tokio::time::timeout(CONNECT_TIMEOUT, call).await, Ok(Ok(_)))
}

/// Blocks until the server responds.
fn try_version(nfs_mount: &NfsMount, version: &str) -> io::Result<()> {
    // An earlier attempt may have succeeded after its timeout.
    if mountinfo::is_listed(&nfs_mount.dir)? {
        return Ok(());
    }
    let options = data(nfs_mount, version);
    let (export, dir): (&str, &Path) = (&nfs_mount.export, &nfs_mount.dir);
    mount(Some(export), dir, Some("nfs"), nfs_mount.flags, Some(options.as_str()))?;
    Ok(())
}

fn data(nfs_mount: &NfsMount, version: &str) -> String {
    let own = [format!("vers={version}"), format!("addr={}", nfs_mount.address)];
    own.iter().chain(&nfs_mount.data).map(String::as_str).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use egress::AddressPolicy;

    use super::*;

    fn tried(options: &[&str]) -> (Vec<String>, Vec<String>) {
        versions(options.iter().map(|option| (*option).to_owned()).collect())
    }

    #[test]
    fn newest_version_is_tried_first_unless_one_is_specified() {
        assert_eq!(tried(&["hard"]), (vec!["4.2".into(), "4.1".into(), "4.0".into(), "3".into()], vec!["hard".into()]));
        assert_eq!(tried(&["nfsvers=4"]).0, ["4.2", "4.1", "4.0"]);
        assert_eq!(tried(&["vers=4", "minorversion=1"]).0, ["4.1"]);
        assert_eq!(tried(&["v3", "nolock"]), (vec!["3".into()], vec!["nolock".into()]));
    }

    #[tokio::test]
    async fn restricted_volume_does_not_connect_to_loopback() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let data = [format!("port={}", listener.local_addr().unwrap().port())];
        let [restricted, unrestricted] =
            [AddressPolicy::Restricted, AddressPolicy::Unrestricted].map(ServerResolver::for_test);
        for server in ["127.0.0.1", "localhost", "[::ffff:127.0.0.1]"] {
            let error = reachable_address(server, &restricted, &data).await.unwrap_err();
            let message = VolumeError::from(error).event_message("v");
            assert!(message.contains("only a PersistentVolume") && message.contains("loopback"), "{message}");
        }
        assert!(listener.accept().is_err());
        assert!(reachable_address("127.0.0.1", &unrestricted, &data).await.unwrap().is_loopback());
    }

    #[test]
    fn mount_options_include_the_server_address() {
        let nfs_mount = NfsMount {
            export: export("fd00::5", "/srv"),
            dir: PathBuf::new(),
            flags: MsFlags::empty(),
            address: "fd00::5".parse().unwrap(),
            data: vec!["soft".into()],
        };
        assert_eq!(nfs_mount.export, "[fd00::5]:/srv");
        assert_eq!(export("files.lab", "/srv"), "files.lab:/srv");
        assert_eq!(data(&nfs_mount, "4.2"), "vers=4.2,addr=fd00::5,soft");
    }
}
