//! A private instance of the kernel's NFS server, in a network namespace of its own. All functions block.
//!
//! Mounts in the state directory keep the namespace and the server alive while rk is stopped. Each client node has a root
//! directory, in which its volumes are bind-mounted, so the mount table is the record of the exports. rk writes each export
//! to the kernel's caches in advance, and so needs no `rpc.mountd` to look it up.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use sha2::{Digest as _, Sha256};

use crate::file_name::FileName;
use crate::volumes::{mountinfo, subpath};

const THREADS: u32 = 16;
/// The kernel's minimum. Clients cannot open files for this time after a start, although none may reclaim a lock.
const GRACE_SECONDS: &str = "10";
const ENTRY_LIFETIME_SECONDS: i64 = 20 * 365 * 24 * 3600;
/// The user and group ID that root gets with [`ROOT_SQUASH`].
const NOBODY: u32 = 65534;

// The flags of linux/nfsd/export.h.
pub(super) const READ_ONLY: u32 = 0x1;
pub(super) const ROOT_SQUASH: u32 = 0x4;
/// Volumes do not have this flag. With it, a client could guess the handle of any file on the same disk.
const NO_SUBTREE_CHECK: u32 = 0x400;
const NUMBERED: u32 = 0x2000;
const PSEUDO_ROOT: u32 = 0x1_0000;

/// One volume for one client node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Export {
    pub(super) volume: String,
    pub(super) client: FileName,
    /// The name in the client's root directory.
    pub(super) name: FileName,
    pub(super) directory: PathBuf,
    /// The directory's device and inode number, which a restore changes.
    pub(super) identity: (u64, u64),
    pub(super) flags: u32,
}

#[derive(Clone)]
pub(super) struct NfsServer {
    directory: PathBuf,
}

impl NfsServer {
    pub(super) fn new(state_dir: &Path) -> Self {
        Self { directory: state_dir.join("nfs") }
    }

    pub(super) fn namespace(&self) -> PathBuf {
        self.directory.join("netns")
    }

    fn control(&self) -> PathBuf {
        self.directory.join("control")
    }

    fn roots(&self) -> PathBuf {
        self.directory.join("clients")
    }

    pub(super) fn exists(&self) -> bool {
        mountinfo::is_mounted(&self.control())
    }

    /// Creates what is missing of the namespace and the mounts.
    pub(super) fn create(&self) -> io::Result<()> {
        for directory in [self.control(), self.roots()] {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        }
        mountinfo::mount_tmpfs(&self.roots(), None)?;

        if !mountinfo::is_mounted(&self.namespace()) {
            File::create(self.namespace())?;
            on_own_thread(|| {
                unshare(CloneFlags::CLONE_NEWNET)?;
                Ok(mount(
                    Some("/proc/thread-self/ns/net"),
                    &self.namespace(),
                    None::<&str>,
                    MsFlags::MS_BIND,
                    None::<&str>,
                )?)
            })?;
        }

        if self.exists() {
            return Ok(());
        }
        self.inside(|| match mount(Some("nfsd"), &self.control(), Some("nfsd"), MsFlags::empty(), None::<&str>) {
            Err(Errno::ENODEV) => Err(io::Error::other("its kernel has no NFS server: install the module nfsd")),
            result => Ok(result?),
        })
    }

    /// Starts the server's threads, unless they are running. The namespace must have a loopback address.
    pub(super) fn start(&self, secret: &[u8]) -> io::Result<()> {
        if fs::read_to_string(self.control().join("threads"))?.trim() != "0" {
            return Ok(());
        }

        self.inside(|| {
            unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWUTS)?;
            // A client uses one connection for all servers with the same name. So no other server may know this one.
            nix::unistd::sethostname(format!("rk-{}", hex(&derive(secret, b"/server"))))?;
            // The kernel would otherwise find the socket of the host's rpcbind, and unregister the host's server.
            nix::unistd::chroot(&self.control())?;

            let set = |name: &str, value: &str| write_line(&Path::new("/").join(name), value);
            if fs::read_to_string("/portlist")?.trim().is_empty() {
                set("nfsv4gracetime", GRACE_SECONDS)?;
                set("versions", "-2 -3 +4 -4.0 +4.1 +4.2")?;
                set("portlist", &format!("tcp {}", net::nfs_access::PORT))?;
            }
            set("threads", &THREADS.to_string())
        })
    }

    /// Makes `exports` the only exports. Returns the errors of single volumes.
    pub(super) fn apply(
        &self,
        secret: &[u8],
        exports: &[Export],
        addresses: &BTreeMap<FileName, IpAddr>,
    ) -> io::Result<BTreeMap<String, String>> {
        self.inside(|| {
            let points: BTreeMap<_, _> =
                exports.iter().map(|export| (self.roots().join(&export.client).join(&export.name), export)).collect();
            for point in mountinfo::mounts_below(&self.roots())?.iter().filter(|point| **point != self.roots()) {
                if points.get(point).map(|export| export.identity) != Some(identity(point)?) {
                    revoke(secret, point)?;
                }
            }

            for client in exports.iter().map(|export| &export.client).collect::<BTreeSet<_>>() {
                if let Some(address) = addresses.get(client) {
                    add_client(&self.roots().join(client), *address)?;
                }
            }

            let reachable = points.iter().filter(|(_, export)| addresses.contains_key(&export.client));
            let failures = reachable.filter_map(|(point, export)| {
                let error = grant(secret, point, export).err()?;
                Some((export.volume.clone(), error.to_string()))
            });
            Ok(failures.collect())
        })
    }

    /// A node to which something is exported under this name.
    pub(super) fn find_client(&self, name: &str) -> io::Result<Option<String>> {
        let points = mountinfo::mounts_below(&self.roots())?;
        let root = points
            .iter()
            .find(|point| **point != self.roots() && point.ends_with(name))
            .and_then(|point| point.parent());

        Ok(root.and_then(Path::file_name).map(|client| client.to_string_lossy().into_owned()))
    }

    /// Stops the server, and removes its mounts.
    pub(super) fn remove(&self) -> io::Result<()> {
        if !self.directory.exists() {
            return Ok(());
        }
        if self.exists() {
            write_line(&self.control().join("threads"), "0")?;
        }

        let mounts = [self.roots(), self.control(), self.namespace()];
        for point in mounts.iter().filter(|point| mountinfo::is_mounted(point)) {
            umount2(point, MntFlags::MNT_DETACH)?;
        }
        Ok(())
    }

    fn inside<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        on_own_thread(|| {
            setns(File::open(self.namespace())?, CloneFlags::CLONE_NEWNET)?;
            work()
        })
    }
}

/// Stops the NFS server of shared volumes, for `rk kill-all`.
#[doc(hidden)]
pub fn stop_nfs_server(state_dir: &Path) -> io::Result<()> {
    NfsServer::new(state_dir).remove()
}

fn on_own_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("nfs-setup".to_owned()).spawn_scoped(scope, work)?;
        thread.join().unwrap_or_else(|_| Err(io::Error::other("internal error: the NFS setup thread panicked")))
    })
}

pub(super) fn identity(directory: &Path) -> io::Result<(u64, u64)> {
    fs::metadata(directory).map(|metadata| (metadata.dev(), metadata.ino()))
}

fn add_client(root: &Path, address: IpAddr) -> io::Result<()> {
    fs::create_dir_all(root)?;

    let domain = domain(root);
    let path = path_field(root);
    let expiry = expiry(ENTRY_LIFETIME_SECONDS);
    let flags = READ_ONLY | NO_SUBTREE_CHECK | NUMBERED | PSEUDO_ROOT;
    update_cache("auth.unix.ip", &format!("nfsd {address} {expiry} {domain}"))?;
    update_cache("nfsd.export", &format!("{domain} {path} {expiry} {flags} {NOBODY} {NOBODY} 0"))?;
    update_cache("nfsd.fh", &format!("{domain} 1 {} {expiry} {path}", field(&[0; 4])))
}

fn grant(secret: &[u8], point: &Path, export: &Export) -> io::Result<()> {
    if !mountinfo::is_mounted(point) {
        subpath::bind_private(&export.directory, point)?;
    }

    let entry = CacheEntry::of(secret, point)?;
    let expiry = expiry(ENTRY_LIFETIME_SECONDS);
    let options = format!("{} {NOBODY} {NOBODY} 0 uuid {}", export.flags, field(&entry.uuid));
    if let Err(error) = update_cache("nfsd.export", &format!("{} {} {expiry} {options}", entry.domain, entry.path)) {
        // The server would let a client wait indefinitely for a directory without an entry.
        remove_mount_point(point)?;
        return Err(io::Error::other(format!(
            "NFS cannot export the volume's file system: use ext4, XFS or Btrfs ({error})"
        )));
    }

    entry.set_handles(&entry.path)
}

fn revoke(secret: &[u8], point: &Path) -> io::Result<()> {
    let entry = CacheEntry::of(secret, point)?;
    // The entry keeps the disk in use until it expires.
    let denial = format!("{} {} {}", entry.domain, entry.path, expiry(2));

    match entry.set_handles("").and_then(|()| update_cache("nfsd.export", &denial)) {
        // The kernel does not know a client that has no entries.
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => remove_mount_point(point),
    }
}

fn remove_mount_point(point: &Path) -> io::Result<()> {
    umount2(point, MntFlags::MNT_DETACH)?;
    fs::remove_dir(point)
}

/// The fields that identify an export in the kernel's caches.
struct CacheEntry {
    domain: String,
    path: String,
    /// It is part of each file handle, so it must be the same after a reboot.
    uuid: Vec<u8>,
    inode: u64,
}

impl CacheEntry {
    fn of(secret: &[u8], point: &Path) -> io::Result<Self> {
        Ok(Self {
            domain: domain(point.parent().unwrap_or(point)),
            path: path_field(point),
            uuid: derive(secret, point.file_name().unwrap_or_default().as_bytes()),
            inode: fs::metadata(point)?.ino(),
        })
    }

    /// Points the export's file handles to `path`, or makes them stale if it is empty. They have type 6 for the root of a
    /// file system, and otherwise type 7.
    fn set_handles(&self, path: &str) -> io::Result<()> {
        let expiry = expiry(ENTRY_LIFETIME_SECONDS);
        let with_inode = [&self.inode.to_ne_bytes()[..], &self.uuid].concat();

        update_cache("nfsd.fh", &format!("{} 6 {} {expiry} {path}", self.domain, field(&self.uuid)))?;
        update_cache("nfsd.fh", &format!("{} 7 {} {expiry} {path}", self.domain, field(&with_inode)))
    }
}

/// The kernel's name for the client with this root directory.
fn domain(root: &Path) -> String {
    field(&[b"rk:", root.file_name().unwrap_or_default().as_bytes()].concat())
}

fn derive(secret: &[u8], purpose: &[u8]) -> Vec<u8> {
    Sha256::new().chain_update(secret).chain_update(purpose).finalize()[..16].to_vec()
}

fn expiry(seconds: i64) -> i64 {
    jiff::Timestamp::now().as_second() + seconds
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn field(bytes: &[u8]) -> String {
    format!("\\x{}", hex(bytes))
}

fn path_field(path: &Path) -> String {
    field(path.as_os_str().as_bytes())
}

fn update_cache(cache: &str, entry: &str) -> io::Result<()> {
    write_line(Path::new(&format!("/proc/thread-self/net/rpc/{cache}/channel")), entry)
}

fn write_line(path: &Path, line: &str) -> io::Result<()> {
    let written = File::options()
        .write(true)
        .open(path)
        .and_then(|mut file| io::Write::write_all(&mut file, format!("{line}\n").as_bytes()));

    written.map_err(|error| {
        io::Error::new(error.kind(), format!("cannot write the NFS server's {}: {error}", path.display()))
    })
}
