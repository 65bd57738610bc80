//! Deprecated names from earlier releases. The modules that had them re-export them. New code must not use them.
//!
//! Each module here is re-exported by the module that used to define its items.

pub(crate) mod root {
    pub use super::start::StartOptions;
    #[deprecated(note = "use `node::HistoryQuery`")]
    pub use crate::HistoryQuery as HistoryWish;
    #[deprecated(note = "use `node::SelfTestMarker`")]
    pub use crate::SelfTestMarker as Mark;
    #[deprecated(note = "use `node::UsageSeries`")]
    pub use crate::UsageSeries as Figures;

    #[deprecated(note = "use `node::network::dns`")]
    pub use crate::network::dns;
    #[deprecated(note = "use `node::network::family`")]
    pub use crate::network::ip_family as family;
    #[deprecated(note = "use `node::network::policies`")]
    pub use crate::network::policies;
    #[deprecated(note = "use `node::network::services`")]
    pub use crate::network::services;

    #[deprecated(note = "use the `ingress` crate")]
    pub mod ingress {
        pub use ::ingress::{
            classes, compile, gateways, hosts, namespace_budgets as budgets, table_delta as pieces, traefik,
        };
    }
}

pub(crate) mod dns {
    #[deprecated(note = "`Node::start` starts the DNS server")]
    pub fn start(node: &crate::Node) {
        crate::network::dns::spawn(&node.subsystems.dns);
    }
}

pub(crate) mod services {
    #[deprecated(note = "`Node::start` starts the Service proxy")]
    pub fn start(node: &crate::Node) {
        crate::network::services::spawn(&node.subsystems.services);
    }
}

pub(crate) mod port {
    #[deprecated(note = "use `Node::serve_kubelet_port`")]
    pub fn start(node: &crate::Node, authority: crate::http::kubelet_port::ServingCertIssuer) {
        node.serve_kubelet_port(authority);
    }
}

pub(crate) mod endpoints {
    #[deprecated(note = "use `objects::endpoints`")]
    pub use objects::endpoints::{
        SlicesByService as Slices, address, is_ready, is_serving, is_serving_and_terminating,
    };
}

/// Former items of [`crate::http`].
pub(crate) mod in_http {
    #[deprecated(note = "use `node::http::backend`")]
    pub use crate::http::backend as host;
    #[deprecated(note = "use `node::http::cpu_rates`")]
    pub use crate::http::cpu_rates as usage;
    #[deprecated(note = "use `node::http::kubelet_port`")]
    pub use crate::http::kubelet_port as port;
}

/// Former items of [`crate::http::backend`].
pub(crate) mod in_http_backend {
    #[deprecated(note = "use `node::http::backend::UsageAmounts`")]
    pub use crate::http::backend::UsageAmounts as Filled;
}

/// Former items of [`crate::http::cpu_rates`].
pub(crate) mod in_http_cpu_rates {
    #[deprecated(note = "use `node::http::cpu_rates::CpuMeter`")]
    pub use crate::http::cpu_rates::CpuMeter as Meter;
}

/// Former items of [`crate::http::kubelet_port`].
pub(crate) mod in_http_kubelet_port {
    #[deprecated(note = "use `node::http::kubelet_port::ServingCertIssuer`")]
    pub use crate::http::kubelet_port::ServingCertIssuer as Authority;
}

/// Former items of [`crate::network::policies`].
pub(crate) mod in_network_policies {
    #[deprecated(note = "use `node::network::policies::admin_policies`")]
    pub use crate::network::policies::admin_policies as decrees;
    #[deprecated(note = "use `node::network::policies::admin_policy_stream`")]
    pub use crate::network::policies::admin_policy_stream as told;
    #[deprecated(note = "use `node::network::policies::peer_info`")]
    pub use crate::network::policies::peer_info as facts;
    #[deprecated(note = "use `node::network::policies::pod_index`")]
    pub use crate::network::policies::pod_index as directory;
}

/// Former items of [`crate::network::policies::admin_policies`].
pub(crate) mod in_network_policies_admin_policies {
    #[deprecated(note = "use `node::network::policies::admin_policies::AdminPolicy`")]
    pub use crate::network::policies::admin_policies::AdminPolicy as Decree;
    #[deprecated(note = "use `node::network::policies::admin_policies::AdminRule`")]
    pub use crate::network::policies::admin_policies::AdminRule as Clause;
    #[deprecated(note = "use `node::network::policies::admin_policies::policy_warnings`")]
    pub use crate::network::policies::admin_policies::policy_warnings as findings;
}

/// Former items of [`crate::network::policies::admin_policy_stream`].
pub(crate) mod in_network_policies_admin_policy_stream {
    #[deprecated(note = "use `node::network::policies::admin_policy_stream::AdminPolicyList`")]
    pub use crate::network::policies::admin_policy_stream::AdminPolicyList as Line;
}

/// Former items of [`crate::network::policies::model`].
pub(crate) mod in_network_policies_model {
    #[deprecated(note = "use `node::network::policies::model::ConnectionPeer`")]
    pub use crate::network::policies::model::ConnectionPeer as Party;
    #[deprecated(note = "use `node::network::policies::model::PolicyDecision`")]
    pub use crate::network::policies::model::PolicyDecision as Judgement;
    #[deprecated(note = "use `node::network::policies::model::PolicyModel`")]
    pub use crate::network::policies::model::PolicyModel as World;
}

/// Former items of [`crate::network::policies::peer_info`].
pub(crate) mod in_network_policies_peer_info {
    #[deprecated(note = "use `node::network::policies::peer_info::NodePeerInfo`")]
    pub use crate::network::policies::peer_info::NodePeerInfo as NodeFacts;
    #[deprecated(note = "use `node::network::policies::peer_info::PodPeerInfo`")]
    pub use crate::network::policies::peer_info::PodPeerInfo as PodFacts;
}

/// Former items of [`crate::network::policies::pod_index`].
pub(crate) mod in_network_policies_pod_index {
    #[deprecated(note = "use `node::network::policies::pod_index::PodIndexEvent`")]
    pub use crate::network::policies::pod_index::PodIndexEvent as Line;
}

/// Former items of [`crate::network::services::table`].
pub(crate) mod in_network_services_table {
    #[deprecated(note = "use `node::network::services::table::NodeTopology`")]
    pub use crate::network::services::table::NodeTopology as Place;
    #[deprecated(note = "use `node::network::services::table::SkippedServices`")]
    pub use crate::network::services::table::SkippedServices as Skip;
}

/// Former items of [`crate::plan`].
pub(crate) mod in_plan {
    #[deprecated(note = "use `node::plan::PodFailure`")]
    pub use crate::plan::PodFailure as Verdict;
    #[deprecated(note = "use `node::plan::PodSyncState`")]
    pub use crate::plan::PodSyncState as Memory;
    #[deprecated(note = "use `node::plan::WaitingState`")]
    pub use crate::plan::WaitingState as Waiting;
    #[deprecated(note = "use `node::plan::restart_all`")]
    pub use crate::plan::restart_all as anew;
}

/// Former items of [`crate::plan::actions`].
pub(crate) mod in_plan_actions {
    #[deprecated(note = "use `node::plan::actions::ContainerToKill`")]
    pub use crate::plan::actions::ContainerToKill as Kill;
    #[deprecated(note = "use `node::plan::actions::ContainerToStart`")]
    pub use crate::plan::actions::ContainerToStart as Start;
    #[deprecated(note = "use `node::plan::actions::PodActions`")]
    pub use crate::plan::actions::PodActions as Plan;
    #[deprecated(note = "use `node::plan::actions::is_finished_by_sandbox_loss`")]
    pub use crate::plan::actions::is_finished_by_sandbox_loss as is_over;
}

/// Former items of [`crate::plan::resize`].
pub(crate) mod in_plan_resize {
    #[deprecated(note = "use `node::plan::resize::POD_LEVEL`")]
    pub use crate::plan::resize::POD_LEVEL as WHOLE;
    #[deprecated(note = "use `node::plan::resize::ResizeCondition`")]
    pub use crate::plan::resize::ResizeCondition as Note;
    #[deprecated(note = "use `node::plan::resize::ResizeState`")]
    pub use crate::plan::resize::ResizeState as Resize;
    #[deprecated(note = "use `node::plan::resize::ResourceAllocation`")]
    pub use crate::plan::resize::ResourceAllocation as Held;
}

/// Former items of [`crate::plan::restart_all`].
pub(crate) mod in_plan_restart_all {
    #[deprecated(note = "use `node::plan::restart_all::is_restarting_all`")]
    pub use crate::plan::restart_all::is_restarting_all as ends;
}

/// Former items of [`crate::plan::view`].
pub(crate) mod in_plan_view {
    #[deprecated(note = "use `node::plan::view::ContainerExit`")]
    pub use crate::plan::view::ContainerExit as Exit;
    #[deprecated(note = "use `node::plan::view::InstanceState`")]
    pub use crate::plan::view::InstanceState as State;
    #[deprecated(note = "use `node::plan::view::SandboxState`")]
    pub use crate::plan::view::SandboxState as Sandbox;
}

/// Former items of [`crate::spec`].
pub(crate) mod in_spec {
    #[deprecated(note = "use `node::spec::ContainerRole`")]
    pub use crate::spec::ContainerRole as Role;
    #[deprecated(note = "use `node::spec::downward_api`")]
    pub use crate::spec::downward_api as fields;
    #[deprecated(note = "use `node::spec::hosts_and_dns`")]
    pub use crate::spec::hosts_and_dns as files;
    #[deprecated(note = "use `node::spec::quantities`")]
    pub use crate::spec::quantities as amounts;
}

/// Former items of [`crate::spec::container`].
pub(crate) mod in_spec_container {
    #[deprecated(note = "use `node::spec::container::MAX_GRACE_SECONDS`")]
    pub use crate::spec::container::MAX_GRACE_SECONDS as LONGEST_GRACE;
}

/// Former items of [`crate::spec::downward_api`].
pub(crate) mod in_spec_downward_api {
    #[deprecated(note = "use `node::spec::downward_api::PodAddresses`")]
    pub use crate::spec::downward_api::PodAddresses as Addresses;
}

/// Former items of [`crate::spec::env`].
pub(crate) mod in_spec_env {
    #[deprecated(note = "use `node::spec::env::EnvSources`")]
    pub use crate::spec::env::EnvSources as Sources;
}

/// Former items of [`crate::spec::pod`].
pub(crate) mod in_spec_pod {
    #[deprecated(note = "use `node::spec::pod::has_user_namespace`")]
    pub use crate::spec::pod::has_user_namespace as has_own_users;
}

/// Former items of [`crate::spec::resources`].
pub(crate) mod in_spec_resources {
    #[deprecated(note = "use `node::spec::resources::RequestOrLimit`")]
    pub use crate::spec::resources::RequestOrLimit as Side;
    #[deprecated(note = "use `node::spec::resources::pod_with_pids_limit`")]
    pub use crate::spec::resources::pod_with_pids_limit as pod_within;
}

/// Former items of [`crate::status::phase`].
pub(crate) mod in_status_phase {
    #[deprecated(note = "use `node::status::phase::compute`")]
    pub use crate::status::phase::compute as of;
}

/// Former names of methods and associated constants.
mod methods {
    use crate::Node;
    use crate::http::Api;
    use crate::network::ip_family::Family;
    use crate::network::policies::admin_policies::ClusterPolicy;
    use crate::network::policies::model::ConnectionPeer;
    use crate::network::policies::model::Direction;
    use crate::network::policies::model::PolicyDecision;
    use crate::network::policies::model::PolicyModel;
    use crate::network::policies::peer_info::NodePeerInfo;
    use crate::network::policies::peer_info::PodPeerInfo;
    use crate::network::policies::pod_index::PodIndexEvent;
    use crate::plan::resize::ResizeState;
    use crate::plan::view::PodView;
    use client::Change;
    use k8s_openapi::api::core::v1::{self, Pod};
    use net::Protocol;
    use objects::network_policies::ClusterWide;
    use runtime::ContainerStatus;
    use runtime::PodStatus;
    use std::net::IpAddr;
    use std::sync::Arc;

    impl Api {
        #[deprecated(note = "use `for_node`")]
        pub fn of(node: &Node) -> Arc<Api> {
            Self::for_node(node)
        }
    }

    impl ClusterPolicy {
        #[deprecated(note = "use `selects_nodes`")]
        pub fn names_nodes(&self) -> bool {
            self.selects_nodes()
        }

        #[deprecated(note = "use `from_object`")]
        pub fn of<K: kube::Resource<DynamicType = ()> + ClusterWide>(object: &K) -> Self {
            Self::from_object(object)
        }
    }

    impl PolicyDecision<'_> {
        #[deprecated(note = "use `is_allowed`")]
        pub fn passes(&self) -> bool {
            self.is_allowed()
        }
    }

    impl PolicyModel {
        #[deprecated(note = "use `evaluate`")]
        pub fn judge<A: Into<IpAddr>>(
            &self,
            pod: &PodPeerInfo,
            direction: Direction,
            peer: ConnectionPeer<'_, A>,
            protocol: Protocol,
            port: u16,
        ) -> PolicyDecision<'_> {
            self.evaluate(pod, direction, peer, protocol, port)
        }

        #[deprecated(note = "use `with_admin_policies`")]
        pub fn ruled_by(self, policies: &[ClusterPolicy], nodes: &[NodePeerInfo]) -> Self {
            self.with_admin_policies(policies, nodes)
        }
    }

    impl NodePeerInfo {
        #[deprecated(note = "use `from_node`")]
        pub fn of(node: &v1::Node) -> Self {
            Self::from_node(node)
        }
    }

    impl PodPeerInfo {
        #[deprecated(note = "use `ip_in_family`")]
        pub fn at<A: Family>(&self) -> Option<A> {
            self.ip_in_family()
        }

        #[deprecated(note = "use `port_numbers`")]
        pub fn numbers(&self, name: &str, protocol: Protocol) -> impl Iterator<Item = u16> {
            self.port_numbers(name, protocol)
        }

        #[deprecated(note = "use `from_pod`")]
        pub fn of(pod: &Pod) -> Option<Self> {
            Self::from_pod(pod)
        }
    }

    impl PodIndexEvent {
        #[deprecated(note = "use `from_change`")]
        pub fn of(change: &Change<Pod>) -> Option<Self> {
            Self::from_change(change)
        }
    }

    impl Node {
        #[deprecated(note = "use `duplicate_detected`")]
        pub async fn copied(&self) {
            self.duplicate_detected().await
        }

        #[deprecated(note = "use `stop_pods_for_shutdown`")]
        pub async fn rest(&self) {
            self.stop_pods_for_shutdown().await
        }
    }

    impl ResizeState {
        #[deprecated(note = "use `from_status`")]
        pub fn begin(pod: &Pod, status: &v1::PodStatus) -> ResizeState {
            Self::from_status(pod, status)
        }

        #[deprecated(note = "use `is_applied`")]
        pub fn holds(&self, name: &str) -> bool {
            self.is_applied(name)
        }

        #[deprecated(note = "use `is_resize_requested`")]
        pub fn is_asked(&self, pod: &Pod) -> bool {
            self.is_resize_requested(pod)
        }

        #[deprecated(note = "use `is_fully_applied`")]
        pub fn is_settled(&self) -> bool {
            self.is_fully_applied()
        }

        #[deprecated(note = "use `mark_applied`")]
        pub fn settle(&mut self, name: &str) {
            self.mark_applied(name)
        }
    }

    impl PodView {
        #[deprecated(note = "use `from_status`")]
        pub fn of(status: Option<&PodStatus>, message: impl Fn(&ContainerStatus) -> Option<String>) -> PodView {
            Self::from_status(status, message)
        }
    }
}

mod start {
    use client::Informers;
    use dataplane::Launcher;
    use net::Net;
    use runtime::Runtime;
    use tokio_util::sync::CancellationToken;

    use crate::{LaunchOptions, Node, NodeConfig, StartError, USAGE_SAMPLE_INTERVAL};

    /// The settings of a node in addition to [`NodeConfig`].
    pub struct StartOptions {
        /// Runs the Ingress proxy, DNS and the load balancer announcer.
        pub launcher: Launcher,
        /// Further RuntimeClass handler names that select rk's runtime.
        pub runtime_handler_aliases: Vec<String>,
    }

    impl Node {
        /// Like [`Node::start_with_options`]. The Ingress proxy and DNS are tasks of this process.
        pub async fn start(
            config: NodeConfig,
            client: kube::Client,
            informers: Informers,
            runtime: Runtime,
            net: Net,
            stop: CancellationToken,
        ) -> Result<Node, StartError> {
            let options = StartOptions { launcher: Launcher::in_process(), runtime_handler_aliases: Vec::new() };
            Self::start_with_options(config, client, informers, runtime, net, options, stop).await
        }

        /// Registers the node and starts running its pods, until `stop`. Returns once the Node object exists.
        pub async fn start_with_options(
            config: NodeConfig,
            client: kube::Client,
            informers: Informers,
            runtime: Runtime,
            net: Net,
            StartOptions { launcher, runtime_handler_aliases }: StartOptions,
            stop: CancellationToken,
        ) -> Result<Node, StartError> {
            let options = LaunchOptions {
                eviction_hard: Default::default(),
                launcher,
                runtime_handler_aliases,
                usage_sample_interval: USAGE_SAMPLE_INTERVAL,
                is_upgrade_trial: false,
                network_external_ip: false,
                uplink: objects::nodes::uplink::Uplink::Unmetered,
            };
            Self::launch(config, client, informers, runtime, net, options, stop).await
        }
    }
}
