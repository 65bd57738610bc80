//! Flags of `rk backup`, and the server's flags for scheduled backups.

use super::heading;
use super::server::ServerArgs;
use super::snapshot::S3Args;
use crate::config;
use crate::process::logging;
use backup::repository::{
    self, BackupSchedule, BackupScheduleOptions, CreateOptions, PruneOptions, RepositoryOptions, Retention,
    ServerInputs,
};
use backup::snapshot::options::Output;
use clap::{Args, Subcommand};
use host::ExitAction;
use std::path::PathBuf;
use std::time::Duration;

const DEFAULT_RETENTION: &str = "last=3,daily=7,weekly=4";
const DEFAULT_VOLUME_TIMEOUT: &str = "6h";

/// The server's flags for scheduled backups.
#[derive(Debug, Args)]
pub(crate) struct BackupScheduleArgs {
    /// Interval between scheduled backups, such as 24h, or a cron expression in the host's time zone [default: no
    /// scheduled backups]
    #[arg(long, env = "RK_BACKUP_SCHEDULE", help_heading = heading::BACKUPS, value_name = "SCHEDULE")]
    pub(crate) backup_schedule: Option<String>,
    /// Repository for backups: a directory or s3://BUCKET/FOLDER
    #[arg(long, env = "RK_BACKUP_REPOSITORY", help_heading = heading::BACKUPS)]
    pub(crate) backup_repository: Option<String>,
    /// Path to a file that contains the password of the backup repository [default: the variable RK_BACKUP_PASSWORD]
    #[arg(long, env = "RK_BACKUP_PASSWORD_FILE", help_heading = heading::BACKUPS)]
    pub(crate) backup_password_file: Option<PathBuf>,
    /// Backups to keep after each scheduled backup: a number, or counts for last, hourly, daily, weekly, monthly and
    /// yearly
    #[arg(long, env = "RK_BACKUP_RETENTION", default_value = DEFAULT_RETENTION, help_heading = heading::BACKUPS)]
    pub(crate) backup_retention: Retention,
    /// Time limit for backing up the volumes of one namespace, including their hooks. When the limit is reached, the
    /// namespace's remaining volumes are not saved
    #[arg(long, env = "RK_BACKUP_VOLUME_TIMEOUT", default_value = DEFAULT_VOLUME_TIMEOUT)]
    #[arg(value_name = "DURATION", value_parser = host::duration::parse)]
    #[arg(help_heading = heading::BACKUPS)]
    pub(crate) backup_volume_timeout: Duration,
    /// How often to read and verify all backups: an interval, a cron expression, or 0 for never. A verification that is
    /// due runs after the next scheduled backup
    #[arg(long, env = "RK_BACKUP_VERIFY_SCHEDULE", default_value = "7d", help_heading = heading::BACKUPS)]
    #[arg(value_name = "SCHEDULE")]
    pub(crate) backup_verify_schedule: String,
}

/// Validates a server's backup flags, and collects the files that a backup needs to start that server again.
pub(crate) fn schedule(args: &ServerArgs) -> anyhow::Result<BackupSchedule> {
    let BackupScheduleArgs {
        backup_schedule,
        backup_repository,
        backup_password_file,
        backup_retention,
        backup_volume_timeout,
        backup_verify_schedule,
    } = &args.backups;
    let optional = [
        &args.node.token_file,
        &args.agent_token_file,
        &args.encryption.encryption_provider_config,
        &args.component_files.admission_control_config_file,
        &args.component_files.scheduler_config,
        &args.audit.audit_policy_file,
        &args.audit.audit_webhook_config_file,
        &args.sign_in.oidc_ca_file,
        &args.sign_in.authentication_config,
        &args.sign_in.authentication_token_webhook_config_file,
        &args.sign_in.authorization_config,
        &args.sign_in.authorization_webhook_config_file,
    ];
    let inputs = ServerInputs {
        config: args.node.config.clone(),
        files: optional.into_iter().flatten().chain([&args.node.registries, &args.node.gpu_config]).cloned().collect(),
        arguments: std::env::args_os().skip(1).map(|argument| argument.to_string_lossy().into_owned()).collect(),
    };
    let options = BackupScheduleOptions {
        schedule: backup_schedule.clone(),
        repository: backup_repository.clone(),
        password_file: backup_password_file.clone(),
        retention: *backup_retention,
        volume_timeout: *backup_volume_timeout,
        inputs,
        kubeconfig: args.write_kubeconfig.clone(),
    };
    BackupSchedule::resolve(options, &args.snapshots.s3.clone().into())?.with_verification(backup_verify_schedule)
}

#[derive(Debug, Args)]
pub(crate) struct BackupArgs {
    #[command(flatten)]
    common: BackupFlags,
    /// The default of `prune --keep`, which the configuration file sets
    #[arg(long, env = "RK_BACKUP_RETENTION", default_value = DEFAULT_RETENTION, hide = true)]
    backup_retention: Retention,
    /// Time limit for backing up the volumes of one namespace, including their hooks. When the limit is reached, the
    /// namespace's remaining volumes are not saved
    #[arg(long, env = "RK_BACKUP_VOLUME_TIMEOUT", default_value = DEFAULT_VOLUME_TIMEOUT)]
    #[arg(value_name = "DURATION", value_parser = host::duration::parse)]
    #[arg(global = true)]
    backup_volume_timeout: Duration,
    #[command(subcommand)]
    command: BackupCommand,
}

/// The flags of all `rk backup` commands.
#[derive(Debug, Args)]
pub(crate) struct BackupFlags {
    /// Repository: a directory or s3://BUCKET/FOLDER
    #[arg(short, long, visible_alias = "backup-repository", env = "RK_BACKUP_REPOSITORY", global = true)]
    repository: Option<String>,
    /// Path to a file that contains the repository password [default: the variable RK_BACKUP_PASSWORD]
    #[arg(long, visible_alias = "backup-password-file", env = "RK_BACKUP_PASSWORD_FILE", global = true)]
    password_file: Option<PathBuf>,
    /// How long to wait if another process has locked the repository
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = host::duration::parse, global = true)]
    retry_lock: Duration,
    /// Path to the server's configuration file; keys that are not flags of this command are ignored
    #[arg(long, env = "RK_CONFIG", global = true, default_value = config::DEFAULT_CONFIG_FILE)]
    pub(crate) config: PathBuf,
    /// Data directory of the server
    #[arg(long, env = "RK_DATA_DIR", global = true, default_value = config::DEFAULT_DATA_DIR)]
    pub(crate) data_dir: PathBuf,
    /// Node name [default: the hostname]
    #[arg(long, env = "RK_NODE_NAME", global = true)]
    pub(crate) node_name: Option<String>,
    /// Path to the administrator's kubeconfig
    #[arg(long, env = "KUBECONFIG", global = true, default_value = "/etc/rk/rk.yaml")]
    pub(crate) kubeconfig: PathBuf,
    /// Kubeconfig context to use [default: the current context]
    #[arg(id = "context", long = "context", value_name = "NAME", global = true)]
    _context: Option<String>,
    #[command(flatten)]
    s3: S3Args,
}

impl BackupFlags {
    pub(super) fn repository_options(self) -> RepositoryOptions {
        let Self { repository, password_file, retry_lock, kubeconfig, s3, .. } = self;
        RepositoryOptions { repository, password_file, s3: s3.into(), kubeconfig, retry_lock }
    }
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// Back up the cluster state and the local volumes of all nodes; the first backup creates the repository
    Create {
        /// Marks a backup that the server has started
        #[arg(long, hide = true)]
        scheduled: bool,
    },
    /// Restore the whole cluster on this machine, or namespaces and volumes into the running cluster
    Restore(super::backup_restore::RestoreArgs),
    /// List the namespaces and volumes in a backup, the objects of a namespace, or the files of a volume
    Show(super::backup_restore::ShowArgs),
    /// List the backups in the repository
    #[command(visible_alias = "ls")]
    List {
        /// Output format
        #[arg(short, long, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
    /// Read backups and check that they are undamaged
    Verify {
        /// Backups to check: IDs or "latest" [default: all]
        ids: Vec<String>,
        /// Check only that all data exists, without reading the file contents
        #[arg(long)]
        quick: bool,
    },
    /// Delete the old backups of this cluster, and free their space
    Prune {
        /// Backups to keep: a number, or counts such as last=3,daily=7,weekly=4 [default: the server's
        /// backup-retention]
        #[arg(long)]
        keep: Option<Retention>,
        /// ID of the cluster whose backups to prune, from `rk backup list` [default: the local cluster]
        #[arg(long)]
        cluster: Option<String>,
        /// Only list the backups that would be deleted
        #[arg(long)]
        dry_run: bool,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Delete backups by ID, and free their space
    #[command(visible_alias = "rm")]
    Delete {
        /// IDs of the backups
        #[arg(required = true)]
        ids: Vec<String>,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

impl BackupArgs {
    pub(super) async fn run(self) -> anyhow::Result<ExitAction> {
        let Self { common, backup_retention, backup_volume_timeout: volume_timeout, command } = self;
        logging::start(0, logging::Format::Text)?;
        match command {
            BackupCommand::Create { scheduled } => {
                let (data_dir, config) = (common.data_dir.clone(), common.config.clone());
                let (node_name, repository) = (common.node_name.clone(), common.repository_options());
                Box::pin(repository::create(CreateOptions {
                    repository,
                    data_dir,
                    config,
                    node_name,
                    volume_timeout,
                    scheduled,
                }))
                .await?;
            }
            BackupCommand::Restore(args) => return Box::pin(args.run(common)).await,
            BackupCommand::Show(args) => Box::pin(args.run(common)).await?,
            BackupCommand::List { output } => Box::pin(repository::list(common.repository_options(), output)).await?,
            BackupCommand::Verify { ids, quick } => {
                Box::pin(repository::verify(common.repository_options(), ids, !quick)).await?;
            }
            BackupCommand::Prune { keep, cluster, dry_run, yes } => {
                let options = PruneOptions { keep: keep.unwrap_or(backup_retention), cluster, dry_run, yes };
                Box::pin(repository::prune(common.repository_options(), options)).await?;
            }
            BackupCommand::Delete { ids, yes } => {
                Box::pin(repository::delete(common.repository_options(), ids, yes)).await?;
            }
        }
        Ok(ExitAction::Success)
    }
}
