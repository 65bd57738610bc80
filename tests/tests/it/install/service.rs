//! The installer waits for the service, prints why it is not ready, and gives up with the reason.

use super::{InstallEnv, NEEDS, assert_contains, script_at};
use rk_tests::need;
use std::fs;

/// Each `show` advances to the next line of `states`, and stays at the last. A line has the fields ActiveState,
/// SubState, process ID, StatusText, journal and Job. A blocking restart fails, because it could block for ever.
const SYSTEMCTL: &str = r#"case $1 in
    restart) [ "$2" = --no-block ] ;;
    show)
        IFS='|' read -r active sub pid status journal job <states
        [ "$(wc -l <states)" = 1 ] || sed -i 1d states
        echo "$journal" >>"journal-$pid"
        printf '%s\n' "ActiveState=$active" "SubState=$sub" "InvocationID=$pid" "ExecMainPID=$pid" \
            "StatusText=$status" ExecMainStatus=1 "Job=$job" ;;
esac"#;
const JOURNALCTL: &str = r#"for word; do :; done; case $word in
    --since=@*) echo 'rk: the error of a process between two polls' ;;
    *) cat "journal-${word#_SYSTEMD_INVOCATION_ID=}" ;;
esac"#;
const OLD: &str = "active|running|1||2026-01-01T00:00:00Z  WARN rk: an old warning";
const UNREACHABLE: &str = "2026-01-01T00:00:01Z  WARN rk::join: server not reachable";

/// Upgrades to a service that passes through `states`. The output ends with the installer's exit status.
fn systemd(variables: &[(&str, &str)], states: &[&str]) -> String {
    let place = InstallEnv::installed();
    script_at(&place.path("tools/systemctl"), SYSTEMCTL);
    script_at(&place.path("tools/journalctl"), JOURNALCTL);
    fs::write(place.path("states"), format!("{OLD}\n{}\n", states.join("\n"))).expect("write the states");
    start(&place, variables, "mkdir -p /run/systemd/system")
}

/// Upgrades to an OpenRC service that logs `log` when it starts.
fn openrc(variables: &[(&str, &str)], log: &str) -> String {
    let place = InstallEnv::installed();
    fs::write(place.path("log"), log).expect("write the log");
    // Provides /sbin/openrc-run, the interpreter of the init script.
    let setup = r#"mkdir /run/sbin; printf '#!/bin/sh\ncat log >>/var/log/rk.log\n' >/run/sbin/openrc-run
        chmod 755 /run/sbin/openrc-run; mount -t overlay overlay -o lowerdir=/run/sbin:/sbin/ /sbin/
        mount -t tmpfs tmpfs /var/log; echo 'server ready at an earlier start' >/var/log/rk.log"#;
    let directory = place.path("openrc").display().to_string();
    start(&place, &[variables, &[("INSTALL_RK_OPENRC_DIR", &directory)]].concat(), setup)
}

fn start(place: &InstallEnv, variables: &[(&str, &str)], setup: &str) -> String {
    // With no pause between the polls, the tests do not wait.
    script_at(&place.path("tools/sleep"), "");
    let variables = [&[("INSTALL_RK_SKIP_START", "")], variables].concat();
    place.run(&variables, &format!("{setup}\ninstall_rk && echo status 0 || echo status $?"))
}

#[test]
fn prints_each_new_reason_until_the_service_is_ready() {
    if !need::met("prints_each_new_reason_until_the_service_is_ready", NEEDS) {
        return;
    }
    let first = format!("activating|start|2||{UNREACHABLE}");
    let again = first.replace(":01Z", ":02Z");
    let states = [
        OLD,
        OLD,
        OLD,
        "inactive|dead|0|||7",
        &first,
        &again,
        "activating|start|2|importing images|",
        "active|running|2||",
    ];
    let said = systemd(&[("INSTALL_RK_TIMEOUT", "0")], &states);
    assert_contains(&said, &["the start is queued", "not ready: importing images", "rk is ready", "status 0"]);
    assert_eq!(said.matches("server not reachable").count(), 1, "{said}");
    assert!(!said.contains("an old warning"), "{said}");
}

#[test]
fn gives_up_with_the_reason_and_without_secrets() {
    if !need::met("gives_up_with_the_reason_and_without_secrets", NEEDS) {
        return;
    }
    let token = format!("K10{}::node:hush3", "0".repeat(64));
    let state = format!("activating|start|2||{UNREACHABLE} a*hush1 https://u:hush2@proxy {token} password=hush4");
    let said = systemd(&[("INSTALL_RK_TIMEOUT", "2"), ("RK_TOKEN", "a*hush1")], &[&state]);
    let reason = "not ready after 2 seconds (INSTALL_RK_TIMEOUT): WARN rk::join: server not reachable";
    assert_contains(&said, &[reason, "keeps retrying", "to roll back to 0.1.0, run: mv ", "status 1"]);
    assert!(!said.contains("hush") && !said.contains("installed:"), "{said}");
    assert_contains(&systemd(&[("INSTALL_RK_TIMEOUT", "5m")], &[OLD]), &["must be a number of seconds", "status 1"]);
}

#[test]
fn reports_a_crash_loop_and_a_stopped_service() {
    if !need::met("reports_a_crash_loop_and_a_stopped_service", NEEDS) {
        return;
    }
    // Each process is ready for a moment.
    let crash = |pid| format!("active|running|{pid}||\nactivating|auto-restart|{pid}||rk: the port is in use");
    let crashes = (2..=5).map(crash).collect::<Vec<_>>().join("\n");
    let said = systemd(&[], &[&crashes]);
    assert_contains(&said, &["error: rk keeps crashing (3 restarts): rk: the port is in use", "status 1"]);
    let said = systemd(&[("INSTALL_RK_TIMEOUT", "0")], &[&crashes, "active|running|6||"]);
    assert_contains(&said, &["warning: rk keeps crashing", "rk is ready", "status 0"]);
    let starts = (2..=5).map(|pid| format!("activating|start|{pid}||")).collect::<Vec<_>>().join("\n");
    assert_contains(&systemd(&[], &[&starts]), &["(3 restarts): rk: the error of a process between two polls"]);
    let said = systemd(&[], &["failed|failed|2||rk: this server was removed"]);
    assert_contains(&said, &["rk has stopped: rk: this server was removed", "not restarted", "status 1"]);
}

#[test]
fn reports_that_systemd_is_not_running() {
    if !need::met("reports_that_systemd_is_not_running", NEEDS) {
        return;
    }
    assert_contains(&start(&InstallEnv::fake(), &[], ""), &["was not enabled or started", "status 0"]);
}

#[test]
fn reads_the_state_of_an_openrc_service_from_its_log() {
    if !need::met("reads_the_state_of_an_openrc_service_from_its_log", NEEDS) {
        return;
    }
    let ready = "✓ server ready at https://127.0.0.1:6443\n";
    assert_contains(&openrc(&[], ready), &["rk is ready", "status 0"]);
    let said = openrc(&[("INSTALL_RK_TIMEOUT", "1")], &format!("{UNREACHABLE}\n"));
    assert_contains(&said, &["not ready after 1 seconds", "server not reachable", "rc-service rk restart", "status 1"]);
    let said = openrc(&[], &format!("{ready}rk: the port is in use\nrk exited with status 1\n").repeat(3));
    assert_contains(&said, &["keeps crashing (3 restarts): rk: the port is in use", "status 1"]);
    let said = openrc(&[], "rk: this server was removed\nrk must not be restarted (exit status 78)\n");
    assert_contains(&said, &["rk has stopped: rk: this server was removed", "status 1"]);
}
