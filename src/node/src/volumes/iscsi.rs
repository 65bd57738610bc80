//! iSCSI volumes, using the host's `iscsiadm` (open-iscsi), which manages the sessions.
//!
//! The file `<pod>/iscsi/<volume>` records the target from before the login until after the logout. The last pod on the
//! node therefore closes the session, even if rk was killed in between. A session that something else on the host
//! opened (for its own disks, or for a CSI driver) has no such record and is left open. A target checks credentials
//! only at login, so later pods are checked against the open session's credentials ([`check_session_credentials`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use client::Api;
use egress::{AddressPolicy, DialError};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ISCSIPersistentVolumeSource, ISCSIVolumeSource, Secret};
use nix::sys::stat::makedev;

use super::server_address::ServerResolver;
use super::volume_plugins::VolumeTarget;
use super::{MountedVolume, VolumeError, block, hung_io, io_error, mountinfo};
use crate::context::Context;
use crate::file_name::FileName;

const TOOL: &str = "iscsiadm";
const SESSIONS_DIR: &str = "/sys/class/iscsi_session";
/// The exit codes of `iscsiadm` when the session already exists, and when it does not exist.
const SESSION_EXISTS: i32 = 15;
const NO_SUCH_SESSION: i32 = 21;
/// How long to wait for the disk to appear after login.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(15);
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The prefix of the Secret keys that are session settings.
const AUTH_SETTING_PREFIX: &str = "node.session.auth.";
/// The settings that a Secret may contain. The others include the length of the buffer that holds the password.
const AUTH_SETTINGS: [&str; 6] = ["authmethod", "chap_algs", "password", "password_in", "username", "username_in"];
/// The host's default settings, used for volumes without a Secret.
const ISCSID_CONF: &str = "/etc/iscsi/iscsid.conf";
/// The session attributes in sysfs that hold credentials. Only root can read them.
const CREDENTIAL_ATTRIBUTES: [&str; 2] = ["username", "password"];

#[derive(Debug, thiserror::Error)]
pub(crate) enum IscsiError {
    #[error("iscsi volumes require iscsiadm, which is not installed on this node (package open-iscsi)")]
    NoTool,
    #[error("iscsiadm failed for {iqn}: {text}")]
    Tool { iqn: String, text: String },
    #[error("the target {iqn} has no LUN {lun}")]
    NoDisk { iqn: String, lun: i32 },
    #[error(
        "this node is already logged in to {0} with different credentials: use the same Secret for all volumes \
         of this target"
    )]
    CredentialMismatch(String),
    #[error(
        "this node is already logged in to {0} through a portal that the volume does not list: find the session \
         with `iscsiadm -m session`, and add its portal to the volume only if it is the same storage server"
    )]
    PortalMismatch(String),
    #[error("{0:?} is not a valid iSCSI target, portal or interface name")]
    Name(String),
    #[error("cannot resolve the iSCSI portal {portal}")]
    Resolve { portal: String, source: Box<egress::ResolveError> },
    #[error("only a PersistentVolume can use the iSCSI portal {portal}")]
    Forbidden { portal: String, source: Box<DialError> },
    #[error("secret {0:?} not found")]
    NoSecret(String),
    #[error("the value of {0} in the CHAP Secret contains a line break or a NUL byte")]
    Setting(String),
    #[error("cannot query the API server for the iSCSI volume")]
    Api(#[source] Box<kube::Error>),
    #[error("{}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// An iSCSI disk, from a pod's volume or from a PersistentVolume.
pub(super) struct IscsiDisk {
    portals: Vec<String>,
    iqn: String,
    lun: i32,
    interface: String,
    fs_type: Option<String>,
    read_only: bool,
    /// The namespace and name of the CHAP Secret.
    secret: Option<(String, String)>,
}

impl IscsiDisk {
    pub(super) fn from_inline(source: &ISCSIVolumeSource, namespace: &str) -> IscsiDisk {
        let wants_secret = source.chap_auth_session == Some(true);
        let secret = source.secret_ref.as_ref().filter(|_| wants_secret);
        IscsiDisk {
            portals: portals(&source.target_portal, source.portals.as_deref()),
            iqn: source.iqn.clone(),
            lun: source.lun,
            interface: source.iscsi_interface.clone().unwrap_or_else(|| "default".to_owned()),
            fs_type: source.fs_type.clone(),
            read_only: source.read_only == Some(true),
            secret: secret.map(|secret| (namespace.to_owned(), secret.name.clone())),
        }
    }

    pub(super) fn from_persistent(source: &ISCSIPersistentVolumeSource, namespace: &str) -> IscsiDisk {
        let wants_secret = source.chap_auth_session == Some(true);
        let secret = source.secret_ref.as_ref().filter(|_| wants_secret);
        IscsiDisk {
            portals: portals(&source.target_portal, source.portals.as_deref()),
            iqn: source.iqn.clone(),
            lun: source.lun,
            interface: source.iscsi_interface.clone().unwrap_or_else(|| "default".to_owned()),
            fs_type: source.fs_type.clone(),
            read_only: source.read_only == Some(true),
            secret: secret.map(|secret| {
                let home = secret.namespace.clone().unwrap_or_else(|| namespace.to_owned());
                (home, secret.name.clone().unwrap_or_default())
            }),
        }
    }

    /// Rejects names that could redirect `iscsiadm`, which runs as root and uses them as file names.
    fn check(&self) -> Result<(), IscsiError> {
        let is_invalid = |name: &&String| {
            name.parse::<FileName>().is_err() || name.starts_with(['-', '.']) || name.contains(char::is_whitespace)
        };
        let mut names = self.portals.iter().chain([&self.iqn, &self.interface]);
        let invalid = names.find(is_invalid);
        invalid.map_or(Ok(()), |name| Err(IscsiError::Name(name.clone())))
    }
}

/// The portals with default ports. The first reachable one is used.
fn portals(main: &str, more: Option<&[String]>) -> Vec<String> {
    let all = std::iter::once(main).chain(more.into_iter().flatten().map(String::as_str));
    let with_port = |portal: &str| {
        let has_port = portal.rsplit_once(':').is_some_and(|(host, _)| !host.contains(':') || host.ends_with(']'));
        if has_port { portal.to_owned() } else { format!("{portal}:3260") }
    };
    all.map(with_port).collect()
}

/// Replaces host names with the addresses that `resolver` allows, so that `iscsiadm` resolves nothing. Fails if no
/// portal remains.
async fn allowed_portals(portals: &[String], resolver: &ServerResolver) -> Result<Vec<String>, IscsiError> {
    if resolver.policy == AddressPolicy::Unrestricted {
        return Ok(portals.to_vec());
    }
    let (mut allowed, mut first_error) = (Vec::new(), None);
    for portal in portals {
        match resolve_portal(portal, resolver).await {
            Ok(resolved) => allowed.extend(resolved),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    first_error.filter(|_| allowed.is_empty()).map_or(Ok(allowed), Err)
}

/// The portals, and the addresses of those that have a host name. A session can have either form.
async fn with_addresses(portals: &[String], resolver: &ServerResolver) -> Vec<String> {
    let mut all = portals.to_vec();
    for portal in portals {
        all.extend(resolve_portal(portal, resolver).await.unwrap_or_default());
    }
    all
}

async fn resolve_portal(portal: &str, resolver: &ServerResolver) -> Result<Vec<String>, IscsiError> {
    // A portal group tag can follow the port, as in `3260,1`.
    let is_port = |text: &str| text.split(',').all(|number| number.parse::<u16>().is_ok());
    let parts = portal.rsplit_once(':').filter(|(_, port)| is_port(port));
    let (host, port) = parts.ok_or_else(|| IscsiError::Name(portal.to_owned()))?;
    let addresses = resolver.resolve(host).await.map_err(|error| match error {
        DialError::Resolve(source) => IscsiError::Resolve { portal: portal.to_owned(), source },
        other => IscsiError::Forbidden { portal: portal.to_owned(), source: Box::new(other) },
    })?;
    let with_port = |address: IpAddr| match address.to_canonical() {
        IpAddr::V4(address) => format!("{address}:{port}"),
        IpAddr::V6(address) => format!("[{address}]:{port}"),
    };
    Ok(addresses.into_iter().map(with_port).collect())
}

pub(super) async fn set_up(
    context: &Context,
    mut disk: IscsiDisk,
    policy: AddressPolicy,
    target_volume: &VolumeTarget,
) -> Result<MountedVolume, VolumeError> {
    disk.check()?;
    let settings = settings(context, &disk).await?;
    let record = target_volume.pod.join("iscsi").join(&target_volume.name);
    let (fs_type, read_only) = (disk.fs_type.clone(), disk.read_only);
    let (turn, dir) = (lock_key(&disk.iqn), target_volume.dir("iscsi"));
    // A pod that already has the disk mounted keeps it, even if its Secret or its portals' addresses have changed.
    let is_mounted = mountinfo::is_listed(&dir).map_err(io_error(&dir))?;
    let resolver = ServerResolver::new(context, policy);
    disk.portals = match Box::pin(allowed_portals(&disk.portals, &resolver)).await {
        Err(_) if is_mounted => Vec::new(),
        allowed => allowed?,
    };
    let portals = if is_mounted { Vec::new() } else { Box::pin(with_addresses(&disk.portals, &resolver)).await };
    let enter = move || {
        if !is_mounted {
            check_session_portals(Path::new(SESSIONS_DIR), &disk.iqn, &portals)?;
            let defaults = fs::read_to_string(ISCSID_CONF).unwrap_or_default();
            check_session_credentials(Path::new(SESSIONS_DIR), &disk.iqn, &settings, &defaults)?;
        }
        log_in(&disk, &settings, &record)
    };
    let device = hung_io::run(&turn, LOGIN_TIMEOUT, enter).await.map_err(io_error(&turn))??;
    let mounted = block::device(&device, fs_type.as_deref(), read_only, dir, target_volume).await?;
    Ok(MountedVolume { read_only: read_only || target_volume.read_only, ..mounted })
}

/// The key that serializes operations on one target.
fn lock_key(iqn: &str) -> PathBuf {
    Path::new("iscsi").join(iqn)
}

async fn settings(context: &Context, disk: &IscsiDisk) -> Result<Vec<(String, String)>, IscsiError> {
    let Some((namespace, name)) = &disk.secret else { return Ok(Vec::new()) };
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), namespace);
    let found = secrets.get_opt(name).await.map_err(|error| IscsiError::Api(Box::new(error)))?;
    let data = found.ok_or_else(|| IscsiError::NoSecret(name.clone()))?.data.unwrap_or_default();
    parse_settings(&data)
}

/// `iscsiadm` stores each setting as a line of the target's record, without escaping. A value with several lines could
/// replace any other setting, such as the portal's address.
fn parse_settings(secret: &BTreeMap<String, ByteString>) -> Result<Vec<(String, String)>, IscsiError> {
    let mut settings = vec![(format!("{AUTH_SETTING_PREFIX}authmethod"), "CHAP".to_owned())];
    for name in AUTH_SETTINGS {
        let key = format!("{AUTH_SETTING_PREFIX}{name}");
        let Some(value) = secret.get(&key) else { continue };

        // A Secret that was made from a file often ends with a line break.
        let text = String::from_utf8_lossy(&value.0);
        let line = text.trim_end_matches(['\r', '\n']);
        if line.contains(['\n', '\0']) {
            return Err(IscsiError::Setting(key));
        }
        settings.push((key, line.to_owned()));
    }
    Ok(settings)
}

/// Checks that each open session with the target was opened through one of `portals`. Sessions are found by IQN, so a pod
/// could otherwise get the disk of a forbidden portal, or put its own server in place of a PersistentVolume's.
fn check_session_portals(sessions: &Path, iqn: &str, portals: &[String]) -> Result<(), IscsiError> {
    let ip = |host: &str| host.trim_matches(['[', ']']).parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
    let normalize = |host: &str| ip(host).map_or_else(|| host.to_ascii_lowercase(), |ip| ip.to_string());
    let parse = |portal: &String| {
        let (host, port) = portal.split(',').next()?.rsplit_once(':')?;
        Some((normalize(host), port.parse::<u16>().ok()?))
    };
    let allowed: Vec<(String, u16)> = portals.iter().filter_map(parse).collect();
    let is_listed = |connection: PathBuf| {
        let read = |name: &str| fs::read_to_string(connection.join(name)).unwrap_or_default().trim().to_owned();
        let (portal, port) = (read("persistent_address"), read("persistent_port").parse::<u16>());
        let is_allowed = |host: &str| port.as_ref().is_ok_and(|port| allowed.contains(&(normalize(host), *port)));
        // A portal can redirect to any address, so the current address counts only if the portal is a host name.
        // Restricted pods never log in by name.
        is_allowed(&portal) || ip(&portal).is_none() && is_allowed(&read("address"))
    };
    let is_allowed = |session: PathBuf| {
        // <session>/device/connection<N>/iscsi_connection/connection<N>
        let devices = entries(&session.join("device")).into_iter();
        devices.flat_map(|device| entries(&device.join("iscsi_connection"))).any(&is_listed)
    };
    if with_target(sessions, iqn).all(is_allowed) { Ok(()) } else { Err(IscsiError::PortalMismatch(iqn.to_owned())) }
}

/// Checks that the open sessions with the target use the same credentials as these settings. A session without
/// credentials is open to all.
fn check_session_credentials(
    sessions: &Path,
    iqn: &str,
    settings: &[(String, String)],
    defaults: &str,
) -> Result<(), IscsiError> {
    let defaults = defaults.lines().filter_map(|line| line.split_once('='));
    let defaults = defaults.map(|(name, value)| (name.trim(), value.trim()));
    let own = settings.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let own: Vec<(&str, &str)> = own.chain(defaults).collect();
    let is_known = |session: &PathBuf, name: &str| {
        let shown = fs::read_to_string(session.join(name)).unwrap_or_default();
        let (shown, key) = (shown.trim_end_matches('\n'), format!("{AUTH_SETTING_PREFIX}{name}"));
        let known = own.iter().find(|(name, _)| *name == key).map(|(_, value)| *value);
        // The kernel shows an unset value in these ways.
        matches!(shown, "" | "(null)") || known == Some(shown)
    };
    let mut sessions = with_target(sessions, iqn);
    if sessions.all(|session| CREDENTIAL_ATTRIBUTES.iter().all(|name| is_known(&session, name))) {
        Ok(())
    } else {
        Err(IscsiError::CredentialMismatch(iqn.to_owned()))
    }
}

/// Logs in unless a session exists, and waits for the disk.
fn log_in(disk: &IscsiDisk, settings: &[(String, String)], record: &Path) -> Result<PathBuf, IscsiError> {
    let io = |source| IscsiError::Io { path: record.to_owned(), source };
    if is_ours(Path::new(SESSIONS_DIR), record, &disk.iqn) {
        pki::files::write_private(record, disk.iqn.as_bytes()).map_err(|error| io(io::Error::other(error)))?;
    }
    if let Some(device) = find(Path::new(SESSIONS_DIR), &disk.iqn, disk.lun) {
        rescan(Path::new(SESSIONS_DIR), &disk.iqn, disk.lun);
        return Ok(device);
    }
    // A second session could lead to another portal, whose disks would then be found under the same IQN.
    if with_target(Path::new(SESSIONS_DIR), &disk.iqn).next().is_none() {
        open_any(disk, settings)?;
    } else {
        iscsiadm(&disk.iqn, &["-m", "node", "-T", &disk.iqn, "--rescan"], &[NO_SUCH_SESSION])?;
    }
    let began = Instant::now();
    while began.elapsed() < DEVICE_TIMEOUT {
        if let Some(device) = find(Path::new(SESSIONS_DIR), &disk.iqn, disk.lun) {
            return Ok(device);
        }
        // Poll, because the kernel notifies only udev, which the host may not have.
        std::thread::sleep(Duration::from_millis(100));
    }
    Err(IscsiError::NoDisk { iqn: disk.iqn.clone(), lun: disk.lun })
}

/// Whether the sessions with the target belong to this node's pods, or there is none yet.
fn is_ours(sessions: &Path, record: &Path, iqn: &str) -> bool {
    with_target(sessions, iqn).next().is_none() || record.exists() || is_used_by_other_record(record, iqn)
}

/// Logs in through the first portal that works.
fn open_any(disk: &IscsiDisk, settings: &[(String, String)]) -> Result<(), IscsiError> {
    let mut last = Ok(());
    for portal in &disk.portals {
        last = open(disk, portal, settings);
        if last.is_ok() {
            break;
        }
    }
    last
}

fn open(disk: &IscsiDisk, portal: &str, settings: &[(String, String)]) -> Result<(), IscsiError> {
    iscsiadm(&disk.iqn, &portal_args(disk, portal, &["-I", &disk.interface, "-o", "new"]), &[])?;
    for (name, value) in settings {
        iscsiadm(&disk.iqn, &portal_args(disk, portal, &["-o", "update", "-n", name, "-v", value]), &[])?;
    }
    // Otherwise the host might log in at its next boot, and nothing would log out.
    iscsiadm(&disk.iqn, &portal_args(disk, portal, &["-o", "update", "-n", "node.startup", "-v", "manual"]), &[])?;
    iscsiadm(&disk.iqn, &portal_args(disk, portal, &["--login"]), &[SESSION_EXISTS])?;
    // An existing session may not know about a new disk.
    iscsiadm(&disk.iqn, &portal_args(disk, portal, &["--rescan"]), &[NO_SUCH_SESSION])
}

fn portal_args<'a>(disk: &'a IscsiDisk, portal: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    let mut args = vec!["-m", "node", "-T", disk.iqn.as_str(), "-p", portal];
    args.extend_from_slice(more);
    args
}

/// Runs `iscsiadm`. The arguments may be secret and are never logged.
fn iscsiadm(iqn: &str, args: &[&str], ok_codes: &[i32]) -> Result<(), IscsiError> {
    let output = Command::new(TOOL).args(args).output().map_err(|source| match source.kind() {
        io::ErrorKind::NotFound => IscsiError::NoTool,
        _ => IscsiError::Io { path: TOOL.into(), source },
    })?;
    if output.status.success() || output.status.code().is_some_and(|code| ok_codes.contains(&code)) {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(IscsiError::Tool { iqn: iqn.to_owned(), text })
}

/// The device of a target's disk.
fn find(sessions: &Path, iqn: &str, lun: i32) -> Option<PathBuf> {
    let mut disks = lun_paths(sessions, iqn, lun).flat_map(|unit| entries(&unit.join("block")));
    disks.next().map(|disk| Path::new("/dev").join(name_of(&disk)))
}

/// Rescans a known disk, because the target may have reassigned its LUN to a disk of another size.
fn rescan(sessions: &Path, iqn: &str, lun: i32) {
    for unit in lun_paths(sessions, iqn, lun) {
        if let Err(error) = fs::write(unit.join("rescan"), "1") {
            tracing::warn!(disk = %unit.display(), %error, "cannot rescan iSCSI disk; its size may be wrong if the LUN was reassigned");
        }
    }
}

/// The sysfs paths of one LUN, one per session.
fn lun_paths<'a>(sessions: &Path, iqn: &'a str, lun: i32) -> impl Iterator<Item = PathBuf> + use<'a> {
    let suffix = format!(":{lun}");
    units(sessions, iqn).filter(move |path| name_of(path).ends_with(&suffix))
}

/// The target's LUNs in sysfs below `sessions`: `<session>/targetname`,
/// `<session>/device/target<H:B:T>/<H:B:T:LUN>/block/<name>`.
fn units<'a>(sessions: &Path, iqn: &'a str) -> impl Iterator<Item = PathBuf> + use<'a> {
    let targets = with_target(sessions, iqn).flat_map(|session| entries(&session.join("device")));
    targets.filter(|path| name_of(path).starts_with("target")).flat_map(|target| entries(&target))
}

/// Whether a disk or partition of the target is mounted, held by another device, or open.
fn is_in_use(sessions: &Path, iqn: &str) -> io::Result<bool> {
    let mut numbers = BTreeSet::new();
    let disks = units(sessions, iqn).flat_map(|unit| entries(&unit.join("block")));
    for part in disks.flat_map(|disk| entries(&disk).into_iter().chain([disk])) {
        let number = fs::read_to_string(part.join("dev")).unwrap_or_default();
        let mut number = number.trim().split(':').map(str::parse::<u64>);
        let (Some(Ok(major)), Some(Ok(minor))) = (number.next(), number.next()) else { continue };
        let number = makedev(major, minor);
        if !entries(&part.join("holders")).is_empty() || mountinfo::is_device_mounted(number)? {
            return Ok(true);
        }
        numbers.insert(number);
    }
    let is_it = |file: &fs::Metadata| file.file_type().is_block_device() && numbers.contains(&file.rdev());
    Ok(!numbers.is_empty() && is_open(Path::new("/proc"), is_it))
}

/// Whether any process has a matching device open. Only files below `/dev` are examined, because another file may be on
/// an unresponsive server.
fn is_open(processes: &Path, is_it: impl Fn(&fs::Metadata) -> bool) -> bool {
    let files = entries(processes).into_iter().flat_map(|process| entries(&process.join("fd")));
    let mut devices = files.filter(|file| fs::read_link(file).is_ok_and(|path| path.starts_with("/dev")));
    devices.any(|file| fs::metadata(file).is_ok_and(|file| is_it(&file)))
}

fn with_target<'a>(sessions: &Path, iqn: &'a str) -> impl Iterator<Item = PathBuf> + use<'a> {
    let is_with =
        move |session: &PathBuf| fs::read_to_string(session.join("targetname")).is_ok_and(|name| name.trim() == iqn);
    entries(sessions).into_iter().filter(is_with)
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Logs out of a torn-down pod's sessions, except those that other pods use.
pub(super) async fn log_out_pod(pod: &Path) -> io::Result<()> {
    for record in entries(&pod.join("iscsi")) {
        let iqn = fs::read_to_string(&record)?;
        let turn = lock_key(&iqn);
        hung_io::run(&turn, LOGIN_TIMEOUT, move || log_out(&record, &iqn)).await??;
    }
    Ok(())
}

fn log_out(record: &Path, iqn: &str) -> io::Result<()> {
    // Nothing of this pod is mounted any more, so any use is by someone else.
    if is_last(record, iqn) && !is_in_use(Path::new(SESSIONS_DIR), iqn)? {
        match iscsiadm(iqn, &["-m", "node", "-T", iqn, "--logout"], &[NO_SUCH_SESSION]) {
            // Without `iscsiadm`, there are no sessions to close.
            Ok(()) | Err(IscsiError::NoTool) => {}
            Err(error) => return Err(io::Error::other(error.to_string())),
        }
    }
    fs::remove_file(record)
}

/// Whether no other pod uses the target. A record that a power failure has emptied names no target, which `iscsiadm`
/// would take as all targets.
fn is_last(record: &Path, iqn: &str) -> bool {
    !iqn.is_empty() && !is_used_by_other_record(record, iqn)
}

/// Whether another record names the target.
fn is_used_by_other_record(record: &Path, iqn: &str) -> bool {
    // <pods>/<uid>/iscsi/<volume>
    let pods = record.ancestors().nth(3).unwrap_or(record);
    let mut others =
        entries(pods).into_iter().flat_map(|pod| entries(&pod.join("iscsi"))).filter(|other| other != record);
    others.any(|other| fs::read_to_string(other).is_ok_and(|other| other == iqn))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_disk_by_target_and_lun() {
        let sys = tempfile::tempdir().unwrap();
        for (session, iqn, disk) in [("session1", "iqn.a", "sda"), ("session2", "iqn.b", "sdb")] {
            let session = sys.path().join(session);
            fs::create_dir_all(session.join("device/target3:0:0/3:0:0:1/block").join(disk)).unwrap();
            fs::write(session.join("targetname"), format!("{iqn}\n")).unwrap();
        }
        assert_eq!(find(sys.path(), "iqn.b", 1).as_deref(), Some(Path::new("/dev/sdb")));
        assert_eq!(find(sys.path(), "iqn.b", 2), None);
        assert_eq!(find(sys.path(), "iqn.c", 1), None);
        rescan(sys.path(), "iqn.b", 1);
        let is_asked = |session: &str| sys.path().join(session).join("device/target3:0:0/3:0:0:1/rescan").exists();
        assert!(is_asked("session2") && !is_asked("session1"));
    }

    #[test]
    fn open_device_counts_as_in_use() {
        let processes = tempfile::tempdir().unwrap();
        let files = processes.path().join("7/fd");
        fs::create_dir_all(&files).unwrap();
        std::os::unix::fs::symlink("/", files.join("3")).unwrap();
        assert!(!is_open(processes.path(), |_| true), "nobody asks for other files");
        std::os::unix::fs::symlink("/dev/null", files.join("4")).unwrap();
        assert!(is_open(processes.path(), |file| file.file_type().is_char_device()));
        assert!(!is_open(processes.path(), |file| file.file_type().is_block_device()));
    }

    #[test]
    fn disk_is_in_use_while_it_or_a_partition_is_held() {
        let sys = tempfile::tempdir().unwrap();
        let disk = sys.path().join("session1/device/target3:0:0/3:0:0:1/block/sda");
        fs::create_dir_all(disk.join("sda1/holders")).unwrap();
        fs::write(sys.path().join("session1/targetname"), "iqn.a\n").unwrap();
        for (dir, number) in [(&disk, "4000:1\n"), (&disk.join("sda1"), "4000:2\n")] {
            fs::write(dir.join("dev"), number).unwrap();
        }
        assert!(!is_in_use(sys.path(), "iqn.a").unwrap() && !is_in_use(sys.path(), "iqn.b").unwrap());
        fs::write(disk.join("sda1/holders/dm-0"), "").unwrap();
        assert!(is_in_use(sys.path(), "iqn.a").unwrap() && !is_in_use(sys.path(), "iqn.b").unwrap());
    }

    #[test]
    fn open_session_requires_the_same_credentials() {
        let sys = tempfile::tempdir().unwrap();
        for (session, iqn, user) in [("session1", "iqn.a", "ann"), ("session2", "iqn.b", "(null)")] {
            let session = sys.path().join(session);
            fs::create_dir_all(&session).unwrap();
            for (name, text) in [("targetname", iqn), ("username", user), ("password", user)] {
                fs::write(session.join(name), format!("{text}\n")).unwrap();
            }
        }
        let settings = |password: &str| {
            [("username", "ann"), ("password", password)]
                .map(|(name, value)| (format!("{AUTH_SETTING_PREFIX}{name}"), value.to_owned()))
        };
        let admit = |iqn, settings: &[(String, String)]| check_session_credentials(sys.path(), iqn, settings, "");
        admit("iqn.a", &settings("ann")).unwrap();
        admit("iqn.b", &settings("x")).unwrap();
        for iqn in ["iqn.b", "iqn.new"] {
            admit(iqn, &[]).unwrap();
        }
        assert!(matches!(admit("iqn.a", &settings("bob")), Err(IscsiError::CredentialMismatch(_))));
        assert!(admit("iqn.a", &[]).is_err());
        let defaults = "# x\nnode.session.auth.username = ann\nnode.session.auth.password = ann\n";
        super::check_session_credentials(sys.path(), "iqn.a", &[], defaults).unwrap();
    }

    #[test]
    fn rejects_names_that_could_escape_their_directory() {
        let check = |portal: &str, iqn: &str, interface: &str| {
            let source = ISCSIVolumeSource {
                target_portal: portal.to_owned(),
                iqn: iqn.to_owned(),
                iscsi_interface: Some(interface.to_owned()),
                ..ISCSIVolumeSource::default()
            };
            IscsiDisk::from_inline(&source, "n").check().is_ok()
        };
        assert!(check("[fd00::1]", "iqn.2001-04.com.example:disk", "default"));
        assert!(!check("10.0.0.1", "iqn/../../../cron.d", "default"));
        assert!(!check("../../x", "iqn.a:b", "default") && !check("10.0.0.1", "iqn.a:b", "../hosts"));
        assert!(!check("10.0.0.1", "iqn.a:b\nc", "default") && !check("--logout", "iqn.a:b", "default"));
    }

    #[test]
    fn chap_secret_cannot_add_other_settings() {
        let parse = |name: &str, value: &str| {
            parse_settings(&BTreeMap::from([(format!("{AUTH_SETTING_PREFIX}{name}"), ByteString(value.into()))]))
        };
        assert_eq!(parse("password", "-a b,c\n").unwrap()[1].1, "-a b,c");
        assert_eq!(parse("password_length", "4096").unwrap().len(), 1);

        let error = parse("username", "ann\nnode.conn[0].address = 192.0.2.9").unwrap_err().to_string();
        assert!(error.contains("node.session.auth.username") && !error.contains("192.0.2.9"), "{error}");
    }

    #[test]
    fn portals_have_ports() {
        let more = ["10.0.0.2:3261".to_owned(), "[fd00::1]".to_owned(), "[fd00::1]:9".to_owned()];
        let all = portals("10.0.0.1", Some(&more));
        assert_eq!(all, ["10.0.0.1:3260", "10.0.0.2:3261", "[fd00::1]:3260", "[fd00::1]:9"]);
    }

    #[tokio::test]
    async fn restricted_volume_gets_only_checked_addresses() {
        let allowed = async |list: &[&str], policy: AddressPolicy| {
            let list: Vec<String> = list.iter().map(|portal| (*portal).to_owned()).collect();
            allowed_portals(&portals(&list[0], Some(&list[1..])), &ServerResolver::for_test(policy)).await
        };
        for portal in ["127.0.0.1", "localhost:3261", "[::1]", "[::ffff:127.0.0.1]:9", "169.254.1.1", "0.0.0.0"] {
            let error = allowed(&[portal], AddressPolicy::Restricted).await.unwrap_err();
            assert!(matches!(error, IscsiError::Forbidden { .. }), "{portal}: {error}");
        }
        let mixed = ["127.0.0.1", "192.0.2.1:3261,1", "[2001:db8::1]", "192.0.2.2:x"];
        assert_eq!(
            allowed(&mixed, AddressPolicy::Restricted).await.unwrap(),
            ["192.0.2.1:3261,1", "[2001:db8::1]:3260"]
        );
        assert_eq!(allowed(&["localhost"], AddressPolicy::Unrestricted).await.unwrap(), ["localhost:3260"]);
        let known =
            with_addresses(&["localhost:3260".to_owned()], &ServerResolver::for_test(AddressPolicy::Unrestricted))
                .await;
        assert!(
            ["localhost:3260", "127.0.0.1:3260"].iter().all(|portal| known.iter().any(|one| one == portal)),
            "{known:?}"
        );
    }

    #[test]
    fn preexisting_host_session_is_not_closed() {
        let (sys, pods) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::create_dir_all(sys.path().join("session1")).unwrap();
        fs::write(sys.path().join("session1/targetname"), "iqn.a\n").unwrap();
        let record = |uid: &str| pods.path().join(uid).join("iscsi/v");
        assert!(is_ours(sys.path(), &record("one"), "iqn.new") && !is_ours(sys.path(), &record("one"), "iqn.a"));
        fs::create_dir_all(record("one").parent().unwrap()).unwrap();
        fs::write(record("one"), "iqn.a").unwrap();
        assert!(is_ours(sys.path(), &record("one"), "iqn.a"), "rk was killed after the log-in");
        assert!(is_ours(sys.path(), &record("two"), "iqn.a"), "the first pod opened it");
    }

    #[test]
    fn a_session_that_another_pod_uses_stays_open() {
        let pods = tempfile::tempdir().unwrap();
        let record = |uid: &str| pods.path().join(uid).join("iscsi/v");
        for uid in ["one", "two"] {
            fs::create_dir_all(record(uid).parent().unwrap()).unwrap();
            fs::write(record(uid), "iqn.test:none").unwrap();
        }
        assert!(!is_last(&record("one"), "iqn.test:none") && is_last(&record("one"), "iqn.test:other"));
        assert!(!is_last(&record("one"), ""), "a record that lost its content is of no target");
        log_out(&record("one"), "iqn.test:none").unwrap();
        assert!(!record("one").exists() && record("two").exists());
    }

    #[test]
    fn volume_reuses_only_sessions_with_its_portals() {
        let sys = tempfile::tempdir().unwrap();
        for (number, iqn, portal, peer) in [
            (1, "iqn.local", "127.0.0.1", "127.0.0.1"),
            (2, "iqn.redirected", "192.0.2.1", "192.0.2.9"),
            (3, "iqn.named", "nas.example", "2001:0db8:0000:0000:0000:0000:0000:0001"),
            (4, "iqn.both", "192.0.2.1", "192.0.2.1"),
            (5, "iqn.both", "127.0.0.1", "127.0.0.1"),
            (6, "iqn.unknown", "", ""),
            (7, "iqn.redirected-here", "192.0.2.66", "192.0.2.1"),
            (8, "iqn.other-port", "192.0.2.1", "192.0.2.1"),
            (9, "iqn.named-and-redirected", "san.example", "192.0.2.9"),
        ] {
            let session = sys.path().join(format!("session{number}"));
            let connection = session.join(format!("device/connection{number}:0/iscsi_connection/connection{number}:0"));
            fs::create_dir_all(&connection).unwrap();
            fs::write(session.join("targetname"), format!("{iqn}\n")).unwrap();
            fs::write(connection.join("persistent_address"), format!("{portal}\n")).unwrap();
            fs::write(connection.join("address"), format!("{peer}\n")).unwrap();
            let port = if iqn == "iqn.other-port" { "30000\n" } else { "3260\n" };
            fs::write(connection.join("persistent_port"), port).unwrap();
        }
        let portals = ["192.0.2.1:3260,1", "[2001:db8::1]:3260", "SAN.example:3260"].map(str::to_owned);
        for iqn in ["iqn.new", "iqn.redirected", "iqn.named", "iqn.named-and-redirected"] {
            check_session_portals(sys.path(), iqn, &portals).unwrap();
        }
        for iqn in ["iqn.local", "iqn.both", "iqn.unknown", "iqn.redirected-here", "iqn.other-port"] {
            let checked = check_session_portals(sys.path(), iqn, &portals);
            assert!(matches!(checked, Err(IscsiError::PortalMismatch(_))), "{iqn}");
        }
    }
}
