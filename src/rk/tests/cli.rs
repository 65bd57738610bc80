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
    assert_eq!(run("--version"), format!("rk {}\n", env!("CARGO_PKG_VERSION")));
    let help = run("--help");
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
