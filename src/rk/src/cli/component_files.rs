//! Flags that name upstream's configuration files for admission and scheduling.

use super::heading;
use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct ComponentFileArgs {
    /// Path to an AdmissionConfiguration with the defaults and exemptions of Pod Security; must be the same on all servers
    #[arg(long, env = "RK_ADMISSION_CONTROL_CONFIG_FILE", help_heading = heading::API_SERVER)]
    pub(crate) admission_control_config_file: Option<PathBuf>,
    /// Path to a KubeSchedulerConfiguration with the scoringStrategy of NodeResourcesFit; must be the same on all servers
    #[arg(long, env = "RK_SCHEDULER_CONFIG", help_heading = heading::COMPONENTS)]
    pub(crate) scheduler_config: Option<PathBuf>,
}
