//! Follows the README's demo, and types the commands of the demo's banner, with no `rk` or `kubectl` on the PATH.
//!
//! The blocks run unchanged. A script replaces `cargo run`, and variables move rk's directories.

use super::{TIMEOUT, blocks, repository};
use nix::sys::signal::Signal;
use rk_tests::cluster::Machine;
use rk_tests::need::{self, Need};
use rk_tests::process::{Background, check};
use rk_tests::{Cluster, until};
use std::process::Command;

/// Like `cargo run`, the script replaces itself with rk, so that rk receives Ctrl-C.
const INSTALL_PROGRAMS: &str = r#"mkdir bin
ln -s "$(command -v curl)" bin/
cat >bin/cargo <<'END'
#!/bin/sh
[ "$1 $2" = "run --" ] && shift 2 && exec "$BUILT_RK" "$@"
END
chmod +x bin/cargo"#;

/// Runs `script` in a shell that has only `variables`, and only cargo, curl and system programs on its PATH.
fn terminal(server: &Machine, variables: &[String], script: &str) -> Command {
    let mut command = server.host.command("env");
    command.arg("-i").arg(format!("PATH={}:/usr/sbin:/sbin", server.folder.join("bin").display())).args(variables);
    command.args(["/bin/bash", "-euc", script]);
    command
}

/// The variables that keep rk out of the test machine's own directories.
fn variables(server: &Machine) -> Vec<String> {
    let paths = [
        ("BUILT_RK", rk_tests::rk()),
        ("RK_DATA_DIR", server.data_dir()),
        ("RK_STATE_DIR", server.folder.join("run")),
        ("RK_LOG_DIR", server.folder.join("log")),
        ("RK_KUBELET_DIR", server.folder.join("kubelet")),
        ("RK_REGISTRIES", server.folder.join("registries.yaml")),
        ("RK_WRITE_KUBECONFIG", server.folder.join("the admin's kubeconfig")),
    ];

    let mut variables = Vec::from(paths.map(|(name, path)| format!("{name}={}", path.display())));
    variables.push(format!("RK_CGROUP_ROOT={}", server.cgroup_root()));
    variables.push("RK_NODE_NAME=server".to_owned());
    variables
}

/// Checks that the demo's page shows the name, address and node of a pod in the output of `kubectl get pods -o wide`.
fn assert_page_shows_a_pod(output: &str) {
    let (page, table) = output.rsplit_once("NAME ").expect("a table follows the page");
    let pods: Vec<Vec<_>> = table.lines().skip(1).map(|row| row.split_whitespace().collect()).collect();

    assert_eq!(pods.len(), 3, "{output}");
    assert!(pods.iter().any(|pod| [pod[0], pod[5], pod[6]].into_iter().all(|cell| page.contains(cell))), "{output}");
}

fn has_pods(server: &Machine) -> bool {
    std::fs::read_dir(server.folder.join("run/netns")).is_ok_and(|mut entries| entries.next().is_some())
}

#[test]
fn commands_of_the_readme_and_the_demo_work_as_typed() {
    let needs = [need::CLUSTER, &[Need::Program("curl")]].concat();
    if !need::met("commands_of_the_readme_and_the_demo_work_as_typed", &needs) {
        return;
    }

    let blocks = blocks(&repository().join("README.md"));
    let scripts = blocks.iter().filter(|block| block.language == "sh" && block.runs);
    let scripts: Vec<_> = scripts.map(|block| block.text.as_str()).collect();
    let [start, inspect, stop] = <[&str; 3]>::try_from(scripts).expect("blocks that start, inspect and stop the demo");

    let mut cluster = Cluster::prepare(&[]);
    cluster.server.exempt_from_audit("the README's own commands start and stop rk");
    let server = &cluster.server;
    let variables = variables(server);
    check(Command::new("sh").args(["-ec", INSTALL_PROGRAMS]).current_dir(&server.folder), None).unwrap();
    let from_readme = |script: &str| check(&mut terminal(server, &variables, script), None).unwrap();
    let from_banner = |script: &str| check(&mut terminal(server, &[], script), None).unwrap();

    let command = terminal(server, &variables, &format!("exec {start}"));
    let mut process = Background::start(command, &server.folder.join("rk.log"));
    let log = until("the demo prints its banner", TIMEOUT, || {
        let log = server.log();
        if log.contains(" kill-all --data-dir ") && log.ends_with('\n') { Ok(log) } else { Err(log) }
    });
    for warning in ["waiting for replication from the leader", "retrying"] {
        assert!(!log.contains(warning), "a first start has nothing to worry about: {log}");
    }
    assert!(log.contains("server ready at https://"), "{log}");
    assert_page_shows_a_pod(&from_readme(inspect));

    let (_, banner) = log.split_once("demo running: 3 pods ready").expect("the demo runs");
    let commands: Vec<_> = banner.lines().filter_map(|line| line.strip_prefix("  ")).collect();
    let [curl, get, scale, kill_all] = <[&str; 4]>::try_from(commands).expect("the banner has four commands");
    assert_page_shows_a_pod(&from_banner(&format!("{curl}\n{get}")));
    assert_eq!(from_banner(scale).trim(), "deployment.apps/hello scaled");
    until("five pods run", TIMEOUT, || {
        let table = from_banner(get);
        if table.matches("Running").count() == 5 { Ok(()) } else { Err(table) }
    });

    assert!(process.end(Signal::SIGINT).success(), "{}", process.log());
    assert!(has_pods(server), "pods outlive rk");

    // With a default value, the command would act on the test machine's own directories.
    for flag in ["--data-dir", "--state-dir", "--cgroup-root", "--kubelet-dir"] {
        assert!(kill_all.contains(flag), "{kill_all}");
    }
    from_banner(kill_all);
    assert!(!has_pods(server), "{kill_all} removes the pods");
    from_readme(stop);
}
