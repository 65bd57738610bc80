//! Snapshot flags: those of `rk snapshot`, and the server's flags for scheduled snapshots.

use super::confirmation::Confirmation;
use super::heading;
use crate::config;
use backup::snapshot::options::{BucketLookup, Output, PART_SIZE, REGION, TIMEOUT};
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// The server's flags for scheduled snapshots.
#[derive(Debug, Args)]
pub(crate) struct ScheduleArgs {
    /// Interval between scheduled snapshots, such as 12h, or a cron expression in the host's time zone; 0 disables
    /// them. A snapshot is skipped if nothing has changed
    #[arg(long, env = "RK_SNAPSHOT_INTERVAL", default_value = "12h", help_heading = heading::SNAPSHOTS)]
    #[arg(value_name = "SCHEDULE")]
    pub(crate) snapshot_interval: String,
    /// Number of this server's scheduled snapshots to keep, locally and in the S3 bucket
    #[arg(long, env = "RK_SNAPSHOT_RETENTION", default_value_t = 5, help_heading = heading::SNAPSHOTS)]
    pub(crate) snapshot_retention: usize,
    /// Directory for snapshots [default: server/snapshots in the data directory]
    #[arg(long, env = "RK_SNAPSHOT_DIR", help_heading = heading::SNAPSHOTS)]
    pub(crate) snapshot_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) s3: S3Args,
}

/// Flags for S3-compatible storage. Keys belong in the configuration file or the environment, because any local user
/// can read a process's arguments.
#[derive(Clone, Debug, Args)]
pub(crate) struct S3Args {
    /// Also store snapshots in an S3-compatible bucket
    #[arg(long, env = "RK_S3", global = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value_t = false)]
    #[arg(help_heading = heading::S3)]
    pub(crate) s3: bool,
    /// Name of a Secret in kube-system that holds the S3 settings; used if --s3-bucket is not set
    #[arg(long, env = "RK_S3_CONFIG_SECRET", global = true, help_heading = heading::S3)]
    pub(crate) s3_config_secret: Option<String>,
    /// S3 endpoint, HOST[:PORT] [default: Amazon's endpoint for the region]
    #[arg(long, env = "RK_S3_ENDPOINT", global = true, help_heading = heading::S3)]
    pub(crate) s3_endpoint: Option<String>,
    /// Path to a CA certificate for the S3 endpoint, trusted in addition to the host's CAs
    #[arg(long, env = "RK_S3_ENDPOINT_CA", global = true, help_heading = heading::S3)]
    pub(crate) s3_endpoint_ca: Option<PathBuf>,
    /// Connect to the S3 endpoint over plain HTTP
    #[arg(long, env = "RK_S3_INSECURE", global = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value_t = false)]
    #[arg(help_heading = heading::S3)]
    pub(crate) s3_insecure: bool,
    /// S3 bucket name
    #[arg(long, env = "RK_S3_BUCKET", global = true, help_heading = heading::S3)]
    pub(crate) s3_bucket: Option<String>,
    /// S3 addressing style; `auto` selects `dns` for Amazon and `path` for other endpoints
    #[arg(long, alias = "s3-bucket-lookup-type", env = "RK_S3_BUCKET_LOOKUP", global = true, value_enum, default_value_t = BucketLookup::Auto)]
    #[arg(help_heading = heading::S3)]
    pub(crate) s3_bucket_lookup: BucketLookup,
    /// Key prefix for snapshots in the S3 bucket
    #[arg(long, env = "RK_S3_FOLDER", global = true, help_heading = heading::S3)]
    pub(crate) s3_folder: Option<String>,
    /// S3 region
    #[arg(long, env = "RK_S3_REGION", global = true, default_value = REGION, help_heading = heading::S3)]
    pub(crate) s3_region: String,
    /// S3 access key; prefer the configuration file or RK_S3_ACCESS_KEY
    #[arg(long, env = "RK_S3_ACCESS_KEY", global = true, hide_env_values = true, help_heading = heading::S3)]
    pub(crate) s3_access_key: Option<String>,
    /// S3 secret key; prefer the configuration file or RK_S3_SECRET_KEY
    #[arg(long, env = "RK_S3_SECRET_KEY", global = true, hide_env_values = true, help_heading = heading::S3)]
    pub(crate) s3_secret_key: Option<String>,
    /// S3 session token for temporary credentials; prefer RK_S3_SESSION_TOKEN
    #[arg(long, env = "RK_S3_SESSION_TOKEN", global = true, hide_env_values = true, help_heading = heading::S3)]
    pub(crate) s3_session_token: Option<String>,
    /// Part size for S3 multipart uploads, such as 5Mi; --s3-timeout applies to each part
    #[arg(long, env = "RK_S3_PART_SIZE", global = true, default_value = PART_SIZE, help_heading = heading::S3)]
    pub(crate) s3_part_size: String,
    /// Timeout of each S3 request
    #[arg(long, env = "RK_S3_TIMEOUT", global = true, default_value = TIMEOUT, help_heading = heading::S3)]
    #[arg(value_name = "DURATION")]
    pub(crate) s3_timeout: String,
}

#[derive(Debug, Args)]
pub(crate) struct SnapshotArgs {
    /// Path to the server's configuration file; keys that are not flags of this command are ignored
    #[arg(long, env = "RK_CONFIG", global = true, default_value = config::DEFAULT_CONFIG_FILE)]
    pub(crate) config: PathBuf,
    /// Data directory of the server
    #[arg(long, env = "RK_DATA_DIR", global = true, default_value = config::DEFAULT_DATA_DIR)]
    pub(crate) data_dir: PathBuf,
    /// Directory for snapshots [default: server/snapshots in the data directory]
    #[arg(long, env = "RK_SNAPSHOT_DIR", global = true, visible_alias = "dir")]
    pub(crate) snapshot_dir: Option<PathBuf>,
    /// Node name [default: the hostname]
    #[arg(long, env = "RK_NODE_NAME", global = true)]
    pub(crate) node_name: Option<String>,
    /// Path to the administrator's kubeconfig, used if the server is running
    #[arg(long, env = "KUBECONFIG", global = true, default_value = "/etc/rk/rk.yaml")]
    pub(crate) kubeconfig: PathBuf,
    /// Kubeconfig context to use [default: the current context]
    #[arg(long, value_name = "NAME", global = true)]
    pub(crate) context: Option<String>,
    #[command(flatten)]
    pub(crate) s3: S3Args,
    #[command(subcommand)]
    pub(crate) command: SnapshotCommand,
}

impl SnapshotArgs {
    /// Whether the kubeconfig must select this host's cluster. With another cluster's S3 Secret, a command would delete
    /// both this host's files and that cluster's uploads.
    pub(super) fn needs_local_context(&self) -> bool {
        let reads_secret = self.s3.s3 && self.s3.s3_config_secret.is_some() && self.s3.s3_bucket.is_none();
        let uses_cluster = match self.command {
            SnapshotCommand::Save { .. } => true,
            SnapshotCommand::Restore { .. } => false,
            SnapshotCommand::Ls { .. } | SnapshotCommand::Prune { .. } | SnapshotCommand::Delete { .. } => reads_secret,
        };

        uses_cluster || self.context.is_some()
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save a snapshot of a running or stopped server
    Save {
        /// Prefix of the snapshot's name; automatic retention only deletes snapshots with the prefix "snapshot"
        #[arg(long, default_value = "snapshot")]
        name: String,
    },
    /// List snapshots; with --s3, those in the bucket
    #[command(visible_alias = "list")]
    Ls {
        /// Output format
        #[arg(short, long, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
    /// Restore a snapshot on this stopped server; its current state is moved aside
    Restore {
        /// Snapshot to restore: a path, a name from `rk snapshot ls`, or s3://BUCKET/KEY
        snapshot: String,
        /// Join token that the cluster had when the snapshot was saved; required on a host without the cluster's keys
        #[arg(long, env = "RK_TOKEN", hide_env_values = true)]
        token: Option<String>,
        /// Path to a file that contains the join token
        #[arg(long, env = "RK_TOKEN_FILE", conflicts_with = "token")]
        token_file: Option<PathBuf>,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Delete all but the newest snapshots of this node; with --s3, also in the bucket
    Prune {
        /// Number of snapshots to keep
        #[arg(long, alias = "snapshot-retention", default_value_t = 5)]
        keep: usize,
        /// Name prefix of the snapshots to prune
        #[arg(long, default_value = "snapshot")]
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Delete snapshots by name; with --s3, also in the bucket
    #[command(visible_alias = "rm")]
    Delete {
        #[arg(required = true)]
        names: Vec<String>,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

#[cfg(test)]
mod tests {
    use crate::cli::{Cli, Command};
    use clap::Parser;

    #[test]
    fn the_s3_secret_must_come_from_the_local_cluster() {
        for (line, expected) in [
            ("rk snapshot delete a", false),
            ("rk snapshot delete a --s3 --s3-config-secret=s", true),
            ("rk snapshot delete a --s3 --s3-config-secret=s --s3-bucket=b", false),
        ] {
            let parsed = Cli::try_parse_from(line.split(' ')).unwrap();
            let Command::Snapshot(args) = parsed.command else { panic!("another command") };
            assert_eq!(args.needs_local_context(), expected, "{line}");
        }
    }
}
