//! Flags of `rk backup restore` and `rk backup show`, and the step of `rk server` that applies a committed restore.

use super::backups::BackupFlags;
use super::confirmation::Confirmation;
use super::server::ServerArgs;
use admin::kill_all::KillAllOptions;
use anyhow::Context;
use backup::restore::{self, Contents, PendingRestore, RestoreMode, RestoreOptions};
use backup::snapshot::options::Output;
use clap::Args;
use host::ExitAction;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Backup to restore: an ID from `rk backup list`, or latest
    backup: String,
    /// Restore only this namespace into the running cluster: its missing objects and its volumes; repeatable
    #[arg(short, long, value_name = "NAMESPACE")]
    namespace: Vec<String>,
    /// Restore only this volume into the running cluster; repeatable
    #[arg(long, value_name = "NAMESPACE/PVC")]
    volume: Vec<String>,
    /// Restore the volume of --volume into this new PVC, and leave the original PVC and its pods unchanged
    #[arg(long, value_name = "[NAMESPACE/]PVC", requires = "volume", conflicts_with_all = ["namespace", "volumes_of"])]
    into: Option<String>,
    /// Restore only the volumes that were on this node into the running cluster
    #[arg(long, value_name = "NODE")]
    volumes_of: Option<String>,
    /// Node that receives the restored volumes [default: their own node]. When restoring the whole cluster: the node
    /// that this machine replaces [default: the server that took the backup]
    #[arg(long)]
    node: Option<String>,
    /// When restoring the whole cluster, leave out this volume; repeatable
    #[arg(long, value_name = "NAMESPACE/PVC", conflicts_with_all = ["namespace", "volume", "volumes_of"])]
    skip_volume: Vec<String>,
    /// When restoring the whole cluster, turn off this server's scheduled backups and snapshots, so that a test does
    /// not write to the original cluster's repository or bucket
    #[arg(long, conflicts_with_all = ["namespace", "volume", "volumes_of"])]
    disable_schedules: bool,
    /// Additional directory in which the restore may create volumes; repeatable. The subdirectory `storage` of the data
    /// directory is always allowed
    #[arg(long, value_name = "DIRECTORY")]
    storage_dir: Vec<PathBuf>,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl RestoreArgs {
    pub(super) async fn run(self, flags: BackupFlags) -> anyhow::Result<ExitAction> {
        let Self {
            backup,
            namespace,
            volume,
            into,
            volumes_of,
            node,
            skip_volume,
            disable_schedules,
            storage_dir,
            confirmation,
        } = self;
        let mode = match into {
            Some(name) => RestoreMode::NewClaim(name),
            None if disable_schedules => RestoreMode::WithoutSchedules,
            None => RestoreMode::Replace,
        };
        let options = RestoreOptions {
            backup,
            data_dir: flags.data_dir.clone(),
            config: flags.config.clone(),
            kubeconfig: flags.kubeconfig.clone(),
            namespaces: namespace,
            volumes: volume,
            volumes_of,
            node,
            skipped_volumes: skip_volume,
            storage_dirs: storage_dir,
            yes: confirmation.yes,
        };
        Box::pin(restore::run_in_mode(flags.repository_options(), options, mode)).await.map(|()| ExitAction::Success)
    }
}

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// Backup to show: an ID from `rk backup list`, or latest
    backup: String,
    /// List the saved objects of this namespace
    #[arg(short, long, value_name = "NAMESPACE")]
    namespace: Option<String>,
    /// List the saved files of this volume
    #[arg(long, value_name = "NAMESPACE/PVC", conflicts_with = "namespace")]
    volume: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

impl ShowArgs {
    pub(super) async fn run(self, flags: BackupFlags) -> anyhow::Result<()> {
        let Self { backup, namespace, volume, output } = self;
        let contents = namespace.map(Contents::Objects).or(volume.map(Contents::Files)).unwrap_or(Contents::Summary);
        Box::pin(restore::show(flags.repository_options(), backup, contents, output)).await
    }
}

/// Applies a committed restore before the server starts. Returns whether it did; the server must then restart, to read
/// the restored configuration. Otherwise, changes the flags that an earlier restore overrides.
pub(super) async fn apply_pending(args: &mut ServerArgs) -> anyhow::Result<bool> {
    let node = &mut args.node;
    let data_dir = host::paths::real_path(&node.data_dir)?;
    let Some(pending) = PendingRestore::open(&data_dir)? else {
        if let Some(restored) = restore::inherited_node_name(&data_dir) {
            if node.node_name.as_ref().is_some_and(|given| !given.eq_ignore_ascii_case(&restored)) {
                tracing::warn!(node = %restored, "ignoring --node-name, because this machine replaces a node from a backup");
            }
            node.node_name = None;
        }
        if let Some(file) = restore::schedules_disabled_by(&data_dir) {
            let file = file.display();
            tracing::warn!(%file, "scheduled backups and snapshots are off; to enable them, delete the file and restart rk");
            args.backups.backup_schedule = None;
            "0".clone_into(&mut args.snapshots.snapshot_interval);
        }
        return Ok(false);
    };
    // Pods must not keep using the volumes and the network of the previous state.
    if admin::images::store_path(&data_dir).exists() {
        let (state_dir, kubelet_dir) = (node.state_dir.clone(), node.kubelet_dir.clone());
        let cgroup_root = node.cgroup_root.as_deref().unwrap_or(admin::kill_all::DEFAULT_CGROUP_ROOT).to_owned();
        let options = KillAllOptions { data_dir, state_dir, cgroup_root, kubelet_dir };
        admin::kill_all::run(options).await.context("cannot stop the pods before restoring the backup")?;
    }
    tokio::task::spawn_blocking(move || pending.apply()).await??;
    Ok(true)
}
