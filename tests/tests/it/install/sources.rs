//! Where the installer gets a release, which version it accepts, and how it replaces the installed files.

use super::release::executable;
use super::{InstallEnv, NEEDS, assert_contains, script_at};
use rk_tests::need::{self, Need};

#[test]
fn installs_from_a_directory_without_curl_or_wget() {
    if !need::met("installs_from_a_directory_without_curl_or_wget", NEEDS) {
        return;
    }
    let place = InstallEnv::fake();
    place.release("a release", &executable("0.2.0"));
    let only = place.minimal_path("");
    let variables = [("INSTALL_RK_FROM", "a release/"), ("ONLY_PATH", &only), ("TMPDIR", "/missing")];
    let said = place.run(&variables, "install_rk >/dev/null 2>&1; bin/rk --version; ls -A bin");
    assert_contains(&said, &["rk 0.2.0"]);
    assert_eq!(said.lines().count(), 4, "only rk and its two scripts: {said}");
    place.upgrade_fails(&variables[1..], "", &["needs curl or wget"]);
    place.upgrade_fails(&[("INSTALL_RK_FROM", "missing")], "", &["missing is not a directory"]);
}

#[test]
fn installs_from_a_url_with_only_busybox() {
    if !need::met("installs_from_a_url_with_only_busybox", &[NEEDS, &[Need::File("/bin/busybox")]].concat()) {
        return;
    }
    let place = InstallEnv::installed();
    place.release("new", &executable("0.2.0"));
    let url = format!("{}/flat", place.serve("new", "/flat"));
    let variables = [("INSTALL_RK_FROM", url.as_str()), ("INTERPRETER", "/bin/busybox sh")];
    let code = "mkdir only; /bin/busybox --install -s only; ONLY_PATH=$PWD/only; install_rk; bin/rk --version";
    assert_contains(&place.run(&variables, code), &["rk 0.2.0"]);
}

#[test]
fn the_version_is_accepted_with_or_without_v() {
    if !need::met("the_version_is_accepted_with_or_without_v", NEEDS) {
        return;
    }
    let place = InstallEnv::fake();
    place.release("new", &executable("0.2.0"));
    for (directory, version) in [("v0.2.0", "v0.2.0"), ("v0.2.0", "0.2.0"), ("0.2.0", "0.2.0")] {
        let url = place.serve("new", &format!("/download/{directory}"));
        place.install(&[("INSTALL_RK_BASE_URL", &url), ("INSTALL_RK_VERSION", version)], "");
    }
    let other = [("INSTALL_RK_FROM", "new"), ("INSTALL_RK_VERSION", "v0.3.0")];
    place.upgrade_fails(&other, "", &["INSTALL_RK_VERSION is v0.3.0", "is version 0.2.0"]);
}

#[test]
fn keeps_the_previous_executable_and_warns_about_a_downgrade() {
    if !need::met("keeps_the_previous_executable_and_warns_about_a_downgrade", NEEDS) {
        return;
    }
    let place = InstallEnv::installed();
    for (version, previous, downgrade) in [
        ("0.9.0", "0.1.0", false),
        ("0.9.0", "0.1.0", false),
        ("0.10.0", "0.9.0", false),
        ("0.10.0-rc.1", "0.10.0", true),
        ("0.2.0", "0.10.0-rc.1", true),
    ] {
        place.release("new", &executable(version));
        let said = place.run(&[("INSTALL_RK_FROM", "new")], "install_rk; bin/rk.previous --version");
        assert_contains(&said, &[&format!("rk {previous} (")]);
        assert_eq!(said.contains("warning: this is a downgrade"), downgrade, "{said}");
        assert_eq!(place.read("bin/rk").as_bytes(), executable(version));
    }
}

#[test]
fn other_architectures_need_their_own_build() {
    if !need::met("other_architectures_need_their_own_build", NEEDS) {
        return;
    }
    let place = InstallEnv::installed();
    for machine in ["armv7l", "riscv64"] {
        script_at(&place.path("tools/uname"), &format!("echo {machine}"));
        assert_contains(&place.refused(&[]), &[&format!("no release for {machine}"), "INSTALL_RK_SKIP_DOWNLOAD"]);
        place.install(&[("INSTALL_RK_SKIP_DOWNLOAD", "true")], "");
    }
    script_at(&place.path("tools/uname"), "echo ppc64le");
    place.run(
        &[("INSTALL_RK_FROM", "old")],
        "sed -i 's/ rk-[a-z0-9]*$/ rk-ppc64le/' old/*.txt
        mkdir new; cp old/rk-* new/rk-ppc64le; cp old/*.txt new/sha256sum-ppc64le.txt
        export INSTALL_RK_FROM=new; install_rk",
    );
}

#[test]
fn every_file_is_synced_before_the_first_rename() {
    if !need::met("every_file_is_synced_before_the_first_rename", NEEDS) {
        return;
    }
    let place = InstallEnv::installed();
    script_at(&place.path("tools/sync"), r#"echo "sync $1" >>calls"#);
    script_at(&place.path("tools/mv"), r#"echo "mv $2 $3" >>calls; exec /bin/mv "$@""#);
    place.install(&[], "");
    let calls = place.read("calls");
    let (before, after) = calls.split_at(calls.find("mv ").expect("files are renamed"));
    for file in ["bin/rk", "bin/rk.previous", "bin/rk-killall.sh", "config/rk.env", "systemd/rk.service"] {
        let target = place.path(file);
        let suffix = format!(" {}", target.display());
        let source = after.lines().find_map(|line| line.strip_prefix("mv ")?.strip_suffix(&suffix)).expect(file);
        assert_contains(before, &[&format!("sync {source}\n")]);
        let (_, later) = after.split_once(&format!("{suffix}\n")).expect(file);
        assert_contains(later, &[&format!("sync {}\n", target.parent().expect("a directory").display())]);
    }
}

#[test]
fn failed_preflight_checks_install_only_the_executable() {
    if !need::met("failed_preflight_checks_install_only_the_executable", NEEDS) {
        return;
    }
    let place = InstallEnv::fake();
    place.release("new", b"#!/bin/sh\n[ \"$*\" != 'check server' ]\n");
    let variables = [("INSTALL_RK_FROM", "new"), ("INSTALL_RK_SKIP_START", ""), ("RK_DATA_DIR", "/run/data")];
    assert_contains(&place.refused(&variables), &["no service was installed"]);
    assert!(place.path("bin/rk").exists() && !place.path("systemd/rk.service").exists());
}
