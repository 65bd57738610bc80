//! Detects missing kernel features by trying each one in a temporary network namespace.
//!
//! This is more reliable than reading the kernel configuration: modules load on demand, and a sandbox may forbid what
//! the kernel supports. Everything is destroyed with the namespace. `rk` calls it before starting the network, or to
//! explain a failure.

use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::thread::JoinHandle;

use nix::sched::{CloneFlags, unshare};
use rtnetlink::{LinkVxlan, LinkWireguard};

use crate::Net;
use crate::error::NetError;
use crate::iptables::{self, Extensions};
use crate::links::{NetlinkContext as _, index_of, pod};
use crate::netlink::conntrack::FlowFilter;
use crate::netlink::nftables::{Batch, Family};
use crate::netlink::route::{Change as Link, bridge, pair};
use crate::netlink::{self, Conntrack, Nftables, RouteSocket};
use crate::netns::Netns;
use crate::nft::apply::append;
use crate::nft::diff::Change;
use crate::nft::encode::TableRef;
use crate::nft::model::{Action, ChainKind, Data, Fields, Hook, Match, Rule, SetName, key};

/// A required kernel feature that is missing. Displays as one line with the feature, the error and the fix.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{feature} ({reason}): {fix}")]
pub struct MissingFeature {
    /// The feature's name, such as `bridge interfaces`.
    pub feature: &'static str,
    /// The kernel module that provides it, or empty.
    pub module: &'static str,
    /// The kernel's error.
    pub reason: String,
    pub fix: String,
}

/// Returns all missing features. Blocks for a few milliseconds.
pub fn probe() -> Vec<MissingFeature> {
    probe_on_new_thread(async || {
        let (mut missing, mut nftables) = (try_all(FEATURES).await, try_all(NFTABLES).await);
        if !nftables.is_empty()
            && let Err(reason) = iptables::check(Family::Ip).await
            && !iptables::tool::is_lock_busy(&reason)
        {
            // Without nftables all rules fail, so report only the first.
            if nftables[0].feature == NFTABLES[0].name {
                nftables.truncate(1);
            }
            nftables[0].fix =
                format!("{}. rk can also use the iptables package instead, but {reason}", nftables[0].fix);
            missing.extend(nftables);
        }
        missing
    })
}

/// Returns the missing features without which rk still runs. Each `reason` says what does not work.
#[doc(hidden)]
pub fn probe_optional() -> Vec<MissingFeature> {
    probe_on_new_thread(async || {
        let mut missing = Vec::new();
        let mut lacks = |feature, module, option: &str, effect: &str| {
            missing.push(MissingFeature { feature, module, reason: effect.to_owned(), fix: fix(module, option) });
        };
        if attempt(Attempt::BridgeRules).await.is_err() {
            let effect = "a pod with CAP_NET_RAW can use another pod's IP address, and pods on this node can bypass \
                NetworkPolicies between them with multicast, IPv6 link-local addresses or forged frames";
            lacks("nftables bridge family", "nf_tables", "CONFIG_NF_TABLES_BRIDGE", effect);
        }
        if attempt(Attempt::Shaping).await.is_err() {
            lacks("token bucket filter", "sch_tbf", "CONFIG_NET_SCH_TBF", "pods cannot have bandwidth limits");
        }
        let Ok(connection) = Nftables::open() else { return missing };
        if try_nftables(&connection, Family::Ip).await.is_err() && iptables::check(Family::Ip).await.is_ok() {
            let Ok(Extensions { owner, recent, rpfilter }) = Extensions::detect(Family::Ip).await else {
                return missing;
            };
            if !recent {
                let effect = "sessionAffinity is ignored";
                lacks("iptables match `recent`", "xt_recent", "CONFIG_NETFILTER_XT_MATCH_RECENT", effect);
            }
            if !rpfilter {
                let effect = "a pod with CAP_NET_RAW can use source addresses from outside the cluster";
                lacks("iptables match `rpfilter`", "ipt_rpfilter", "CONFIG_IP_NF_MATCH_RPFILTER", effect);
            }
            if !owner {
                let effect = "NetworkPolicies on other nodes treat all processes of this host like the Ingress proxy";
                lacks("iptables match `owner`", "xt_owner", "CONFIG_NETFILTER_XT_MATCH_OWNER", effect);
            }
        }
        missing
    })
}

fn fix(module: &str, option: &str) -> String {
    format!("try `modprobe {module}`, or a kernel with {option}")
}

/// Returns the additional features that are missing for [`crate::Backend::Wireguard`].
pub fn probe_wireguard() -> Vec<MissingFeature> {
    const WIREGUARD: &[Feature] = &[needed("WireGuard", "wireguard", "CONFIG_WIREGUARD", Attempt::Wireguard)];
    probe_on_new_thread(async || try_all(WIREGUARD).await)
}

fn probe_on_new_thread(probe: impl AsyncFnOnce() -> Vec<MissingFeature> + Send + 'static) -> Vec<MissingFeature> {
    let in_namespace = move || {
        if let Err(error) = unshare(CloneFlags::CLONE_NEWNET) {
            return vec![no_namespace(&error)];
        }
        match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(probe()),
            Err(error) => vec![no_namespace(&error)],
        }
    };
    let tried = std::thread::Builder::new().name("probe".into()).spawn(in_namespace).map(JoinHandle::join);
    match tried {
        Ok(Ok(missing)) => missing,
        Ok(Err(_)) => vec![no_namespace(&"the probing thread failed")],
        Err(error) => vec![no_namespace(&error)],
    }
}

fn no_namespace(error: &dyn std::fmt::Display) -> MissingFeature {
    MissingFeature {
        feature: "network namespaces",
        module: "",
        reason: error.to_string(),
        fix: "run as root, on a kernel with CONFIG_NET_NS".into(),
    }
}

async fn try_all(features: &[Feature]) -> Vec<MissingFeature> {
    let mut missing = Vec::new();
    for Feature { name, module, option, attempt: what } in features {
        if let Err(error) = attempt(*what).await {
            missing.push(MissingFeature { feature: name, module, reason: error.to_string(), fix: fix(module, option) });
        }
    }
    missing
}

/// Tries all kinds of rules that rk needs.
pub(crate) async fn try_nftables(connection: &Nftables, family: Family) -> netlink::Result<()> {
    let rules = NFTABLES.iter().filter_map(|feature| match feature.attempt {
        Attempt::Rule(make) => Some(make()),
        _ => None,
    });
    try_rules(connection, family, &rules.collect::<Vec<_>>()).await
}

/// Whether the kernel has sets of concatenated intervals.
pub(crate) async fn has_interval_sets(connection: &Nftables) -> bool {
    let table_ref = TableRef { family: Family::Ip, table: "rk-probe-intervals" };
    let first = key::peer(1, Ipv4Addr::new(192, 0, 2, 1));
    let last = Data::Through(Ipv4Addr::new(192, 0, 2, 9).into());
    let changes =
        [Change::AddSet(SetName::PeerRanges), Change::AddElements(SetName::PeerRanges, vec![(&first, &last)])];
    let batch = append(Batch::new().add_table(Family::Ip, table_ref.table), table_ref, &changes);
    connection.commit(batch.delete_table(Family::Ip, table_ref.table)).await.is_ok()
}

/// Adds the rules to a table that the same transaction deletes, so that they never apply to a packet.
async fn try_rules(connection: &Nftables, family: Family, rules: &[(ChainKind, Rule)]) -> netlink::Result<()> {
    let table = "rk-probe";
    let names: Vec<String> = (0..rules.len()).map(|number| format!("chain-{number}")).collect();
    let mut changes: Vec<Change<'_>> = SetName::ALL.map(Change::AddSet).into();
    for (name, (kind, rule)) in names.iter().zip(rules) {
        changes.extend([Change::AddChain(name, *kind), Change::AddRule(name, rule)]);
    }
    let batch = append(Batch::new().add_table(family, table), TableRef { family, table }, &changes);
    connection.commit(batch.delete_table(family, table)).await
}

impl Net {
    /// Tests whether pods can be attached, by connecting a temporary namespace to the bridge.
    pub async fn try_pod(&self) -> Result<(), NetError> {
        let up = self.inner.fabric.lock().await.up.clone().ok_or(NetError::NotReady)?;
        let route = &self.inner.route;
        // The name is specific to this pod network, because a host may have several.
        let name = pod::interface_name(&format!("trial of {}", self.inner.config.bridge));
        let doing = || format!("connect a pod to {}", self.inner.config.bridge);
        route.remove_link_named(&name).await.doing(doing)?;
        let inside = namespace().await?;
        let peer = Link::new().name("eth0").mtu(up.mtu).setns_by_fd(inside.fd());
        route.add_link(pair(&name, peer).mtu(up.mtu)).await.doing(doing)?;
        let index = index_of(route, &name).await?;
        let tried = pod::attach_to_bridge(route, index, up.bridge, None).await.doing(doing);
        route.remove_link_named(&name).await.doing(doing)?;
        tried
    }
}

/// Creates a network namespace that exists until the handle is dropped.
async fn namespace() -> Result<Netns, NetError> {
    fn failed(source: io::Error) -> NetError {
        NetError::Netns { path: PathBuf::from("/proc/thread-self/ns/net"), source }
    }
    let (done, made) = tokio::sync::oneshot::channel();
    let make =
        || unshare(CloneFlags::CLONE_NEWNET).map_err(|errno| failed(errno.into())).and_then(|()| Netns::current());
    let thread = std::thread::Builder::new().name("netns".into());
    // Sending only fails if the caller's future was dropped.
    thread.spawn(move || drop(done.send(make()))).map_err(failed)?;
    made.await.map_err(|_| NetError::ThreadEnded)?
}

struct Feature {
    name: &'static str,
    module: &'static str,
    option: &'static str,
    attempt: Attempt,
}

#[derive(Clone, Copy)]
enum Attempt {
    Bridge,
    Veth,
    Vxlan,
    Wireguard,
    Conntrack,
    BridgeRules,
    Shaping,
    Rule(fn() -> (ChainKind, Rule)),
}

const fn needed(name: &'static str, module: &'static str, option: &'static str, attempt: Attempt) -> Feature {
    Feature { name, module, option, attempt }
}

const FEATURES: &[Feature] = &[
    needed("bridge interfaces", "bridge", "CONFIG_BRIDGE", Attempt::Bridge),
    needed("veth interfaces", "veth", "CONFIG_VETH", Attempt::Veth),
    needed("vxlan interfaces", "vxlan", "CONFIG_VXLAN", Attempt::Vxlan),
    needed("connection tracking over netlink", "nf_conntrack_netlink", "CONFIG_NF_CT_NETLINK", Attempt::Conntrack),
];

const NFTABLES: &[Feature] = &[
    needed("nftables", "nf_tables", "CONFIG_NF_TABLES and CONFIG_NF_TABLES_IPV4", Attempt::Rule(plain)),
    needed("nftables connection tracking", "nft_ct", "CONFIG_NFT_CT", Attempt::Rule(tracked)),
    needed("nftables address translation", "nft_chain_nat", "CONFIG_NFT_NAT", Attempt::Rule(translated)),
    needed("nftables masquerade", "nft_masq", "CONFIG_NFT_MASQ", Attempt::Rule(masqueraded)),
    needed("nftables route lookups", "nft_fib_ipv4", "CONFIG_NFT_FIB_IPV4", Attempt::Rule(local)),
    needed("nftables number generator", "nft_numgen", "CONFIG_NFT_NUMGEN", Attempt::Rule(balanced)),
    needed("nftables reject", "nft_reject_ipv4", "CONFIG_NFT_REJECT_IPV4", Attempt::Rule(rejected)),
];

const FORWARD: ChainKind = ChainKind::Filter(Hook::Forward, 0);
const PREROUTING: ChainKind = ChainKind::Nat(Hook::Prerouting, -100);

fn plain() -> (ChainKind, Rule) {
    (FORWARD, Rule::new([], Action::Dispatch(Fields::DestinationProtocolPort, SetName::Services)))
}

fn tracked() -> (ChainKind, Rule) {
    (FORWARD, Rule::new([Match::NewConnection], Action::Accept))
}

fn translated() -> (ChainKind, Rule) {
    (PREROUTING, Rule::new([], Action::Translate(Fields::ProtocolPort, SetName::HostPorts)))
}

fn masqueraded() -> (ChainKind, Rule) {
    (ChainKind::Nat(Hook::Postrouting, 100), Rule::new([Match::Marked], Action::Masquerade))
}

fn local() -> (ChainKind, Rule) {
    (PREROUTING, Rule::new([Match::DestinationIsLocal], Action::Accept))
}

fn balanced() -> (ChainKind, Rule) {
    (PREROUTING, Rule::new([], Action::Balance { group: 0, size: 1 }))
}

fn rejected() -> (ChainKind, Rule) {
    (FORWARD, Rule::new([], Action::Reject))
}

async fn attempt(what: Attempt) -> netlink::Result<()> {
    const ID: u32 = 1;
    const LOOPBACK_INDEX: u32 = 1;
    match what {
        Attempt::Bridge => RouteSocket::open()?.add_link(bridge("probe-br")).await,
        Attempt::Veth => RouteSocket::open()?.add_link(pair("probe-a", Link::new().name("probe-b"))).await,
        Attempt::Vxlan => {
            let link = LinkVxlan::new("probe-vx", ID).port(crate::NetConfig::default().vxlan_port);
            RouteSocket::open()?.add_link(link).await
        }
        Attempt::Wireguard => RouteSocket::open()?.add_link(LinkWireguard::new("probe-wg")).await,
        Attempt::Conntrack => Conntrack::open()?.flows(false, FlowFilter::Unanswered, |_| false).await.map(drop),
        Attempt::BridgeRules => {
            try_rules(&Nftables::open()?, Family::Bridge, &[(FORWARD, Rule::new([], Action::Drop))]).await
        }
        Attempt::Shaping => RouteSocket::open()?.set_rate_limit(LOOPBACK_INDEX, 1 << 20).await,
        Attempt::Rule(make) => try_rules(&Nftables::open()?, Family::Ip, &[make()]).await,
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn test_machine_has_all_features() {
        if !nix::unistd::geteuid().is_root() {
            skip::because!("making network namespaces needs root");
            return;
        }
        assert_eq!(probe(), []);
        assert_eq!(
            probe_on_new_thread(async || iptables::check(Family::Ip)
                .await
                .err()
                .iter()
                .map(|error| no_namespace(error))
                .collect()),
            []
        );
    }

    #[test]
    fn rejected_rule_reports_kernel_error() {
        if !nix::unistd::geteuid().is_root() {
            skip::because!("making network namespaces needs root");
            return;
        }
        // The kernel rejects a number generator with an empty range, as a kernel without `numgen` would.
        fn impossible() -> (ChainKind, Rule) {
            (PREROUTING, Rule::new([], Action::Balance { group: 0, size: 0 }))
        }
        let outcome = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(attempt(Attempt::Rule(impossible)))
        });
        assert!(outcome.join().unwrap().is_err());
    }
}
