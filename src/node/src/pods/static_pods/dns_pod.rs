//! The DNS pod: a built-in static pod with the labels of CoreDNS, which the policies of a CNI plugin can select.
//!
//! Its container only waits. [`crate::network::dns`] serves queries on its address, and finds it by its UID, which no
//! pod from the API can have.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use client::{Informer, Subscription};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Service};
use net::NetConfig;
use objects::volumes::annotation;
use runtime::spec::{Mount, MountKind, Propagation};
use runtime::{ImageConfig, ImageError, ImageRef, Images};
use serde_json::{Value, json};

use super::{SOURCE_ANNOTATION, StaticPodContext, is_from_source, manifest};
use crate::config::NodeConfig;
use crate::network::dns::replacement::{self, DNS_POD_ANNOTATION, MARKER, NAMESPACE, SERVICE};

/// The hidden subcommand of rk that the container runs.
#[doc(hidden)]
pub const DNS_POD_SUBCOMMAND: &str = "dns-pod";
const SOURCE: &str = "dns";
/// The image is empty. The node mounts rk's executable at [`PROGRAM`].
const IMAGE: &str = "rk.local/dns-pod:1";
const PROGRAM: &str = "/rk";
const NOBODY: u32 = 65534;

/// The node's DNS pod. It needs a CNI plugin, and rk's Service rules to send queries to it.
pub(crate) fn define(config: &NodeConfig, network: &NetConfig) -> Option<Arc<Pod>> {
    let has_ipv4_dns = config.cluster_dns.first().is_some_and(|address| address.is_ipv4());
    if network.stand.is_none() || !network.services || !has_ipv4_dns {
        return None;
    }

    let pod = manifest::read(pod_manifest().to_string().as_bytes(), Path::new(SOURCE), &config.name, Timestamp::now());
    let mut pod = pod.inspect_err(|error| tracing::warn!(%error, "cannot define the node's DNS pod")).ok()?;
    pod.metadata.annotations.get_or_insert_default().insert(SOURCE_ANNOTATION.to_owned(), SOURCE.to_owned());
    Some(Arc::new(pod))
}

/// The pod meets the `restricted` Pod Security Standard, because its mirror pod must pass admission.
fn pod_manifest() -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "rk-dns", "namespace": NAMESPACE, "labels": {"k8s-app": "kube-dns"}},
        "spec": {
            "priorityClassName": "system-node-critical",
            "terminationGracePeriodSeconds": 1,
            "dnsPolicy": "Default",
            "enableServiceLinks": false,
            "containers": [{
                "name": "dns",
                "image": IMAGE,
                "imagePullPolicy": "Never",
                "command": [PROGRAM, DNS_POD_SUBCOMMAND],
                "ports": [
                    {"name": "dns", "containerPort": 53, "protocol": "UDP"},
                    {"name": "dns-tcp", "containerPort": 53, "protocol": "TCP"},
                ],
                "securityContext": {
                    "runAsNonRoot": true,
                    "runAsUser": NOBODY,
                    "runAsGroup": NOBODY,
                    "allowPrivilegeEscalation": false,
                    "readOnlyRootFilesystem": true,
                    "capabilities": {"drop": ["ALL"]},
                    "seccompProfile": {"type": "RuntimeDefault"},
                },
            }],
        },
    })
}

pub(crate) fn is_dns_pod(pod: &Pod) -> bool {
    is_from_source(pod, SOURCE)
}

/// Builds the image, unless it exists. An image of that name that a pod has pulled is replaced. Blocks.
pub(crate) fn ensure_image(images: &Images) -> Result<(), ImageError> {
    let name: ImageRef = IMAGE.parse()?;
    if images.get_without_config(IMAGE).is_some_and(|image| image.is_preloaded_in(&name.repository())) {
        return Ok(());
    }

    images.add_layer_image(&name, &[], &ImageConfig::default()).map(drop)
}

/// The mount of rk's executable. It is not a `hostPath` volume, which Pod Security admission would reject.
pub(crate) fn program_mount() -> io::Result<Mount> {
    let executable = std::env::current_exe()?;
    // The kernel adds this suffix after an installer has replaced the file.
    let replaced = executable.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map(PathBuf::from);

    Ok(Mount {
        destination: PROGRAM.into(),
        kind: MountKind::Bind { source: replaced.unwrap_or(executable), recursive_readonly: false },
        readonly: true,
        propagation: Propagation::Private,
    })
}

/// Provides the DNS pod while the DNS Service enables it, unless the servers have `--disable coredns`. A replacement has
/// the same labels.
pub(super) struct DnsPodSource {
    pod: Arc<Pod>,
    services: Informer<Service>,
    changes: Subscription<Service>,
}

impl DnsPodSource {
    /// `None` if this network mode has no DNS pod.
    pub(super) async fn open(context: &StaticPodContext) -> Option<Self> {
        let pod = context.dns_pod.clone()?;
        let services: Informer<Service> = context.informers.of();
        services.synced().await;

        Some(Self { pod, changes: services.subscribe(), services })
    }

    pub(super) fn pod(&self) -> Option<Arc<Pod>> {
        let service = self.services.get(NAMESPACE, SERVICE)?;
        let is_enabled = annotation(&service.metadata, DNS_POD_ANNOTATION) == Some("true");

        let marker = self.services.get(NAMESPACE, MARKER);
        let is_replaced = replacement::expected_address(marker.as_slice()).is_some();
        (is_enabled && !is_replaced).then(|| self.pod.clone())
    }

    /// Waits until [`Self::pod`] may have changed. `None` if the informer has stopped.
    pub(super) async fn changed(&mut self) -> Option<()> {
        while !matches!(self.changes.next().await?.object().metadata.name.as_deref(), Some(MARKER | SERVICE)) {}
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exists_only_with_a_cni_plugin_and_the_service_proxy() {
        let cluster_dns = vec![[10, 43, 0, 10].into()];
        let config = NodeConfig { name: "edge".to_owned(), cluster_dns, ..NodeConfig::default() };
        let plugin = NetConfig { stand: Some([169, 254, 20, 10].into()), ..NetConfig::default() };

        let pod = define(&config, &plugin).unwrap();
        assert!(is_dns_pod(&pod));
        assert_eq!(pod.metadata.uid, define(&config, &plugin).unwrap().metadata.uid, "a restart finds the same pod");

        assert!(define(&config, &NetConfig::default()).is_none());
        assert!(define(&config, &NetConfig { services: false, ..plugin }).is_none());
    }
}
