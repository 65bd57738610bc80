//! Selects and loads containers' AppArmor profiles.
//!
//! rk's default profile applies to containers that specify none, and is loaded on first use. The administrator must
//! load all other profiles.

use crate::records;
use crate::spec::{AppArmorProfile, ContainerSpec};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use std::fs;
use std::io::{self, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

const DEFAULT_PROFILE: &str = "rk-default";
const DEFAULT_PROFILE_TEXT: &str = include_str!("apparmor/rk-default");
/// Pins the policy ABI for newer parsers, which would otherwise deny operations that the profile does not mention.
const ABI: &str = "abi <abi/3.0>,\n";
const ABI_FILE: &str = "/etc/apparmor.d/abi/3.0";
const LOADED: &str = "/sys/kernel/security/apparmor/profiles";
const PARSER: &str = "apparmor_parser";
/// The parser's usual directories. They are not in `PATH` after a plain `su`.
const PARSER_DIRS: [&str; 2] = ["/usr/sbin", "/sbin"];
/// Loading can take several seconds on a small, busy machine.
const PARSER_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a container cannot get its requested profile.
#[derive(Debug, thiserror::Error)]
pub enum AppArmorError {
    #[error("apparmor is not supported")]
    Unsupported,
    #[error("apparmor profile not found {0}")]
    NotFound(String),
    #[error("cannot list the loaded apparmor profiles")]
    Unreadable(#[source] io::Error),
    #[error("cannot load the apparmor profile rk-default at the moment")]
    NotLoaded(#[source] io::Error),
}

/// Whether AppArmor is enabled in the kernel.
pub fn is_enabled() -> bool {
    let enabled = fs::read("/sys/module/apparmor/parameters/enabled").is_ok_and(|response| response.starts_with(b"Y"));
    enabled && Path::new(LOADED).exists()
}

/// The host's AppArmor profiles.
#[derive(Debug)]
pub(crate) struct Profiles {
    /// Records the loaded text of the default profile. Like the loaded profile, it does not survive a reboot.
    record: PathBuf,
    default_state: Mutex<DefaultProfileState>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DefaultProfileState {
    Unknown,
    Current,
    /// Loading failed permanently, which has been logged.
    Unavailable,
}

#[derive(Debug, PartialEq, Eq)]
enum ProfileChoice<'s> {
    Nothing,
    RuntimeDefault,
    Named(&'s str),
}

/// Selects the container's profile. Without AppArmor, there is no default and a named profile is an error.
fn choose(spec: &ContainerSpec, enabled: bool) -> Result<ProfileChoice<'_>, AppArmorError> {
    match &spec.apparmor {
        AppArmorProfile::Unconfined => Ok(ProfileChoice::Nothing),
        AppArmorProfile::RuntimeDefault if spec.privileged || !enabled => Ok(ProfileChoice::Nothing),
        AppArmorProfile::RuntimeDefault => Ok(ProfileChoice::RuntimeDefault),
        AppArmorProfile::Localhost(_) if !enabled => Err(AppArmorError::Unsupported),
        AppArmorProfile::Localhost(name) => Ok(ProfileChoice::Named(name)),
    }
}

/// Whether the kernel's list, with lines such as `name (enforce)`, contains the profile.
fn is_listed(list: &str, name: &str) -> bool {
    list.lines().any(|line| line.rsplit_once(" (").is_some_and(|(listed, _)| listed == name))
}

impl Profiles {
    pub(crate) fn new(state: &Path) -> Self {
        Self { record: state.join("apparmor-profile"), default_state: Mutex::new(DefaultProfileState::Unknown) }
    }

    /// The name of the container's profile, or `None` if it is unconfined. May block while loading the default profile.
    pub(crate) fn profile_for(&self, spec: &ContainerSpec) -> Result<Option<String>, AppArmorError> {
        match choose(spec, is_enabled())? {
            ProfileChoice::Nothing => Ok(None),
            ProfileChoice::RuntimeDefault => Ok(self.ensure_default()?.then(|| DEFAULT_PROFILE.to_owned())),
            ProfileChoice::Named(name) => {
                let list = fs::read_to_string(LOADED).map_err(AppArmorError::Unreadable)?;
                let found = is_listed(&list, name).then(|| name.to_owned());
                found.map(Some).ok_or_else(|| AppArmorError::NotFound(name.to_owned()))
            }
        }
    }

    /// Reloads the default profile for an exec if needed: `aa-teardown` unloads all profiles, and no process can start
    /// under a missing one. Other profiles are not restored.
    pub(crate) fn ensure_loaded(&self, profile: Option<&str>) -> Result<(), AppArmorError> {
        if profile == Some(DEFAULT_PROFILE) && is_enabled() {
            self.ensure_default()?;
        }
        Ok(())
    }

    /// Ensures that this release's default profile is loaded, and returns whether it is. It may have been unloaded
    /// externally.
    fn ensure_default(&self) -> Result<bool, AppArmorError> {
        let mut own = self.default_state.lock();
        if *own == DefaultProfileState::Unavailable {
            return Ok(false);
        }
        let text = text(Path::new(ABI_FILE).exists());
        let is_current = *own == DefaultProfileState::Current
            || records::read::<String>(&self.record).is_ok_and(|loaded| loaded == text);
        if is_current && fs::read_to_string(LOADED).is_ok_and(|list| is_listed(&list, DEFAULT_PROFILE)) {
            *own = DefaultProfileState::Current;
            return Ok(true);
        }
        *own = match load(&text) {
            Ok(()) => DefaultProfileState::Current,
            // Fail on transient errors. Otherwise, exhausting memory at the right moment would leave all later
            // containers unconfined.
            Err(error) if !is_permanent(&error) => return Err(AppArmorError::NotLoaded(error)),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "containers run without AppArmor profile {DEFAULT_PROFILE}: apparmor_parser (package \
                     apparmor) cannot load it"
                );
                DefaultProfileState::Unavailable
            }
        };
        if *own == DefaultProfileState::Current
            && let Err(error) = records::write(&self.record, &text)
        {
            tracing::debug!(file = %self.record.display(), %error, "cannot record the loaded AppArmor profile {DEFAULT_PROFILE}; it will be reloaded at the next \
                 start");
        }
        Ok(*own == DefaultProfileState::Current)
    }
}

/// Whether the error is permanent: the parser is missing or rejects the profile. A failure to spawn or a kill may be
/// transient.
fn is_permanent(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, NotFound, Other, PermissionDenied};
    matches!(error.kind(), NotFound | PermissionDenied | BrokenPipe | Other)
}

fn text(has_abi: bool) -> String {
    if has_abi { format!("{ABI}{DEFAULT_PROFILE_TEXT}") } else { DEFAULT_PROFILE_TEXT.to_owned() }
}

fn parser(dirs: &[&str]) -> PathBuf {
    let mut usual = dirs.iter().map(|dir| Path::new(dir).join(PARSER));
    usual.find(|path| path.is_file()).unwrap_or_else(|| PathBuf::from(PARSER))
}

/// Classifies a parser failure. SIGKILL, for example by the OOM killer, is transient. A crash would recur, and retrying
/// it would keep all pods from starting.
fn kind(status: ExitStatus) -> io::ErrorKind {
    if status.signal() == Some(libc::SIGKILL) { io::ErrorKind::Interrupted } else { io::ErrorKind::Other }
}

/// Loads a profile into the kernel, replacing any with the same name.
fn load(text: &str) -> io::Result<()> {
    let parser = Command::new(parser(&PARSER_DIRS))
        .args(["--replace", "--skip-cache", "--quiet"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let (written, output) = run_with_input(parser, text, PARSER_TIMEOUT)?;
    if output.status.success() {
        return written;
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::new(kind(output.status), format!("{}: {}", output.status, said.trim())))
}

/// Writes `text` to the program's stdin and waits for it to exit. It is killed after `timeout`; if it is stuck in the
/// kernel, only a background thread keeps waiting.
fn run_with_input(mut program: Child, text: &str, timeout: Duration) -> io::Result<(io::Result<()>, Output)> {
    let pid = i32::try_from(program.id()).map_err(io::Error::other)?;
    let text = text.to_owned();
    let (end, ended) = mpsc::channel();
    thread::Builder::new().name("apparmor".to_owned()).spawn(move || {
        // Dropping stdin closes it. A program that exits early reports its own error.
        let written = program.stdin.take().map_or(Ok(()), |mut input| input.write_all(text.as_bytes()));
        // The receiver may have timed out.
        drop(end.send(program.wait_with_output().map(|output| (written, output))));
    })?;
    ended.recv_timeout(timeout).unwrap_or_else(|_| {
        kill(Pid::from_raw(pid), Signal::SIGKILL).ok();
        Err(io::Error::new(io::ErrorKind::TimedOut, format!("{PARSER} did not exit within {} s", timeout.as_secs())))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(apparmor: AppArmorProfile, privileged: bool) -> ContainerSpec {
        ContainerSpec { apparmor, privileged, ..ContainerSpec::default() }
    }

    #[test]
    fn default_profile_applies_to_unprivileged_containers() {
        let default = |privileged, enabled| {
            let spec = spec(AppArmorProfile::RuntimeDefault, privileged);
            choose(&spec, enabled).unwrap() == ProfileChoice::RuntimeDefault
        };
        assert!(default(false, true));
        assert!(!default(true, true) && !default(false, false));
        assert_eq!(choose(&spec(AppArmorProfile::Unconfined, false), true).unwrap(), ProfileChoice::Nothing);
    }

    #[test]
    fn named_profile_always_applies_even_if_privileged() {
        let named = spec(AppArmorProfile::Localhost("web".into()), true);
        assert_eq!(choose(&named, true).unwrap(), ProfileChoice::Named("web"));
        assert_eq!(choose(&named, false).unwrap_err().to_string(), "apparmor is not supported");
    }

    #[test]
    fn containers_from_releases_without_profiles_are_unchanged() {
        let old: ContainerSpec = serde_json::from_str(r#"{"name": "c", "seccomp": "RuntimeDefault"}"#).unwrap();
        assert_eq!(choose(&old, true).unwrap(), ProfileChoice::Nothing);
    }

    #[test]
    fn killed_parser_is_retried_but_rejection_is_permanent() {
        let fails = |kind: io::ErrorKind| is_permanent(&io::Error::new(kind, "why"));
        assert!(fails(io::ErrorKind::NotFound) && fails(io::ErrorKind::Other));
        assert!(!fails(io::ErrorKind::Interrupted) && !fails(io::ErrorKind::OutOfMemory));
        assert!(!is_permanent(&io::Error::from_raw_os_error(libc::EMFILE)));
        let ends = |signal: i32| fails(kind(ExitStatus::from_raw(signal)));
        assert!(!ends(libc::SIGKILL) && ends(libc::SIGSEGV), "a crash comes again");
    }

    #[test]
    fn hung_parser_times_out_and_is_retried() {
        let start = |script: &str| {
            let mut shell = Command::new("sh");
            shell.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
            shell.spawn().unwrap()
        };
        let (written, output) = run_with_input(start("cat; echo no >&2; exit 3"), "profile", PARSER_TIMEOUT).unwrap();
        assert!(written.is_ok() && output.status.code() == Some(3));
        assert_eq!((&*output.stdout, &*output.stderr), (&b"profile"[..], &b"no\n"[..]));
        let error = run_with_input(start("exec sleep 600"), "profile", Duration::from_millis(10)).unwrap_err();
        assert!(error.kind() == io::ErrorKind::TimedOut && !is_permanent(&error), "{error}");
    }

    #[test]
    fn does_not_restore_other_profiles() {
        let dir = tempfile::tempdir().unwrap();
        let profiles = Profiles::new(dir.path());
        profiles.ensure_loaded(None).unwrap();
        profiles.ensure_loaded(Some("web")).unwrap();
        assert_eq!(*profiles.default_state.lock(), DefaultProfileState::Unknown, "nobody looked for rk's own");
    }

    #[test]
    fn finds_parser_without_sbin_in_path() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = ["/no/such/folder", dir.path().to_str().unwrap()];
        assert_eq!(parser(&dirs), PathBuf::from(PARSER));
        fs::write(dir.path().join(PARSER), "").unwrap();
        assert_eq!(parser(&dirs), dir.path().join(PARSER));
    }

    #[test]
    fn matches_profiles_by_full_name() {
        let list = "rk-default (enforce)\nmy (own) profile (complain)\n/usr/sbin/ntpd (enforce)\n";
        assert!(
            is_listed(list, DEFAULT_PROFILE)
                && is_listed(list, "my (own) profile")
                && is_listed(list, "/usr/sbin/ntpd")
        );
        assert!(!is_listed(list, "rk") && !is_listed(list, "unconfined") && !is_listed(list, ""));
    }

    #[test]
    fn default_profile_text_has_expected_name() {
        assert!(text(false).contains(&format!("\nprofile {DEFAULT_PROFILE} ")));
        assert!(text(true).starts_with("abi <abi/3.0>,\n"));
    }
}
