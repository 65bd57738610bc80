//! Keeps pods on one node from exchanging frames directly, which would bypass the node's routing and its NetworkPolicy
//! rules.
//!
//! All pods share a bridge, and their routes send everything to the node. But each also has an IPv6 link-local address
//! that needs no route, and a pod with raw sockets can address any MAC. So unicast frames are only accepted if they are
//! addressed to the node. Isolated bridge ports would not work: with `bridge-nf-call-iptables`, the bridge itself
//! forwards translated packets between ports.

use std::net::Ipv4Addr;

use tracing::warn;

use crate::links::{mac_of, pod};
use crate::netlink::expression::{Base as Header, Expression, Op, Register, Verdict, meta};
use crate::netlink::nftables::{Base, Batch, Family, Hook};
use crate::netlink::{self, Nftables};

const CHAIN: &str = "prerouting";
/// The chain priority, before br_netfilter.
pub(super) const CHAIN_PRIORITY: i32 = -300;

pub(super) struct L2Isolation {
    connection: Nftables,
    table: String,
    /// The gateway for which the rule is installed.
    gateway: Option<Ipv4Addr>,
}

impl L2Isolation {
    pub(super) fn new(connection: Nftables, table: String) -> Self {
        Self { connection, table, gateway: None }
    }

    /// Installs the rule. Logs once if the kernel has no bridge tables.
    pub(super) async fn ensure(&mut self, gateway: Ipv4Addr) {
        if self.gateway == Some(gateway) {
            return;
        }
        let written = self.write(gateway).await;
        if written.as_ref().err().is_none_or(is_unsupported) {
            self.gateway = Some(gateway);
        }
        if let Err(error) = written {
            warn!(%error, "cannot install the bridge isolation rule; pods on this node can bypass NetworkPolicies \
                 between them with forged frames");
        }
    }

    async fn write(&self, gateway: Ipv4Addr) -> netlink::Result<()> {
        const ANOTHER_HOST: u8 = 3;
        let (family, table) = (Family::Bridge, self.table.as_str());
        self.connection.remove_table(family, table).await?;
        let (first, second) = (Register::FIRST, Register::word(4));
        let is = |value: &[u8]| Expression::compare(first, Op::Equal, value);
        let rule = [
            Expression::meta(meta::IIFNAME, first),
            is(pod::PREFIX.as_bytes()),
            Expression::meta(meta::PKTTYPE, first),
            is(&[ANOTHER_HOST]),
            Expression::payload(Header::Link, 0, 6, second),
            Expression::compare(second, Op::Unequal, &mac_of(gateway)),
            Expression::verdict(&Verdict::Drop),
        ];
        let base = Base { kind: "filter", hook: Hook::Prerouting, priority: CHAIN_PRIORITY };
        let batch = Batch::new().add_table(family, table).add_chain(family, table, CHAIN, Some(base));
        self.connection.commit(batch.add_rule(family, (table, CHAIN), &rule, None)).await
    }

    /// Removes the rule. Succeeds if it does not exist or the kernel has no bridge tables.
    pub(super) async fn clear(&mut self) -> netlink::Result<()> {
        self.gateway = None;
        match self.connection.remove_table(Family::Bridge, &self.table).await {
            Err(error) if is_unsupported(&error) => Ok(()),
            other => other,
        }
    }

    pub(super) fn invalidate(&mut self) {
        self.gateway = None;
    }
}

pub(super) fn is_unsupported(error: &netlink::Error) -> bool {
    // A kernel may support a family's tables but not its chains.
    error.is_not_found() || error.is_not_supported() || error.is_unknown_family()
}
