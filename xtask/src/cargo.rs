//! Runs cargo from a task that cargo itself has started.

use std::env;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The root of the repository.
pub(crate) fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask is a directory of the repository")
}

/// The directory for build output and for the tasks' caches.
pub(crate) fn target_directory() -> PathBuf {
    workspace().join(env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// A cargo command; see [`without_package_variables`].
pub(crate) fn command() -> Command {
    without_package_variables(&env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

/// A command without the variables that describe xtask's own package. Some build scripts depend on these
/// variables, so they would cause half of the crates to be rebuilt.
pub(crate) fn without_package_variables(program: &OsStr) -> Command {
    let mut command = Command::new(program);
    for (name, _) in env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            command.env_remove(name);
        }
    }
    command
}

/// Runs a task of the package `xtask-load`.
pub(crate) fn load_task(task: &str) -> Command {
    // `cargo run --release -p xtask` asks for optimized tasks. The test profile optimizes only the datastore.
    let profile = if cfg!(debug_assertions) { "test" } else { "release" };

    let mut cargo = command();
    cargo.args(["run", "--package", "xtask-load", "--profile", profile, "--", task]);
    cargo
}
