//! The result of a write whose response is not decoded as an object.

use kube::Result;
use serde::Deserialize;

/// The identity and revision of a written object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Written {
    pub name: String,
    pub uid: String,
    /// The resourceVersion. It is 0 if the response has none, as after a dry run.
    pub revision: u64,
}

#[derive(Deserialize)]
struct Response {
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    uid: String,
    resource_version: String,
}

impl Written {
    pub(super) fn parse(response: &[u8]) -> Result<Self> {
        let Metadata { name, uid, resource_version } = super::decode::<Response>(response)?.metadata;
        Ok(Self { name, uid, revision: resource_version.parse().unwrap_or(0) })
    }
}
