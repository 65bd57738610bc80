//! Kubernetes API logic without I/O: kinds, schemas, selectors, quantities, patches and codecs.
#![forbid(unsafe_code)]

pub mod admission_cel;
pub mod app_armor;
pub mod apply;
pub mod backup_status;
mod base64_text;
pub mod boolean;
pub mod columns;
mod compat;
pub mod convert;
pub mod crd_summary;
pub mod cron;
mod custom_resources;
pub mod decode;
pub mod defaults;
pub mod devices;
pub mod discovery;
pub mod duration;
pub mod endpoints;
pub mod field;
pub mod gateway;
pub mod helm;
pub mod intstr;
#[doc(hidden)]
pub mod json_text;
#[doc(hidden)]
pub mod json_tokenizer;
#[doc(hidden)]
pub mod jsonpath;
pub mod kinds;
pub mod kubeconfig;
pub mod load_balancers;
pub mod local_volumes;
pub mod names;
pub mod nesting;
pub mod network_definitions;
pub mod network_policies;
pub mod nodes;
pub mod openapi;
mod overwrite;
pub mod patch;
pub mod pods;
pub mod protobuf;
pub mod quantity;
pub mod quota;
#[cfg(test)]
mod random;
pub mod references;
#[doc(hidden)]
pub mod replicated_volumes;
pub mod resources;
pub mod schema;
pub mod secrets;
pub mod selector;
#[doc(hidden)]
pub mod shared_volumes;
pub mod snapshots;
pub mod status;
pub mod strategy;
pub mod traefik;
pub mod validation;
pub mod volumes;
mod warnings;
pub mod yaml;
pub use compat::*;

/// The `platform` in this build's version information, with Go's architecture name.
pub const PLATFORM: &str = if cfg!(target_arch = "x86_64") {
    "linux/amd64"
} else if cfg!(target_arch = "aarch64") {
    "linux/arm64"
} else {
    // The crate `runtime` rejects all other architectures.
    "linux/ppc64le"
};
