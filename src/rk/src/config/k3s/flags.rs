//! The flags of `k3s server` and `k3s agent` that rk does not have under the same name, and how each is handled.

/// How a k3s flag maps to rk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FlagMapping {
    /// The same as this rk flag.
    Is(&'static str),
    /// When enabled, the same as this argument.
    Means(&'static str),
    /// Each listed value maps to an argument, or to none. Other values get the advice.
    Words(&'static [(&'static str, &'static str)], &'static str),
    /// Maps to this kubelet setting.
    Kubelet(&'static str),
    /// The registry of k3s's system images. In rk it affects only the Helm image.
    Registry,
    /// A snapshot schedule as a cron expression.
    Schedule,
    /// Settings of the API server, each `name=value`.
    Api,
    /// Settings of the controllers, each `name=value`.
    Controllers,
    /// Settings of the scheduler, each `name=value`.
    Scheduler,
    /// Settings of another component.
    Component,
    /// Accepted and ignored, because rk does this anyway.
    Needless,
    /// Only opens a metrics port. Ignored with a warning.
    Metrics,
    /// Ignored with these values. Other values get the advice.
    Only(&'static [&'static str], &'static str),
    /// Not supported, with advice.
    Refused(&'static str),
}

use FlagMapping::{
    Api, Component, Controllers, Is, Kubelet, Means, Metrics, Needless, Only, Refused, Registry, Schedule, Scheduler,
    Words,
};

#[derive(Debug, Clone, Copy)]
pub(super) struct K3sFlag {
    pub(super) name: &'static str,
    /// Boolean, so it does not consume the next argument.
    pub(super) is_switch: bool,
    pub(super) mapping: FlagMapping,
}

const fn switch(name: &'static str, mapping: FlagMapping) -> K3sFlag {
    K3sFlag { name, is_switch: true, mapping }
}

const fn value(name: &'static str, mapping: FlagMapping) -> K3sFlag {
    K3sFlag { name, is_switch: false, mapping }
}

const STORE: FlagMapping = Refused("the datastore is built in: remove it");
const RUNTIME: FlagMapping = Refused("the container runtime is built in: remove it");
const NETWORK: FlagMapping = Refused("the pod network is built in: remove it");
const NO_SPLIT_ROLES: FlagMapping = Refused("every server runs all control plane components: remove it");
const CREDENTIALS: FlagMapping = Refused("put registry credentials in registries.yaml, and remove it");
const VPN: FlagMapping = Refused("set up the VPN yourself, and select its interface with iface");
const NO_NODE_DNS_NAMES: FlagMapping = Refused("nodes are reached by IP address: remove it");

/// The flags, in the order of the k3s documentation.
pub(super) const K3S_FLAGS: &[K3sFlag] = &[
    switch("debug", Means("--verbose")),
    value("v", Refused("set RK_LOG to a log filter, such as debug")),
    value("vmodule", Refused("set RK_LOG to a log filter, such as node=debug")),
    value("log", Refused("logs go to standard error and from there to the journal: remove it")),
    switch("alsologtostderr", Needless),
    value("advertise-port", Refused("a server always advertises the port it listens on: use https-listen-port")),
    switch(
        "tls-san-security",
        Only(&["true"], "the certificate never includes names that are not in tls-san: list them there"),
    ),
    value(
        "flannel-backend",
        Words(
            &[
                ("vxlan", ""),
                ("host-gw", "--network=host-gw"),
                ("wireguard-native", "--network=wireguard"),
                ("none", "--network=cni"),
            ],
            "use vxlan, host-gw, wireguard-native, or none for CNI plugins",
        ),
    ),
    switch("flannel-ipv6-masq", Needless),
    switch("flannel-external-ip", Means("--network-external-ip")),
    value("flannel-iface", Is("iface")),
    value("flannel-conf", NETWORK),
    value("flannel-cni-conf", NETWORK),
    switch("no-flannel", Means("--network=cni")),
    value("egress-selector-mode", Needless),
    value("servicelb-namespace", Needless),
    value(
        "write-kubeconfig-name",
        Only(
            &["default"],
            "the context is always called default (rename it with `kubectl config rename-context default \
             NAME`): remove it",
        ),
    ),
    value("cluster-secret", Is("token")),
    switch("cluster-init", Needless),
    switch("cluster-reset", Refused("to recover from a loss of quorum, use `rk member recover`")),
    value("cluster-reset-restore-path", Refused("to restore a snapshot, use only `rk snapshot restore`")),
    value("kube-apiserver-arg", Api),
    value("etcd-arg", Component),
    value("helm-controller-arg", Component),
    value("kube-controller-manager-arg", Controllers),
    value("kube-scheduler-arg", Scheduler),
    value("kube-controller-arg", Controllers),
    value("kube-cloud-controller-manager-arg", Component),
    value("kube-cloud-controller-arg", Component),
    value("kube-proxy-arg", Component),
    value("datastore-endpoint", STORE),
    value("datastore-cafile", STORE),
    value("datastore-certfile", STORE),
    value("datastore-keyfile", STORE),
    switch("kine-tls", STORE),
    switch("etcd-expose-metrics", Metrics),
    switch("etcd-disable-snapshots", Means("--snapshot-interval=0")),
    value("etcd-snapshot-name", Refused("snapshots are named after their server and time: remove it")),
    value("etcd-snapshot-schedule-cron", Schedule),
    value("etcd-snapshot-reconcile-interval", Needless),
    value("etcd-snapshot-retention", Is("snapshot-retention")),
    value("etcd-snapshot-dir", Is("snapshot-dir")),
    switch("etcd-snapshot-compress", Needless),
    switch("etcd-s3", Means("--s3=true")),
    value("etcd-s3-endpoint", Is("s3-endpoint")),
    value("etcd-s3-endpoint-ca", Is("s3-endpoint-ca")),
    switch("etcd-s3-skip-ssl-verify", Refused("set s3-endpoint-ca to the CA of the S3 endpoint")),
    value("etcd-s3-access-key", Is("s3-access-key")),
    value("etcd-s3-secret-key", Is("s3-secret-key")),
    value("etcd-s3-session-token", Is("s3-session-token")),
    value("etcd-s3-bucket", Is("s3-bucket")),
    value("etcd-s3-bucket-lookup-type", Is("s3-bucket-lookup")),
    value("etcd-s3-region", Is("s3-region")),
    value("etcd-s3-folder", Is("s3-folder")),
    value("etcd-s3-retention", Is("snapshot-retention")),
    value("etcd-s3-proxy", Refused("set HTTPS_PROXY in the service's environment")),
    value("etcd-s3-config-secret", Is("s3-config-secret")),
    switch("etcd-s3-insecure", Means("--s3-insecure=true")),
    value("etcd-s3-timeout", Is("s3-timeout")),
    value("no-deploy", Is("disable")),
    switch("disable-scheduler", NO_SPLIT_ROLES),
    switch("disable-apiserver", NO_SPLIT_ROLES),
    switch("disable-controller-manager", NO_SPLIT_ROLES),
    switch("disable-etcd", NO_SPLIT_ROLES),
    switch("disable-cloud-controller", Needless),
    switch("disable-helm-controller", Means("--disable=helm-controller")),
    switch("supervisor-metrics", Needless),
    value("image-credential-provider-bin-dir", CREDENTIALS),
    value("image-credential-provider-config", CREDENTIALS),
    switch("docker", RUNTIME),
    value("container-runtime-endpoint", RUNTIME),
    value("image-service-endpoint", RUNTIME),
    value("default-runtime", Only(&["nvidia", "runc"], "the container runtime is built in: remove it")),
    value("snapshotter", Only(&["overlayfs"], "only overlayfs is supported: remove it")),
    switch("nonroot-devices", Refused("use a pod's supplementalGroups for device access: remove it")),
    value("pause-image", Needless),
    value("private-registry", Is("registries")),
    value("system-default-registry", Registry),
    value("airgap-extra-registry", Refused("configure registries in registries.yaml")),
    value("node-internal-dns", NO_NODE_DNS_NAMES),
    value("node-external-dns", NO_NODE_DNS_NAMES),
    value("resolv-conf", Kubelet("resolv-conf")),
    switch("protect-kernel-defaults", Needless),
    switch("secrets-encryption", Needless),
    value("secrets-encryption-provider", Needless),
    switch("enable-pprof", Refused("pprof is not supported: remove it")),
    switch("rootless", Refused("rootless mode is not supported: remove it")),
    switch("prefer-bundled-bin", Needless),
    value("lb-server-port", Needless),
    switch("disable-apiserver-lb", Needless),
    value("vpn-auth", VPN),
    value("vpn-auth-file", VPN),
];

/// The kube-apiserver flags that hardening guides and k3s users commonly set and that rk does not have.
pub(super) const API: &[(&str, FlagMapping)] = &[
    (
        "authorization-mode",
        Only(&["Node", "RBAC"], "Node and RBAC are always enabled (add webhooks with authorization-config): remove it"),
    ),
    ("enable-admission-plugins", Only(ADMISSION, "all supported admission plugins are always enabled: remove it")),
    ("disable-admission-plugins", Refused("admission plugins cannot be disabled: remove it")),
    ("pod-security-admission-config-file", Is("admission-control-config-file")),
    (
        "token-auth-file",
        Refused("static token files are not supported; create a ServiceAccount token with `kubectl create token`"),
    ),
    ("profiling", Only(&["false"], "profiling is not supported: remove it")),
    ("service-account-lookup", Only(&["true"], "it is always enabled: remove it")),
    ("allow-privileged", Only(&["true"], "restrict privileged pods with Pod Security labels on namespaces: remove it")),
    ("audit-log-format", Only(&["json"], "the audit log is always JSON and written asynchronously: remove it")),
    ("audit-log-mode", Only(&["batch"], "the audit log is always JSON and written asynchronously: remove it")),
    ("audit-webhook-mode", Only(&["batch"], "the audit log is always JSON and written asynchronously: remove it")),
    ("encryption-provider-config-automatic-reload", Refused("changes to the file apply after a restart: remove it")),
];

/// Upstream admission plugins that are always enabled.
const ADMISSION: &[&str] = &[
    "LimitRanger",
    "MutatingAdmissionWebhook",
    "NamespaceLifecycle",
    "NodeRestriction",
    "PodSecurity",
    "Priority",
    "ResourceQuota",
    "ServiceAccount",
    "ValidatingAdmissionPolicy",
    "ValidatingAdmissionWebhook",
];
