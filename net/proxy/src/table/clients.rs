//! What clients have to show in the handshake, and by which TLS they come.

use serde::{Deserialize, Serialize};

/// Certificates of clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clients {
    /// Who vouches for them, in PEM. Without any, no certificate is valid.
    pub authorities: String,
    /// Lists of those that count no more, in PEM: of each authority one.
    pub revoked: Option<String>,
    /// Certificates between a client's and the authority's.
    pub depth: usize,
    pub demand: Demand,
    /// The backend gets the certificate itself, too.
    pub passed: bool,
    /// Not everybody with a valid certificate is let in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named: Option<Named>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub security: Option<Security>,
}

impl Clients {
    /// Who vouches for them, wherever that is said.
    pub(crate) fn vouching(&self) -> &str {
        self.named.as_ref().map_or(&self.authorities, |named| &named.authorities)
    }

    /// Whether clients are asked for certificates at all.
    pub(crate) fn is_asking(&self) -> bool {
        self.demand != Demand::Nothing || !self.vouching().is_empty()
    }
}

/// Clients are let in by what their certificates call them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Named {
    /// Instead of those in [`Clients`], where there are none: nodes of earlier versions, which know of no names, let nobody in.
    pub authorities: String,
    /// A regular expression for a part of the subject, such as `CN=anna,O=Shop`.
    pub subject: String,
}

/// Which TLS is good enough.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Security {
    /// Version 1.3 and no earlier one.
    pub is_latest: bool,
    /// Suites of version 1.2, by their names; none: all that are known.
    pub suites: Vec<String>,
}

/// Who is not let in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Demand {
    /// Who shows no valid certificate: there is no connection.
    Connection,
    /// The same, who is answered.
    Answer,
    /// Who shows one that is not valid.
    Optional,
    /// The same, but whoever has signed it.
    AnyAuthority,
    /// Nobody: the backend decides.
    Nothing,
}
