//! Flags of `rk volume`.

use super::KubeconfigArgs;
use admin::ListFormat;
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct VolumeArgs {
    #[command(subcommand)]
    pub(crate) command: VolumeCommand,
}

#[derive(Debug, Args)]
pub(crate) struct ClaimArgs {
    /// PersistentVolumeClaim of the volume, as NAME or NAMESPACE/NAME
    pvc: String,
    /// Namespace of the PersistentVolumeClaim
    #[arg(short, long, default_value = "default")]
    namespace: String,
}

impl ClaimArgs {
    /// The namespace and the name.
    pub(crate) fn key(&self) -> (&str, &str) {
        self.pvc.split_once('/').unwrap_or((&self.namespace, &self.pvc))
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// List the local volumes, replicas, volume snapshots and orphaned volume directories of all nodes
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Additional directory to search for volumes; repeatable
        #[arg(long)]
        folder: Vec<PathBuf>,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = ListFormat::Table)]
        output: ListFormat,
    },
    /// Move a local volume or one replica of a replicated volume to another node. A local volume's pods are stopped
    /// during the move
    Move {
        #[command(flatten)]
        api: KubeconfigArgs,
        #[command(flatten)]
        claim: ClaimArgs,
        /// Node to move the volume to
        #[arg(long, value_name = "NODE", required_unless_present = "cancel")]
        to: Option<String>,
        /// Node of the replica to move [default: the replica that is not in use]
        #[arg(long, value_name = "NODE", requires = "to", conflicts_with = "storage_path")]
        from: Option<String>,
        /// Directory on the new node in which to store the volume [default: the same as on the old node]
        #[arg(long, value_name = "DIRECTORY")]
        storage_path: Option<PathBuf>,
        /// Cancel an interrupted move, and keep the volume on its old node
        #[arg(long, conflicts_with_all = ["to", "storage_path"])]
        cancel: bool,
        #[command(flatten)]
        confirmation: super::confirmation::Confirmation,
    },
    /// Convert a local volume to a replicated volume; its pods are stopped during the conversion
    Replicate {
        #[command(flatten)]
        api: KubeconfigArgs,
        #[command(flatten)]
        claim: ClaimArgs,
        /// Node of the second replica [default: the suitable node with the least replicated data]
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
        #[command(flatten)]
        confirmation: super::confirmation::Confirmation,
    },
    /// Convert a replicated volume to a local volume, even if DRBD is not available; its pods are stopped during the
    /// conversion
    Unreplicate {
        #[command(flatten)]
        api: KubeconfigArgs,
        #[command(flatten)]
        claim: ClaimArgs,
        /// Node on which to store the local volume; it must have a replica [default: the node that used the volume
        /// last]
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
        /// Directory in which to store the local volume [default: the storage directory of the replica]
        #[arg(long, value_name = "DIRECTORY")]
        storage_path: Option<PathBuf>,
        #[command(flatten)]
        confirmation: super::confirmation::Confirmation,
    },
    /// Choose the replica with which a replicated volume continues, after a restore or if the replicas differ
    Resolve {
        #[command(flatten)]
        api: KubeconfigArgs,
        #[command(flatten)]
        claim: ClaimArgs,
        /// Node whose replica is kept; without this flag, the command only shows both replicas
        #[arg(long, value_name = "NODE")]
        keep: Option<String>,
        #[command(flatten)]
        confirmation: super::confirmation::Confirmation,
    },
    /// Compare the replicas of a replicated volume, and fail if they differ; its pods keep running
    Verify {
        #[command(flatten)]
        api: KubeconfigArgs,
        #[command(flatten)]
        claim: ClaimArgs,
    },
    /// Delete orphaned volume directories and their data
    #[command(visible_alias = "remove")]
    Rm {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Node that has the directories
        node: String,
        /// Directories to delete, as shown by `rk volume ls`
        #[arg(required = true)]
        folders: Vec<PathBuf>,
        #[command(flatten)]
        confirmation: super::confirmation::Confirmation,
    },
}
