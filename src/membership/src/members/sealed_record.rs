//! An encrypted record that all servers share through the datastore, such as the join tokens or the encryption keys. It
//! is sealed with the CA key ([`super::seal`]) and resealed when the CA changes.

use super::cluster_ca::ClusterCa;
use super::seal::{Seal, SealError};
use pki::Ca;
use serde::Serialize;
use serde::de::DeserializeOwned;
use storage::{Compare, KeyValue, Op, RangeRequest, Revision, Store, StoreError, Txn};

#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("cannot access the datastore")]
    Store(#[from] StoreError),
    #[error("{0}")]
    Unreadable(String),
}

impl From<SealError> for RecordError {
    fn from(error: SealError) -> Self {
        Self::Unreadable(error.to_string())
    }
}

/// A record's location and key. Cheap to clone.
#[derive(Clone)]
pub struct SealedRecord {
    pub store: Store,
    pub ca: Ca,
    pub authority: ClusterCa,
    /// The datastore key. It belongs to no API resource.
    pub key: &'static str,
    /// The key derivation label, which differs for each record.
    pub purpose: &'static [u8],
}

impl SealedRecord {
    fn find(&self) -> Result<Option<KeyValue>, RecordError> {
        Ok(self.store.range(&RangeRequest::key(self.key)).map_err(StoreError::from)?.kvs.pop())
    }

    /// The record's revision in the local datastore, or 0 if it does not exist.
    pub fn revision(&self) -> Result<Revision, RecordError> {
        Ok(self.find()?.map_or(0, |found| found.mod_revision))
    }

    /// Reads and decrypts the record from the local datastore.
    pub fn read<T: DeserializeOwned>(&self) -> Result<(Revision, Option<T>), RecordError> {
        let open = |sealed: &[u8]| Seal::new(self.ca.key_pem(), self.purpose)?.decrypt(sealed);
        let Some(mut found) = self.find()? else { return Ok((0, None)) };
        let mut opened = open(&found.value);
        if matches!(opened, Err(SealError::Foreign)) {
            // It may be sealed with a new CA that this server has not adopted yet.
            self.authority.catch_up();
            let Some(again) = self.find()? else { return Ok((0, None)) };
            (opened, found) = (open(&again.value), again);
        }
        let content = serde_json::from_slice(&opened?);
        let content = content
            .map_err(|_| RecordError::Unreadable("the record was written by an incompatible version".to_owned()))?;
        Ok((found.mod_revision, Some(content)))
    }

    /// Writes the record if it is still at revision `before`.
    pub async fn write(&self, before: Revision, content: &impl Serialize) -> Result<bool, RecordError> {
        let (unchanged, put) = self.conditional_put(before, content, &self.ca)?;
        let txn = Txn { compares: vec![unchanged], success: vec![put], ..Txn::default() };
        Ok(self.store.txn(txn).await?.succeeded)
    }

    /// The transaction condition and put for writing the record, sealed with `ca`.
    pub fn conditional_put(
        &self,
        before: Revision,
        content: &impl Serialize,
        ca: &Ca,
    ) -> Result<(Compare, Op), RecordError> {
        let content = serde_json::to_vec(content).map_err(|error| RecordError::Unreadable(error.to_string()))?;
        let sealed = Seal::new(ca.key_pem(), self.purpose)?.encrypt(&content)?;
        Ok((Compare::unchanged(self.key, before), Op::put(self.key, sealed)))
    }
}
