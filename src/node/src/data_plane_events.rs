//! Records an event about the node when one of its data plane processes fails.

use std::sync::Arc;

use client::EventType;
use dataplane::DataPlane;

use crate::context::Context;

pub(crate) fn start(context: &Arc<Context>, data_plane: &DataPlane) {
    for process in [&data_plane.proxy, &data_plane.dns, &data_plane.announcer] {
        let (name, mut failures, own) = (process.kind().name(), process.failures(), Arc::clone(context));
        context.tasks.spawn(context.stop.clone().run_until_cancelled_owned(async move {
            while failures.changed().await.is_ok() {
                let message = format!("restarting the process rk-{name}: {}", *failures.borrow_and_update());
                own.node_event(EventType::Warning, "DataPlaneProcessFailed", message);
            }
        }));
    }
}
