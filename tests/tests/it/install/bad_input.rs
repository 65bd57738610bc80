//! After a bad download or a disk error, the installer reports the cause and leaves the installed version intact.

use super::release::executable;
use super::{InstallEnv, NEEDS, arch, assert_contains, script_at};
use rk_tests::need::{self, Need};
use std::io::{BufRead, BufReader, Write};

const NEW: &[(&str, &str)] = &[("INSTALL_RK_FROM", "new")];

/// Shell code that moves a directory's files to a file system of 256 KiB.
fn small_disk(directory: &str) -> String {
    format!("cp -a {directory} /run/copy; mount -t tmpfs -o size=256k tmpfs {directory}; cp -a /run/copy/. {directory}")
}

#[test]
fn a_truncated_download_changes_nothing() {
    if !need::met("a_truncated_download_changes_nothing", NEEDS) {
        return;
    }
    let place = InstallEnv::installed();
    place.release("new", &executable("0.2.0"));
    place.upgrade_fails(NEW, &format!("truncate -s 20 new/rk-{}", arch()), &["truncated or damaged"]);
    let listener = place.host.listen();
    let url = format!("http://{}", listener.local_addr().expect("a listener has an address"));
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("accept the request");
        BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\nshort").expect("respond");
        stream.shutdown(std::net::Shutdown::Both).expect("close the connection");
    });
    place.upgrade_fails(&[("INSTALL_RK_FROM", &url)], "", &["download failed", "curl: (18)"]);
}

#[test]
fn an_executable_that_cannot_run_changes_nothing() {
    if !need::met("an_executable_that_cannot_run_changes_nothing", NEEDS) {
        return;
    }
    let place = InstallEnv::installed();
    let mut elf = std::fs::read("/bin/sh").expect("read an executable");
    // The e_machine value of RISC-V.
    elf[18] = 243;
    place.release("new", &elf);
    place.upgrade_fails(NEW, "", &["built for another architecture"]);
    place.release("new", b"#!/bin/sh\nexit 132\n");
    place.upgrade_fails(NEW, "", &["does not run on this machine"]);
    place.release("new", &executable("0.2.0"));
    place.upgrade_fails(NEW, "mount --bind -o noexec bin bin", &["does not run on this machine", "noexec"]);
}

#[test]
fn a_full_disk_changes_nothing() {
    if !need::met("a_full_disk_changes_nothing", NEEDS) {
        return;
    }
    let place = InstallEnv::installed();
    let full = &["cannot write", "No space left on device"];
    place.release("new", &[executable("0.2.0"), vec![b'#'; 1 << 20]].concat());
    place.upgrade_fails(NEW, &small_disk("bin"), full);
    place.upgrade_fails(&[("INSTALL_RK_FROM", &place.serve("new", ""))], &small_disk("bin"), full);
    for directory in ["bin", "config", "systemd"] {
        let setup = format!("{}; cat /dev/zero >{directory}/filler 2>/dev/null || true", small_disk(directory));
        place.upgrade_fails(NEW, &setup, full);
    }
}

#[test]
fn a_read_only_disk_changes_nothing() {
    if !need::met("a_read_only_disk_changes_nothing", NEEDS) {
        return;
    }
    let place = InstallEnv::installed();
    for directory in ["bin", "config", "systemd"] {
        let setup = format!("mount --bind -o ro {directory} {directory}");
        place.upgrade_fails(&[], &setup, &["cannot write", "Read-only file system"]);
    }
    let setup = "mount --bind -o ro bin /usr/local/bin; mount -t tmpfs tmpfs /opt";
    place.upgrade_fails(
        &[("INSTALL_RK_BIN_DIR", "")],
        setup,
        &["rk is installed in /usr/local/bin, which is read-only"],
    );
}

#[test]
fn an_unreachable_or_stalled_mirror_changes_nothing() {
    if !need::met("an_unreachable_or_stalled_mirror_changes_nothing", &[NEEDS, &[Need::Program("wget")]].concat()) {
        return;
    }
    let place = InstallEnv::installed();
    // The kernel accepts connections, but nothing responds.
    let silent = place.host.listen();
    let stalled = format!("http://{}", silent.local_addr().expect("a listener has an address"));
    for (program, timeout) in [("curl", "curl: (28)"), ("wget", "timed out")] {
        place.run(&[], "rm -rf only");
        let only = place.minimal_path(program);
        let unreachable = [("ONLY_PATH", only.as_str()), ("INSTALL_RK_BASE_URL", "http://user:hush@127.0.0.1:1")];
        let said = place.upgrade_fails(&unreachable, "", &["download failed", "127.0.0.1:1"]);
        assert!(!said.contains("hush"), "{said}");
        let variables = [unreachable[0], ("INSTALL_RK_BASE_URL", &stalled), ("INSTALL_RK_STALL_TIMEOUT", "1")];
        place.upgrade_fails(&variables, "", &["download failed", timeout]);
    }
}

#[test]
fn an_oversized_download_changes_nothing() {
    if !need::met("an_oversized_download_changes_nothing", &[NEEDS, &[Need::Program("wget")]].concat()) {
        return;
    }
    let place = InstallEnv::installed();
    place.release("new", &executable("0.2.0"));
    place.upgrade_fails(NEW, &format!("truncate -s 513M new/rk-{}", arch()), &["larger than the limit of 512 MiB"]);
    let too_large = &["larger than the limit of 1 MiB"];
    place.upgrade_fails(NEW, "rm new/rk-*; truncate -s 4M new/*.txt", too_large);
    let url = place.serve("new", "");
    for program in ["curl", "wget"] {
        place.run(&[], "rm -rf only");
        let only = place.minimal_path(program);
        place.upgrade_fails(&[("INSTALL_RK_FROM", &url), ("ONLY_PATH", &only)], "", too_large);
    }
    // The limit stops the download itself.
    script_at(&place.path("tools/cat"), r#"/bin/cat "$@" || { touch stopped; exit 1; }"#);
    place.upgrade_fails(NEW, "", too_large);
    assert!(place.path("stopped").exists());
}

#[test]
fn errors_do_not_show_tokens() {
    if !need::met("errors_do_not_show_tokens", NEEDS) {
        return;
    }
    let place = InstallEnv::fake();
    for exec in ["server --token hush --agent-token  hush --node-label 'a", "server --token 'hush hush"] {
        let error = place.refused(&[("INSTALL_RK_EXEC", exec)]);
        assert_contains(&error, &["cannot parse INSTALL_RK_EXEC", "--token ***"]);
        assert!(!error.contains("hush"), "{error}");
    }
}
