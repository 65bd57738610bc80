//! Host utilities shared by rk and its commands: the node name, paths, preflight checks, `registries.yaml`
//! and terminal output. It also defines rk's version and the outcome of a command.
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod duration;
mod exiting_process;
pub mod machine_name;
pub mod paths;
pub mod registries;
pub mod startup_requirements;
pub mod terminal;

/// The Kubernetes API version served.
pub const KUBERNETES_VERSION: &str = "1.37.0";

/// The version that servers and nodes report, such as `v1.37.0+rk0.2.0`.
pub fn version() -> String {
    format!("v{KUBERNETES_VERSION}+rk{}", env!("CARGO_PKG_VERSION"))
}

/// The action that the process takes after a command returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitAction {
    Success,
    /// Exit with an error status. The command has already printed the reason.
    Failure,
    /// Re-execute rk in the same process.
    Restart,
}
