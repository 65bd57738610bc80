//! The built-in controllers, rk's equivalent of kube-controller-manager.
//!
//! Each controller has a pure plan (state and time in, actions out) and a thin shell that reads informers and writes
//! through the API. They share the worker loop (`runner`), the work queue (`queue`), tracking of their own writes
//! (`expectations`), the rules for batching changes under load (`urgency`), the lookup of selectors by label
//! (`selector_index`) and the back-off for pods that fail immediately (`failure_backoff`).
//!
//! The executable runs them on the elected leader, and may start them again after a re-election. Invariant: plans use
//! no clock, task or file.
#![forbid(unsafe_code)]

mod compat;
mod conditions;
mod context;
mod controller_ref;
mod discovery;
mod disruption_target;
mod error;
mod expectations;
mod failure_backoff;
mod incremental;
mod intstr;
mod metrics;
mod pod_control;
mod pod_handlers;
mod pods;
mod queue;
mod revisions;
mod runner;
mod selector_index;
mod template_hash;
mod urgency;

mod attach_detach;
mod autoscaler;
mod certificates;
mod cronjob;
mod daemonset;
mod deployment;
mod device_taints;
mod disruption;
mod endpoints;
mod fair_queue;
mod garbage_collector;
mod helm_chart;
mod job;
mod load_balancer;
mod local_volumes;
mod namespace;
mod node_ipam;
mod node_lifecycle;
mod pod_gc;
mod pod_group_protection;
mod pvc_protection;
mod replicaset;
mod replicated_volumes;
mod resource_claims;
mod resource_quota;
mod root_ca;
mod service_account;
mod snapshots;
mod statefulset;
mod storage_migration;
mod token_cleaner;
mod volumes;

pub use compat::*;
use std::time::Duration;

use client::Informers;
use tokio_util::sync::CancellationToken;

pub use helm_chart::Settings as HelmCharts;
pub use load_balancer::{AddressPool, REQUESTED_IP_ANNOTATIONS};
pub use metrics::Metrics;
pub use node_lifecycle::FastFailover;

/// Cluster configuration for the controllers.
#[derive(Clone, Debug)]
pub struct Config {
    /// The PEM CA bundle with which pods verify the API server. It is published in every namespace.
    pub root_ca_pem: String,
    /// The cluster's pod CIDR.
    pub cluster_cidr: ipnet::IpNet,
    /// The prefix length of one node's share of `cluster_cidr`.
    pub node_cidr_mask: u8,
    /// The secondary pod CIDR of a dual-stack cluster. Each node gets a /64 of IPv6 or a /24 of IPv4.
    pub second_cidr: Option<ipnet::IpNet>,
    /// How many finished pods are kept before the oldest are deleted.
    pub terminated_pod_threshold: usize,
    /// The node monitor grace period: how long a node may be unresponsive before it is marked unreachable.
    pub node_grace: Duration,
    /// `None` keeps upstream's eviction behavior.
    pub fast_failover: Option<FastFailover>,
    /// The CA that signs approved CSRs. `None` leaves them to an external signer.
    pub signer: Option<pki::Ca>,
    /// API server addresses besides the endpoints. Nodes never get certificates for these.
    pub api_addresses: Vec<std::net::IpAddr>,
    /// The directory on nodes for the built-in provisioner's volumes. `None` disables the provisioner.
    pub local_storage: Option<String>,
    /// The load balancer address pool; an empty pool uses the nodes' addresses. `None` disables the built-in load
    /// balancer.
    pub load_balancers: Option<AddressPool>,
    /// Settings of the Helm controller. `None` disables it.
    pub helm_charts: Option<HelmCharts>,
    pub metrics: Metrics,
}

impl Config {
    /// The defaults: a /24 (IPv6: /64) per node, 12,500 terminated pods and a 50 s node grace period.
    pub fn new(root_ca_pem: String, cluster_cidr: ipnet::IpNet) -> Self {
        Self {
            root_ca_pem,
            cluster_cidr,
            node_cidr_mask: node_ipam::default_mask(cluster_cidr),
            second_cidr: None,
            terminated_pod_threshold: 12_500,
            node_grace: Duration::from_secs(50),
            fast_failover: None,
            signer: None,
            api_addresses: Vec::new(),
            local_storage: None,
            load_balancers: None,
            helm_charts: None,
            metrics: Metrics::default(),
        }
    }
}

/// Runs all controllers until `stop` is cancelled and their work in flight has ended.
pub async fn run(client: kube::Client, informers: Informers, config: Config, stop: CancellationToken) {
    let replica_storage = config.local_storage.clone();
    run_with_replica_storage(client, informers, config, replica_storage, stop).await;
}

/// Like [`run`]. `replica_storage` is the storage directory for new replicas. With `None`, each node uses its own.
#[doc(hidden)]
pub async fn run_with_replica_storage(
    client: kube::Client,
    informers: Informers,
    config: Config,
    replica_storage: Option<String>,
    stop: CancellationToken,
) {
    let context = context::Context::new(client, informers, config, stop.clone());
    namespace::start(&context);
    service_account::start(&context);
    root_ca::start(&context);
    replicaset::start(&context);
    deployment::start(&context);
    daemonset::start(&context);
    job::start(&context);
    cronjob::start(&context);
    statefulset::start(&context);
    volumes::start(&context);
    endpoints::start(&context);
    node_ipam::start(&context);
    node_lifecycle::start(&context);
    pod_gc::start(&context);
    garbage_collector::start(&context);
    disruption::start(&context);
    autoscaler::start(&context);
    pvc_protection::start(&context);
    pod_group_protection::start(&context);
    resource_claims::start(&context);
    device_taints::start(&context);
    attach_detach::start(&context);
    resource_quota::start(&context);
    certificates::start(&context);
    storage_migration::start(&context);
    token_cleaner::start(&context);
    let relief = snapshots::external_controller::start(&context);
    local_volumes::start(&context, &relief);
    replicated_volumes::start(&context, replica_storage);
    snapshots::start(&context, &relief);
    load_balancer::start(&context);
    helm_chart::start(&context);
    stop.cancelled().await;
    context.drained().await;
}

/// All controllers together: started, stopped and restarted in one process, as leader election does.
#[cfg(test)]
mod tests {
    use std::time::Duration;

    use client::Informers;
    use client::testing::FakeApi;
    use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
    use k8s_openapi::api::core::v1::{Namespace, Node, ServiceAccount};
    use objects::pods::CachedPod;
    use serde_json::json;
    use tokio::runtime::Handle;
    use tokio::time::{Instant, sleep, timeout};
    use tokio_util::sync::CancellationToken;

    use crate::{Config, run};

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn deployment(name: &str) -> Deployment {
        serde_json::from_value(json!({
            "metadata": {"name": name, "namespace": "ns"},
            "spec": {"replicas": 2, "selector": {"matchLabels": {"app": name}},
                     "template": {"metadata": {"labels": {"app": name}},
                                  "spec": {"containers": [{"name": "c", "image": "v1"}]}}}
        }))
        .unwrap()
    }

    fn pods_of(fake: &FakeApi, app: &str) -> Option<()> {
        let of_app =
            |pod: &CachedPod| pod.metadata.labels.as_ref().is_some_and(|l| l.get("app").is_some_and(|a| a == app));
        (fake.list::<CachedPod>().iter().filter(|pod| of_app(pod)).count() == 2).then_some(())
    }

    /// Tasks of the process, once their number no longer changes.
    async fn tasks() -> usize {
        let deadline = Instant::now() + TIMEOUT;
        let (mut alive, mut same) = (0, 0);
        while same < 25 {
            let now = Handle::current().metrics().num_alive_tasks();
            same = if now == alive { same + 1 } else { 0 };
            alive = now;
            assert!(Instant::now() < deadline, "the number of tasks goes on changing: {alive}");
            sleep(Duration::from_millis(20)).await;
        }
        alive
    }

    #[tokio::test]
    async fn controllers_stop_at_once_and_start_again_in_the_same_process() {
        let fake = FakeApi::new();
        fake.put(&serde_json::from_value::<Namespace>(json!({"metadata": {"name": "ns"}})).unwrap()).unwrap();
        let informers = Informers::new(fake.client());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let client = fake.client();
        let mut left = None;
        for round in ["one", "two", "three"] {
            let stop = CancellationToken::new();
            let running = tokio::spawn(run(client.clone(), informers.borrowed(), config.clone(), stop.clone()));
            fake.put(&deployment(round)).unwrap();
            let node = format!("node-{round}");
            fake.put(&serde_json::from_value::<Node>(json!({"metadata": {"name": node}})).unwrap()).unwrap();
            fake.wait_for(|f| pods_of(f, round)).await.unwrap_or_else(|| panic!("no pods of {round}"));
            fake.wait_for(|f| f.get::<Node>("", &node)?.spec?.pod_cidr).await.expect("a range of addresses");
            fake.wait_for(|f| f.get::<ServiceAccount>("ns", "default")).await.expect("an account");
            stop.cancel();
            timeout(TIMEOUT, running).await.expect("all has ended").unwrap();
            // No tasks or informers remain.
            let alive = tasks().await;
            assert_eq!(informers.count(), 0, "informers that nobody needs");
            assert!(alive <= *left.get_or_insert(alive), "{alive} tasks, {left:?} after the first round");
            let idle = format!("idle-{round}");
            fake.put(&deployment(&idle)).unwrap();
            let made = |f: &FakeApi| {
                f.list::<ReplicaSet>().iter().any(|set| set.metadata.name.iter().any(|n| n.starts_with(&idle)))
            };
            assert!(!made(&fake), "nobody works");
        }
        // Objects created between the two terms were reconciled.
        assert!(pods_of(&fake, "idle-one").is_some() && pods_of(&fake, "idle-two").is_some());
    }
}
