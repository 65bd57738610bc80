//! The node agent, rk's counterpart of the kubelet and kube-proxy. It runs pods and manages their volumes and network.
//!
//! | Module | Contents |
//! |---|---|
//! | [`spec`], [`plan`], [`status`] | Pure functions: a pod's runtime configuration, next actions and status |
//! | `pods` | One event-driven worker task per pod UID; admission, probes and static pods |
//! | `volumes`, `images`, `devices` | The volume manager, image pulls and the device manager |
//! | `plugin_watcher`, `cri`, `grpc` | Registration of CSI, DRA and device plugins; the CRI socket; gRPC for both |
//! | [`network`] | The pod network, CNI plugins, Services, DNS, NetworkPolicies and the Ingress proxy |
//! | `node_status` | Node registration, status and Lease |
//! | `eviction` | Node-pressure eviction, ephemeral storage limits and reserved memory |
//! | [`http`], `metrics` | The kubelet API; counters and usage history |
//! | [`offline`] | The cache that lets a node start while no server is reachable |
//! | `node`, `context` | Start-up and wiring; the handles that all subsystems share |
//!
//! Invariants:
//! - All API access goes through the `client` crate.
//! - Containers outlive the process. The next start adopts them from the runtime's records.
//! - A pod is identified by its UID, never by its name.
//! - Pod sync is event-driven. Eviction and the usage history sample the host periodically.
#![forbid(unsafe_code)]
#![expect(clippy::disallowed_methods, reason = "only the modules that touch the files of tenants deny it")]

#[doc(hidden)]
pub mod fuzz;

mod compat;
pub mod config;
mod context;
mod cri;
mod data_plane_events;
mod devices;
mod eviction;
mod file_name;
mod grpc;
pub mod http;
mod images;
mod metrics;
pub mod network;
mod node;
mod node_status;
pub mod offline;
pub mod plan;
mod plugin_watcher;
mod pod_memory;
mod pods;
pub mod spec;
pub mod status;
mod volumes;

pub use compat::root::*;
#[doc(hidden)]
pub use config::eviction_thresholds::{EvictionThreshold, EvictionThresholds, PressureSignal};
pub use config::{Eviction, ImageGc, ImageVerification, NodeConfig, Timing};
pub use devices::gpu_sharing_config::FILE as GPU_CONFIG;
pub use devices::gpu_usage::{GpuHolder, GpuProcess, GpuUse};
pub use devices::topology::TopologyPolicy;
pub use images::pull_authorization::proof as image_proof;
pub use metrics::history::{HistoryQuery, NodeHistory, PodHistory, UsageSeries};
pub use network::dual_stack::lasting as lasting_ipv6;
pub use network::self_test::SelfTestMarker;
pub use node::{ContainerHandle, LookupError, Node, StartError};
#[doc(hidden)]
pub use node_status::heartbeat::lease_check::{LeaseCheck, LeaseVerdict};
pub use node_status::machine::meminfo;
pub use node_status::registration::RegistrationError;
#[doc(hidden)]
pub use pods::directory::MARKER as POD_DIRECTORY_MARKER;
#[doc(hidden)]
pub use pods::directory::{list as pod_directories, move_back as move_pod_directories_back};
#[doc(hidden)]
pub use pods::static_pods::dns_pod::DNS_POD_SUBCOMMAND;
pub use pods::static_pods::self_test::{InvalidSelfTestPod, SelfTestOutcome};
pub use volumes::csi::storage_folders;
#[doc(hidden)]
pub use volumes::local::inventory::ListedDirectory;
pub use volumes::local::inventory::VolumeDirectory as KeptFolder;
#[doc(hidden)]
pub use volumes::replicated::host::directories::ReplicaDirectories;
#[doc(hidden)]
pub use volumes::replicated::host::requirements::{ReplicationSupport, UnmetRequirement};
#[doc(hidden)]
pub use volumes::replicated::host::{abort_suspended as abort_suspended_replicas, stop_all as stop_replicas};
#[doc(hidden)]
pub use volumes::replicated::shutdown::device::stop_abandoned_replicas;
#[doc(hidden)]
pub use volumes::shared::nfsd::stop_nfs_server;
#[doc(hidden)]
pub use {metrics::history::USAGE_SAMPLE_INTERVAL, node::LaunchOptions};
