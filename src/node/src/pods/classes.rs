//! The classes' shares of the processors: pods that asked for time get it, whatever those do that asked for none. The class
//! of burstable pods weighs as much as they have asked for together.

use std::sync::Arc;

use client::chain;
use futures::future::BoxFuture;
use runtime::spec::Resources;

use crate::eviction::reserve::ALL_PODS;
use crate::pods::PodContext;
use crate::spec::resources;

/// Follows the pods that this node has taken on, for ever.
pub(crate) fn task(context: &Arc<PodContext>) -> BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(async move {
        let mut requests = context.admission.burstable_cpu();
        let path = format!("{}/{ALL_PODS}/burstable", context.config.cgroup_parent);
        loop {
            let shares = resources::shares(*requests.borrow_and_update());
            let wanted = Resources { cpu_shares: Some(shares), ..Resources::default() };
            if let Err(error) = context.runtime.ensure_cgroup(&path, &wanted) {
                tracing::debug!(error = %chain(&error), "burstable pods keep their former share of the processors");
            }
            if requests.changed().await.is_err() {
                return;
            }
        }
    })
}
