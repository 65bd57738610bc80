//! What an executable is made of: the input of the SBOM and of the license notices.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, bail};

use super::crates::{self, Crate};
use super::{file_tree, programs};
use crate::arch::Arch;

pub(super) struct Components {
    pub(super) crates: Vec<Crate>,
    pub(super) glibc: DebianPackage,
    pub(super) libgcc: DebianPackage,
    /// The text of glibc's license.
    pub(super) lgpl: String,
}

impl Components {
    pub(super) fn collect(workspace: &Path, arch: Arch) -> anyhow::Result<Self> {
        Ok(Self {
            crates: crates::linked(workspace, arch)?,
            glibc: DebianPackage::owning(&programs::static_library(arch, "libc.a")?)?,
            libgcc: DebianPackage::owning(&programs::static_library(arch, "libgcc.a")?)?,
            lgpl: file_tree::read_text(Path::new("/usr/share/common-licenses/LGPL-2.1"))?,
        })
    }
}

/// A package that is installed on the build host.
pub(super) struct DebianPackage {
    /// The distribution, such as `debian` or `ubuntu`.
    pub(super) vendor: String,
    pub(super) name: String,
    pub(super) version: String,
    /// The source package, with its version.
    source: String,
    /// Further source packages. Those of a cross-compilation package contain the real code.
    built_using: String,
    pub(super) copyright: String,
}

impl DebianPackage {
    pub(super) fn owning(path: &Path) -> anyhow::Result<Self> {
        let owner = programs::text(Command::new("dpkg-query").env("LC_ALL", "C").arg("--search").arg(path))
            .with_context(|| format!("no package owns {}; build releases on Debian or Ubuntu", path.display()))?;
        let owner = owner.split(": ").next().unwrap_or_default();
        let format = "${Package}|${Version}|${source:Package} (= ${source:Version})|${Built-Using}";
        let fields = programs::text(Command::new("dpkg-query").args(["--show", "--showformat", format, owner]))?;
        let [name, version, source, built_using] = fields.split('|').collect::<Vec<_>>()[..] else {
            bail!("unexpected output of dpkg-query: {fields}");
        };
        let release = file_tree::read_text(Path::new("/etc/os-release"))?;
        let vendor = release.lines().find_map(|line| line.strip_prefix("ID=")).unwrap_or("debian");
        Ok(Self {
            vendor: vendor.trim_matches('"').into(),
            name: name.into(),
            version: version.into(),
            source: source.into(),
            built_using: built_using.into(),
            copyright: file_tree::read_text(&Path::new("/usr/share/doc").join(name).join("copyright"))?,
        })
    }

    /// The source package that contains the code of `project`, such as `glibc (= 2.36-8)`.
    pub(super) fn source_of(&self, project: &str) -> &str {
        self.built_using.split(", ").find(|source| source.starts_with(project)).unwrap_or(&self.source)
    }

    pub(super) fn upstream_version(&self) -> &str {
        self.version.rsplit_once('-').map_or(&self.version, |(upstream, _)| upstream)
    }
}
