//! Runs `drbdsetup` for one resource of the kernel's DRBD 8.4, and parses its state. rk writes no DRBD configuration file.

use std::ffi::OsStr;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use nix::sys::stat::makedev;
use tokio::process::{Child, Command};
use tokio::sync::Mutex;

use super::disk_monitor::has_local_requests;
use super::plan::{Connection, Device, Disk, Role};
use crate::volumes::mountinfo;

pub(super) const DRBD_MAJOR: u64 = 147;
pub(super) const TOOL: &str = "drbdsetup";
/// The prefix of rk's resource names.
const PREFIX: &str = "rk-";
const MODULE: &str = "/sys/module/drbd";
/// A link to the agent directory of the rk that uses DRBD since the boot.
pub(super) const OWNER: &str = "/run/rk-drbd-owner";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const FENCING: &str = "--fencing=resource-and-stonith";

/// How long a forced detach waits for the requests that the disk is working on, and how often it checks them.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const DRAIN_INTERVAL: Duration = Duration::from_millis(50);

/// A resync slows down to the minimum rate while pods write. Their writes queue behind the data that is in flight, which
/// is the fill target: 40 ms at 100 Mbit/s.
const DISK_OPTIONS: [&str; 4] = ["--on-io-error=detach", "--c-max-rate=1G", "--c-fill-target=512K", "--c-min-rate=1M"];
/// A dead peer is noticed within 4 seconds, and a stalled disk of the peer within 24. Two timeouts are in tenths of a
/// second.
const NET_OPTIONS: [&str; 8] = [
    "--protocol=C",
    "--ping-int=2",
    "--ping-timeout=20",
    "--timeout=60",
    "--ko-count=4",
    "--connect-int=2",
    "--socket-check-timeout=5",
    "--cram-hmac-alg=sha256",
];

/// What a connection needs.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Endpoints {
    pub(super) own: SocketAddr,
    pub(super) peer: SocketAddr,
    pub(super) secret: String,
}

/// Runs a host program, and returns its output. The arguments may be secret, so an error names only the first one.
pub(super) async fn run<A: AsRef<OsStr>>(program: &str, arguments: &[A]) -> io::Result<String> {
    output(Command::new(program).args(arguments).stdin(Stdio::null()), COMMAND_TIMEOUT).await
}

pub(super) async fn output(command: &mut Command, timeout: Duration) -> io::Result<String> {
    let words = std::iter::once(command.as_std().get_program()).chain(command.as_std().get_args().take(1));
    let name = words.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ");
    let output = tokio::time::timeout(timeout, command.kill_on_drop(true).output()).await;
    let output = output.map_err(io::Error::from).and_then(|output| output);
    let output = output.map_err(|error| io::Error::new(error.kind(), format!("cannot run {name}: {error}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(io::Error::other(format!("{name} failed: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

/// Whether the supported module is loaded. The rules of the plan do not hold for DRBD 9.
pub(super) fn is_loaded() -> bool {
    loaded_version().is_ok_and(|version| version.starts_with("8.4."))
}

fn loaded_version() -> io::Result<String> {
    fs::read_to_string(Path::new(MODULE).join("version"))
}

/// Loads the module, and turns its handlers off. `drbdadm` would fail for a resource without a configuration file, which
/// prevents every resync. Without a `fence-peer` handler, a primary stays suspended until rk resumes it.
pub(super) async fn load(agent_dir: &Path) -> io::Result<()> {
    let unusable = |cause: String| {
        io::Error::other(format!(
            "{cause}; run `rk check` on the node, or convert the volume with `rk volume unreplicate`"
        ))
    };
    if !Path::new(MODULE).exists() {
        run("modprobe", &["drbd"]).await.map_err(|error| unusable(error.to_string()))?;
    }
    if !is_loaded() {
        let version = loaded_version().unwrap_or_else(|_| "unknown".to_owned());
        return Err(unusable(format!("the drbd module has version {}, but rk supports only 8.4", version.trim())));
    }

    let (state, handler) = (run(TOOL, &["events2", "--now"]).await?, format!("{MODULE}/parameters/usermode_helper"));
    if let Some(other) = resource_names(&state).find(|name| !name.starts_with(PREFIX)) {
        return Err(io::Error::other(format!("DRBD resource {other} is not rk's, and rk cannot share DRBD")));
    }
    let own = agent_dir.canonicalize()?;
    if let Some(other) = fs::read_link(OWNER).ok().filter(|owner| *owner != own) {
        if resource_names(&state).next().is_some() {
            return Err(io::Error::other(format!("another rk, in {}, uses DRBD on this host", other.display())));
        }
        fs::remove_file(OWNER)?;
    }
    match std::os::unix::fs::symlink(&own, OWNER) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    fs::write(&handler, "disabled").map_err(|error| io::Error::other(format!("cannot write {handler}: {error}")))
}

/// Starts a process that prints a line for each change of any resource.
pub(super) fn watch() -> io::Result<Child> {
    let mut command = Command::new(TOOL);
    command.arg("events2").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true).spawn()
}

/// The name of the record that a line of [`watch`] is about.
pub(super) fn record_name(line: &str) -> Option<&str> {
    field(line, "name")?.strip_prefix(PREFIX)
}

/// Whether a line of [`watch`] reports a new state of the connection.
pub(super) fn is_connection_change(line: &str) -> bool {
    field(line, "connection").is_some()
}

/// The resources of the rk that has this agent directory. The host may run another one.
pub(super) async fn resources(agent_dir: &Path) -> io::Result<Vec<Resource>> {
    let is_owner = |owner: PathBuf| agent_dir.canonicalize().is_ok_and(|dir| dir == owner);
    if !is_loaded() || !fs::read_link(OWNER).is_ok_and(is_owner) {
        return Ok(Vec::new());
    }
    let state = run(TOOL, &["events2", "--now"]).await?;
    let resource = |name: &str| {
        let minor = line(&state, "device", name).and_then(|device| field(device, "minor")?.parse().ok());
        Some(Resource::new(name.strip_prefix(PREFIX)?, minor.unwrap_or_default()))
    };
    Ok(resource_names(&state).filter_map(resource).collect())
}

/// What the kernel has reported about its resources. `None` if the module is not loaded.
#[derive(Clone)]
pub(super) struct State(Option<Arc<str>>);

impl State {
    /// The state at some time after this call. Callers that wait at the same time share one process, so that many volumes
    /// do not starve a small machine.
    pub(super) async fn read() -> io::Result<Self> {
        static LAST: Mutex<Option<(Instant, Result<State, String>)>> = Mutex::const_new(None);
        let called = Instant::now();
        let mut last = LAST.lock().await;
        if let Some((_, result)) = last.as_ref().filter(|(started, _)| *started > called) {
            return result.clone().map_err(io::Error::other);
        }
        let started = Instant::now();
        let output = if is_loaded() { Some(run(TOOL, &["events2", "--now", "--statistics"]).await) } else { None };
        let result = output.transpose().map(|output| Self(output.map(Arc::from)));
        *last = Some((started, result.as_ref().cloned().map_err(io::Error::to_string)));
        result
    }

    pub(super) fn device(&self, resource: &Resource) -> io::Result<Option<Device>> {
        let Some(state) = &self.0 else { return Ok(None) };

        // After a restore, a volume can be provisioned again with another port. Commands would then reach another device.
        let minor = line(state, "device", &resource.name).and_then(|device| field(device, "minor"));
        if let Some(other) = minor.filter(|minor| minor.parse() != Ok(resource.minor)) {
            return Err(io::Error::other(format!("the replica still runs as /dev/drbd{other}")));
        }
        parse(state, &resource.name)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Resource {
    name: String,
    pub(super) minor: u16,
}

impl Resource {
    pub(super) fn new(record_name: &str, minor: u16) -> Self {
        Self { name: format!("{PREFIX}{record_name}"), minor }
    }

    pub(super) fn record_name(&self) -> &str {
        &self.name[PREFIX.len()..]
    }

    /// The device's mount points in the host's mount namespace.
    pub(super) fn mounts(&self) -> io::Result<Vec<PathBuf>> {
        mountinfo::mounts_of(makedev(DRBD_MAJOR, self.minor.into()))
    }

    /// `None` if the resource does not exist.
    pub(super) async fn state(&self) -> io::Result<Option<Device>> {
        State::read().await?.device(self)
    }

    pub(super) async fn command(&self, name: &str, options: &[&str]) -> io::Result<()> {
        run(TOOL, &[&[name, &self.minor.to_string()], options].concat()).await.map(drop)
    }

    /// Runs a command that lets the device write alone. It inherits `lock`, so that the next rk process waits for it.
    pub(super) async fn unfence(&self, name: &str, options: &[&str], lock: &fs::File) -> io::Result<()> {
        let mut command = Command::new(TOOL);
        command.args([name, &self.minor.to_string()]).args(options).stdin(lock.try_clone()?);
        output(&mut command, COMMAND_TIMEOUT).await.map(drop)
    }

    pub(super) async fn attach(&self, data: &str, metadata: &str, is_only_current: bool) -> io::Result<()> {
        let minor = self.minor.to_string();
        run("drbdmeta", &[&minor, "v08", metadata, "flex-external", "apply-al"]).await?;
        // An interrupted start would look like a failed disk.
        fs::write(self.marker(), "")?;
        run(TOOL, &["new-resource", &self.name]).await?;
        run(TOOL, &["new-minor", &self.name, &minor, "0"]).await?;
        let fencing = if is_only_current { "--fencing=dont-care" } else { FENCING };
        self.command("attach", &[&[data, metadata, "flexible", fencing], &DISK_OPTIONS[..]].concat()).await?;
        fs::remove_file(self.marker())
    }

    fn marker(&self) -> PathBuf {
        Path::new("/run").join(format!("{}.attaching", self.name))
    }

    /// Undoes an [`Self::attach`] that has failed or was interrupted.
    pub(super) async fn undo_attach(&self) -> io::Result<()> {
        if !self.marker().exists() {
            return Ok(());
        }
        if self.state().await?.is_some() {
            self.down().await?;
        }
        fs::remove_file(self.marker())
    }

    /// Makes the kernel suspend a primary that loses its peer.
    pub(super) async fn enable_fencing(&self) -> io::Result<()> {
        self.command("disk-options", &[FENCING]).await
    }

    /// Updates a device that an earlier release has started.
    pub(super) async fn apply_disk_options(&self) -> io::Result<()> {
        self.command("disk-options", &DISK_OPTIONS).await
    }

    /// Sets the number of this node's receive buffers. The kernel first waits for DRBD's metadata writes, and blocks all
    /// other DRBD commands meanwhile.
    pub(super) async fn resize_buffers(&self, endpoints: &Endpoints, buffers: u64) -> io::Result<()> {
        let buffers = format!("--max-buffers={buffers}");
        run(TOOL, &["net-options", &address(endpoints.own), &address(endpoints.peer), &buffers]).await.map(drop)
    }

    /// Starts an online verification. DRBD refuses to connect two nodes with different algorithms, and an earlier release
    /// sets none. But a peer that is already connected adopts the algorithm.
    pub(super) async fn compare(&self, endpoints: &Endpoints) -> io::Result<()> {
        run(TOOL, &["net-options", &address(endpoints.own), &address(endpoints.peer), "--verify-alg=sha256"]).await?;
        self.command("verify", &["--start=0"]).await
    }

    pub(super) async fn connect(&self, endpoints: &Endpoints, buffers: u64, discards: bool) -> io::Result<()> {
        // DRBD would retry without an error.
        if TcpListener::bind(endpoints.own).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse) {
            let port = endpoints.own.port();
            let text = format!("another program uses TCP port {port}, which the replica needs: see `ss -tlnp`");
            return Err(io::Error::new(io::ErrorKind::AddrInUse, text));
        }

        let buffers = format!("--max-buffers={buffers}");
        let (own, peer) = (address(endpoints.own), address(endpoints.peer));
        let secret = format!("--shared-secret={}", endpoints.secret);
        let mut arguments = [&["connect", &self.name, &own, &peer, &secret, &buffers], &NET_OPTIONS[..]].concat();
        arguments.extend(discards.then_some("--discard-my-data"));
        run(TOOL, &arguments).await.map(drop)
    }

    /// `None` without a connection.
    pub(super) async fn endpoints(&self) -> io::Result<Option<Endpoints>> {
        Ok(parse_endpoints(&run(TOOL, &["show", &self.name]).await?))
    }

    /// Does not negotiate with the peer, which would mark the secondary's disk as outdated.
    pub(super) async fn disconnect(&self) -> io::Result<()> {
        let Some(Endpoints { own, peer, .. }) = self.endpoints().await? else { return Ok(()) };
        run(TOOL, &["disconnect", &address(own), &address(peer), "--force"]).await.map(drop)
    }

    pub(super) async fn down(&self) -> io::Result<()> {
        self.disconnect().await?;
        run(TOOL, &["down", &self.name]).await.map(drop)
    }

    /// Makes all further I/O fail. Suspended writes that reached the local disk succeed, so kill their processes first.
    pub(super) async fn fail_io(&self) -> io::Result<()> {
        self.drain().await?;
        self.disconnect().await?;

        if let Some(device) = self.state().await?.filter(|device| device.disk != Disk::Diskless) {
            if device.role == Role::Primary {
                self.command("suspend-io", &[]).await?;
            }
            self.drain().await?;
            self.command("detach", &["--force"]).await?;
        }

        if self.state().await?.is_some_and(|device| device.role == Role::Suspended) {
            self.command("resume-io", &[]).await?;
        }
        Ok(())
    }

    /// Waits until the disk has no requests. The kernel panics if one completes after a forced detach.
    async fn drain(&self) -> io::Result<()> {
        let started = Instant::now();
        while has_local_requests(self.minor) {
            if started.elapsed() > DRAIN_TIMEOUT {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the disk of the replica does not respond"));
            }
            tokio::time::sleep(DRAIN_INTERVAL).await;
        }
        Ok(())
    }
}

fn address(address: SocketAddr) -> String {
    format!("{}:{address}", if address.is_ipv4() { "ipv4" } else { "ipv6" })
}

pub(super) fn field<'l>(line: &'l str, name: &str) -> Option<&'l str> {
    line.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix(':'))
}

fn objects<'s>(state: &'s str, kind: &str) -> impl Iterator<Item = &'s str> {
    state.lines().filter(move |line| line.split(' ').take(2).eq(["exists", kind]))
}

fn line<'s>(state: &'s str, kind: &str, resource: &str) -> Option<&'s str> {
    objects(state, kind).find(|line| field(line, "name") == Some(resource))
}

fn resource_names(state: &str) -> impl Iterator<Item = &str> {
    objects(state, "resource").filter_map(|line| field(line, "name"))
}

fn parse(state: &str, name: &str) -> io::Result<Option<Device>> {
    let get = |kind, key| field(line(state, kind, name)?, key);
    let invalid = || io::Error::other(format!("cannot parse the output of {TOOL} events2: {state}"));
    if !state.lines().any(|line| line == "exists -") {
        return Err(invalid());
    }
    let role = match (line(state, "resource", name), get("resource", "role"), get("resource", "suspended")) {
        (None, ..) => return Ok(None),
        (_, Some("Secondary"), _) => Role::Secondary,
        (_, Some("Primary"), Some("no")) => Role::Primary,
        (_, Some("Primary"), Some(_)) => Role::Suspended,
        _ => return Err(invalid()),
    };
    let disk = |text| match text {
        Some("Diskless" | "Failed") => Disk::Diskless,
        Some("Inconsistent") => Disk::Inconsistent,
        Some("Outdated") => Disk::Outdated,
        Some("Consistent") => Disk::Consistent,
        Some("UpToDate") => Disk::UpToDate,
        _ => Disk::Unknown,
    };
    let connection = match (get("connection", "connection"), get("peer-device", "replication")) {
        (None | Some("StandAlone"), _) => Connection::StandAlone,
        (Some("Connected"), Some(replication)) if replication != "Off" => Connection::Connected,
        _ => Connection::Connecting,
    };
    let bytes = |kind, key| get(kind, key).and_then(|kib| kib.parse::<u64>().ok()).unwrap_or_default() << 10;
    Ok(Some(Device {
        role,
        // A resource lacks its device if rk was killed while it created them.
        disk: disk(get("device", "disk").or(Some("Diskless"))),
        connection,
        peer_disk: disk(get("peer-device", "peer-disk")),
        is_peer_primary: get("connection", "role") == Some("Primary"),
        has_failed_flush: get("resource", "write-ordering").is_some_and(|method| method != "flush"),
        is_comparing: matches!(get("peer-device", "replication"), Some("VerifyS" | "VerifyT")),
        out_of_sync_bytes: bytes("peer-device", "out-of-sync"),
        bytes: bytes("device", "size"),
    }))
}

fn parse_endpoints(configuration: &str) -> Option<Endpoints> {
    let value = |section: &str, key: &str| {
        let lines = configuration.split_once(section)?.1.lines().map(str::trim);
        let found = lines.filter(|line| line.starts_with(key)).find_map(|line| line.split_whitespace().last())?;
        Some(found.trim_matches(['"', ';']))
    };
    Some(Endpoints {
        own: value("_this_host", "address")?.parse().ok()?,
        peer: value("_remote_host", "address")?.parse().ok()?,
        secret: value("net {", "shared-secret").unwrap_or_default().to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The output of drbd-utils 9.22 with Linux 6.1.
    const STATE: &str = "\
exists resource name:rk-v role:Primary suspended:no write-ordering:flush
exists connection name:rk-v peer-node-id:0 conn-name:peer connection:Connected role:Secondary congested:no
exists device name:rk-v volume:0 minor:17000 disk:UpToDate size:409600 read:2885 written:34307 blocked:no
exists peer-device name:rk-v peer-node-id:0 conn-name:peer volume:0 replication:Established peer-disk:UpToDate \
resync-suspended:no received:0 sent:457 out-of-sync:8 pending:0 unacked:0
exists -
";

    #[test]
    fn parses_the_state_of_one_resource() {
        let healthy = Device {
            role: Role::Primary,
            disk: Disk::UpToDate,
            connection: Connection::Connected,
            peer_disk: Disk::UpToDate,
            is_peer_primary: false,
            has_failed_flush: false,
            is_comparing: false,
            out_of_sync_bytes: 8192,
            bytes: 400 << 20,
        };
        assert_eq!(parse(STATE, "rk-v").unwrap(), Some(healthy));
        assert_eq!(parse(STATE, "rk-other").unwrap(), None);
        let changed = |old, new| parse(&STATE.replacen(old, new, 1), "rk-v").unwrap().unwrap();
        assert_eq!(changed("suspended:no", "suspended:fencing"), Device { role: Role::Suspended, ..healthy });
        assert_eq!(changed("Established", "Off"), Device { connection: Connection::Connecting, ..healthy });
        assert_eq!(changed("disk:UpToDate", "disk:Failed"), Device { disk: Disk::Diskless, ..healthy });
        assert_eq!(changed("ordering:flush", "ordering:drain"), Device { has_failed_flush: true, ..healthy });
        assert_eq!(changed("Established", "VerifyS"), Device { is_comparing: true, ..healthy });
        assert!(State(Some(STATE.into())).device(&Resource::new("v", 17001)).is_err());
        assert!(parse(STATE.trim_end_matches("exists -\n"), "rk-other").is_err(), "a cut listing proves no absence");
    }

    #[test]
    fn parses_the_endpoints_of_a_connection() {
        let shown = "resource rk-v {\n    net {\n        shared-secret   \t\"ada2\";\n    }\n    _remote_host {\n        \
            address\t\t\tipv6 [fd00::1]:17000;\n    }\n    _this_host {\n        address\t\t\tipv4 10.42.0.1:17000;\n    }\n}\n";
        let Endpoints { own, peer, secret } = parse_endpoints(shown).unwrap();
        assert_eq!([address(own), address(peer), secret], ["ipv4:10.42.0.1:17000", "ipv6:[fd00::1]:17000", "ada2"]);
        assert!(parse_endpoints("resource rk-v {\n    _this_host {\n    }\n}\n").is_none());
    }
}
