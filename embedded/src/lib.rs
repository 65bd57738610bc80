//! Files embedded in the executable.
//!
//! This crate only provides the bytes; the crates that use them interpret them. The API tables (`tables/`) are included
//! by `objects` itself.
#![forbid(unsafe_code)]

/// Gzipped descriptions of the API's types and fields. `build.rs` defines the format, and `objects::openapi` reads it.
pub static API_DESCRIPTIONS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptions.gz"));

/// The kube-dns Service. `${CLUSTER_DNS}` is a placeholder for its cluster IP.
pub const KUBE_DNS: &str = include_str!("../manifests/kube-dns.yaml");

/// RuntimeClasses that manifests written for other distributions refer to.
pub const RUNTIME_CLASSES: &str = include_str!("../manifests/runtime-classes.yaml");

/// The IngressClass of the built-in Ingress controller.
pub const INGRESS_CLASS: &str = include_str!("../manifests/ingress-class.yaml");

/// The Gateway API CRDs.
pub const GATEWAY_DEFINITIONS: &str = include_str!("../manifests/gateways.yaml");

/// The Traefik CRDs that the built-in Ingress controller supports.
pub const TRAEFIK_DEFINITIONS: &str = include_str!("../manifests/traefik.yaml");

/// The built-in GatewayClass. Its CRD must be established first.
pub const GATEWAY_CLASS: &str = include_str!("../manifests/gateway-class.yaml");

/// The StorageClass of replicated volumes.
#[doc(hidden)]
pub const REPLICATED_STORAGE: &str = include_str!("../manifests/replicated-storage.yaml");

/// The StorageClass of shared volumes.
#[doc(hidden)]
pub const SHARED_STORAGE: &str = include_str!("../manifests/shared-storage.yaml");

/// The StorageClasses of the built-in provisioner, followed by its ConfigMap.
pub const LOCAL_STORAGE: &str = include_str!("../manifests/local-storage.yaml");

/// The volume snapshot CRDs.
pub const SNAPSHOT_DEFINITIONS: &str = include_str!("../manifests/snapshots.yaml");

/// The Addon CRD, which records applied manifest files.
pub const ADDON_DEFINITION: &str = include_str!("../manifests/addons.yaml");

/// The CRDs of the built-in Helm controller.
pub const HELM_DEFINITIONS: &str = include_str!("../manifests/helm-charts.yaml");

/// The NetworkAttachmentDefinition CRD and the RBAC rules that let nodes read it.
pub const NETWORK_DEFINITIONS: &str = include_str!("../manifests/networks.yaml");

/// The admin network policy CRDs.
pub const POLICY_DEFINITIONS: &str = include_str!("../manifests/network-policies.yaml");

/// The DeviceClasses of the built-in GPU driver.
pub const DEVICE_CLASSES: &str = include_str!("../manifests/device-classes.yaml");

/// The web app of `rk server --demo`.
pub const DEMO: &str = include_str!("../manifests/demo.yaml");

/// The ServiceAccount of `rk dashboard`.
pub const DASHBOARD_ACCOUNT: &str = include_str!("../manifests/dashboard.yaml");

/// A file of the dashboard, `dashboard/`.
#[derive(Debug, Clone, Copy)]
pub struct Page {
    /// The file name without a directory, such as `index.html`.
    pub name: &'static str,
    pub plain: &'static [u8],
    /// The gzipped contents.
    pub packed: &'static [u8],
}

/// All files of the dashboard, by name.
pub static DASHBOARD: &[Page] = include!(concat!(env!("OUT_DIR"), "/dashboard.rs"));
