//! Flags of the audit log, by upstream's names.

use super::heading;
use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct AuditArgs {
    /// Which requests the audit log holds, and how much of them: a file of kind Policy, audit.k8s.io/v1 [default: who did what,
    /// without what the cluster's own parts do all the time]
    #[arg(long, env = "RK_AUDIT_POLICY_FILE", help_heading = heading::AUDIT)]
    pub(crate) audit_policy_file: Option<PathBuf>,
    /// File of the audit log; - is standard output, none writes no log [default: server/logs/audit.log in the data folder]
    #[arg(long, env = "RK_AUDIT_LOG_PATH", help_heading = heading::AUDIT)]
    pub(crate) audit_log_path: Option<PathBuf>,
    /// Days after which full files of the audit log are removed; 0 for never
    #[arg(long, env = "RK_AUDIT_LOG_MAXAGE", default_value_t = 0, help_heading = heading::AUDIT)]
    pub(crate) audit_log_maxage: u32,
    /// Full files of the audit log that are kept; 0 for all
    #[arg(long, env = "RK_AUDIT_LOG_MAXBACKUP", default_value_t = 9, help_heading = heading::AUDIT)]
    pub(crate) audit_log_maxbackup: usize,
    /// Megabytes at which a file of the audit log is full
    #[arg(long, env = "RK_AUDIT_LOG_MAXSIZE", default_value_t = 10, help_heading = heading::AUDIT)]
    pub(crate) audit_log_maxsize: u32,
    /// Kubeconfig file of a service that is sent the events too, whether or not there is a log
    #[arg(long, env = "RK_AUDIT_WEBHOOK_CONFIG_FILE", help_heading = heading::AUDIT)]
    pub(crate) audit_webhook_config_file: Option<PathBuf>,
}
