//! Downloads and unpacks Debian packages of any architecture. apt gets its own state directory, so the host's
//! packages and dpkg architectures do not change. No code from a package runs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

use super::host;
use crate::arch::Arch;

pub(super) const SUITE: &str = "bookworm";
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
const DEFAULT_MIRROR: &str = "http://deb.debian.org/debian";

pub(super) struct Apt {
    state: PathBuf,
}

impl Apt {
    /// Fetches the package index of a release and an architecture.
    pub(super) fn update(suite: &str, arch: Arch) -> anyhow::Result<Self> {
        ensure!(Path::new(KEYRING).exists(), "{KEYRING} is missing: install debian-archive-keyring");
        let apt = Self { state: host::cache_directory()?.join(format!("apt-{suite}-{arch}")) };
        fs::create_dir_all(apt.state.join("lists/partial"))?;
        let source = format!("deb [signed-by={KEYRING}] {} {suite} main\n", mirror()?);
        host::write(&apt.state.join("sources.list"), 0o644, source)?;
        host::write(&apt.state.join("status"), 0o644, "")?;
        host::write(&apt.state.join("apt.conf"), 0o644, configuration(&apt.state, arch))?;
        host::run(apt.command().args(["update", "--error-on=any"]))?;
        Ok(apt)
    }

    /// Downloads packages and their dependencies into the new directory `archives`, and returns the files.
    pub(super) fn download(&self, packages: &[&str], archives: &Path) -> anyhow::Result<Vec<PathBuf>> {
        fs::create_dir_all(archives.join("partial"))?;
        let mut command = self.command();
        command.arg("-o").arg(format!("Dir::Cache::Archives={}", archives.display()));
        host::run(command.args(["install", "--yes", "--download-only", "--no-install-recommends"]).args(packages))?;
        let mut files = host::list(archives)?;
        files.retain(|path| path.extension().is_some_and(|extension| extension == "deb"));
        Ok(files)
    }

    /// Downloads only the package that a metapackage stands for, into the new directory `archives`.
    pub(super) fn download_target(&self, metapackage: &str, archives: &Path) -> anyhow::Result<PathBuf> {
        fs::create_dir_all(archives)?;
        let pattern = format!("?reverse-depends(?exact-name({metapackage}))");
        host::run(self.command().args(["download", &pattern]).current_dir(archives))?;
        host::list(archives)?.into_iter().next().with_context(|| format!("{metapackage} depends on no package"))
    }

    fn command(&self) -> Command {
        let mut command = Command::new("apt-get");
        command.arg("--config-file").arg(self.state.join("apt.conf"));
        command
    }
}

/// The Debian mirror of the host's apt configuration, if the host runs Debian.
fn mirror() -> anyhow::Result<String> {
    let arguments = ["indextargets", "--format", "$(REPO_URI)", "Origin: Debian", "Label: Debian"];
    let mirrors = host::run(Command::new("apt-get").args(arguments))?;
    Ok(mirrors.lines().next().unwrap_or(DEFAULT_MIRROR).to_owned())
}

/// Overrides the host's configuration. Its proxy settings still apply, but its hooks must not run.
fn configuration(state: &Path, arch: Arch) -> String {
    let (state, arch) = (state.display(), arch.debian());
    format!(
        r#"#clear APT::Update;
#clear APT::Architectures;
#clear Acquire::IndexTargets::deb::DEP-11;
APT::Architecture "{arch}";
APT::Architectures {{ "{arch}"; }};
Acquire::Languages "none";
Acquire::GzipIndexes "false";
Acquire::Retries "3";
Dir::State "{state}";
Dir::State::Lists "{state}/lists";
Dir::State::Status "{state}/status";
Dir::Cache "{state}";
Dir::Cache::PkgCache "pkgcache.bin";
Dir::Etc::SourceList "{state}/sources.list";
Dir::Etc::SourceParts "-";
Dir::Etc::Preferences "-";
Dir::Etc::PreferencesParts "-";
"#
    )
}

/// Unpacks a package without its documentation. Links to directories, such as /bin to /usr/bin, are kept.
pub(super) fn extract(package: &Path, root: &Path) -> anyhow::Result<()> {
    let mut reader = Command::new("dpkg-deb");
    let mut reader =
        reader.arg("--fsys-tarfile").arg(package).stdout(Stdio::piped()).spawn().context("cannot run dpkg-deb")?;
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--keep-directory-symlink", "--no-same-owner", "--preserve-permissions"]);
    tar.args(["doc", "info", "locale", "man"].map(|name| format!("--exclude=./usr/share/{name}")));
    let extracted = host::run(tar.arg("-C").arg(root).stdin(reader.stdout.take().context("dpkg-deb has no output")?));
    // Close the pipe, or dpkg-deb would block after tar has failed.
    drop(tar);
    let status = reader.wait()?;
    extracted?;
    ensure!(status.success(), "cannot unpack {}: dpkg-deb: {status}", package.display());
    Ok(())
}

/// Records unpacked packages as installed, so that `dpkg -i` in the guest finds its dependencies.
pub(super) fn register(packages: &[PathBuf], root: &Path) -> anyhow::Result<()> {
    let database = root.join("var/lib/dpkg");
    let mut status = String::new();
    for package in packages {
        let control = host::run(Command::new("dpkg-deb").arg("--field").arg(package))?;
        let name = database_name(&control).with_context(|| format!("{} has no name", package.display()))?;
        host::write(&database.join(format!("info/{name}.list")), 0o644, "")?;
        status += &format!("{}\nStatus: install ok installed\n\n", control.trim_end());
    }
    host::write(&database.join("info/format"), 0o644, "1\n")?;
    host::write(&database.join("status"), 0o644, status)
}

/// The name of a package's files in /var/lib/dpkg/info.
fn database_name(control: &str) -> Option<String> {
    let field = |name: &str| control.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    match field("Multi-Arch") {
        Some("same") => Some(format!("{}:{}", field("Package")?, field("Architecture")?)),
        _ => field("Package").map(str::to_owned),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_coinstallable_packages_have_the_architecture_in_their_database_name() {
        let name = |multi_arch| database_name(&format!("Package: a\nArchitecture: arm64\nMulti-Arch: {multi_arch}\n"));
        assert_eq!(name("same").unwrap(), "a:arm64");
        assert_eq!(name("foreign").unwrap(), "a");
    }
}
