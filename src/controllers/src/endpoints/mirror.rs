//! Mirrors Endpoints that were written by hand, for services without a selector, into endpoint slices: node agents
//! and DNS read slices alone.

mod plan;

use client::{Index, Informer, ObjectKey};
use k8s_openapi::api::core::v1::{Endpoints, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::slices::{MANAGED_BY, SERVICE_NAME};
use super::write_slices;
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::expectations::Expectations;
use crate::runner::{Next, Reconcile};

const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
const SKIP: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Objects that hold a leader election's record list no endpoints.
const LEADER: &str = "control-plane.alpha.kubernetes.io/leader";

/// Mirrored slices by `namespace/service`.
const BY_SERVICE: Index<EndpointSlice> = Index {
    name: "mirrored-service",
    values: |slice| mirrored(&slice.metadata).map(|key| key.to_string()).into_iter().collect(),
};

/// The Endpoints that a slice of ours mirrors.
fn mirrored(meta: &ObjectMeta) -> Option<ObjectKey> {
    let labels = meta.labels.as_ref()?;
    let ours = labels.get(MANAGED_BY).is_some_and(|manager| manager == MANAGER);
    let name = labels.get(SERVICE_NAME).filter(|_| ours)?;
    Some(ObjectKey::new(meta.namespace.clone().unwrap_or_default(), name.clone()))
}

struct Controller {
    context: Context,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    endpoints: Informer<Endpoints>,
    expectations: Expectations,
}

pub(super) fn start(context: &Context) {
    let services = context.informers.of::<Service>();
    let (slices, endpoints) = (context.informers.of::<EndpointSlice>(), context.informers.of::<Endpoints>());
    let queue = context.queue("endpoint-slice-mirroring");
    context.feed_own(&services, &queue);
    let known = services.clone();
    context.feed(&endpoints, &queue, move |change| {
        let key = ObjectKey::of(&**change.object());
        if known.get_key(&key).is_some_and(|service| has_selector(&service)) { Vec::new() } else { vec![key] }
    });
    context.feed(&slices, &queue, |change| {
        let states = [Some(change.object()), change.old()].into_iter().flatten();
        states.filter_map(|slice| mirrored(&slice.metadata)).collect()
    });
    let ready = vec![synced(&services), synced(&slices), synced(&endpoints)];
    let context = context.clone();
    let runner = context.clone();
    let controller = Controller { context, services, slices, endpoints, expectations: Expectations::default() };
    runner.run(queue, controller, ready);
}

fn is_mirrored(endpoints: &Endpoints) -> bool {
    let meta = &endpoints.metadata;
    let skipped = meta.labels.as_ref().and_then(|labels| labels.get(SKIP)).is_some_and(|value| value == "true");
    let leader = meta.annotations.as_ref().is_some_and(|annotations| annotations.contains_key(LEADER));
    !skipped && !leader && meta.deletion_timestamp.is_none()
}

/// Whether the Service has a selector. Only Endpoints of Services without one are mirrored.
fn has_selector(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.selector.as_ref()).is_some_and(|selector| !selector.is_empty())
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        if !self.expectations.satisfied(&key, &self.slices) {
            return Ok(Next::StaleCache);
        }
        let endpoints = self.endpoints.get_key(&key).filter(|endpoints| is_mirrored(endpoints));
        let service = self.services.get_key(&key).filter(|service| !has_selector(service));
        let existing = self.slices.by_index(&BY_SERVICE, &key.to_string());
        let source = endpoints.filter(|_| service.is_some());
        let plan = plan::plan(source.as_deref(), &existing);
        write_slices(&self.context, &self.expectations, &key, plan).await?;
        if existing.is_empty() && source.is_none() {
            self.expectations.forget(&key);
        }
        Ok(Next::Done)
    }
}

/// EndpointSlice mirroring against the fake API server.
#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::FakeApi;
    use k8s_openapi::api::core::v1::{Endpoints, Service};
    use k8s_openapi::api::discovery::v1::EndpointSlice;
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use super::MANAGER;
    use crate::Config;
    use crate::context::Context;
    use crate::endpoints::slices::MANAGED_BY;

    fn endpoints(name: &str, ip: &str) -> Endpoints {
        serde_json::from_value(json!({
            "metadata": {"name": name, "namespace": "ns", "uid": format!("endpoints-{name}")},
            "subsets": [{"addresses": [{"ip": ip}], "ports": [{"port": 5432}]}]
        }))
        .unwrap()
    }

    fn service(name: &str) -> Service {
        serde_json::from_value(json!({
            "metadata": {"name": name, "namespace": "ns", "uid": name},
            "spec": {"clusterIP": "10.43.0.9", "ipFamilies": ["IPv4"], "ports": [{"port": 5432, "protocol": "TCP"}]}
        }))
        .unwrap()
    }

    fn addresses(fake: &FakeApi) -> Vec<String> {
        let ours = |slice: &EndpointSlice| slice.metadata.labels.as_ref().is_some_and(|l| l[MANAGED_BY] == MANAGER);
        let slices = fake.list::<EndpointSlice>().into_iter().filter(ours);
        slices.flat_map(|slice| slice.endpoints).flatten().flat_map(|endpoint| endpoint.addresses).collect()
    }

    #[tokio::test]
    async fn slices_follow_the_endpoints_of_a_service_without_selector() {
        let fake = FakeApi::new();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        super::start(&context);
        fake.put(&endpoints("alone", "10.0.0.7")).unwrap();
        fake.put(&service("db")).unwrap();
        fake.put(&endpoints("db", "10.0.0.1")).unwrap();
        fake.wait_for(|f| (addresses(f) == ["10.0.0.1"]).then_some(())).await.expect("mirrored");
        fake.put(&endpoints("db", "10.0.0.2")).unwrap();
        fake.wait_for(|f| (addresses(f) == ["10.0.0.2"]).then_some(())).await.expect("followed");
        fake.delete::<Endpoints>("ns", "db").unwrap();
        fake.wait_for(|f| addresses(f).is_empty().then_some(())).await.expect("gone");
    }
}
