//! The black-box test harness: the real executable on hosts that are network namespaces, driven by the real kubectl.
//! The tests are in `tests/`. A test whose requirements are missing is skipped with a message ([`need`]).
#![forbid(unsafe_code)]
#![expect(clippy::panic, reason = "a broken expectation ends the test that has it")]

pub mod cluster;
pub mod data_plane;
pub mod disk;
pub mod effects;
pub mod guest;
pub mod host;
pub mod http_server;
pub mod image;
pub mod kubectl;
pub mod kubelet;
pub mod members;
pub mod namespace;
pub mod need;
pub mod process;
pub mod releases;
pub mod traffic;
pub mod upstream;
pub mod wait;
mod watch;
pub mod workload;
pub mod writer;

pub use cluster::{Cluster, Server};
pub use guest::Guest;
pub use host::{Host, Network};
pub use namespace::TestNamespace;
pub use wait::until;

use std::path::PathBuf;
use std::sync::OnceLock;

static EXECUTABLE: OnceLock<PathBuf> = OnceLock::new();

/// Whether to run the long form of a test, with more inputs and rounds. `RK_LONG_FORM=1` selects it.
pub fn is_long_form() -> bool {
    std::env::var_os("RK_LONG_FORM").is_some()
}

/// Sets the executable under test, for a program that is not a test.
///
/// # Panics
/// When it is already set.
pub fn set_rk(path: PathBuf) {
    EXECUTABLE.set(path).expect("the executable is set once");
}

/// Whether the harness runs in a test, and not in a program that has called [`set_rk`].
pub(crate) fn is_test() -> bool {
    EXECUTABLE.get().is_none()
}

/// The executable under test. By default, the same `cargo test` builds it, two directories above the test executable.
pub fn rk() -> PathBuf {
    if let Some(path) = EXECUTABLE.get() {
        return path.clone();
    }
    let own = std::env::current_exe().expect("the test knows its own path");
    let folder = own.parent().and_then(|deps| deps.parent()).expect("tests lie in target/…/deps");
    let rk = folder.join("rk");
    assert!(rk.exists(), "{} is missing: run the suite with `tests/run`", rk.display());
    rk
}
