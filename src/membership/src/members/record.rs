//! A record that all servers share by the store and nobody else may read: sealed with the key of the cluster's CA
//! ([`super::sealed`]), which goes along when that changes. The join tokens are one, the encryption keys another.

use super::authority::Authority;
use super::sealed::{Seal, SealError};
use pki::Ca;
use serde::Serialize;
use serde::de::DeserializeOwned;
use storage::{Compare, KeyValue, Op, RangeRequest, Revision, Store, StoreError, Txn};

#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("the store cannot be asked")]
    Store(#[from] StoreError),
    #[error("{0}")]
    Unreadable(String),
}

impl From<SealError> for RecordError {
    fn from(error: SealError) -> Self {
        Self::Unreadable(error.to_string())
    }
}

/// Where it is, and what opens it. Cheap to clone.
#[derive(Clone)]
pub struct Record {
    pub store: Store,
    pub ca: Ca,
    pub authority: Authority,
    /// In the store. No kind of the API.
    pub key: &'static str,
    /// Told apart from other records by this.
    pub purpose: &'static [u8],
}

impl Record {
    fn find(&self) -> Result<Option<KeyValue>, RecordError> {
        Ok(self.store.range(&RangeRequest::key(self.key)).map_err(StoreError::from)?.kvs.pop())
    }

    /// Of what this server's store has now; 0 for nothing.
    pub fn revision(&self) -> Result<Revision, RecordError> {
        Ok(self.find()?.map_or(0, |found| found.mod_revision))
    }

    /// What this server's store has now, and the revision of it.
    pub fn read<T: DeserializeOwned>(&self) -> Result<(Revision, Option<T>), RecordError> {
        let open = |sealed: &[u8]| Seal::new(self.ca.key_pem(), self.purpose)?.open(sealed);
        let Some(mut found) = self.find()? else { return Ok((0, None)) };
        let mut opened = open(&found.value);
        if matches!(opened, Err(SealError::Foreign)) {
            // It came with another authority, which this server may not have taken over yet.
            self.authority.catch_up();
            let Some(again) = self.find()? else { return Ok((0, None)) };
            (opened, found) = (open(&again.value), again);
        }
        let content = serde_json::from_slice(&opened?);
        let content = content.map_err(|_| RecordError::Unreadable("it is of another version".to_owned()))?;
        Ok((found.mod_revision, Some(content)))
    }

    /// Writes, if nobody else has written since.
    pub async fn write(&self, before: Revision, content: &impl Serialize) -> Result<bool, RecordError> {
        let (unchanged, put) = self.next(before, content, &self.ca)?;
        let txn = Txn { compares: vec![unchanged], success: vec![put], ..Txn::default() };
        Ok(self.store.txn(txn).await?.succeeded)
    }

    /// The same as a part of a transaction, for those who have the key of this authority.
    pub fn next(&self, before: Revision, content: &impl Serialize, ca: &Ca) -> Result<(Compare, Op), RecordError> {
        let content = serde_json::to_vec(content).map_err(|error| RecordError::Unreadable(error.to_string()))?;
        let sealed = Seal::new(ca.key_pem(), self.purpose)?.close(&content)?;
        Ok((Compare::unchanged(self.key, before), Op::put(self.key, sealed)))
    }
}
