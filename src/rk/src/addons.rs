//! The add-ons that a server installs by default or on request, and the flags that configure them.

pub(crate) mod cluster_dns;
pub(crate) mod demo;
pub(crate) mod demo_app;
pub(crate) mod helm_charts;
pub(crate) mod ingress_class;
pub(crate) mod load_balancers;
pub(crate) mod local_storage;

/// Component names for `--disable`, as in k3s.
pub(crate) const METRICS_SERVER: &str = "metrics-server";
const RUNTIMES: &str = "runtimes";

/// Whether a component is enabled, given the values of `--disable`.
pub(crate) fn is_enabled(disable: &[String], component: &str) -> bool {
    !disable.iter().any(|name| name == component)
}

/// The manifest of the DeviceClasses and, unless they are disabled, the RuntimeClasses. An existing RuntimeClass is not
/// deleted, because the pods that name it could no longer be created.
pub(crate) fn gpu_classes(disable: &[String]) -> String {
    if is_enabled(disable, RUNTIMES) {
        [embedded::RUNTIME_CLASSES, embedded::DEVICE_CLASSES].join("---\n")
    } else {
        embedded::DEVICE_CLASSES.to_owned()
    }
}
