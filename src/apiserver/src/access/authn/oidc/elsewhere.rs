//! Groups that a provider keeps elsewhere: distributed claims of OpenID Connect Core, 5.6.2. The token says in `_claim_names` who has
//! them, and in `_claim_sources` where to ask. The answer is a token again, which its issuer's keys verify. Aggregated claims, which
//! need no asking, are left out, as upstream.

use std::{
    collections::{BTreeMap, HashMap},
    future::Future,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use http::{
    Request, Uri,
    header::{ACCEPT, AUTHORIZATION},
};
use http_body_util::Full;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Map, Value};
use thiserror::Error;
use tokio::sync::OnceCell;

use super::{
    BOUNDS, Issuer, OidcError, PAUSE, Settings,
    claims::{self, Mapping},
    discovery_of,
    jws::Jws,
    said_issuer,
};
use crate::plain::outbound::{
    CallError, Outbound,
    reviews::{Answers, Question},
};

/// An answer holds as long as upstream believes a token without looking at it again; a failure, until keys may be fetched anew.
const KEPT: Duration = Duration::from_secs(10);
/// Longer than it takes to ask.
const ASKING: Duration = Duration::from_secs(60);
const MOST_ANSWERS: usize = 1024;
/// Issuers of answers whose keys are kept, beside the provider itself.
const MOST_ISSUERS: usize = 16;

/// Why groups that are elsewhere are not known: then nobody signs in.
#[derive(Debug, Error)]
pub(crate) enum ElsewhereError {
    #[error("malformed {0}")]
    Malformed(&'static str, #[source] serde_json::Error),
    #[error("_claim_names without _claim_sources")]
    NoSources,
    #[error("_claim_names has the source {0:?}, which _claim_sources has not")]
    Source(String),
    #[error("the groups are at {0:?}, which is no https:// address")]
    Address(String),
    #[error("cannot get the groups from {endpoint}")]
    Call { endpoint: String, source: CallError },
    #[error("{endpoint} does not answer with a signed token that has the groups")]
    Answer { endpoint: String },
    #[error("the groups could not be had a moment ago")]
    Lately,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Source {
    endpoint: String,
    access_token: String,
}

/// Where a claim is that the token lacks, if it says so.
fn source(claims: &Map<String, Value>, claim: &str) -> Result<Option<Source>, ElsewhereError> {
    const NAMES: &str = "_claim_names";
    const SOURCES: &str = "_claim_sources";
    let Some(names) = claims.get(NAMES).filter(|_| !claims.contains_key(claim)) else { return Ok(None) };
    let names = BTreeMap::<String, String>::deserialize(names);
    let names = names.map_err(|error| ElsewhereError::Malformed(NAMES, error))?;
    let sources = claims.get(SOURCES).ok_or(ElsewhereError::NoSources)?;
    let sources = BTreeMap::<String, Source>::deserialize(sources);
    let mut sources = sources.map_err(|error| ElsewhereError::Malformed(SOURCES, error))?;
    let Some(name) = names.get(claim) else { return Ok(None) };
    let source = sources.remove(name).ok_or_else(|| ElsewhereError::Source(name.clone()))?;
    Ok(Some(source).filter(|source| !source.endpoint.is_empty()))
}

impl Source {
    async fn get(&self, outbound: &Outbound) -> Result<Bytes, ElsewhereError> {
        let endpoint = || self.endpoint.clone();
        if !self.endpoint.starts_with("https://") {
            return Err(ElsewhereError::Address(endpoint()));
        }
        let failed = |source| ElsewhereError::Call { endpoint: endpoint(), source };
        let mut request = Request::get(self.endpoint.as_str()).header(ACCEPT, "application/jwt, */*");
        if !self.access_token.is_empty() {
            request = request.header(AUTHORIZATION, format!("Bearer {}", self.access_token));
        }
        let request = request.body(Full::default()).map_err(|error| failed(CallError::Request(error)))?;
        let answer = outbound.send(request, BOUNDS).await.map_err(failed)?;
        if answer.status().is_success() {
            Ok(answer.into_body())
        } else {
            Err(failed(CallError::Refused(answer.status())))
        }
    }
}

/// What comes of asking; `None`: nothing.
type Said = Arc<OnceCell<Option<Value>>>;

/// What is known of claims elsewhere.
pub(super) struct Elsewhere {
    /// By the claims that name them.
    answers: Answers<Said>,
    issuers: Mutex<HashMap<String, Arc<Issuer>>>,
}

impl Elsewhere {
    pub(super) fn new() -> Elsewhere {
        Elsewhere { answers: Answers::new(MOST_ANSWERS), issuers: Mutex::default() }
    }

    /// What is known, or comes of asking, which one does for all who want to know it.
    async fn answer<A>(&self, question: Question, ask: impl FnOnce() -> A) -> Result<Value, OidcError>
    where
        A: Future<Output = Result<Value, OidcError>>,
    {
        let said = self.answers.get_or_keep(question, ASKING, Said::default);
        let mut failure = None;
        let asking = async {
            let value = ask().await.map_err(|error| failure = Some(error)).ok();
            let time = if value.is_some() { KEPT } else { PAUSE };
            self.answers.keep(question, said.clone(), time);
            value
        };
        let value = said.get_or_init(|| asking).await.clone();
        value.ok_or_else(|| failure.unwrap_or(ElsewhereError::Lately.into()))
    }
}

impl Issuer {
    /// Adds the groups to a verified token's claims, where the provider keeps them elsewhere.
    pub(super) async fn add_groups(&self, payload: &[u8], claims: &mut Map<String, Value>) -> Result<(), OidcError> {
        let Some(groups) = &self.settings.mapping.groups else { return Ok(()) };
        let Some(source) = source(claims, &groups.claim)? else { return Ok(()) };
        let ask = || Box::pin(self.ask(&source, &groups.claim));
        let value = self.elsewhere.answer(Question::of(payload), ask).await?;
        claims.insert(groups.claim.clone(), value);
        Ok(())
    }

    async fn ask(&self, source: &Source, claim: &str) -> Result<Value, OidcError> {
        let answer = source.get(&self.outbound).await?;
        let useless = || ElsewhereError::Answer { endpoint: source.endpoint.clone() };
        let token = std::str::from_utf8(&answer).ok().and_then(|text| Jws::parse(text.trim()).ok());
        let token = token.ok_or_else(useless)?;
        let said = said_issuer(&token).ok_or_else(useless)?;
        let algorithm = token.algorithm(&self.settings.algorithms)?;
        if self.is_called(&said) {
            self.verify(&token, algorithm).await?;
        } else {
            self.issuer_of_answers(said)?.verify(&token, algorithm).await?;
        }
        let mut found: Map<String, Value> = serde_json::from_slice(&token.payload).map_err(OidcError::Payload)?;
        claims::check(&found, &self.settings.mapping.audiences, Timestamp::now().as_second())?;
        Ok(found.remove(claim).ok_or_else(useless)?)
    }

    /// Whoever answers may name any issuer. Of those that are too many, one goes whose keys nobody could get; where there is none,
    /// the new one is not kept.
    fn issuer_of_answers(&self, url: String) -> Result<Arc<Issuer>, ElsewhereError> {
        let mut issuers = self.elsewhere.issuers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = issuers.get(&url) {
            return Ok(known.clone());
        }
        let discovery: Option<Uri> = discovery_of(&url).parse().ok().filter(|_| url.starts_with("https://"));
        let discovery = discovery.ok_or_else(|| ElsewhereError::Address(url.clone()))?;
        let algorithms = self.settings.algorithms.clone();
        let settings = Settings { url: url.clone(), discovery, algorithms, mapping: Mapping::default() };
        let issuer = Arc::new(Issuer::new(settings, self.outbound.clone()));
        if issuers.len() >= MOST_ISSUERS {
            let useless = issuers.iter().find(|(_, issuer)| issuer.keys.load().is_none()).map(|(url, _)| url.clone());
            if let Some(url) = useless {
                issuers.remove(&url);
            }
        }
        if issuers.len() < MOST_ISSUERS {
            issuers.insert(url, issuer.clone());
        }
        Ok(issuer)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use serde_json::json;
    use tokio::task::yield_now;

    use super::super::{Fetched, KEEP, jws::KeySet};
    use super::*;
    use crate::plain::outbound::tls::Trust;

    #[test]
    fn a_token_says_where_the_groups_are_that_it_lacks() {
        let source = |claims: Value| source(claims.as_object().unwrap(), "groups");
        let at = |name: &str| json!({name: {"endpoint": "https://id.lab/groups", "access_token": "t"}});
        let names = json!({"groups": "a"});
        let found = source(json!({"_claim_names": names, "_claim_sources": at("a")})).unwrap();
        let expected = Source { endpoint: "https://id.lab/groups".into(), access_token: "t".into() };
        assert_eq!(found, Some(expected));
        for nowhere in [
            json!({}),
            json!({"groups": ["dev"], "_claim_names": names, "_claim_sources": at("a")}),
            json!({"_claim_names": {"other": "a"}, "_claim_sources": at("a")}),
            json!({"_claim_names": names, "_claim_sources": {"a": {"JWT": "x.y.z"}}}),
        ] {
            assert_eq!(source(nowhere.clone()).unwrap(), None, "{nowhere}");
        }
        for wrong in [
            json!({"_claim_names": names}),
            json!({"_claim_names": names, "_claim_sources": at("b")}),
            json!({"_claim_names": "groups", "_claim_sources": at("a")}),
            json!({"_claim_names": names, "_claim_sources": ["a"]}),
        ] {
            assert!(source(wrong.clone()).is_err(), "{wrong}");
        }
    }

    #[tokio::test]
    async fn one_asks_for_all_and_after_a_failure_nobody_does_at_once() {
        let (elsewhere, asked) = (Elsewhere::new(), Cell::new(0));
        let answer = |question: &str, answer: Result<Value, OidcError>| {
            let asked = &asked;
            elsewhere.answer(Question::of(question.as_bytes()), move || async move {
                asked.set(asked.get() + 1);
                yield_now().await;
                answer
            })
        };
        let (first, second) = tokio::join!(answer("jane", Ok(json!("dev"))), answer("jane", Ok(json!("ops"))));
        assert_eq!([first.unwrap(), second.unwrap()], ["dev", "dev"]);
        assert_eq!(asked.get(), 1);
        let is_late =
            |answer: Result<Value, OidcError>| matches!(answer, Err(OidcError::Elsewhere(ElsewhereError::Lately)));
        let failed = || Err(OidcError::NoKeys);
        let (first, second) = tokio::join!(answer("joe", failed()), answer("joe", failed()));
        assert!(matches!(first, Err(OidcError::NoKeys)) && is_late(second));
        assert!(is_late(answer("joe", Ok(json!("dev"))).await));
        assert_eq!(asked.get(), 2);
    }

    #[test]
    fn issuers_that_are_made_up_take_no_place_from_others() {
        let outbound = Arc::new(Outbound::new(&Trust::Anybody, None, None).unwrap());
        let discovery = Uri::from_static("https://id.lab/");
        let settings =
            Settings { url: "https://id.lab".into(), discovery, algorithms: Vec::new(), mapping: Mapping::default() };
        let provider = Issuer::new(settings, outbound);
        let issuer = |name: &str, number: usize| {
            let url = format!("https://{name}-{number}.lab");
            provider.issuer_of_answers(url).unwrap()
        };
        let is_kept = |name: &str, number: usize| Arc::ptr_eq(&issuer(name, number), &issuer(name, number));
        let get_keys = |issuer: &Issuer| {
            let keys = Arc::new(KeySet::parse(br#"{"keys": []}"#).unwrap());
            issuer.keys.store(Some(Fetched::new(keys, KEEP)));
        };
        let known = issuer("known", 0);
        get_keys(&known);
        for number in 0..100 {
            assert!(is_kept("made-up", number));
        }
        assert!(Arc::ptr_eq(&known, &issuer("known", 0)));
        assert_eq!(provider.elsewhere.issuers.lock().unwrap().len(), MOST_ISSUERS);
        for number in 1..MOST_ISSUERS {
            get_keys(&issuer("known", number));
        }
        assert!(is_kept("known", MOST_ISSUERS - 1) && !is_kept("known", MOST_ISSUERS));
        assert!(provider.issuer_of_answers("http://id.lab".into()).is_err());
    }
}
