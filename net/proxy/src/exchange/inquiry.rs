//! Another service decides who may pass, as by nginx's `auth_request`: it gets the head of each request, and says yes by a status of
//! 2xx. What it cannot decide is refused.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::response;
use http::uri::PathAndQuery;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use tokio::time::timeout;

use super::admission::refuse;
use super::target::Target;
use super::{Failure, Trip, Way, find, plain};
use crate::body::{self, Body};
use crate::gate::{self, Asked, Refusal, Visitor};
use crate::headers::{self, value};
use crate::live::Live;
use crate::serve::Shared;
use crate::table::{Inquiry, Options, Protocol};
use crate::variables;

/// Bytes of an answer that are read, for the client, or so that its connection can have the next question.
const LONGEST: usize = 64 << 10;
/// For reading them.
const PATIENCE: Duration = Duration::from_secs(5);
/// For an answer to begin.
const LONGEST_THOUGHT: Duration = Duration::from_secs(30);
/// Questions of a service under way: one that hangs keeps no more clients than these, and leaves room for those of others.
const MOST: u32 = 1024;
/// What the service is told of the request, which no client may say himself.
const TOLD: [&str; 7] = [
    "x-original-url",
    "x-original-method",
    "x-original-uri",
    "x-forwarded-method",
    "x-forwarded-uri",
    "x-auth-request-redirect",
    "x-scheme",
];

/// What the service has said of a request that may pass.
#[derive(Clone, Debug)]
pub(super) struct Consent {
    /// The headers that are for the backend.
    names: Vec<HeaderName>,
    said: HeaderMap,
}

impl Consent {
    fn new(inquiry: &Inquiry, mut said: HeaderMap) -> Self {
        if inquiry.speaks {
            // Its cookies come with answers of its own.
            said.remove(header::SET_COOKIE);
        }
        let names = inquiry.told.iter().filter_map(|name| name.parse::<HeaderName>().ok());
        Self { names: names.filter(|name| !headers::is_framing(name)).collect(), said }
    }

    /// Tells the backend. What the client has written there itself, in whichever spelling, goes.
    pub(super) fn tell(&self, headers: &mut HeaderMap) {
        disclaim(headers, self.names.iter().map(HeaderName::as_str));
        for name in &self.names {
            for value in self.said.get_all(name) {
                headers.try_append(name, value.clone()).ok();
            }
        }
    }

    /// For the client.
    pub(super) fn cookies(&self) -> impl Iterator<Item = (HeaderName, HeaderValue)> {
        cookies(&self.said)
    }
}

/// Takes out headers of these names, in whichever spelling: many servers read `_` and `.` as `-`.
pub(super) fn disclaim<'n>(headers: &mut HeaderMap, names: impl Iterator<Item = &'n str>) {
    let plain = |name: &str| name.replace(['_', '.'], "-");
    let names: Vec<String> = names.map(plain).collect();
    let claimed = headers.keys().filter(|name| names.contains(&plain(name.as_str())));
    for name in claimed.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

fn cookies(said: &HeaderMap) -> impl Iterator<Item = (HeaderName, HeaderValue)> {
    said.get_all(header::SET_COOKIE).iter().map(|cookie| (header::SET_COOKIE, cookie.clone()))
}

/// A question, ready to be sent.
struct Question {
    backend: String,
    protocol: Protocol,
    request: Request<Body>,
}

impl Shared {
    /// Asks whether a request may pass; else says what the client is answered.
    pub(super) async fn inquire(
        &self,
        live: &Live,
        options: &Options,
        inquiry: &Inquiry,
        asked: &Asked<'_>,
    ) -> Result<Consent, Box<Response<Body>>> {
        let said = match question(live, inquiry, asked) {
            Some(question) => self.put(live, options, question).await,
            None => Err(Failure::Missing),
        };
        let mut answer = match said {
            Ok((head, _)) if head.status.is_success() => return Ok(Consent::new(inquiry, head.headers)),
            Ok((head, Some(text))) if inquiry.speaks && !is_sent_away(inquiry, head.status) => spoken(head, text),
            Ok((head, _)) => plain(denial(inquiry, asked, &head)),
            Err(failure) => {
                tracing::debug!(?failure, "nobody says whether a request may pass");
                plain(undecided())
            }
        };
        // So that pages of other origins learn why.
        answer.headers_mut().extend(options.cors.iter().flat_map(|cors| gate::allowed(cors, asked.headers)));
        Err(Box::new(answer))
    }

    async fn put(
        &self,
        live: &Live,
        options: &Options,
        question: Question,
    ) -> Result<(response::Parts, Option<Bytes>), Failure> {
        let backend = live.backends.get(&question.backend).ok_or(Failure::Missing)?;
        let _ticket = self.queues.enter(("inquiry", &question.backend), MOST).ok_or(Failure::Late)?;
        let (head, body) = question.request.into_parts();
        let spare = head.method.is_idempotent().then(|| head.clone());
        let (protocol, trust) = (question.protocol, backend.trust.as_ref());
        let trip = Trip { options, protocol, trust, sent: Arc::default(), spare };
        let answer = self.travel(backend, None, Request::from_parts(head, body), &trip);
        let (response, link) = timeout(LONGEST_THOUGHT, answer).await.map_err(|_| Failure::Late)??;
        let (head, body) = response.into_parts();
        let read = timeout(PATIENCE, Limited::new(body, LONGEST).collect()).await;
        let text = read.ok().and_then(Result::ok).map(|text| text.to_bytes());
        if text.is_some() {
            self.pool.give(link);
        }
        Ok((head, text))
    }
}

/// `None`: nothing leads to the service.
fn question(live: &Live, inquiry: &Inquiry, asked: &Asked<'_>) -> Option<Question> {
    let fill = |text: &str| variables::fill(text, asked).ok();
    let place = format!("http://{}{}", fill(&inquiry.host)?, fill(&inquiry.target)?);
    let mut request = Request::builder().method(inquiry.method.as_str()).uri(place).body(body::empty()).ok()?;
    let mut target = Target::of(&request)?;
    *request.headers_mut() = head(inquiry, asked, &target);
    let (backend, protocol, beyond) = match &inquiry.backend {
        Some(backend) => {
            (backend.clone(), inquiry.protocol, PathAndQuery::try_from(target.with_query(&target.path)).ok()?)
        }
        None => {
            let Way { entry, goal } = way(live, inquiry, &target, &request, asked.visitor)?;
            let options = &entry.route.options;
            if let Some(host) = &options.host {
                target.host = value(host);
                request.headers_mut().insert(header::HOST, target.host.clone());
            }
            headers::edit(request.headers_mut(), &options.request_headers);
            let beyond = target.beyond(&entry, request.headers_mut()).ok()?;
            (goal.route.backend.clone(), goal.route.protocol, beyond)
        }
    };
    let (mut head, body) = request.into_parts();
    target.address(&mut head, beyond, protocol)?;
    Some(Question { backend, protocol, request: Request::from_parts(head, body) })
}

/// What the service reads: the client's headers, and what was asked for.
fn head(inquiry: &Inquiry, asked: &Asked<'_>, target: &Target) -> HeaderMap {
    let mut all = asked.headers.clone();
    headers::forward(&mut all, asked.visitor, &value(asked.host));
    disclaim(&mut all, TOLD.into_iter());
    if !inquiry.heard.is_empty() {
        headers::keep(&mut all, &inquiry.heard);
    }
    all.remove(header::CONTENT_LENGTH);
    if !inquiry.speaks {
        // A service that sends people without TLS elsewhere is to decide on them all the same.
        all.remove("x-forwarded-proto");
    }
    all.insert(header::HOST, target.host.clone());
    let place = format!("{}://{}{}", asked.scheme(), asked.host, asked.target);
    all.insert("x-original-url", value(&place));
    for name in ["x-original-method", "x-forwarded-method"] {
        all.insert(name, value(asked.method.as_str()));
    }
    for name in ["x-original-uri", "x-forwarded-uri", "x-auth-request-redirect"] {
        all.insert(name, value(asked.target));
    }
    all.insert("x-scheme", value(asked.scheme()));
    all
}

/// The route of this proxy to the service, if the client could take it himself without being asked anything.
fn way(live: &Live, inquiry: &Inquiry, target: &Target, request: &Request<Body>, visitor: &Visitor) -> Option<Way> {
    let visitor = Visitor { port: None, secure: inquiry.protocol == Protocol::Https, ..visitor.clone() };
    let way = find(live, target, request, &visitor).ok().flatten()?;
    let whole = target.with_query(&target.path);
    let asked = Asked {
        method: request.method(),
        headers: request.headers(),
        host: target.host.to_str().unwrap_or_default(),
        path: &target.path,
        target: &whole,
        moved: &whole,
        visitor: &visitor,
    };
    let options = &way.entry.route.options;
    let is_open = options.inquiry.is_none() && options.sign_in.is_none() && refuse(live, &way.entry, &asked).is_none();
    is_open.then_some(way)
}

/// Whether people go to sign in instead.
fn is_sent_away(inquiry: &Inquiry, status: StatusCode) -> bool {
    status == StatusCode::UNAUTHORIZED && inquiry.sign_in.is_some()
}

/// The service's own answer.
fn spoken(mut head: response::Parts, text: Bytes) -> Response<Body> {
    headers::strip(&mut head.headers);
    head.headers.remove(header::CONTENT_LENGTH);
    let mut answer = Response::new(body::text(text));
    (*answer.status_mut(), *answer.headers_mut()) = (head.status, head.headers);
    answer
}

fn denial(inquiry: &Inquiry, asked: &Asked<'_>, head: &response::Parts) -> Refusal {
    let (status, said) = (head.status, &head.headers);
    let mut refusal = match (status, &inquiry.sign_in) {
        (StatusCode::UNAUTHORIZED, Some(place)) => {
            variables::fill(place, asked).map_or_else(|_| gate::too_long(), |place| Refusal::to(302, &place))
        }
        (StatusCode::UNAUTHORIZED, None) => Refusal::new(status, "this takes signing in\n"),
        (StatusCode::FORBIDDEN, _) => Refusal::new(status, "this is not for you\n"),
        _ => return undecided(),
    };
    if refusal.status == StatusCode::UNAUTHORIZED {
        let schemes = said.get_all(header::WWW_AUTHENTICATE).iter();
        refusal.headers.extend(schemes.map(|scheme| (header::WWW_AUTHENTICATE, scheme.clone())));
    }
    refusal.headers.extend(cookies(said));
    refusal
}

fn undecided() -> Refusal {
    Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "nobody says whether this request may pass\n")
}
