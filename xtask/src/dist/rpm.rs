//! Builds the RPM package.

use std::fs;
use std::path::Path;

use super::package::{self, Package};
use super::{SUMMARY, file_tree, fill, programs};

pub(super) fn build(package: &Package, scratch: &Path) -> anyhow::Result<Vec<u8>> {
    let mut tree = package.common_files()?;
    tree.file("usr/share/zsh/site-functions/_rk", &package.manuals.zsh);
    tree.file("usr/share/licenses/rk/LICENSES.txt", package.notices.as_bytes());
    // rpmbuild does not support spaces in its directories, and the checkout's path may contain some.
    let top = tempfile::tempdir()?;
    tree.write_to(&scratch.join("root"), package.commit.time)?;
    let values = [
        ("VERSION", &*package::version()),
        ("SUMMARY", SUMMARY),
        ("FUNCTIONS", &package.script_functions().replace('%', "%%")),
    ];
    fs::write(top.path().join("rk.spec"), fill(include_str!("../../packaging/rk.spec"), &values))?;
    programs::output(
        programs::isolated("rpmbuild", top.path())
            .current_dir(top.path())
            .env("SOURCE_DATE_EPOCH", package.commit.time.to_string())
            .env("PACKAGE_ROOT", scratch.join("root"))
            .args(["-bb", "--quiet", "--nodeps", "--target", &format!("{}-linux", package.arch.machine())])
            .args(["--define", &format!("_topdir {}", top.path().display())])
            .args(["--define", "_tmppath %{_topdir}", "--define", "_rpmdir %{_topdir}"])
            .args(["--define", "_rpmfilename rk.rpm", "rk.spec"]),
    )?;
    file_tree::read(&top.path().join("rk.rpm"))
}
