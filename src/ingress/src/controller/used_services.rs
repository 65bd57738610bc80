//! Filters the changes of Services and EndpointSlices, so that only those that can affect the table cause an update.

use std::collections::BTreeSet;
use std::sync::Arc;

use client::{Change, Informer, Observed};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use objects::load_balancers::is_gateway_service;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// Namespace and name.
type Names = BTreeSet<(String, String)>;

/// The Services that the last compilation looked up, including missing ones. `None` counts all Services as used.
#[derive(Clone, Default)]
pub(super) struct UsedServices(Arc<watch::Sender<Option<Names>>>);

/// An object that belongs to a Service.
pub(super) trait ServicePart: Observed {
    fn is_used(&self, names: &Names) -> bool;
}

fn contains(names: &Names, namespace: Option<&String>, name: Option<&String>) -> bool {
    namespace.zip(name).is_some_and(|(namespace, name)| names.contains(&(namespace.clone(), name.clone())))
}

impl ServicePart for Service {
    fn is_used(&self, names: &Names) -> bool {
        contains(names, self.metadata.namespace.as_ref(), self.metadata.name.as_ref()) || is_gateway_service(self)
    }
}

impl ServicePart for EndpointSlice {
    fn is_used(&self, names: &Names) -> bool {
        let name = self.metadata.labels.as_ref().and_then(|labels| labels.get(SERVICE_NAME_LABEL));
        contains(names, self.metadata.namespace.as_ref(), name)
    }
}

impl UsedServices {
    /// Call before a compilation reads the informers. It may use any Service, and miss a change that arrives meanwhile.
    pub(super) fn reset(&self) {
        self.0.send_replace(None);
    }

    pub(super) fn set(&self, names: Names) {
        self.0.send_replace(Some(names));
    }

    fn is_affected<K: ServicePart>(&self, change: &Change<K>) -> bool {
        let used = self.0.borrow();
        used.as_ref()
            .is_none_or(|names| change.object().is_used(names) || change.old().is_some_and(|old| old.is_used(names)))
    }

    /// Notifies `wake` after each change to a used Service, until the returned handle is dropped.
    pub(super) fn notify_on_change<K: ServicePart>(
        &self,
        informer: &Informer<K>,
        wake: &Arc<Notify>,
    ) -> AbortOnDropHandle<()> {
        let (mut changes, used, wake) = (informer.subscribe(), self.clone(), Arc::clone(wake));
        AbortOnDropHandle::new(tokio::spawn(async move {
            while let Some(change) = changes.next().await {
                if used.is_affected(&change) {
                    wake.notify_one();
                }
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn slice(namespace: &str, service: &str) -> Arc<EndpointSlice> {
        let metadata = json!({"namespace": namespace, "name": "a", "labels": {SERVICE_NAME_LABEL: service}});
        Arc::new(serde_json::from_value(json!({"metadata": metadata, "addressType": "IPv4", "endpoints": []})).unwrap())
    }

    fn used() -> UsedServices {
        let used = UsedServices::default();
        used.set(Names::from([("shop".to_owned(), "web".to_owned())]));
        used
    }

    #[test]
    fn compilations_do_not_grow_with_unused_services() {
        for count in [10, 1000] {
            let names = (0..count).map(|number| format!("other-{number}")).chain(["web".to_owned()]);
            let changes = names.flat_map(|name| ["shop", "blog"].map(|namespace| slice(namespace, &name)));
            let used = used();
            assert_eq!(changes.map(Change::Added).filter(|change| used.is_affected(change)).count(), 1);
        }
    }

    #[test]
    fn slice_that_leaves_a_used_service_affects_the_table() {
        assert!(used().is_affected(&Change::Modified { old: slice("shop", "web"), new: slice("shop", "other") }));
    }

    #[test]
    fn every_service_is_used_during_a_compilation() {
        let added = |name: &str| {
            let service = json!({"metadata": {"namespace": "shop", "name": name}});
            Change::Added(Arc::new(serde_json::from_value::<Service>(service).unwrap()))
        };
        let used = used();
        assert!(used.is_affected(&added("web")) && !used.is_affected(&added("other")));
        used.reset();
        assert!(used.is_affected(&added("other")));
    }
}
