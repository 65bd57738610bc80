//! What an executable supports, as `rk upgrade-probe` prints it, and whether a machine may change to that executable.

use anyhow::{Context, bail, ensure};
use membership::members::data_formats;
use semver::Version;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

/// The version of the contract between the watchdog and a trial. Each release must keep supporting the earlier ones.
pub const PROTOCOL: u32 = 1;
pub(super) const COMMAND: &str = "upgrade-probe";
/// The exit status with which a release rejects an unknown command.
const USAGE_ERROR: i32 = 2;
/// All releases without a probe implement this version.
const KUBERNETES_WITHOUT_PROBE: &str = "1.37.0";
const TIMEOUT: Duration = Duration::from_secs(60);
const BUSY_RETRY: Duration = Duration::from_millis(20);

/// The running version of rk, such as `0.2.0`.
pub fn version() -> String {
    host::version().split_once("+rk").map(|(_, rk)| rk.to_owned()).unwrap_or_default()
}

/// The description of an executable. Other releases and `install.sh` read this JSON, so fields can only be added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Probe {
    pub version: String,
    pub kubernetes_version: String,
    /// 0 for a release without `rk upgrade`.
    pub protocol: u32,
    /// The data formats that the executable can read.
    pub formats: BTreeSet<String>,
}

impl Probe {
    pub fn own() -> Self {
        Self {
            version: version(),
            kubernetes_version: host::KUBERNETES_VERSION.to_owned(),
            protocol: PROTOCOL,
            formats: data_formats::supported(),
        }
    }

    /// Runs an executable to get its description. The executable must have been verified.
    pub async fn of(executable: &Path) -> anyhow::Result<Self> {
        let probe = async {
            let output = run(executable, &[COMMAND]).await?;
            if output.status.code() == Some(USAGE_ERROR) {
                return Self::of_earlier_release(executable).await;
            }
            let errors = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "{} {:.500}", output.status, errors.trim());
            serde_json::from_slice(&output.stdout).context("its output is not the description of an rk release")
        };
        let probed = tokio::time::timeout(TIMEOUT, probe).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        probed.with_context(|| format!("the executable {} does not run on this machine", executable.display()))
    }

    /// Two builds report the version 0.1.0, and only one can decrypt. The help texts show what a build supports.
    async fn of_earlier_release(executable: &Path) -> anyhow::Result<Self> {
        let text = String::from_utf8(run(executable, &["--version"]).await?.stdout)?;
        let version = text.strip_prefix("rk ").and_then(|rest| rest.split_whitespace().next());
        let version = version.context("it does not print an rk version")?.to_owned();
        let mut formats = BTreeSet::from(["datastore-3".to_owned()]);
        if run(executable, &["secrets-encrypt", "--help"]).await?.status.success() {
            formats.insert(data_formats::SECRETS_ENCRYPTION.to_owned());
        }
        if String::from_utf8_lossy(&run(executable, &["server", "--help"]).await?.stdout).contains("--witness") {
            formats.insert(data_formats::WITNESS.to_owned());
        }
        Ok(Self { version, kubernetes_version: KUBERNETES_WITHOUT_PROBE.to_owned(), protocol: 0, formats })
    }

    pub fn is_older_than(&self, other: &Self) -> bool {
        matches!((parse(&self.version), parse(&other.version)), (Ok(own), Ok(other)) if own.cmp_precedence(&other).is_lt())
    }
}

async fn run(executable: &Path, arguments: &[&str]) -> std::io::Result<Output> {
    let mut command = tokio::process::Command::new(executable);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    loop {
        match command.output().await {
            // A child that another thread was starting while the file was written holds it open until its own exec.
            Err(error) if error.kind() == ErrorKind::ExecutableFileBusy => tokio::time::sleep(BUSY_RETRY).await,
            output => return output,
        }
    }
}

pub(super) fn parse(version: &str) -> anyhow::Result<Version> {
    Version::parse(version.trim_start_matches('v')).with_context(|| format!("{version:?} is not a version number"))
}

/// Applies the version skew policy (docs/reference/versions.md), in both directions.
pub fn check_skew(from: &Probe, to: &Probe) -> anyhow::Result<()> {
    let pairs = [("rk", &from.version, &to.version), ("Kubernetes", &from.kubernetes_version, &to.kubernetes_version)];
    for (name, from, to) in pairs {
        let (old, new) = (parse(from)?, parse(to)?);
        ensure!(
            old.major == new.major && old.minor.abs_diff(new.minor) <= 1,
            "cannot change from {name} {from} to {to}: the version can change by at most one minor version at a time, so \
             install the versions in between first"
        );
    }
    Ok(())
}

/// Checks that `target` can read all formats in `in_use`. The error lists the steps that are needed first.
pub fn check_formats(in_use: &BTreeSet<String>, target: &Probe) -> anyhow::Result<()> {
    let steps: Vec<_> = in_use.difference(&target.formats).map(|format| data_formats::steps(format)).collect();
    if !steps.is_empty() {
        bail!("version {} cannot read this cluster's data. {}", target.version, steps.join(" "));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn probe(version: &str, kubernetes: &str) -> Probe {
        Probe { version: version.into(), kubernetes_version: kubernetes.into(), ..Probe::own() }
    }

    #[test]
    fn allows_one_minor_version_in_each_direction() {
        let from = probe("0.3.1", "1.37.0");
        for (version, kubernetes, allowed) in [
            ("0.3.9", "1.37.2", true),
            ("0.4.0-rc.1", "1.38.0", true),
            ("0.2.0", "1.36.0", true),
            ("0.5.0", "1.37.0", false),
            ("0.1.0", "1.37.0", false),
            ("1.3.0", "1.37.0", false),
            ("0.4.0", "1.39.0", false),
            ("latest", "1.37.0", false),
        ] {
            assert_eq!(check_skew(&from, &probe(version, kubernetes)).is_ok(), allowed, "{version} {kubernetes}");
        }
    }

    #[test]
    fn orders_versions() {
        let ordered = ["0.2.0-rc.2", "0.2.0-rc.10", "0.2.0", "0.10.0"].map(|version| probe(version, ""));
        assert!(ordered.windows(2).all(|pair| pair[0].is_older_than(&pair[1]) && !pair[1].is_older_than(&pair[0])));
        assert!(!Probe::own().is_older_than(&Probe::own()));
        assert_eq!(version(), env!("CARGO_PKG_VERSION"));
    }

    #[tokio::test]
    async fn describes_releases_without_a_probe() {
        let directory = tempfile::tempdir().unwrap();
        for (name, decrypts) in [("first", false), ("second", true)] {
            let (path, status) = (directory.path().join(name), if decrypts { 0 } else { 2 });
            let cases = format!("--version) echo rk 0.1.0;; secrets-encrypt) exit {status};; server) ;; *) exit 2");
            std::fs::write(&path, format!("#!/bin/sh\ncase $1 in {cases}; esac\n")).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
            let old = Probe::of(&path).await.unwrap();
            assert_eq!((old.version.as_str(), old.protocol), ("0.1.0", 0));
            let error = check_formats(&Probe::own().formats, &old).unwrap_err().to_string();
            assert!(error.contains("rk member remove"), "{error}");
            assert_eq!(error.contains("rk secrets-encrypt disable"), !decrypts, "{error}");
        }
    }
}
