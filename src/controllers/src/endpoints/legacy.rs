//! The Endpoints controller. Nodes and DNS read only EndpointSlices, so it has its own queue, which under load batches
//! every pod change except a Service's first ready address.

use client::retry::optional;
use client::{Change, Informer, ObjectKey};
use k8s_openapi::api::core::v1::{Endpoints, Service};
use kube::api::{DeleteParams, PostParams};
use objects::pods::CachedPod;

use super::backend::{self, PortResolver};
use super::{endpoints_object, is_managed, selected_pods};
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::expectations::Expectations;
use crate::queue::Queue;
use crate::runner::{Next, Reconcile};
use crate::urgency::Urgency;

struct Controller {
    context: Context,
    services: Informer<Service>,
    pods: Informer<CachedPod>,
    endpoints: Informer<Endpoints>,
    expectations: Expectations,
}

/// Returns the queue, to which the caller adds the Services of changed pods.
pub(super) fn start(context: &Context) -> Queue {
    let informers = &context.informers;
    let (services, pods, endpoints) =
        (informers.of::<Service>(), informers.of::<CachedPod>(), informers.of::<Endpoints>());
    let queue = context.queue("endpoint");
    context.feed_own(&services, &queue);
    let later = queue.clone();
    context.on_change(&endpoints, move |change| {
        let urgency = match change {
            Change::Added(_) => Urgency::Ignored,
            Change::Modified { .. } => Urgency::Batched,
            Change::Deleted(_) => Urgency::Immediate,
        };
        later.add_with(urgency, ObjectKey::of(&**change.object()));
    });
    let ready = vec![synced(&services), synced(&pods), synced(&endpoints)];
    let expectations = Expectations::default();
    context.run(queue.clone(), Controller { context: context.clone(), services, pods, endpoints, expectations }, ready);
    queue
}

impl Controller {
    /// Deletes the Endpoints of a deleted Service. It has no owner reference, so garbage collection does not remove it.
    async fn clean(&self, key: &ObjectKey) -> Result<Next, ReconcileError> {
        let managed = self.endpoints.get_key(key).is_some_and(|endpoints| {
            let labels = endpoints.metadata.labels.as_ref();
            labels.is_some_and(|labels| labels.contains_key(endpoints_object::MANAGED_BY))
        });
        if managed {
            let api = self.context.api::<Endpoints>(&key.namespace);
            optional(api.delete(&key.name, &DeleteParams::default()).await)?;
        }
        Ok(Next::Done)
    }

    /// The desired object, which has the addresses of the Service's primary IP family.
    fn desired(&self, service: &Service, old: Option<&Endpoints>) -> Result<Endpoints, ReconcileError> {
        let (family, mut ports) = (backend::families(service).first().copied(), PortResolver::new(service));
        let selected = selected_pods(&self.pods, service)?;
        let backends: Vec<_> = selected.iter().filter_map(|pod| backend::backend(&mut ports, pod, family?)).collect();
        Ok(endpoints_object::endpoints(service, &backends, old))
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        if !self.expectations.satisfied(&key, &self.endpoints) {
            return Ok(Next::StaleCache);
        }
        let Some(service) = self.services.get_key(&key) else { return self.clean(&key).await };
        if !is_managed(&service) {
            return Ok(Next::Done);
        }
        let old = self.endpoints.get_key(&key);
        let new = self.desired(&service, old.as_deref())?;
        let api = self.context.api::<Endpoints>(&key.namespace);
        let written = match old {
            None => api.create_meta(&PostParams::default(), &new).await?,
            Some(old) if *old != new => api.replace_meta(&key.name, &PostParams::default(), &new).await?,
            Some(_) => return Ok(Next::Done),
        };
        self.expectations.expect_revision(&key, written.revision);
        Ok(Next::Done)
    }
}
