//! Builds the Debian package.

use std::path::Path;

use super::package::{self, Package};
use super::{SUMMARY, file_tree, fill, programs};

const SCRIPTS: [(&str, &str); 3] = [
    ("postinst", r#"if [ "$1" = configure ]; then if [ -z "${2:-}" ]; then after_install; else after_upgrade; fi; fi"#),
    ("prerm", r#"if [ "$1" = remove ]; then before_removal; fi"#),
    ("postrm", r#"if [ "$1" = remove ]; then reload_units; fi"#),
];

pub(super) fn build(package: &Package, scratch: &Path) -> anyhow::Result<Vec<u8>> {
    let mut tree = package.common_files()?;
    tree.file("usr/share/zsh/vendor-completions/_rk", &package.manuals.zsh);
    tree.file("usr/share/doc/rk/copyright", package.notices.as_bytes());
    let kibibytes: usize = tree.files().map(|(_, content)| content.len().div_ceil(1024)).sum();
    let values = [
        ("VERSION", &*package::version()),
        ("ARCHITECTURE", package.arch.debian()),
        ("SIZE", &kibibytes.to_string()),
        ("SUMMARY", SUMMARY),
    ];
    tree.file("DEBIAN/control", fill(include_str!("../../packaging/control"), &values).into_bytes());
    let functions = package.script_functions();
    for (name, action) in SCRIPTS {
        tree.executable(&format!("DEBIAN/{name}"), format!("#!/bin/sh\nset -e\n{functions}\n{action}\n").into_bytes());
    }
    tree.write_to(&scratch.join("root"), package.commit.time)?;
    programs::output(
        programs::isolated("dpkg-deb", scratch)
            .current_dir(scratch)
            .env("SOURCE_DATE_EPOCH", package.commit.time.to_string())
            .args(["--root-owner-group", "-Zgzip", "-z6", "--build", "root", "rk.deb"]),
    )?;
    file_tree::read(&scratch.join("rk.deb"))
}
