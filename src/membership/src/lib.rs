//! Cluster membership: how servers ([`members`]) and agents ([`join`]) join a cluster, and how they stay connected.
//!
//! This crate implements both sides of the join protocols, join tokens, certificate and key rotation, the Raft
//! transport between servers ([`raft_transport`]) and the tunnel from nodes to servers ([`tunnel`]). The executable
//! passes its configuration in through [`options`], mounts the routes and starts the background tasks.
#![forbid(unsafe_code)]

pub mod https;
pub mod join;
pub mod kubeconfig;
pub mod local_credentials;
pub mod members;
pub mod network_settings;
pub mod options;
pub mod raft_transport;
pub mod server_list;
pub mod token_file;
pub mod tunnel;
pub mod witness;
