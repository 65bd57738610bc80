//! Watches the kinds that manifest objects depend on (Namespaces, ServiceAccounts, PriorityClasses, CRDs), to retry
//! rejected objects.

use client::{Informers, Observed};
use futures::stream::{BoxStream, SelectAll, StreamExt};
use k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use k8s_openapi::api::scheduling::v1::PriorityClass;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::discovery::ApiResource;
use tokio_util::sync::{CancellationToken, DropGuard};

/// The watches stop when this is dropped.
pub(super) struct DependencyWatch {
    changes: SelectAll<BoxStream<'static, ()>>,
    _informers: Informers,
    _stop: DropGuard,
}

impl DependencyWatch {
    pub(super) fn watch(informers: &Informers) -> Self {
        let (informers, stop) = (informers.borrowed(), CancellationToken::new());
        let definitions = ApiResource::erase::<CustomResourceDefinition>(&());
        // CRDs are large, so watch only their metadata.
        let definitions = informers.metadata(&definitions, stop.clone()).subscribe().map(|_| ()).boxed();
        let changes = [
            changes_of::<Namespace>(&informers),
            changes_of::<ServiceAccount>(&informers),
            changes_of::<PriorityClass>(&informers),
        ];
        let changes = changes.into_iter().chain([definitions]).collect();
        Self { changes, _informers: informers, _stop: stop.drop_guard() }
    }

    /// Waits for a change and drains the ones already queued.
    pub(super) async fn changed(&mut self) {
        if self.changes.next().await.is_none() {
            std::future::pending::<()>().await;
        }
        while let Some(Some(())) = futures::FutureExt::now_or_never(self.changes.next()) {}
    }
}

fn changes_of<K: Observed<DynamicType = ()>>(informers: &Informers) -> BoxStream<'static, ()> {
    informers.of::<K>().subscribe().map(|_| ()).boxed()
}
