//! The node agent: pod sync, volumes, probes, images, status.
//!
//! Pure cores: [`spec`] (pod → what the runtime is told), [`plan`] (what to do next), [`status`] (what to tell). They
//! import no tokio, files or clock. Around them: [`pods`] (one worker task per pod UID, driven by events), `volumes`,
//! `probes`, `images`, `devices`, `disk` (limits on what pods keep), `history` (what they used),
//! `reserve` (memory that pods do not get), `deeds` (counts for alerts), and the node's own object (`registration`, `heartbeat`, `node_status`, `pressure`,
//! `trial`). `statics` makes pods of files. [`offline`] keeps what a start without a server needs.
//!
//! Invariants: the API is seen through `client` alone; containers outlive the process and are re-adopted by the
//! runtime's records; a pod is its UID, never its name; nothing polls, but `pressure` and `history`
//! look at the machine now and then.
#![forbid(unsafe_code)]

mod address;
mod balancers;
mod compat;
pub mod config;
mod context;
mod deeds;
mod devices;
mod disk;
pub mod dns;
mod endless;
mod extended;
pub mod family;
mod firewall;
mod grpc;
mod heartbeat;
mod history;
pub mod http;
mod images;
mod machine;
mod network;
mod node;
mod node_status;
pub mod offline;
mod pace;
pub mod plan;
mod plugins;
mod pods;
pub mod policies;
mod pressure;
mod probes;
mod registration;
mod reserve;
mod second;
pub mod services;
pub mod spec;
mod statics;
pub mod status;
mod streaming;
mod trial;
mod volumes;
mod wires;

pub use compat::root::*;
pub use config::{Eviction, ImageGc, ImageVerification, NodeConfig, Timing};
pub use devices::assigned::FILE as GPU_CONFIG;
pub use devices::topology::TopologyPolicy;
pub use devices::usage::{GpuHolder, GpuProcess, GpuUse};
pub use history::{Figures, HistoryWish, NodeHistory, PodHistory};
pub use images::access::proof as image_proof;
pub use machine::meminfo;
pub use node::{ContainerHandle, LookupError, Node, StartError};
pub use registration::RegistrationError;
pub use second::lasting as lasting_ipv6;
pub use trial::Mark;
pub use volumes::csi::storage_folders;
pub use volumes::local::leftovers::Kept as KeptFolder;
