//! Background cleanup for DRA. Retries failed NodeUnprepareResources calls, releases devices held for deleted claims,
//! and deletes the ResourceSlices of drivers that do not come back, so that no pod is scheduled here for their devices.

use std::sync::Arc;
use std::time::Duration;

use client::retry::optional;
use client::{Api, format_error};
use futures::FutureExt;
use futures::future::{BoxFuture, join3};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceSlice;
use kube::api::{DeleteParams, ListParams};
use tokio::time::sleep;

use super::DraManager;
use super::gpus::{DRIVER, units};
use crate::devices::DeviceContext;
use crate::status::phase::is_final;

const RETRY_DELAY: Duration = Duration::from_secs(30);
/// The time for a driver to register again after its update or a restart of rk.
const DRIVER_GRACE_PERIOD: Duration = Duration::from_secs(90);

pub(crate) fn task(context: &Arc<DeviceContext>) -> BoxFuture<'static, ()> {
    let context = context.clone();
    let all = async move {
        let (claims, node) = (&context.claims, &context.config.name);
        join3(retry_unprepare(claims), clean_up_slices(claims, node), Box::pin(release_orphaned_devices(&context)))
            .await
    };
    all.map(drop).boxed()
}

/// Releases devices that are held without a checkpoint entry. It first waits for pods that were deleted in the meantime
/// to terminate.
async fn release_orphaned_devices(context: &DeviceContext) {
    context.pods.synced().await;
    sleep(DRIVER_GRACE_PERIOD).await;
    loop {
        let phase = |pod: &Arc<Pod>| pod.status.as_ref().and_then(|status| status.phase.clone()).unwrap_or_default();
        let lives = |pod: &Arc<Pod>| context.is_bound_here(pod) && !is_final(&phase(pod));
        let pods: Vec<_> = context.pods.list().into_iter().filter(lives).collect();
        match context.claims.recover_checkpoint(&pods).await {
            Ok(()) => return,
            Err(error) => {
                tracing::debug!(error = %format_error(&error), "cannot release the devices of deleted ResourceClaims; retrying")
            }
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn retry_unprepare(claims: &DraManager) {
    loop {
        let done = claims.unprepare_unused().await;
        tokio::select! {
            () = claims.unprepare_needed.notified() => {}
            () = sleep(RETRY_DELAY), if !done => {}
        }
    }
}

async fn clean_up_slices(claims: &DraManager, node: &str) {
    loop {
        sleep(DRIVER_GRACE_PERIOD).await;
        match delete_stale_slices(claims, node).await {
            Ok(()) => claims.driver_removed.notified().await,
            Err(error) => {
                tracing::debug!(error = %format_error(&error), "cannot delete the ResourceSlices of unregistered drivers; retrying")
            }
        }
    }
}

async fn delete_stale_slices(claims: &DraManager, node: &str) -> kube::Result<()> {
    let api: Api<ResourceSlice> = Api::all(claims.client.clone());
    for slice in api.list(&ListParams::default().fields(&format!("spec.nodeName={node}"))).await? {
        let own = slice.spec.driver == DRIVER && !units(&claims.gpus.current()).is_empty();
        if own || claims.drivers.has(&slice.spec.driver) {
            continue;
        }
        let name = slice.metadata.name.unwrap_or_default();
        tracing::info!(
            slice = name,
            driver = slice.spec.driver,
            "deleting ResourceSlice because its DRA driver is not registered"
        );
        optional(api.delete(&name, &DeleteParams::default()).await)?;
    }
    Ok(())
}
