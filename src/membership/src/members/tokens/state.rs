//! The token record and its transitions at server startup and on `rk token rotate`.

use super::{FlagToken, NODE, SERVER, TokenFiles, TokenFlags, Tokens};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use pki::JoinToken;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use storage::ClusterId;

/// How many rotated tokens are remembered.
const MAX_RETIRED: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TokenState {
    /// The cluster ID and generation at the time of writing. A restored snapshot has a later generation.
    cluster: u64,
    generation: u64,
    server: String,
    node: String,
    retired: Vec<RetiredToken>,
}

/// A rotated token. It may have leaked, so no flag can restore it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RetiredToken {
    /// [`SERVER`] or [`NODE`].
    of: String,
    sha256: String,
    at: Timestamp,
}

/// A token flag that conflicts with the cluster.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TokenFlagConflict {
    #[error(
        "{flag} is a token for {whom} that was replaced by `rk token rotate` at {at}: remove the flag (this \
         server does not need it), or use the output of `rk token {command}` from a server"
    )]
    Retired { flag: &'static str, whom: &'static str, command: &'static str, at: Timestamp },
    #[error(
        "{flag} differs from the cluster's token for {whom}, which all servers share: remove the flag (this \
         server does not need it), or change the token everywhere with `rk token rotate {command}` on a \
         running server"
    )]
    Differs { flag: &'static str, whom: &'static str, command: &'static str },
}

/// The new secrets of a token rotation.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct TokenRotation {
    pub server: Option<String>,
    pub node: Option<String>,
}

impl TokenState {
    fn new(cluster: ClusterId, tokens: &Tokens, retired: Vec<RetiredToken>) -> Self {
        let (server, node) = (tokens.server.to_string(), tokens.node.to_string());
        Self { cluster: cluster.id, generation: cluster.generation, server, node, retired }
    }

    pub(super) fn tokens(&self) -> Result<Tokens, pki::token::TokenError> {
        Ok(Tokens { server: self.server.parse()?, node: self.node.parse()? })
    }

    /// The same tokens with the hash of another CA (DER).
    pub(super) fn with_ca(&self, ca_der: &[u8]) -> Result<Self, pki::token::TokenError> {
        let Tokens { server, node } = self.tokens()?;
        let with_current_ca = |token: &JoinToken| JoinToken::new(ca_der, token.user(), token.secret()).to_string();
        Ok(Self { server: with_current_ca(&server), node: with_current_ca(&node), ..self.clone() })
    }

    fn retired(&self, of: &str, secret: &str) -> Option<Timestamp> {
        let hash = hash(secret);
        self.retired.iter().find(|retired| retired.of == of && retired.sha256 == hash).map(|retired| retired.at)
    }
}

fn hash(secret: &str) -> String {
    STANDARD.encode(Sha256::digest(secret))
}

/// The cluster in which a server starts.
pub(super) struct StartupContext<'a> {
    pub(super) cluster: ClusterId,
    pub(super) alone: bool,
    pub(super) ca_der: &'a [u8],
}

/// The state to store at startup, given the stored state `found` and the token files `kept`.
pub(super) fn state_at_startup(
    found: Option<&TokenState>,
    kept: &TokenFiles,
    given: &TokenFlags,
    place: &StartupContext<'_>,
) -> anyhow::Result<(TokenState, Tokens)> {
    let random = |user: &str| JoinToken::new(place.ca_der, user, &JoinToken::random_secret());
    let known = found.map(TokenState::tokens).transpose()?;
    let here =
        found.is_some_and(|state| (state.cluster, state.generation) == (place.cluster.id, place.cluster.generation));
    // After a restore, prefer the files, so that tokens rotated since the snapshot do not return.
    let trusted = known.clone().filter(|_| here || !place.alone);
    let first = |trusted: Option<&JoinToken>, kept: &Option<JoinToken>, known: Option<&JoinToken>, user: &str| {
        trusted.or(kept.as_ref()).or(known).cloned().unwrap_or_else(|| random(user))
    };
    let [trusted, known] = [&trusted, &known].map(Option::as_ref);
    let server = first(trusted.map(|t| &t.server), &kept.server, known.map(|t| &t.server), SERVER);
    let node = first(trusted.map(|t| &t.node), &kept.node, known.map(|t| &t.node), NODE);
    let fresh = found.is_none() && kept.server.is_none() && kept.node.is_none();
    let state =
        TokenState::new(place.cluster, &Tokens { server, node }, found.map(|f| f.retired.clone()).unwrap_or_default());
    let tokens = state.tokens()?;
    let tokens = Tokens {
        server: apply_flag(&state, SERVER, tokens.server, given.server.as_ref(), place.alone || fresh)?,
        node: apply_flag(&state, NODE, tokens.node, given.node.as_ref(), place.alone || fresh)?,
    };
    Ok((TokenState::new(place.cluster, &tokens, state.retired), tokens))
}

fn apply_flag(
    state: &TokenState,
    of: &'static str,
    present: JoinToken,
    given: Option<&FlagToken>,
    may_change: bool,
) -> Result<JoinToken, TokenFlagConflict> {
    // The CA hash was checked earlier and may be that of a previous CA.
    let differs = |given: &&FlagToken| !present.accepts(given.token.user(), given.token.secret());
    let Some(FlagToken { flag, token }) = given.filter(differs) else { return Ok(present) };
    let (whom, command) = if of == SERVER { ("servers", "server") } else { ("agents", "agent") };
    if let Some(at) = state.retired(of, token.secret()) {
        return Err(TokenFlagConflict::Retired { flag, whom, command, at });
    }
    if may_change { Ok(token.clone()) } else { Err(TokenFlagConflict::Differs { flag, whom, command }) }
}

/// Rejects flags that conflict with the tokens of the cluster being joined.
pub(super) fn check_flags(tokens: &Tokens, given: &TokenFlags) -> Result<(), TokenFlagConflict> {
    compare(&TokenState::new(ClusterId { id: 0, generation: 0 }, tokens, Vec::new()), tokens, given)
}

/// Checks that a server with these flags could start in a multi-server cluster.
pub(super) fn compare(state: &TokenState, tokens: &Tokens, given: &TokenFlags) -> Result<(), TokenFlagConflict> {
    apply_flag(state, SERVER, tokens.server.clone(), given.server.as_ref(), false)?;
    apply_flag(state, NODE, tokens.node.clone(), given.node.as_ref(), false)?;
    Ok(())
}

/// Returns the state after a rotation. The replaced tokens are recorded as retired.
pub(super) fn rotated(
    state: &TokenState,
    rotation: &TokenRotation,
    cluster: ClusterId,
    ca_der: &[u8],
    now: Timestamp,
) -> Result<TokenState, pki::token::TokenError> {
    let Tokens { mut server, mut node } = state.tokens()?;
    let mut retired = state.retired.clone();
    for (of, token, secret) in [(SERVER, &mut server, &rotation.server), (NODE, &mut node, &rotation.node)] {
        let Some(secret) = secret.as_deref().filter(|secret| *secret != token.secret()) else { continue };
        retired.push(RetiredToken { of: of.to_owned(), sha256: hash(token.secret()), at: now });
        let renewed = hash(secret);
        // Explicitly rotating to an old secret makes it valid again.
        retired.retain(|retired| retired.of != of || retired.sha256 != renewed);
        *token = JoinToken::new(ca_der, of, secret);
    }
    retired.drain(..retired.len().saturating_sub(MAX_RETIRED));
    Ok(TokenState::new(cluster, &Tokens { server, node }, retired))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CA: &[u8] = b"a certificate";
    const HERE: ClusterId = ClusterId { id: 7, generation: 0 };

    fn place(alone: bool) -> StartupContext<'static> {
        StartupContext { cluster: HERE, alone, ca_der: CA }
    }

    fn given(token: Option<&str>, for_agents: Option<&str>) -> TokenFlags {
        TokenFlags::read(token, for_agents, CA).unwrap()
    }

    fn start(found: Option<&TokenState>, given: &TokenFlags, alone: bool) -> Result<(String, String), String> {
        let settled =
            state_at_startup(found, &TokenFiles::default(), given, &place(alone)).map_err(|error| error.to_string())?;
        Ok((settled.1.server.secret().to_owned(), settled.1.node.secret().to_owned()))
    }

    fn state(server: &str, node: &str) -> TokenState {
        let tokens = Tokens { server: JoinToken::new(CA, SERVER, server), node: JoinToken::new(CA, NODE, node) };
        TokenState::new(HERE, &tokens, Vec::new())
    }

    fn pair(server: &str, node: &str) -> Result<(String, String), String> {
        Ok((server.to_owned(), node.to_owned()))
    }

    fn rotate(state: &TokenState, server: Option<&str>, node: Option<&str>) -> TokenState {
        let rotation = TokenRotation { server: server.map(str::to_owned), node: node.map(str::to_owned) };
        rotated(state, &rotation, HERE, CA, Timestamp::UNIX_EPOCH).unwrap()
    }

    #[test]
    fn generates_and_keeps_separate_secrets_without_flags() {
        let (made, tokens) =
            state_at_startup(None, &TokenFiles::default(), &TokenFlags::default(), &place(true)).unwrap();
        assert_ne!(tokens.server.secret(), tokens.node.secret());
        let again =
            state_at_startup(Some(&made), &TokenFiles::default(), &TokenFlags::default(), &place(false)).unwrap();
        assert_eq!(again, (made, tokens));
    }

    #[test]
    fn imports_token_files_of_an_older_version() {
        let kept = TokenFiles { server: Some(JoinToken::new(CA, SERVER, "old")), node: None };
        let (_, tokens) = state_at_startup(None, &kept, &TokenFlags::default(), &place(true)).unwrap();
        assert_eq!(tokens.server.secret(), "old");
    }

    #[test]
    fn flag_changes_the_tokens_of_a_single_server() {
        let before = state("a", "b");
        assert_eq!(start(Some(&before), &given(Some("c"), None), true), pair("c", "c"));
        assert_eq!(start(Some(&before), &given(None, Some("c")), true), pair("a", "c"));
    }

    #[test]
    fn flag_must_match_with_several_servers() {
        let cluster = state("a", "b");
        assert_eq!(start(Some(&cluster), &given(Some("a"), Some("b")), false), pair("a", "b"));
        let error = start(Some(&cluster), &given(Some("c"), Some("b")), false).unwrap_err();
        assert!(error.contains("--token differs") && error.contains("rk token rotate server"), "{error}");
        let error = start(Some(&cluster), &given(Some("a"), None), false).unwrap_err();
        assert!(error.contains("--token differs") && error.contains("rk token rotate agent"), "{error}");
        let error = check_flags(&cluster.tokens().unwrap(), &given(None, Some("c"))).unwrap_err().to_string();
        assert!(error.contains("--agent-token differs"), "{error}");
    }

    #[test]
    fn flag_cannot_restore_a_rotated_token() {
        let after = rotate(&state("a", "a"), Some("new"), None);
        for alone in [true, false] {
            let error = start(Some(&after), &given(Some("a"), None), alone).unwrap_err();
            assert!(error.contains("was replaced") && error.contains("rk token server"), "{error}");
            assert_eq!(start(Some(&after), &given(Some("new"), Some("a")), alone), pair("new", "a"));
        }
        let back = rotate(&after, Some("a"), None);
        assert_eq!(start(Some(&back), &given(Some("a"), None), false), pair("a", "a"));
    }

    #[test]
    fn retired_tokens_are_bounded() {
        let many = (0..100).fold(state("a", "b"), |state, number| rotate(&state, Some(&number.to_string()), None));
        assert_eq!(many.retired.len(), MAX_RETIRED);
        assert!(many.retired(SERVER, "98").is_some() && many.retired(SERVER, "a").is_none());
    }

    #[test]
    fn restored_snapshot_does_not_restore_a_rotated_token() {
        let of_snapshot = state("leaked", "b");
        let place = StartupContext { cluster: ClusterId { generation: 1, ..HERE }, ..place(true) };
        let kept = TokenFiles { server: Some(JoinToken::new(CA, SERVER, "new")), node: None };
        let (state, tokens) = state_at_startup(Some(&of_snapshot), &kept, &TokenFlags::default(), &place).unwrap();
        assert_eq!((tokens.server.secret(), tokens.node.secret(), state.generation), ("new", "b", 1));
    }
}
