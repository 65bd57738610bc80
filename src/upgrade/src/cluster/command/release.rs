//! Verifies a release on the machine that runs `rk upgrade`, and uploads it to a server.

use super::Cluster;
use super::preflight::Checked;
use crate::cluster::connection::{TIMEOUT, streamed, with_header};
use crate::cluster::inventory::is_newer;
use crate::cluster::protocol::{EXECUTABLES, Header, Survey};
use crate::cluster::release_source::{ReleaseSource, copy_verified};
use crate::cluster::resources::Executables;
use crate::machine::{self, ARCHITECTURES, Probe, executable_name};
use anyhow::{Context, ensure};
use http::Method;
use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

/// A verified release.
pub(super) struct Release {
    pub(super) probe: Probe,
    headers: BTreeMap<String, Header>,
    executables: Executables,
}

impl Release {
    /// Verifies the executables of the machines' architectures, and runs this machine's to describe it.
    pub(super) async fn verify(
        source: &ReleaseSource,
        key: &Path,
        machines: &[Checked],
        requested: Option<&str>,
    ) -> anyhow::Result<Self> {
        // The release may be on a noexec file system, or writable by other users. /tmp is often in memory.
        let directory = std::env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
        let advice = || format!("cannot use {}; set TMPDIR to another directory", directory.display());
        let private = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir_in(&directory);
        let private = private.with_context(advice)?;
        let copy = private.path().join("rk");
        let (mut headers, mut executables) = (BTreeMap::new(), Executables::new());
        for architecture in ARCHITECTURES {
            let is_own = architecture == machine::architecture();
            if !is_own && !machines.iter().any(|machine| machine.architecture == architecture) {
                continue;
            }
            let name = source.location(&executable_name(architecture));
            let release = source.checksums(architecture).await?;
            let sha256 = release.verify(key, architecture)?;
            if let Some(signed) = release.version() {
                check_version(signed, requested, machines)?;
            }
            let (_, mut content) = source.executable(architecture).await?;
            let size = if is_own {
                let mut file = tokio::fs::File::create(&copy).await.with_context(advice)?;
                let size = copy_verified(&mut content, &mut file, None, &sha256, &name).await?;
                file.set_permissions(Permissions::from_mode(0o700)).await.with_context(advice)?;
                // A file cannot be executed while it is open for writing.
                drop(file.into_std().await);
                size
            } else {
                copy_verified(&mut content, &mut tokio::io::sink(), None, &sha256, &name).await?
            };
            headers.insert(architecture.to_owned(), Header { release, size });
            executables.insert(architecture.to_owned(), sha256);
        }
        let probe = Probe::of(&copy).await.with_context(|| {
            format!("cannot run the release in {} (if that is mounted noexec, set TMPDIR)", directory.display())
        })?;
        check_version(&probe.version, requested, machines)?;
        Ok(Self { probe, headers, executables })
    }

    pub(super) fn survey(&self) -> Survey {
        Survey { executables: self.headers.clone(), target: Some(self.probe.clone()), rollback: false }
    }

    /// Sends the executables to the server, which verifies them again.
    pub(super) async fn upload(&self, source: &ReleaseSource, cluster: &Cluster) -> anyhow::Result<Executables> {
        for (architecture, header) in &self.headers {
            let name = executable_name(architecture);
            println!("Uploading {name} ({} MiB).", header.size >> 20);
            let (_, content) = source.executable(architecture).await?;
            let (path, body) = (format!("{EXECUTABLES}{architecture}"), streamed(with_header(header, content)));
            let sent = cluster.uploads.send_to(&cluster.url, Method::PUT, &path, body, TIMEOUT).await;
            sent.map(drop).with_context(|| format!("cannot upload {name} to {}", cluster.url))?;
        }
        Ok(self.executables.clone())
    }
}

/// A downgrade needs a `requested` version.
fn check_version(actual: &str, requested: Option<&str>, machines: &[Checked]) -> anyhow::Result<()> {
    match requested {
        Some(requested) => ensure!(requested == actual, "--to is {requested}, but the release is version {actual}"),
        None => ensure!(
            !machines.iter().any(|machine| machine.host.is_member() && is_newer(machine.version(), actual)),
            "the release is version {actual}, which is older than the cluster's: to confirm the downgrade, add --to \
             {actual}"
        ),
    }
    Ok(())
}
