//! The content that the Debian package, the RPM package and the image have in common.

use super::VERSION;
use super::commit::Commit;
use super::file_tree::{self, FileTree};
use super::installer::Service;
use super::manuals::Manuals;
use crate::arch::Arch;

pub(super) struct Package<'a> {
    pub(super) arch: Arch,
    pub(super) commit: &'a Commit,
    pub(super) executable: &'a [u8],
    pub(super) notices: &'a str,
    pub(super) manuals: &'a Manuals,
    pub(super) services: &'a [Service],
    pub(super) selinux_module: &'a str,
}

/// The version for dpkg and RPM, which sort `1.0.0~rc.1` before `1.0.0`.
pub(super) fn version() -> String {
    VERSION.replace('-', "~")
}

impl Package<'_> {
    /// The files that have the same path in all distributions.
    pub(super) fn common_files(&self) -> anyhow::Result<FileTree<'_>> {
        let mut tree = FileTree::default();
        tree.executable("usr/bin/rk", self.executable);
        for service in self.services {
            tree.file(&format!("usr/lib/systemd/system/{}.service", service.name), service.unit.as_bytes());
            tree.file(
                &format!("usr/lib/systemd/system/{}-shutdown.service", service.name),
                service.shutdown_unit.as_bytes(),
            );
        }
        tree.file("usr/share/selinux/packages/rk.cil", self.selinux_module.as_bytes());
        tree.file("usr/share/bash-completion/completions/rk", &self.manuals.bash);
        tree.file("usr/share/fish/vendor_completions.d/rk.fish", &self.manuals.fish);
        for (name, page) in &self.manuals.pages {
            tree.file(&format!("usr/share/man/man1/{name}.gz"), file_tree::gzip(page)?);
        }
        Ok(tree)
    }

    /// The shell functions that the maintainer scripts call.
    pub(super) fn script_functions(&self) -> String {
        let cases: String =
            self.services.iter().map(|service| format!("{})\n{};;\n", service.name, service.directories)).collect();
        let functions = include_str!("../../packaging/maintainer-functions.sh");
        format!("{functions}\nexport_directories() {{\ncase \"$1\" in\n{cases}esac\n}}\n")
    }
}
