//! Maintains the kubelet's empty chain `KUBE-IPTABLES-HINT`. Add-ons look for it to choose between `iptables-nft` and
//! `iptables-legacy`. They make one choice for both IP families, so the IPv4 chain is enough.

use std::io;

use crate::iptables::tool::Tool;
use crate::netlink::nftables::{Batch, Family};
use crate::netlink::{self, Nftables};

const TABLE: &str = "mangle";
const HINT: &str = "KUBE-IPTABLES-HINT";
/// If this chain exists, the hint belongs to a kubelet on the same host.
const KUBELET_CANARY: &str = "KUBE-KUBELET-CANARY";

/// Where the chain is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IptablesHint {
    Nftables,
    Legacy,
}

impl IptablesHint {
    pub(super) async fn ensure(self, connection: &Nftables) -> netlink::Result<()> {
        if self.has_chain(connection, HINT).await? {
            return Ok(());
        }
        if self == Self::Legacy {
            return Ok(change_legacy("-N").await.map_err(io::Error::other)?);
        }

        let mut batch = Batch::new();
        if !connection.has_table(Family::Ip, TABLE).await? {
            batch = batch.add_table(Family::Ip, TABLE);
        }
        connection.commit(batch.add_chain(Family::Ip, TABLE, HINT, None)).await
    }

    pub(super) async fn remove(self, connection: &Nftables) -> netlink::Result<()> {
        if !self.has_chain(connection, HINT).await? || self.has_chain(connection, KUBELET_CANARY).await? {
            return Ok(());
        }
        if self == Self::Legacy {
            return Ok(change_legacy("-X").await.map_err(io::Error::other)?);
        }

        connection.commit(Batch::new().delete_chain(Family::Ip, TABLE, HINT)).await?;
        // The kernel refuses this if another program uses the table.
        connection.commit(Batch::new().delete_empty_table(Family::Ip, TABLE)).await.ok();
        Ok(())
    }

    async fn has_chain(self, connection: &Nftables, name: &str) -> netlink::Result<bool> {
        if self == Self::Nftables {
            let chains = connection.chains().await?;
            return Ok(chains.iter().any(|one| one.family == Family::Ip && one.table == TABLE && one.name == name));
        }
        if !Tool::has_tables(Family::Ip) {
            return Ok(false);
        }

        let Ok(tool) = Tool::find(Family::Ip).await else { return Ok(false) };
        let saved = tool.save().await.map_err(io::Error::other)?;
        Ok(saved.contains(&format!("\n:{name} ")))
    }
}

async fn change_legacy(command: &str) -> Result<(), String> {
    let tool = Tool::find(Family::Ip).await?;
    tool.restore(&format!("*{TABLE}\n{command} {HINT}\nCOMMIT\n")).await
}
