//! Signed releases for upgrade tests, made from the executable under test.

use crate::process::check;
use serde_json::Value;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// What a release contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The executable under test, with the next patch version.
    Good,
    /// The executable does not match its signed checksum.
    Corrupt,
    Unsigned,
    WrongKey,
    /// Skips a minor version.
    TooNew,
    /// Passes the probe, but exits with status 1 as a server or an agent.
    DoesNotStart,
    /// Passes the probe, but does nothing as a server or an agent.
    NeverHealthy,
}

/// A directory with the files of a release for this architecture.
#[derive(Debug, Clone)]
pub struct Release {
    pub directory: PathBuf,
    pub version: String,
    pub sha256: String,
}

/// A temporary directory with a release key, releases, and the installed executables of machines. Needs `openssl`.
#[derive(Debug)]
pub struct Releases {
    directory: TempDir,
}

fn run(command: &mut Command) -> String {
    check(command, None).unwrap_or_else(|error| panic!("{error:#}"))
}

fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        other => other,
    }
}

/// The output of `rk upgrade-probe`.
pub fn probe(executable: &Path) -> Value {
    serde_json::from_str(&run(Command::new(executable).arg("upgrade-probe"))).expect("the probe prints JSON")
}

/// Adds `step` to one number of a version.
fn bumped(version: &str, index: usize, step: u32) -> String {
    let mut parts: Vec<String> = version.splitn(3, '.').map(str::to_owned).collect();
    let (number, suffix) = parts[index].split_at(parts[index].find('-').unwrap_or(parts[index].len()));
    parts[index] = format!("{}{suffix}", number.parse::<u32>().expect("a number") + step);
    parts.join(".")
}

/// Copies the executable under test, and replaces the text of its version.
fn copy_with_version(path: &Path, old: &str, new: &str) {
    assert_eq!(old.len(), new.len(), "the new version must fit into the executable");
    // A file that this process has open for writing cannot be executed, so only the final copy is.
    let patched = path.with_extension("patched");
    run(Command::new("cp").arg(crate::rk()).arg(&patched));
    let found = run(Command::new("grep").env("LC_ALL", "C").args(["-obaF", &format!("+rk{old}")]).arg(&patched));
    let file = File::options().write(true).open(&patched).expect("open the copy");
    for (offset, _) in found.lines().filter_map(|line| line.split_once(':')) {
        file.write_all_at(format!("+rk{new}").as_bytes(), offset.parse().expect("an offset")).expect("patch the copy");
    }
    run(Command::new("cp").arg(&patched).arg(path));
    fs::remove_file(&patched).expect("remove the first copy");
    assert_eq!(probe(path)["version"], new);
}

impl Default for Releases {
    fn default() -> Self {
        Self::new()
    }
}

impl Releases {
    pub fn new() -> Self {
        // Beside the executable under test, so that hard links work.
        let beside = crate::rk().parent().map(|directory| tempfile::tempdir_in(directory).ok());
        let directory = beside.flatten().unwrap_or_else(|| tempfile::tempdir().expect("create a directory"));
        let releases = Self { directory };
        releases.openssl("genrsa -out private.pem 2048");
        releases.openssl("rsa -in private.pem -pubout -out public.pem");
        releases
    }

    fn openssl(&self, arguments: &str) -> String {
        run(Command::new("openssl").args(arguments.split(' ')).current_dir(self.directory.path()))
    }

    /// The public key, for `--release-key`.
    pub fn key(&self) -> PathBuf {
        self.directory.path().join("public.pem")
    }

    /// Installs the executable under test for one machine, so that an upgrade replaces only that machine's file.
    /// Returns the same path when it is called again.
    pub fn install(&self, machine: &str) -> PathBuf {
        let directory = self.directory.path().join("machines").join(machine);
        fs::create_dir_all(&directory).expect("create the machine's directory");
        let path = directory.join("rk");
        if !path.exists() && fs::hard_link(crate::rk(), &path).is_err() {
            run(Command::new("cp").arg(crate::rk()).arg(&path));
        }
        path
    }

    /// Writes a release of this kind. All kinds but [`Kind::TooNew`] have the same version.
    pub fn release(&self, kind: Kind) -> Release {
        let (name, arch) = (format!("{kind:?}"), architecture());
        let directory = self.directory.path().join(&name);
        fs::create_dir_all(&directory).expect("create the release's directory");
        let (executable, mut description) = (directory.join(format!("rk-{arch}")), probe(&crate::rk()));
        let current = description["version"].as_str().expect("a version").to_owned();
        let version = if kind == Kind::TooNew { bumped(&current, 1, 2) } else { bumped(&current, 2, 1) };
        if kind == Kind::Good {
            copy_with_version(&executable, &current, &version);
        } else {
            description["version"] = version.as_str().into();
            let service = if kind == Kind::NeverHealthy { "exec tail -f /dev/null" } else { "exit 1" };
            let cases = format!("upgrade-probe) echo '{description}';; --version) echo rk {version};; *) {service}");
            fs::write(&executable, format!("#!/bin/sh\n# {name}\ncase $1 in {cases}; esac\n")).expect("write a script");
            fs::set_permissions(&executable, Permissions::from_mode(0o755)).expect("make the script executable");
        }
        let sha256 = self.openssl(&format!("dgst -sha256 -r {name}/rk-{arch}"))[..64].to_owned();
        let checksums = format!("{name}/sha256sum-{arch}.txt");
        fs::write(self.directory.path().join(&checksums), format!("{sha256}  rk-{arch}\n")).expect("write checksums");
        let sign = |key: &str| self.openssl(&format!("dgst -sha256 -sign {key} -out {checksums}.sig {checksums}"));
        if kind == Kind::WrongKey {
            self.openssl("genrsa -out other.pem 2048");
            sign("other.pem");
        } else if kind != Kind::Unsigned {
            sign("private.pem");
        }
        if kind == Kind::Corrupt {
            fs::write(&executable, "#!/bin/sh\nexit 1\n").expect("damage the executable");
        }
        Release { directory, version, sha256 }
    }
}
