//! Tests of the executable. Their presence also makes `cargo test --workspace` build it for the black-box suite in
//! `tests/`.
#![forbid(unsafe_code)]

use std::process::Command;

#[test]
fn prints_its_version_and_commands() {
    let run = |argument: &str| {
        let output = Command::new(env!("CARGO_BIN_EXE_rk")).arg(argument).output().expect("run rk");
        assert!(output.status.success());
        String::from_utf8(output.stdout).expect("text")
    };
    let (version, commit) = (env!("CARGO_PKG_VERSION"), env!("RK_SHORT_COMMIT"));
    assert_eq!(run("--version"), format!("rk {version} (commit {commit}, Kubernetes v{})\n", host::KUBERNETES_VERSION));
    assert_eq!(run("version"), run("--version"));

    let help = run("--help");
    assert!(help.contains("\nRun a cluster:\n"), "{help}");
    for command in ["server", "agent", "images", "token", "kill-all"] {
        assert!(help.contains(&format!("\n  {command} ")), "{command}: {help}");
    }
}

#[test]
fn exits_quietly_on_a_broken_pipe() {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let output = Command::new(env!("CARGO_BIN_EXE_rk")).args(["gpu", "ls"]).stdout(writer).output().expect("run rk");
    assert_eq!(output.status.code(), Some(141), "{output:?}");
    assert!(output.stderr.is_empty(), "{output:?}");
}

#[test]
fn bash_completes_commands_of_rk_and_of_kubectl() {
    let directory = std::path::Path::new(env!("CARGO_BIN_EXE_rk")).parent().expect("a directory");
    let script = r#"PATH=$0:$PATH; . <(rk completion bash)
        COMP_WORDS=(rk ag) COMP_CWORD=1; _rk; echo "${COMPREPLY[*]}"
        COMP_WORDS=(rk agent --token-f) COMP_CWORD=2; _rk; echo "${COMPREPLY[*]}"
        COMP_WORDS=(rk kubectl rollout stat) COMP_CWORD=3; _rk; echo "${COMPREPLY[*]}""#;
    let output = Command::new("bash").args(["-c", script]).arg(directory).output().expect("run bash");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "agent\n--token-file\nstatus\n", "{output:?}");
}

#[test]
fn bash_completion_quotes_the_names_of_objects() {
    for (load, function) in [("completion", "_rk"), ("kubectl completion", "_rk_kubectl")] {
        let script = format!(
            r#". <("$0" {load} bash); rk() {{ echo 'app$(reboot)'; }}
            COMP_WORDS=(rk kubectl get role a) COMP_CWORD=4; {function}; echo "${{COMPREPLY[*]}}""#
        );
        let output = Command::new("bash").args(["-c", &script, env!("CARGO_BIN_EXE_rk")]).output().expect("run bash");
        assert_eq!(String::from_utf8_lossy(&output.stdout), "app\\$\\(reboot\\)\n", "{output:?}");
    }
}

#[test]
fn writes_man_pages_without_the_values_of_variables() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut command = Command::new(env!("CARGO_BIN_EXE_rk"));
    command.arg("man-pages").arg(directory.path()).env("RK_TOKEN", "topsecret");
    assert!(command.status().expect("run rk").success());
    let page = std::fs::read_to_string(directory.path().join("rk-agent.1")).expect("read a page");
    assert!(page.contains("RK_TOKEN") && !page.contains("topsecret"), "{page}");
    assert!(directory.path().join("rk-snapshot-save.1").exists());
    assert!(!directory.path().join("rk-hello.1").exists());
}
