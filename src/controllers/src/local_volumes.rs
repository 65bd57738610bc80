//! The built-in local volume provisioner: a PVC of its StorageClass gets a directory on the node that the scheduler
//! selected.
//!
//! `claims` creates the PV, using `node_paths`, `pattern`, `provision` and `shared`. `lifecycle` handles expansion,
//! release and adoption of k3s's volumes. `snapshots` creates a VolumeSnapshotContent for each VolumeSnapshot.
//! `export_access` and `views` decide which nodes and namespaces can use a shared volume.
//!
//! This module touches no files. The node in a volume's or snapshot's label creates the directory, and removes it
//! before the object is deleted ([`objects::local_volumes`]).

mod claims;
mod export_access;
mod lifecycle;
mod node_paths;
mod path_pattern;
mod provision;
mod scripts;
mod shared;
mod snapshots;
mod views;

use objects::local_volumes::PROVISIONER;

pub(crate) use self::claims::provisions_early;
pub(crate) use self::scripts::{config_informer, must_retain};
use crate::context::Context;
use crate::snapshots::external_controller::ExternalControllerActive;

/// Starts the provisioner unless it is disabled.
pub(crate) fn start(context: &Context, external: &ExternalControllerActive) {
    let Some(dir) = context.config.local_storage.clone() else { return };
    let events = context.recorder(PROVISIONER);
    claims::start(context, dir, &events);
    lifecycle::start(context, &events);
    export_access::start(context);
    views::start(context, &events);
    snapshots::start(context, external, &events);
}
