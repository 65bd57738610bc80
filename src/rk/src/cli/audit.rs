//! Audit log flags, with kube-apiserver's names.

use super::heading;
use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct AuditArgs {
    /// Path to an audit policy file (kind Policy, audit.k8s.io/v1) [default: log request metadata, except for the
    /// routine requests of system components]
    #[arg(long, env = "RK_AUDIT_POLICY_FILE", help_heading = heading::AUDIT)]
    pub(crate) audit_policy_file: Option<PathBuf>,
    /// Path to the audit log. The value `-` writes to standard output, and `none` disables the log [default:
    /// server/logs/audit.log in the data directory]
    #[arg(long, env = "RK_AUDIT_LOG_PATH", help_heading = heading::AUDIT)]
    pub(crate) audit_log_path: Option<PathBuf>,
    /// Days to keep rotated audit log files, such as 30 or 30d; 0 means no limit
    #[arg(long, env = "RK_AUDIT_LOG_MAXAGE", default_value_t = 0, help_heading = heading::AUDIT)]
    #[arg(value_name = "DURATION", value_parser = super::durations::days)]
    pub(crate) audit_log_maxage: u32,
    /// Number of rotated audit log files to keep; 0 keeps all
    #[arg(long, env = "RK_AUDIT_LOG_MAXBACKUP", default_value_t = 9, help_heading = heading::AUDIT)]
    pub(crate) audit_log_maxbackup: usize,
    /// Size in megabytes at which the audit log is rotated
    #[arg(long, env = "RK_AUDIT_LOG_MAXSIZE", default_value_t = 10, help_heading = heading::AUDIT)]
    pub(crate) audit_log_maxsize: u32,
    /// Path to the kubeconfig of a webhook that receives audit events, with or without an audit log file
    #[arg(long, env = "RK_AUDIT_WEBHOOK_CONFIG_FILE", help_heading = heading::AUDIT)]
    pub(crate) audit_webhook_config_file: Option<PathBuf>,
}
