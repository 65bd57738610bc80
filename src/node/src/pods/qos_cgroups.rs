//! The CPU shares of the QoS class cgroups. Pods with CPU requests get their share regardless of BestEffort pods. The
//! weight of the Burstable cgroup is the sum of its pods' requests.

use std::sync::Arc;

use client::format_error;
use futures::future::BoxFuture;
use runtime::spec::Resources;

use crate::eviction::reserved_memory::KUBEPODS_CGROUP;
use crate::pods::PodContext;
use crate::spec::resources;

/// Updates the weight as pods are admitted and released. Never returns.
pub(crate) fn task(context: &Arc<PodContext>) -> BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(async move {
        let mut requests = context.admission.burstable_cpu();
        let path = format!("{}/{KUBEPODS_CGROUP}/burstable", context.config.cgroup_parent);
        loop {
            let shares = resources::shares(*requests.borrow_and_update());
            let desired = Resources { cpu_shares: Some(shares), ..Resources::default() };
            if let Err(error) = context.runtime.ensure_cgroup(&path, &desired) {
                tracing::debug!(error = %format_error(&error), "cannot update the CPU shares of the Burstable cgroup");
            }
            if requests.changed().await.is_err() {
                return;
            }
        }
    })
}
