//! `rk gpu test`: checks that a pod on this host can run a CUDA kernel.
//!
//! The running rk executes the test (`execution`) and returns a `Report` over the admin socket. It also cleans up, so
//! the command can be interrupted at any time.

mod execution;
mod report;

pub(crate) use execution::execute;
pub(crate) use report::Report;

use crate::admin_socket::AdminClient;
use anyhow::{Context, bail};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Prints the result of each step, and fails if a step failed.
pub async fn run(gpu_config: PathBuf, data_dir: &Path, state_dir: &Path, timeout: Duration) -> anyhow::Result<()> {
    let report = match AdminClient::connect(state_dir).await {
        Ok(Some(rk)) => rk.test_gpu(timeout).await.context("cannot run the test in the running rk")?,
        unavailable => {
            // A missing GPU or driver is the more useful message.
            let mut report = Report::default();
            if report.check_driver(&super::discover(gpu_config, data_dir).await) {
                host::startup_requirements::require_root("rk gpu test")?;
                unavailable?;
                bail!("rk is not running on this host: start `rk server` or `rk agent`, or set --state-dir");
            }
            report
        }
    };
    print!("{report}");
    report.into_result()
}
