//! The guest's read-only second disk, /mnt/test: the guest scripts, the release and the test images. It is written for
//! each run, so a change to a script does not rebuild the root image.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;

use anyhow::Context as _;

use super::scenarios::{PREVIOUS_RELEASE, Plan, Scenario};
use super::{Args, busybox_image, host};
use crate::arch::Arch;
use crate::cargo;

pub(super) fn write(plan: &Plan, arch: Arch, args: &Args, disk: &Path) -> anyhow::Result<()> {
    let work = tempfile::tempdir_in(host::cache_directory()?)?;
    let tree = work.path();
    copy_files(&cargo::workspace().join("xtask/guest"), tree, |_| true)?;
    let Plan { scenario, profile, .. } = plan;
    let variables = format!(
        "ARCH={arch}\nVERSION={}\nPROFILE={}\nREMOVED_MODULES='{}'\nHOST_TIME={}\nWAIT={}\n",
        env!("CARGO_PKG_VERSION"),
        profile.name,
        profile.removed_modules.join(" "),
        UNIX_EPOCH.elapsed()?.as_secs(),
        scenario.wait().as_secs(),
    );
    host::write(&tree.join("variables"), 0o644, variables)?;
    if scenario.needs_release() {
        match &args.rk {
            Some(executable) => write_unsigned_release(executable, &tree.join("release"))?,
            None => copy_files(&args.dist, &tree.join("release"), |name| is_for(arch, name))?,
        }
        let executables = Arch::ALL.into_iter().map(|arch| Ok((arch, busybox_image::executable(arch)?)));
        let executables = executables.collect::<anyhow::Result<Vec<_>>>()?;
        for tag in ["first", "second"] {
            let archive = busybox_image::archive(&format!("rk.local/busybox:{tag}"), &executables)?;
            host::write(&tree.join(format!("busybox-{tag}.tar")), 0o644, archive)?;
        }
    }
    if let (Scenario::Upgrade | Scenario::Operations, Some(previous)) = (scenario, &args.upgrade_from) {
        let mut git = Command::new("git");
        git.current_dir(cargo::workspace()).args(["show", &format!("{PREVIOUS_RELEASE}:install.sh")]);
        host::write(&tree.join("previous/install.sh"), 0o755, host::run(&mut git)?)?;
        fs::copy(previous, tree.join("previous/rk")).with_context(|| format!("cannot copy {}", previous.display()))?;
    }
    host::make_ext4(tree, disk)
}

/// The checkout's install.sh has no public key, so it verifies only the checksum.
fn write_unsigned_release(executable: &Path, release: &Path) -> anyhow::Result<()> {
    copy_files(cargo::workspace(), release, |name| name == "install.sh")?;
    fs::copy(executable, release.join("rk-amd64")).with_context(|| format!("cannot copy {}", executable.display()))?;

    let checksum = host::run(Command::new("sha256sum").arg("rk-amd64").current_dir(release))?;
    host::write(&release.join("sha256sum-amd64.txt"), 0o644, checksum)
}

fn copy_files(from: &Path, to: &Path, is_needed: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    fs::create_dir_all(to)?;
    for path in host::list(from)? {
        if let Some(name) = path.file_name().filter(|name| path.is_file() && is_needed(&name.to_string_lossy())) {
            fs::copy(&path, to.join(name)).with_context(|| format!("cannot copy {}", path.display()))?;
        }
    }
    Ok(())
}

/// Whether a release file names no other architecture.
fn is_for(arch: Arch, file: &str) -> bool {
    let others = Arch::ALL.into_iter().filter(|other| *other != arch);
    !others.flat_map(|other| [other.name(), other.debian(), other.machine()]).any(|name| file.contains(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaves_out_the_files_of_other_architectures() {
        for file in ["install.sh", "rk-arm64", "rk-0.2.0-1.aarch64.rpm", "sha256sum-arm64.txt.sig"] {
            assert!(is_for(Arch::Arm64, file), "{file}");
        }
        for file in ["rk-amd64", "rk_0.2.0_ppc64el.deb", "rk-0.2.0-1.x86_64.rpm"] {
            assert!(!is_for(Arch::Arm64, file), "{file}");
        }
    }
}
