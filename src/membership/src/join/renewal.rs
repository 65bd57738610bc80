//! Keeps a running agent's certificates fresh: by their life, and when the cluster wants new ones. Where they count no more, the
//! token may let the machine in again, as a node that begins anew.
//!
//! With new certificates comes what the cluster's network is. So a node that gets a range of a second address family, and does not know that
//! the cluster has one, asks for new ones, and begins anew with what it is told. So does one whose servers have gone over to WireGuard, or
//! back.

use super::certificates::WANTED;
use super::client::{Membership, looks, readmitted, renew};
use super::identity::Presented;
use crate::network::{ClusterNetwork, PodNetwork};
use crate::options::AgentOptions;
use client::{Informer, Informers, Kept, ServerList, Subscription};
use host::Next;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Node;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The time between two looks: a third of what is left of the certificate's life, within these bounds.
const SHORTEST: SignedDuration = SignedDuration::from_secs(2);
const LONGEST: SignedDuration = SignedDuration::from_hours(1);
/// No node gives itself this label.
pub(super) const SERVER: &str = "node-role.kubernetes.io/control-plane";
/// Until the next attempt to learn of the cluster's network.
const SOON: Duration = Duration::from_secs(10);

/// Renews at two thirds of a certificate's life, until `stop`, or until this machine is to start anew: it was let in again, or the
/// cluster has a second address family since.
/// What fails is tried again at the next look.
pub async fn keep_fresh(
    config: AgentOptions,
    servers: ServerList,
    mut membership: Membership,
    presented: Arc<Presented>,
    informers: Informers,
    node: node::Node,
    stop: CancellationToken,
) -> Next {
    let nodes: Informer<Node> = informers.of();
    let name = config.name.clone();
    let mut changes = nodes.subscribe();
    loop {
        let asked = Asked::of(&nodes, &name);
        let mut is_behind = asked.is_news_to(&membership.network);
        if (is_behind || is_due(&membership.client.cert_pem, asked.renewed, Timestamp::now()))
            && let Some(renewed) = fresh(&config, &servers, &membership, &presented, &node).await
        {
            if (renewed.network.second, renewed.network.pods) != (membership.network.second, membership.network.pods) {
                tracing::info!("the cluster's network is another since: this node starts anew");
                return Next::Again;
            }
            (membership, is_behind) = (renewed, false);
        }
        let pause = if is_behind { SOON } else { pause(&membership.client.cert_pem, Timestamp::now()) };
        tokio::select! {
            () = stop.cancelled() => return Next::End,
            () = tokio::time::sleep(pause) => {}
            () = until(&mut changes, || Asked::of(&nodes, &name) != asked) => {}
            () = let_in_again(&config, &servers, &membership, informers.kept()) => return Next::Again,
        }
    }
}

/// What this node's object says that takes new certificates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Asked {
    /// From when on the cluster wants them to be.
    renewed: Option<Timestamp>,
    /// The node has a range of each address family.
    second: bool,
    /// All servers say that they have a key for WireGuard, or none does. While they go over to it, one says this and another that.
    wireguard: Option<bool>,
}

impl Asked {
    fn of(nodes: &Informer<Node>, name: &str) -> Self {
        let own = nodes.get("", name).map(|node| Self::by(&node)).unwrap_or_default();
        Self { wireguard: wireguard(nodes.list().iter().map(|node| &**node)), ..own }
    }

    fn is_news_to(self, network: &ClusterNetwork) -> bool {
        let is_wired = network.pods == PodNetwork::Wireguard;
        let is_other = network.pods.is_own() && self.wireguard.is_some_and(|wireguard| wireguard != is_wired);
        is_other || self.second && network.second.is_none()
    }

    fn by(node: &Node) -> Self {
        let annotations = node.metadata.annotations.as_ref();
        let ranges = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
        Self {
            renewed: annotations.and_then(|all| all.get(WANTED)?.parse().ok()),
            second: ranges.count() > 1,
            wireguard: None,
        }
    }
}

/// Whether the servers among the nodes have keys for it, if they are of one mind.
fn wireguard<'a>(nodes: impl Iterator<Item = &'a Node>) -> Option<bool> {
    let has = |all: Option<&BTreeMap<String, String>>, name: &str| all.is_some_and(|all| all.contains_key(name));
    let servers = nodes.filter(|node| has(node.metadata.labels.as_ref(), SERVER));
    let mut keys = servers.map(|node| has(node.metadata.annotations.as_ref(), objects::nodes::WIREGUARD));
    let first = keys.next()?;
    keys.all(|key| key == first).then_some(first)
}

fn is_due(cert_pem: &str, wanted: Option<Timestamp>, now: Timestamp) -> bool {
    let issued = CertificateDer::from_pem_slice(cert_pem.as_bytes()).ok().and_then(|der| pki::leaf::issued(&der));
    // To the second, as certificates have it.
    let older = wanted.is_some_and(|at| issued.is_none_or(|issued| issued.as_second() < at.as_second()));
    older || pki::leaf::due_for_renewal(cert_pem, now)
}

/// Waits for a change after which that is so.
async fn until(changes: &mut Subscription<Node>, is_so: impl Fn() -> bool) {
    while !is_so() {
        if changes.next().await.is_none() {
            return std::future::pending().await;
        }
    }
}

/// `None`: it failed.
async fn fresh(
    config: &AgentOptions,
    servers: &ServerList,
    membership: &Membership,
    presented: &Arc<Presented>,
    node: &node::Node,
) -> Option<Membership> {
    let renewed = renew(config, servers, membership, presented).await;
    // Connections have the new certificate from now on.
    match renewed.and_then(|renewed| presented.set(&renewed.client).map(|()| renewed)) {
        Ok(renewed) => {
            tracing::info!("certificates renewed");
            Some(renewed)
        }
        Err(error) => {
            tracing::warn!(error = format!("{error:#}"), "certificates not renewed; trying again");
            node.certificate_refused();
            None
        }
    }
}

/// Waits until that was necessary, and done. Why it is not is told once. Who is shut out has no use for what was kept.
async fn let_in_again(config: &AgentOptions, servers: &ServerList, membership: &Membership, kept: Option<&Kept>) {
    let (mut looks, mut told) = (looks(), String::new());
    while let Err(error) = readmitted(config, servers, membership, &mut looks).await {
        if let Some(kept) = kept {
            kept.keeper().wipe();
        }
        let error = format!("{error:#}");
        if error != told {
            tracing::warn!(%error, "the cluster does not let this node in; trying again");
            told = error;
        }
    }
    tracing::info!("this node was let in again, and starts anew");
}

fn pause(cert_pem: &str, now: Timestamp) -> Duration {
    let left = pki::leaf::validity(cert_pem).map_or(SignedDuration::ZERO, |(_, end)| end.duration_since(now));
    (left / 3).clamp(SHORTEST, LONGEST).unsigned_abs()
}

#[cfg(test)]
mod tests {
    use super::*;
    use pki::{Ca, Identity, Leaf};

    #[test]
    fn certificates_are_due_when_the_cluster_wants_newer_ones() {
        let now: Timestamp = "2026-01-02T03:04:05Z".parse().unwrap();
        let ca = Ca::from_pem(&Ca::generate("rk-test", now).unwrap()).unwrap();
        let pem = ca.issue(&Leaf::Client(Identity::node("edge")), now).unwrap().cert_pem;
        let second = SignedDuration::from_secs(1);
        assert!(!is_due(&pem, None, now) && !is_due(&pem, Some(now), now));
        assert!(is_due(&pem, Some(now + second), now));
        assert!(is_due(&pem, None, now + SignedDuration::from_hours(24 * 300)));
    }

    #[test]
    fn a_node_hears_of_the_second_family_by_its_own_range() {
        let asked = |ranges: &[&str]| {
            let node = serde_json::json!({"metadata": {"name": "edge"}, "spec": {"podCIDRs": ranges}});
            Asked::by(&serde_json::from_value(node).unwrap())
        };
        assert_eq!(asked(&["10.42.0.0/24"]), Asked::default());
        assert!(asked(&["10.42.0.0/24", "fd42::/64"]).second);
    }

    #[test]
    fn a_node_follows_its_servers_once_they_are_of_one_mind() {
        let mind = |keys: &[bool]| {
            let node = |key: &bool| {
                let annotations =
                    if *key { serde_json::json!({"rk.io/wireguard": "key:1"}) } else { serde_json::json!({}) };
                serde_json::json!({"metadata": {"labels": {SERVER: "true"}, "annotations": annotations}})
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
        let asked = |wireguard| Asked { wireguard, ..Asked::default() };
        assert!(asked(Some(true)).is_news_to(&network) && !asked(Some(false)).is_news_to(&network));
        network.pods = PodNetwork::Wireguard;
        assert!(asked(Some(false)).is_news_to(&network) && !asked(None).is_news_to(&network));
        network.pods = PodNetwork::Cni;
        assert!(!asked(Some(true)).is_news_to(&network));
    }

    #[test]
    fn looks_are_closer_together_the_less_is_left() {
        let now: Timestamp = "2026-01-02T03:04:05Z".parse().unwrap();
        let ca = Ca::from_pem(&Ca::generate("rk-test", now).unwrap()).unwrap();
        let (_, request) = pki::authority::signing_request().unwrap();
        let minute = SignedDuration::from_mins(1);
        let leaf = Leaf::Client(Identity::node("edge"));
        let pem = ca.sign_request(&request, &leaf, now, minute).unwrap();
        assert_eq!(pause(&pem, now), Duration::from_secs(20));
        assert_eq!(pause(&pem, now + minute * 2), Duration::from_secs(2));
        assert_eq!(pause(&ca.issue(&leaf, now).unwrap().cert_pem, now), Duration::from_secs(3600));
    }
}
