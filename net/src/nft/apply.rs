//! Applies a ruleset to one of rk's nftables tables, or passes it to [`crate::iptables`].
//!
//! The first apply after a start or a failure replaces the whole table; later ones send only the difference. Each is
//! one transaction and leaves conntrack alone, so established flows keep their NAT mapping.

use std::io;

use tracing::warn;

use super::affinity;
use super::diff::{self, Change};
use super::encode::{self, TableRef};
use super::model::Ruleset;
use crate::error::NetError;
use crate::iptables::{Extensions, Iptables};
use crate::netlink::nftables::{Batch, Family};
use crate::netlink::{self, Nftables};
use crate::packet_filter::PacketFilter;

pub(crate) struct Firewall {
    connection: Nftables,
    family: Family,
    table: String,
    applied: Option<Ruleset>,
    filter: PacketFilter,
    /// With nftables, it only removes the chains that an earlier run has left.
    iptables: Iptables,
}

impl Firewall {
    pub(crate) fn new(connection: Nftables, family: Family, table: String, filter: PacketFilter) -> Self {
        let extensions =
            if let PacketFilter::Iptables(extensions) = filter { extensions } else { Extensions::default() };
        Self { iptables: Iptables::new(family, &table, extensions), connection, family, table, applied: None, filter }
    }

    fn table_ref(&self) -> TableRef<'_> {
        TableRef { family: self.family, table: &self.table }
    }

    /// Makes the kernel's table equal to `desired`.
    pub(crate) async fn apply(&mut self, desired: Ruleset) -> Result<(), NetError> {
        if let Some(applied) = self.applied.take()
            && self.apply_delta(&applied, &desired).await
        {
            self.applied = Some(desired);
            return Ok(());
        }
        self.rebuild(&desired).await.map_err(|source| NetError::Netlink {
            doing: match self.filter {
                PacketFilter::Nftables => format!("write nftables table {} {}", self.family.name(), self.table),
                PacketFilter::Iptables(_) => format!("write the {} iptables chains {}", self.family.name(), self.table),
            },
            source,
        })?;
        self.applied = Some(desired);
        Ok(())
    }

    /// Replaces a part of the table. Returns false if that failed; the next [`Firewall::apply`] then rebuilds the table.
    pub(crate) async fn apply_part(&mut self, old: &Ruleset, new: Ruleset) -> bool {
        let Some(mut applied) = self.applied.take() else { return false };
        let is_written = self.filter == PacketFilter::Nftables && self.apply_delta(old, &new).await;
        applied.replace_part(old, new);
        if is_written || (self.filter != PacketFilter::Nftables && self.iptables.apply(&applied).await.is_ok()) {
            self.applied = Some(applied);
        }
        self.wrote()
    }

    /// Returns false if a rebuild is needed.
    async fn apply_delta(&mut self, applied: &Ruleset, desired: &Ruleset) -> bool {
        if self.filter != PacketFilter::Nftables {
            return self.iptables.apply(desired).await.is_ok();
        }
        let Some(changes) = diff::delta(applied, desired) else { return false };
        let result = commit(&self.connection, self.table_ref(), Batch::new(), &changes).await;
        if let Err(error) = &result {
            warn!(%error, table = %self.table, "cannot update nftables table incrementally, it may have been modified externally; \
             rebuilding it");
        }
        result.is_ok()
    }

    async fn rebuild(&mut self, desired: &Ruleset) -> netlink::Result<()> {
        if self.filter != PacketFilter::Nftables {
            self.iptables.apply(desired).await.map_err(io::Error::other)?;
            return remove(&self.connection, self.table_ref()).await;
        }
        let (mut batch, mut clients) = (Batch::new(), Vec::new());
        if self.exists().await? {
            let read = affinity::read(&self.connection, self.table_ref(), desired).await;
            clients = read.inspect_err(|error| warn!(%error, "cannot keep session affinity")).unwrap_or_default();
            batch = batch.delete_table(self.family, &self.table);
        }
        let batch = append(batch.add_table(self.family, &self.table), self.table_ref(), &diff::build(desired));
        self.connection.commit(affinity::append(batch, self.table_ref(), &clients)).await?;
        if let Err(error) = self.iptables.clear().await {
            warn!(error, "cannot remove the iptables chains of an earlier run");
        }
        Ok(())
    }

    /// Whether the kernel still has the table (another program may have flushed everything).
    pub(crate) async fn exists(&self) -> netlink::Result<bool> {
        match self.filter {
            PacketFilter::Nftables => self.connection.has_table(self.family, &self.table).await,
            PacketFilter::Iptables(_) => Ok(self.iptables.exists().await.map_err(io::Error::other)?),
        }
    }

    /// Whether this process wrote the table.
    pub(crate) fn wrote(&self) -> bool {
        self.applied.is_some()
    }

    /// Deletes the table. Succeeds if it does not exist.
    pub(crate) async fn clear(&mut self) -> netlink::Result<()> {
        self.applied = None;
        self.iptables.clear().await.map_err(io::Error::other)?;
        remove(&self.connection, self.table_ref()).await
    }

    /// Forces the next apply to rebuild the table.
    pub(crate) fn invalidate(&mut self) {
        self.iptables.invalidate();
        self.applied = None;
    }
}

/// Deletes a table. Succeeds if it does not exist.
async fn remove(connection: &Nftables, table_ref: TableRef<'_>) -> netlink::Result<()> {
    match connection.remove_table(table_ref.family, table_ref.table).await {
        // The kernel may not support this table family at all.
        Err(error) if error.is_not_supported() => Ok(()),
        other => other,
    }
}

/// Sends the changes as one batch.
async fn commit(
    connection: &Nftables,
    table_ref: TableRef<'_>,
    batch: Batch,
    changes: &[Change<'_>],
) -> netlink::Result<()> {
    connection.commit(append(batch, table_ref, changes)).await
}

pub(crate) fn append(batch: Batch, table_ref: TableRef<'_>, changes: &[Change<'_>]) -> Batch {
    changes.iter().fold(batch, |batch, change| encode::append(batch, table_ref, change))
}
