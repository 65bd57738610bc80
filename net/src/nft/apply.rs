//! Applies a ruleset to one of rk's nftables tables.
//!
//! The first apply after a start or a failure replaces the whole table; later ones send only the difference. Each is
//! one transaction and leaves conntrack alone, so established flows keep their NAT mapping.

use tracing::warn;

use super::diff::{self, Change};
use super::encode::{self, TableRef};
use super::model::Ruleset;
use crate::error::NetError;
use crate::netlink::nftables::{Batch, Family};
use crate::netlink::{self, Nftables};

pub(crate) struct Firewall {
    connection: Nftables,
    family: Family,
    table: String,
    applied: Option<Ruleset>,
}

impl Firewall {
    pub(crate) fn new(connection: Nftables, family: Family, table: String) -> Self {
        Self { connection, family, table, applied: None }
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
            doing: format!("write nftables table {} {}", self.family.name(), self.table),
            source,
        })?;
        self.applied = Some(desired);
        Ok(())
    }

    /// Replaces a part of the table. Returns false if that failed; the next [`Firewall::apply`] then rebuilds the table.
    pub(crate) async fn apply_part(&mut self, old: &Ruleset, new: Ruleset) -> bool {
        if let Some(mut applied) = self.applied.take()
            && self.apply_delta(old, &new).await
        {
            applied.replace_part(old, new);
            self.applied = Some(applied);
        }
        self.wrote()
    }

    /// Returns false if a rebuild is needed.
    async fn apply_delta(&self, applied: &Ruleset, desired: &Ruleset) -> bool {
        let Some(changes) = diff::delta(applied, desired) else { return false };
        let result = commit(&self.connection, self.table_ref(), Batch::new(), &changes).await;
        if let Err(error) = &result {
            warn!(%error, table = %self.table, "cannot update nftables table incrementally, it may have been modified externally; \
             rebuilding it");
        }
        result.is_ok()
    }

    async fn rebuild(&self, desired: &Ruleset) -> netlink::Result<()> {
        let mut batch = Batch::new();
        if self.exists().await? {
            batch = batch.delete_table(self.family, &self.table);
        }
        let batch = batch.add_table(self.family, &self.table);
        commit(&self.connection, self.table_ref(), batch, &diff::build(desired)).await
    }

    /// Whether the kernel still has the table (another program may have flushed everything).
    pub(crate) async fn exists(&self) -> netlink::Result<bool> {
        self.connection.has_table(self.family, &self.table).await
    }

    /// Whether this process wrote the table.
    pub(crate) fn wrote(&self) -> bool {
        self.applied.is_some()
    }

    /// Deletes the table. Succeeds if it does not exist.
    pub(crate) async fn clear(&mut self) -> netlink::Result<()> {
        self.applied = None;
        remove(&self.connection, self.table_ref()).await
    }

    /// Forces the next apply to rebuild the table.
    pub(crate) fn invalidate(&mut self) {
        self.applied = None;
    }
}

/// Deletes a table. Succeeds if it does not exist.
pub(crate) async fn remove(connection: &Nftables, table_ref: TableRef<'_>) -> netlink::Result<()> {
    match connection.remove_table(table_ref.family, table_ref.table).await {
        // The kernel may not support this table family at all.
        Err(error) if error.is_not_supported() => Ok(()),
        other => other,
    }
}

/// Sends the changes as one batch.
pub(crate) async fn commit(
    connection: &Nftables,
    table_ref: TableRef<'_>,
    batch: Batch,
    changes: &[Change<'_>],
) -> netlink::Result<()> {
    connection.commit(changes.iter().fold(batch, |batch, change| encode::append(batch, table_ref, change))).await
}
