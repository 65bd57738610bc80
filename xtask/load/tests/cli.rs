//! Tests the command line of the chaos tests.

use std::process::Command;

#[test]
fn the_backup_model_names_a_missing_executable() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_xtask-load"));
    let output = command.args(["chaos", "--model=backup", "--rk=/missing/rk"]).output().expect("run xtask-load");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("find /missing/rk"), "{error}");
}
