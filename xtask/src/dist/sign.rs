//! `cargo xtask sign`: signs an existing release with another key (docs/internals/releasing.md).
//!
//! No file of the release is run or unpacked, so the release's code cannot read the key. The installer comes from the
//! checkout.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use super::file_tree::{self, name_of};
use super::installer::Installer;
use super::output::{self, ArchFiles, Staging};
use super::signing::SigningKey;
use super::{VERSION, build_directory};
use crate::arch::Arch;
use crate::cargo;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// RSA private key in PEM format that signs the checksums
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// Release that `cargo xtask dist` built from this commit [default: dist in the repository]
    directory: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let directory = args.directory.clone().unwrap_or_else(|| cargo::workspace().join("dist"));
    sign(&directory, &SigningKey::load(&args.key)?)
        .with_context(|| format!("cannot sign the release in {}", directory.display()))?;
    eprintln!("signed rk {VERSION} in {}", directory.display());
    Ok(())
}

fn sign(directory: &Path, key: &SigningKey) -> anyhow::Result<()> {
    let install_script = Installer::read(cargo::workspace())?.with_public_key(key.public_pem())?;
    let architectures = check_release(directory)?;
    output::check(directory)?;
    let scratch = tempfile::Builder::new().prefix("signing-").tempdir_in(build_directory()?)?;
    let mut staging = Staging::create(scratch.path().join("release"))?;
    for name in unchanged_files(&architectures) {
        staging.add(&name, &file_tree::read(&directory.join(&name))?)?;
    }
    staging.sign_and_publish(&architectures, &install_script, key, directory)
}

/// The files that signing copies.
fn unchanged_files(architectures: &[Arch]) -> Vec<String> {
    let files = architectures.iter().flat_map(|&arch| ArchFiles::of(arch).listed());
    files.chain([output::COMPLETIONS, output::MAN_PAGES].map(String::from)).collect()
}

/// Checks that the directory contains exactly the files of a release, and returns the release's architectures.
fn check_release(directory: &Path) -> anyhow::Result<Vec<Arch>> {
    let mut present = Vec::new();
    for path in file_tree::list(directory)? {
        let name = name_of(&path).into_owned();
        ensure!(path.symlink_metadata()?.is_file(), "{name:?} is not a regular file");
        present.push(name);
    }
    let checksums = file_tree::read_text(&directory.join(output::CHECKSUMS))?;
    let is_listed = |arch: &Arch| checksums.split_whitespace().any(|name| name == ArchFiles::of(*arch).executable);
    let architectures: Vec<_> = Arch::ALL.into_iter().filter(is_listed).collect();
    ensure!(!architectures.is_empty(), "{} lists no rk executable", output::CHECKSUMS);

    let mut expected = unchanged_files(&architectures);
    expected.extend([output::INSTALLER, output::PUBLIC_KEY, output::CHECKSUMS, output::SIGNATURE].map(String::from));
    for &arch in &architectures {
        let name = ArchFiles::of(arch).checksums;
        expected.extend([format!("{name}.sig"), name]);
    }
    for name in &present {
        ensure!(expected.contains(name), "{name:?} is not a file of an rk {VERSION} release; move it away");
    }
    for name in &expected {
        ensure!(present.contains(name), "{name} is missing; build the release again with `cargo xtask dist`");
    }
    Ok(architectures)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;
    use crate::dist::signing;

    fn new_key(directory: &Path, name: &str) -> SigningKey {
        signing::create(directory, &directory.join(name)).unwrap();
        SigningKey::load(&directory.join(name)).unwrap()
    }

    /// Publishes placeholder files in the way that `cargo xtask dist` does.
    fn release(parent: &Path, name: &str, key: &SigningKey) -> PathBuf {
        let (directory, architectures) = (parent.join(name), [Arch::Ppc64le, Arch::Amd64]);
        output::check(&directory).unwrap();
        let mut staging = Staging::create(directory.with_extension("staging")).unwrap();
        for name in unchanged_files(&architectures) {
            staging.add(&name, name.as_bytes()).unwrap();
        }
        let script = Installer::read(cargo::workspace()).unwrap().with_public_key(key.public_pem()).unwrap();
        staging.sign_and_publish(&architectures, &script, key, &directory).unwrap();
        directory
    }

    fn snapshot(directory: &Path) -> Vec<(String, u32, String)> {
        let describe = |path: &PathBuf| {
            let mode = path.metadata().unwrap().permissions().mode();
            (name_of(path).into_owned(), mode, file_tree::sha256(&fs::read(path).unwrap()))
        };
        file_tree::list(directory).unwrap().iter().map(describe).collect()
    }

    #[test]
    fn produces_the_same_files_as_a_build_with_the_key() {
        let parent = tempfile::tempdir().unwrap();
        let key = new_key(parent.path(), "new.pem");
        let directory = release(parent.path(), "signed", &new_key(parent.path(), "old.pem"));
        fs::write(directory.join("install.sh"), "modified").unwrap();
        // Workflow artifacts do not keep file modes.
        fs::set_permissions(directory.join("rk-amd64"), Permissions::from_mode(0o644)).unwrap();
        sign(&directory, &key).unwrap();
        assert_eq!(snapshot(&directory), snapshot(&release(parent.path(), "built", &key)));
        assert_eq!(directory.join("rk-amd64").metadata().unwrap().permissions().mode() & 0o777, 0o755);
    }

    #[test]
    fn refuses_unexpected_files_missing_files_and_symlinks() {
        let parent = tempfile::tempdir().unwrap();
        let key = new_key(parent.path(), "key.pem");
        let directory = release(parent.path(), "release", &key);
        let refuses = |reason: &str| {
            let before = snapshot(&directory);
            let error = sign(&directory, &key).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
            assert_eq!(snapshot(&directory), before);
        };
        fs::remove_file(directory.join("rk-amd64")).unwrap();
        refuses("rk-amd64 is missing");
        fs::write(directory.join("notes"), "").unwrap();
        refuses("\"notes\" is not a file of");
        symlink("rk-ppc64le", directory.join("rk-amd64")).unwrap();
        refuses("\"rk-amd64\" is not a regular file");
    }
}
