//! The output directory. It changes only after the whole release is built, and only files that an earlier release
//! lists in its checksums are deleted.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use super::VERSION;
use super::file_tree::{self, name_of};
use super::signing::SigningKey;
use crate::arch::Arch;

pub(super) const COMPLETIONS: &str = "rk-completions.tar.gz";
pub(super) const MAN_PAGES: &str = "rk-man.tar.gz";
pub(super) const INSTALLER: &str = "install.sh";
pub(super) const PUBLIC_KEY: &str = "rk-release.pub";
pub(super) const CHECKSUMS: &str = "sha256sum.txt";
pub(super) const SIGNATURE: &str = "sha256sum.txt.sig";

/// The names of an architecture's files.
pub(super) struct ArchFiles {
    pub(super) executable: String,
    pub(super) deb: String,
    pub(super) rpm: String,
    pub(super) image: String,
    pub(super) sbom: String,
    pub(super) notices: String,
    pub(super) checksums: String,
}

impl ArchFiles {
    pub(super) fn of(arch: Arch) -> Self {
        Self {
            executable: format!("rk-{arch}"),
            deb: format!("rk_{VERSION}_{}.deb", arch.debian()),
            rpm: format!("rk-{VERSION}-1.{}.rpm", arch.machine()),
            image: format!("rk-image-{arch}.tar"),
            sbom: format!("rk-{arch}.cdx.json"),
            notices: format!("rk-{arch}.licenses.txt"),
            checksums: format!("sha256sum-{arch}.txt"),
        }
    }

    /// The files that the architecture's checksum file lists.
    pub(super) fn listed(self) -> [String; 6] {
        [self.executable, self.deb, self.rpm, self.image, self.sbom, self.notices]
    }
}

/// Creates the output directory, and checks that a release can be written to it.
pub(super) fn check(output: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(output)
        .and_then(|()| tempfile::tempfile_in(output))
        .with_context(|| format!("cannot write to {}", output.display()))?;
    earlier_release(output).map(drop)
}

/// The files of the release in a directory. Fails if the directory contains anything else.
fn earlier_release(output: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let checksums = fs::read_to_string(output.join(CHECKSUMS)).unwrap_or_default();
    let mut known: Vec<_> = checksums.lines().filter_map(|line| Some(line.split_once("  ")?.1)).collect();
    known.extend([CHECKSUMS, SIGNATURE]);
    let is_release = known.contains(&PUBLIC_KEY);
    let paths = file_tree::list(output)?;
    for path in &paths {
        ensure!(
            is_release && path.is_file() && known.contains(&name_of(path).as_ref()),
            "{} is not part of an earlier release; move it away, or choose another directory with --output",
            path.display()
        );
    }
    Ok(paths)
}

/// The files of the release that is being built.
pub(super) struct Staging {
    directory: PathBuf,
    digests: BTreeMap<String, String>,
}

impl Staging {
    pub(super) fn create(directory: PathBuf) -> anyhow::Result<Self> {
        fs::create_dir(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
        Ok(Self { directory, digests: BTreeMap::new() })
    }

    pub(super) fn add(&mut self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        let is_executable = name == INSTALLER || Arch::ALL.iter().any(|&arch| name == ArchFiles::of(arch).executable);
        let mode = if is_executable { 0o755 } else { 0o644 };
        let path = self.directory.join(name);
        fs::write(&path, content)
            .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(mode)))
            .with_context(|| format!("cannot write {}", path.display()))?;
        self.digests.insert(name.to_owned(), file_tree::sha256(content));
        Ok(())
    }

    /// Adds a checksum file for `files`, and its signature.
    fn add_checksums(&mut self, name: &str, files: &[String], key: &SigningKey) -> anyhow::Result<()> {
        let listed = self.digests.iter().filter(|(file, _)| files.contains(file));
        let lines: String = listed.map(|(file, digest)| format!("{digest}  {file}\n")).collect();
        self.add(name, lines.as_bytes())?;
        self.add(&format!("{name}.sig"), &key.sign(&self.directory.join(name))?)
    }

    /// Adds the installer, the public key, the checksums and their signatures, and replaces the release in `output`.
    pub(super) fn sign_and_publish(
        mut self,
        architectures: &[Arch],
        install_script: &str,
        key: &SigningKey,
        output: &Path,
    ) -> anyhow::Result<()> {
        for &arch in architectures {
            self.add_checksums(&ArchFiles::of(arch).checksums, &ArchFiles::of(arch).listed(), key)?;
        }
        self.add(INSTALLER, install_script.as_bytes())?;
        self.add(PUBLIC_KEY, key.public_pem().as_bytes())?;
        let files: Vec<_> = self.digests.keys().cloned().collect();
        self.add_checksums(CHECKSUMS, &files, key)?;
        // The checksums are deleted last and written first, so that the next run recognizes an interrupted one.
        let mut stale = earlier_release(output)?;
        stale.sort_by_key(|path| path.ends_with(CHECKSUMS));
        for path in stale {
            fs::remove_file(&path).with_context(|| format!("cannot delete {}", path.display()))?;
        }
        for name in [CHECKSUMS].into_iter().chain(files.iter().map(String::as_str)).chain([SIGNATURE]) {
            let (from, to) = (self.directory.join(name), output.join(name));
            // The output may be on another file system.
            fs::rename(&from, &to)
                .or_else(|_| fs::copy(&from, &to).map(drop))
                .with_context(|| format!("cannot write {}", to.display()))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_only_an_earlier_release() {
        let directory = tempfile::tempdir().unwrap();
        let output = directory.path();
        assert!(earlier_release(output).unwrap().is_empty());
        fs::write(output.join("rk-arm64"), "").unwrap();
        assert!(check(output).is_err(), "no checksums");
        fs::write(output.join(CHECKSUMS), "0  rk-arm64\n").unwrap();
        assert!(check(output).is_err(), "another project's checksums");
        fs::write(output.join(CHECKSUMS), "0  rk-arm64\n0  rk-release.pub\n").unwrap();
        assert_eq!(earlier_release(output).unwrap().len(), 2);
        fs::write(output.join("notes"), "").unwrap();
        assert!(check(output).unwrap_err().to_string().contains("notes"));
    }
}
