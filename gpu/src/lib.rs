//! NVIDIA GPU support: discovery, health, metrics and container edits.
//!
//! The node's device manager calls this crate, which knows nothing about Kubernetes. [`Gpus`] watches the host and
//! publishes an [`Inventory`], which answers all other queries without I/O. rk is statically linked and cannot load
//! NVML, so a small helper program (`nvml_helper`) does. Nothing is started on a host without the NVIDIA driver.
#![deny(unsafe_code)]

#[doc(hidden)]
pub mod fuzz;

mod capabilities;
mod cdi;
mod config;
mod container_edits;
mod cuda_compat;
mod device_nodes;
mod discovery;
mod dra_attributes;
mod driver_files;
mod driver_installation;
mod driver_libraries;
mod elf;
mod file_watcher;
mod health;
pub mod helper_program;
mod host_paths;
mod injection;
mod inventory;
mod inventory_refresh;
mod labels;
mod metrics;
mod nvml_helper;
mod nvml_output;
mod platform;
mod preferred_allocation;
mod requirements;
mod self_test;
mod sys;
mod vgpu;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

pub use inventory::{Driver, Inventory, Resource, Unit};
pub use inventory_refresh::{Gpus, Settings};
pub use nvml_output::{Gpu, Instance, Process};
pub use requirements::{ContainerEnv, UnmetRequirement};
pub use self_test::SystemLibraries;

/// Validates a configuration in the format of NVIDIA's device plugin. An error includes `name` and the line number.
pub fn check(configuration: &str, name: &str) -> Result<(), String> {
    config::Config::parse(configuration, Path::new(name)).map(drop).map_err(|error| error.to_string())
}

/// Validates a configuration file, and returns its warnings. A missing file is valid.
#[doc(hidden)]
pub fn check_file(path: &Path) -> Result<Vec<String>, String> {
    config::Config::load(path).map(|config| config.warnings).map_err(|error| error.to_string())
}

/// The container edits that give a container access to its allocated devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Edits {
    /// Overrides variables of the same name in the image and the pod.
    pub env: Vec<(String, String)>,
    pub device_nodes: Vec<DeviceNode>,
    pub mounts: Vec<Mount>,
    /// Container directories with driver libraries. The container's loader must find them, through `ld.so.conf.d` and
    /// `ldconfig`, or `LD_LIBRARY_PATH` if the image has no loader cache.
    pub library_folders: Vec<PathBuf>,
}

/// Everything that a container needs to use its allocated devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Injection {
    pub edits: Edits,
    /// Created after the mounts. A link replaces a file of the image.
    pub links: Vec<Link>,
    /// Supplementary groups: the groups of the host's device nodes that not every user can open.
    pub groups: Vec<u32>,
    /// Container paths of the mounts that are writable.
    pub writable: Vec<PathBuf>,
    /// Driver settings for this container.
    pub files: Vec<GeneratedFile>,
    /// Problems that do not prevent the container from starting.
    pub warnings: Vec<String>,
    /// The device nodes that keep the host's permissions, by path.
    #[doc(hidden)]
    pub restricted_nodes: BTreeMap<PathBuf, NodePermissions>,
}

/// The mode and group of a device node.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodePermissions {
    pub mode: u32,
    pub group: u32,
}

/// A symbolic link in the container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    pub path: PathBuf,
    /// Absolute, or relative to the link's directory.
    pub target: PathBuf,
}

/// A read-only file in the container. The path can be below `/proc`, where an OCI mount is not allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GeneratedFile {
    pub path: PathBuf,
    pub contents: String,
}

/// A character device to create in the container, by default with mode 0666. The host need not have it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeviceNode {
    pub path: PathBuf,
    pub major: u32,
    pub minor: u32,
}

/// A host file, directory or socket, bind-mounted with `nosuid` and `nodev`. It is read-only unless
/// [`Injection::writable`] lists it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mount {
    pub host: PathBuf,
    pub container: PathBuf,
}

/// One metric sample of a device or MIG instance, named as in the DCGM exporter.
#[derive(Debug, Clone, PartialEq)]
pub struct Sample {
    /// Such as `DCGM_FI_DEV_GPU_UTIL`.
    pub metric: &'static str,
    pub help: &'static str,
    /// A counter only grows; everything else is a gauge.
    pub counter: bool,
    /// `gpu`, `UUID`, `device`, `modelName` and others, as DCGM's exporter has them.
    pub labels: Vec<(&'static str, String)>,
    /// UUID of the measured GPU or MIG instance.
    pub device: String,
    pub value: f64,
}

/// Utilization of a GPU or MIG instance. `None` means that the driver does not report the value, as for a partitioned
/// GPU.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Load {
    pub uuid: String,
    /// Percent of time.
    pub busy: Option<u64>,
    /// Bytes.
    pub memory_used: Option<u64>,
    pub milliwatts: Option<u64>,
    pub celsius: Option<u64>,
    pub processes: Vec<Process>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("this machine has no NVIDIA driver")]
    NoDriver,
    #[error("there is no GPU {0:?} on this machine; `rk gpu ls` lists them")]
    UnknownUnit(String),
    #[error(
        "invalid NVIDIA_DRIVER_CAPABILITIES {0:?}: use compute, compat32, graphics, utility, video, display, ngx, all"
    )]
    Capability(String),
    #[error("{0}")]
    Driver(String),
}
