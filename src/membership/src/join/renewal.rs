//! Renews a running agent's certificates, by age or at the cluster's request. If they are rejected, the agent rejoins
//! with its token and restarts. It also restarts, and so registers again, if a restore has removed its Node.
//!
//! A renewal also returns the cluster's network settings. A node therefore renews and restarts when it sees that the
//! cluster has become dual-stack or has switched to or from WireGuard.

use super::certificates::RENEW_ANNOTATION;
use super::client::{Membership, check_backoff, rejoin_after_restore, rejoin_when_rejected, renew};
use super::client_certificate::RotatingClientCert;
use crate::network_settings::{ClusterNetwork, PodNetwork};
use crate::options::AgentOptions;
use client::node_agent::NodeAgent;
use client::{Informer, Informers, OfflineCache, ServerList, Subscription};
use host::ExitAction;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Node;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Bounds of the check interval, which is a third of the certificate's remaining lifetime.
const MIN_CHECK_INTERVAL: SignedDuration = SignedDuration::from_secs(2);
const MAX_CHECK_INTERVAL: SignedDuration = SignedDuration::from_hours(1);
/// Nodes cannot set this label on themselves.
pub(super) const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// Delay before fetching changed network settings again.
const NETWORK_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Renews at two thirds of the certificate's lifetime. Returns on `stop`, or when the agent must restart after a rejoin
/// or a network change. Failures are retried at the next check.
pub async fn run_renewal(
    config: AgentOptions,
    servers: ServerList,
    mut membership: Membership,
    presented: Arc<RotatingClientCert>,
    informers: Informers,
    node: impl NodeAgent,
    stop: CancellationToken,
) -> ExitAction {
    let nodes: Informer<Node> = informers.of();
    let name = config.name.clone();
    let mut changes = nodes.subscribe();
    let has_node = || nodes.get("", &name).is_some();
    let (mut had_node, mut clock_jumps) = (false, client::clock::jumps());
    loop {
        let is_lost = std::mem::replace(&mut had_node, has_node()) && !had_node;
        let triggers = RenewalTriggers::from_nodes(&nodes, &name);
        let mut is_behind = triggers.network_differs_from(&membership.network);
        if !is_lost
            && (is_behind || is_due(&membership.client.cert_pem, triggers.renewed, Timestamp::now()))
            && let Some(renewed) = try_renew(&config, &servers, &membership, &presented, &node).await
        {
            if (renewed.network.second, renewed.network.pods) != (membership.network.second, membership.network.pods) {
                tracing::info!("the cluster's network settings changed; restarting the agent");
                return ExitAction::Restart;
            }
            (membership, is_behind) = (renewed, false);
        }
        let delay =
            if is_behind { NETWORK_RETRY_DELAY } else { check_interval(&membership.client.cert_pem, Timestamp::now()) };
        let has_changed = || has_node() != had_node || RenewalTriggers::from_nodes(&nodes, &name) != triggers;
        tokio::select! {
            () = stop.cancelled() => return ExitAction::Success,
            is_restored = Box::pin(rejoin_after_restore(&config, &servers, &membership, &presented)), if is_lost => {
                if is_restored {
                    return ExitAction::Restart;
                }
            }
            () = tokio::time::sleep(delay), if !is_lost => {}
            Ok(()) = clock_jumps.changed(), if !is_lost => {}
            () = until(&mut changes, has_changed), if !is_lost => {}
            () = wait_for_rejoin(&config, &servers, &membership, informers.offline_cache()) => return ExitAction::Restart,
        }
    }
}

/// The state in Node objects that can trigger a renewal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct RenewalTriggers {
    /// Certificates issued before this time must be renewed.
    renewed: Option<Timestamp>,
    /// The node has a pod CIDR of each IP family.
    dual_stack: bool,
    /// Whether the servers have WireGuard keys. `None` while they disagree during a switch.
    wireguard: Option<bool>,
}

impl RenewalTriggers {
    fn from_nodes(nodes: &Informer<Node>, name: &str) -> Self {
        let own = nodes.get("", name).map(|node| Self::from_node(&node)).unwrap_or_default();
        Self { wireguard: wireguard(nodes.list().iter().map(|node| &**node)), ..own }
    }

    fn network_differs_from(self, network: &ClusterNetwork) -> bool {
        let is_wired = network.pods == PodNetwork::Wireguard;
        let is_other = network.pods.is_built_in() && self.wireguard.is_some_and(|wireguard| wireguard != is_wired);
        is_other || self.dual_stack && network.second.is_none()
    }

    fn from_node(node: &Node) -> Self {
        let annotations = node.metadata.annotations.as_ref();
        let ranges = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
        Self {
            renewed: annotations.and_then(|all| all.get(RENEW_ANNOTATION)?.parse().ok()),
            dual_stack: ranges.count() > 1,
            wireguard: None,
        }
    }
}

/// Whether the control plane nodes have WireGuard keys, if they all agree.
fn wireguard<'a>(nodes: impl Iterator<Item = &'a Node>) -> Option<bool> {
    let has = |all: Option<&BTreeMap<String, String>>, name: &str| all.is_some_and(|all| all.contains_key(name));
    let servers = nodes.filter(|node| has(node.metadata.labels.as_ref(), CONTROL_PLANE_LABEL));
    let mut keys = servers.map(|node| has(node.metadata.annotations.as_ref(), objects::nodes::WIREGUARD));
    let first = keys.next()?;
    keys.all(|key| key == first).then_some(first)
}

fn is_due(cert_pem: &str, wanted: Option<Timestamp>, now: Timestamp) -> bool {
    let issued = CertificateDer::from_pem_slice(cert_pem.as_bytes()).ok().and_then(|der| pki::leaf::issued(&der));
    // Compare whole seconds, as stored in certificates.
    let older = wanted.is_some_and(|at| issued.is_none_or(|issued| issued.as_second() < at.as_second()));
    older || pki::leaf::due_for_renewal(cert_pem, now)
}

/// Waits until the condition holds, rechecking after each change.
async fn until(changes: &mut Subscription<Node>, is_so: impl Fn() -> bool) {
    while !is_so() {
        if changes.next().await.is_none() {
            return std::future::pending().await;
        }
    }
}

/// Returns `None` on failure.
async fn try_renew(
    config: &AgentOptions,
    servers: &ServerList,
    membership: &Membership,
    presented: &Arc<RotatingClientCert>,
    node: &dyn NodeAgent,
) -> Option<Membership> {
    let renewed = renew(config, servers, membership, presented).await;
    // New connections use the new certificate.
    match renewed.and_then(|renewed| presented.set(&renewed.client).map(|()| renewed)) {
        Ok(renewed) => {
            tracing::info!("node certificates renewed");
            Some(renewed)
        }
        Err(error) => {
            tracing::warn!(error = format!("{error:#}"), "cannot renew the node's certificates; retrying");
            node.count_failed_renewal();
            None
        }
    }
}

/// Returns once the node was rejected and has rejoined. Logs each distinct error once, and wipes the offline cache of a
/// rejected node.
async fn wait_for_rejoin(
    config: &AgentOptions,
    servers: &ServerList,
    membership: &Membership,
    kept: Option<&OfflineCache>,
) {
    let (mut backoff, mut last_error) = (check_backoff(), String::new());
    while let Err(error) = rejoin_when_rejected(config, servers, membership, &mut backoff).await {
        if let Some(kept) = kept {
            kept.keeper().wipe();
        }
        let error = format!("{error:#}");
        if error != last_error {
            tracing::warn!(%error, "the cluster rejected this node; retrying");
            last_error = error;
        }
    }
    tracing::info!("the node rejoined the cluster; restarting the agent");
}

fn check_interval(cert_pem: &str, now: Timestamp) -> Duration {
    let left = pki::leaf::validity(cert_pem).map_or(SignedDuration::ZERO, |(_, end)| end.duration_since(now));
    (left / 3).clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL).unsigned_abs()
}

#[cfg(test)]
mod tests {
    use super::*;
    use pki::{Ca, Identity, Leaf};

    #[test]
    fn renews_when_the_cluster_requests_it() {
        let now: Timestamp = "2026-01-02T03:04:05Z".parse().unwrap();
        let ca = Ca::from_pem(&Ca::generate("rk-test", now).unwrap()).unwrap();
        let pem = ca.issue(&Leaf::Client(Identity::node("edge")), now).unwrap().cert_pem;
        let second = SignedDuration::from_secs(1);
        assert!(!is_due(&pem, None, now) && !is_due(&pem, Some(now), now));
        assert!(is_due(&pem, Some(now + second), now));
        assert!(is_due(&pem, None, now + SignedDuration::from_hours(24 * 300)));
    }

    #[test]
    fn detects_dual_stack_from_its_pod_cidrs() {
        let triggers = |ranges: &[&str]| {
            let node = serde_json::json!({"metadata": {"name": "edge"}, "spec": {"podCIDRs": ranges}});
            RenewalTriggers::from_node(&serde_json::from_value(node).unwrap())
        };
        assert_eq!(triggers(&["10.42.0.0/24"]), RenewalTriggers::default());
        assert!(triggers(&["10.42.0.0/24", "fd42::/64"]).dual_stack);
    }

    #[test]
    fn switches_backend_once_all_servers_agree() {
        let mind = |keys: &[bool]| {
            let node = |key: &bool| {
                let annotations =
                    if *key { serde_json::json!({"rk.io/wireguard": "key:1"}) } else { serde_json::json!({}) };
                serde_json::json!({"metadata": {"labels": {CONTROL_PLANE_LABEL: "true"}, "annotations": annotations}})
            };
            let mut nodes: Vec<Node> = keys.iter().map(|key| serde_json::from_value(node(key)).unwrap()).collect();
            nodes.push(Node::default());
            wireguard(nodes.iter())
        };
        assert_eq!((mind(&[]), mind(&[true, false])), (None, None));
        assert_eq!((mind(&[true, true]), mind(&[false])), (Some(true), Some(false)));
        let mut network = ClusterNetwork {
            cluster_cidr: "10.42.0.0/16".parse().unwrap(),
            service_cidr: "10.43.0.0/16".parse().unwrap(),
            dns: "10.43.0.10".parse().unwrap(),
            domain: "cluster.local".to_owned(),
            second: None,
            pods: PodNetwork::Rk,
            no_kube_proxy: false,
        };
        let triggers = |wireguard| RenewalTriggers { wireguard, ..RenewalTriggers::default() };
        assert!(
            triggers(Some(true)).network_differs_from(&network)
                && !triggers(Some(false)).network_differs_from(&network)
        );
        network.pods = PodNetwork::Wireguard;
        assert!(triggers(Some(false)).network_differs_from(&network) && !triggers(None).network_differs_from(&network));
        network.pods = PodNetwork::Cni;
        assert!(!triggers(Some(true)).network_differs_from(&network));
    }

    #[test]
    fn check_interval_shrinks_towards_expiry() {
        let now: Timestamp = "2026-01-02T03:04:05Z".parse().unwrap();
        let ca = Ca::from_pem(&Ca::generate("rk-test", now).unwrap()).unwrap();
        let (_, request) = pki::authority::signing_request().unwrap();
        let minute = SignedDuration::from_mins(1);
        let leaf = Leaf::Client(Identity::node("edge"));
        let pem = ca.sign_request(&request, &leaf, now, minute).unwrap();
        assert_eq!(check_interval(&pem, now), Duration::from_secs(20));
        assert_eq!(check_interval(&pem, now + minute * 2), Duration::from_secs(2));
        assert_eq!(check_interval(&ca.issue(&leaf, now).unwrap().cert_pem, now), Duration::from_secs(3600));
    }
}
