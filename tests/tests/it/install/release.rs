//! Fake releases for the installer's tests, and checks of what is installed.

use super::{InstallEnv, arch, assert_contains};
use rk_tests::http_server::{Pages, Site};
use rk_tests::image::digest;
use std::fs;

/// Lists every installed file with its mode and checksum.
pub(super) const LISTING: &str =
    "find bin systemd config -exec stat -c '%n %a' {} + -type f -exec sha256sum {} + | sort";

/// A stand-in for rk that prints a version.
pub(super) fn executable(version: &str) -> Vec<u8> {
    format!("#!/bin/sh\n[ \"$1\" = --version ] && echo 'rk {version} (commit 1a2b3c4d5, Kubernetes v1.37.0)'\n").into()
}

impl InstallEnv {
    /// An installation of version 0.1.0.
    pub(super) fn installed() -> Self {
        let place = Self::fake();
        place.release("old", &executable("0.1.0"));
        place.install(&[("INSTALL_RK_FROM", "old"), ("RK_NODE_NAME", "old")], "");
        place
    }

    /// Writes an unsigned release to a directory.
    pub(super) fn release(&self, directory: &str, rk: &[u8]) {
        let (directory, arch) = (self.path(directory), arch());
        fs::create_dir_all(&directory).expect("create the release directory");
        fs::write(directory.join(format!("rk-{arch}")), rk).expect("write the executable");
        let sums = format!("{}  rk-{arch}.cdx.json\n{}  rk-{arch}\n", digest(b"{}"), digest(rk));
        fs::write(directory.join(format!("sha256sum-{arch}.txt")), sums).expect("write the checksums");
    }

    /// Serves a directory below `prefix`, and returns the server's URL.
    pub(super) fn serve(&self, directory: &str, prefix: &str) -> String {
        let mut pages = Pages::default();
        for entry in fs::read_dir(self.path(directory)).expect("list the release").flatten() {
            let body = fs::read(entry.path()).expect("read a file of the release");
            pages.add(format!("{prefix}/{}", entry.file_name().display()), "application/octet-stream", body);
        }
        format!("http://{}", Site::start(self.host.listen(), pages).address)
    }

    /// Fills the directory `only` with the programs that the script needs, and with `extra`. Returns its path, for
    /// `ONLY_PATH`.
    pub(super) fn minimal_path(&self, extra: &str) -> String {
        let programs = "cat chmod cp cut dd dirname env grep head id ln mkdir mv od rm rmdir sed sha256sum sleep sort \
            sync tail tr uname wc";
        self.run(&[], &format!("mkdir -p only; for p in {programs} {extra}; do ln -sf $(command -v $p) only; done"));
        self.path("only").display().to_string()
    }

    /// Runs `setup` and then an upgrade that must fail with `message`, and must change and leave no file.
    #[track_caller]
    pub(super) fn upgrade_fails(&self, variables: &[(&str, &str)], setup: &str, message: &[&str]) -> String {
        let code = format!(
            "{setup}
            {LISTING} >before
            if (export RK_NODE_NAME=new; install_rk --node-label=new); then echo the upgrade succeeded; exit 1; fi
            {LISTING} | diff before -"
        );
        let said = self.run(variables, &code);
        assert_contains(&said, message);
        assert_contains(&said, &["nothing was installed or changed"]);
        said
    }
}
