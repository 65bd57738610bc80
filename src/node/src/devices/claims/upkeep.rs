//! What goes on beside the pods: devices that their driver would not take back are offered to it again, and slices are
//! deleted whose driver does not come back, so that nobody is sent here for them. What is held for claims that are gone is given back.

use std::sync::Arc;
use std::time::Duration;

use client::retry::optional;
use client::{Api, chain};
use futures::FutureExt;
use futures::future::{BoxFuture, join3};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceSlice;
use kube::api::{DeleteParams, ListParams};
use tokio::time::sleep;

use super::Claims;
use super::gpus::{DRIVER, units};
use crate::devices::DeviceContext;
use crate::status::phase::is_final;

const RETRY: Duration = Duration::from_secs(30);
/// For a driver to come back in: it is updated, or rk has just started.
const GRACE: Duration = Duration::from_secs(90);

pub(crate) fn task(context: &Arc<DeviceContext>) -> BoxFuture<'static, ()> {
    let context = context.clone();
    let all = async move {
        let (claims, node) = (&context.claims, &context.config.name);
        join3(undo(claims), sweep(claims, node), Box::pin(reclaim(&context))).await
    };
    all.map(drop).boxed()
}

/// Goes after what is held without a record. Pods that were deleted meanwhile end first.
async fn reclaim(context: &DeviceContext) {
    context.pods.synced().await;
    sleep(GRACE).await;
    loop {
        let phase = |pod: &Arc<Pod>| pod.status.as_ref().and_then(|status| status.phase.clone()).unwrap_or_default();
        let lives = |pod: &Arc<Pod>| context.is_mine(pod) && !is_final(&phase(pod));
        let pods: Vec<_> = context.pods.list().into_iter().filter(lives).collect();
        match context.claims.reclaim(&pods).await {
            Ok(()) => return,
            Err(error) => tracing::debug!(error = %chain(&error), "devices of former claims are still held"),
        }
        sleep(RETRY).await;
    }
}

async fn undo(claims: &Claims) {
    loop {
        let done = claims.undo_idle().await;
        tokio::select! {
            () = claims.work.notified() => {}
            () = sleep(RETRY), if !done => {}
        }
    }
}

async fn sweep(claims: &Claims, node: &str) {
    loop {
        sleep(GRACE).await;
        match delete(claims, node).await {
            Ok(()) => claims.gone.notified().await,
            Err(error) => tracing::debug!(error = %chain(&error), "slices of former drivers are still there"),
        }
    }
}

async fn delete(claims: &Claims, node: &str) -> kube::Result<()> {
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
            "the driver is gone: its devices are taken off the list"
        );
        optional(api.delete(&name, &DeleteParams::default()).await)?;
    }
    Ok(())
}
