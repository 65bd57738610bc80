//! Continue tokens: the key and revision at which a paginated list resumes. The format is upstream's, for clients that
//! inspect it.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as B64};
use objects::status::Status;
use serde::{Deserialize, Serialize};
use storage::Revision;

#[derive(Serialize, Deserialize)]
struct TokenJson {
    v: String,
    rv: i64,
    start: String,
}

/// The position at which a list resumes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ContinueToken {
    /// `None` means the latest revision at that time.
    pub(crate) revision: Option<Revision>,
    /// The first key to return, relative to the kind's prefix.
    pub(crate) start: String,
}

impl ContinueToken {
    /// The position after the key `last`.
    pub(crate) fn after(last: &str, revision: Revision) -> ContinueToken {
        ContinueToken { revision: Some(revision), start: format!("{last}\0") }
    }

    /// Encodes the continue token for the client.
    pub(crate) fn encode(&self) -> String {
        let rv = self.revision.map_or(-1, |revision| i64::try_from(revision).unwrap_or(i64::MAX));
        let wire = TokenJson { v: "meta.k8s.io/v1".into(), rv, start: self.start.clone() };
        B64.encode(serde_json::to_vec(&wire).unwrap_or_default())
    }

    pub(crate) fn parse(token: &str) -> Result<ContinueToken, Status> {
        let invalid = || Status::bad_request("continue key is not valid");
        let bytes = B64.decode(token.trim_end_matches('=')).map_err(|_| invalid())?;
        let wire: TokenJson = serde_json::from_slice(&bytes).map_err(|_| invalid())?;
        // Check whole segments, because names such as those of roles may contain consecutive dots.
        let climbs = wire.start.split('/').any(|part| matches!(part, "." | ".."));
        if wire.v != "meta.k8s.io/v1" || wire.rv == 0 || wire.start.is_empty() || climbs {
            return Err(invalid());
        }
        Ok(ContinueToken { revision: u64::try_from(wire.rv).ok(), start: wire.start })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_round_trips() {
        let token = ContinueToken::after("ns/pod", 7).encode();
        assert_eq!(
            ContinueToken::parse(&token).unwrap(),
            ContinueToken { revision: Some(7), start: "ns/pod\0".into() }
        );
        let newest = ContinueToken { revision: None, start: "ns/pod".into() };
        assert_eq!(ContinueToken::parse(&newest.encode()).unwrap(), newest);
        assert_eq!(ContinueToken::parse("!").unwrap_err().code(), 400);
        let dots = |start: &str| ContinueToken::parse(&ContinueToken { revision: None, start: start.into() }.encode());
        assert!(dots("ns/a..b\0").is_ok() && dots("../secrets").is_err());
    }
}
