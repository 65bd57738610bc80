//! The control plane's part in replicated volumes ([`objects::replicated_volumes`]). `provision` places the replicas of a
//! new volume. `lifecycle` moves pods after a failover, replaces lost replicas, and expands and deletes volumes.
//!
//! The nodes decide which replica may be written. Nothing here can lose a write, and volumes work without this module.

mod expansion;
mod lifecycle;
mod placement;
mod plan;
mod provision;

use crate::context::Context;

pub(crate) fn start(context: &Context, storage: Option<String>) {
    let events = context.recorder(objects::replicated_volumes::PROVISIONER);
    provision::start(context, storage, &events);
    lifecycle::start(context, &events);
}
