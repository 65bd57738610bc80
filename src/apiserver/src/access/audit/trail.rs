//! What one request leaves in the log. The handler begins a trail when it knows whose the request is, and adds what comes to light.
//! Clones go to whatever still works on the answer: a body that is being sent, the streams of an `exec`. With the last of them the
//! request is over, and its final line is written. For a request that the policy leaves out all of this does nothing.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    ops::Deref,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, Uri, header::USER_AGENT};
use jiff::Timestamp;
use objects::status::Status;
use serde_json::{
    Value,
    value::{RawValue, to_raw_value},
};

use super::{
    Audit, content,
    event::{self, Event, ObjectReference, ResponseStatus, UserInfo},
    origin::{attempted, sources},
    policy::{Asked, Level, Stage, Verdict},
    reader::Read,
};
use crate::plain::{
    body::Body,
    path::{self, Target},
    user::{UNAUTHENTICATED, User},
};

const ID: HeaderName = HeaderName::from_static("audit-id");
/// Longest name that a client may give its request; upstream takes any, and shows as much of it in its own log.
const LONGEST_ID: usize = 64;
const DECISION: &str = "authorization.k8s.io/decision";
const REASON: &str = "authorization.k8s.io/reason";
const TRUNCATED: &str = "audit.k8s.io/truncated";

/// See the module.
#[derive(Clone)]
pub(crate) struct Trail {
    /// The client's own, or a new one.
    id: HeaderValue,
    received: Timestamp,
    /// When its client no longer waits.
    until: Option<Instant>,
    /// `None` when nothing is written.
    record: Option<Arc<Record>>,
}

/// What a request is, as the handler has read it.
pub(crate) struct Subject<'a> {
    /// `None` when it could not say who it is from.
    pub(crate) user: Option<&'a Arc<User>>,
    pub(crate) peer: Option<SocketAddr>,
    pub(crate) verb: &'static str,
    pub(crate) target: &'a Target<'a>,
    /// Whether it goes on long after its answer has begun.
    pub(crate) lasts: bool,
}

struct Record {
    facts: Facts,
    found: Mutex<Found>,
}

/// What is known from the begin on.
#[derive(Clone)]
struct Facts {
    audit: Arc<Audit>,
    verdict: Verdict,
    id: HeaderValue,
    received: Timestamp,
    user: Option<Arc<User>>,
    verb: &'static str,
    uri: Uri,
    agent: Option<HeaderValue>,
    sources: Vec<IpAddr>,
    lasts: bool,
}

impl Deref for Record {
    type Target = Facts;

    fn deref(&self) -> &Facts {
        &self.facts
    }
}

/// What is known later.
#[derive(Default)]
struct Found {
    impersonated: Option<Arc<User>>,
    annotations: BTreeMap<Cow<'static, str>, String>,
    /// Name of the object that was made.
    made: String,
    status: Option<ResponseStatus>,
    /// Whether the request was answered, and with no error.
    served: bool,
    panicked: bool,
    /// What the request held, where the policy wants that.
    asked: Option<Box<RawValue>>,
    /// Where the policy wants the answer's object: its headers, and what has been sent of it.
    answer: Option<(HeaderMap, BytesMut)>,
}

impl Trail {
    /// Of a request that has just come.
    pub(crate) fn new(headers: &HeaderMap) -> Trail {
        let given = headers.get(&ID).filter(|id| (1..=LONGEST_ID).contains(&id.len())).cloned();
        let id = given.unwrap_or_else(|| {
            // Told apart, not guarded: no need to ask the kernel for each.
            let id = uuid::Builder::from_random_bytes(rand::random()).into_uuid();
            HeaderValue::try_from(id.to_string()).unwrap_or(HeaderValue::from_static(""))
        });
        Trail { id, received: Timestamp::now(), until: None, record: None }
    }

    /// The request may take so long from now on.
    pub(crate) fn ends_after(&mut self, time: Duration) {
        self.until = Some(Instant::now() + time);
    }

    /// What is left of its time, if it has an end.
    pub(crate) fn time_left(&self) -> Option<Duration> {
        self.until.map(|until| until.saturating_duration_since(Instant::now()))
    }

    /// Asks the policy. From here on the request is written, whatever becomes of it.
    pub(crate) fn begin<B>(&mut self, audit: &Arc<Audit>, request: &Request<B>, subject: &Subject<'_>) {
        let &Subject { user, peer, verb, target, lasts } = subject;
        let (headers, uri) = (request.headers(), request.uri());
        let verdict = audit.judge(&Asked { user: user.map(|user| &**user), verb, target, path: uri.path() });
        if verdict.level == Level::None {
            return;
        }
        let mut found = Found::default();
        if user.is_none() {
            found.status = Some(ResponseStatus { message: attempted(headers, uri), ..ResponseStatus::default() });
        }
        let facts = Facts {
            audit: audit.clone(),
            verdict,
            id: self.id.clone(),
            received: self.received,
            user: user.cloned(),
            verb,
            uri: uri.clone(),
            agent: headers.get(USER_AGENT).cloned(),
            sources: sources(headers, peer.map(|peer| peer.ip())),
            lasts,
        };
        let record = Record { facts, found: Mutex::new(found) };
        if record.user.is_some() {
            record.write(Stage::RequestReceived);
        }
        self.record = Some(Arc::new(record));
    }

    fn found(&self) -> Option<MutexGuard<'_, Found>> {
        self.record.as_deref().map(Record::found)
    }

    /// The request acts as somebody else.
    pub(crate) fn impersonates(&self, user: &Arc<User>) {
        if let Some(mut found) = self.found() {
            found.impersonated = Some(user.clone());
        }
    }

    /// Whether the request was allowed, and why.
    pub(crate) fn decided(&self, decision: &Result<String, Status>) {
        let Some(mut found) = self.found() else { return };
        let (decision, reason) = match decision {
            Ok(reason) => (Some("allow"), reason.as_str()),
            Err(refusal) if refusal.code() == 403 => (Some("forbid"), ""),
            Err(_) => (None, "internal error"),
        };
        found.annotations.extend(decision.map(|decision| (Cow::Borrowed(DECISION), decision.to_owned())));
        found.annotations.insert(REASON.into(), reason.to_owned());
    }

    /// Adds a fact under its name.
    pub(crate) fn annotate(&self, name: impl Into<Cow<'static, str>>, text: impl FnOnce() -> String) {
        if let Some(mut found) = self.found() {
            found.annotations.insert(name.into(), text());
        }
    }

    /// Adds a fact that tells `size` bytes of what an object holds, where the policy wants to know that.
    pub(crate) fn annotate_content(&self, name: String, size: usize, text: impl FnOnce() -> String) {
        if !self.wants_body() {
            return;
        }
        if size > content::LARGEST {
            self.annotate(TRUNCATED, || "true".to_owned());
        } else {
            self.annotate(name, text);
        }
    }

    /// An object of this name was made, or would have been.
    pub(crate) fn makes(&self, name: &str) {
        if let Some(mut found) = self.found() {
            name.clone_into(&mut found.made);
        }
    }

    /// Whether the policy wants the body of the request.
    pub(crate) fn wants_body(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.verdict.level >= Level::Request)
    }

    /// The whole body of the request.
    pub(crate) fn asked(&self, headers: &HeaderMap, body: &Bytes) {
        let Some(record) = &self.record else { return };
        if body.len() > content::LARGEST {
            record.found().annotations.insert(TRUNCATED.into(), "true".to_owned());
            return;
        }
        // A tree takes many times as much, and the request may last.
        let document = content::document(headers, body).map(|document| record.wanted(document));
        record.found().asked = document.and_then(|document| to_raw_value(&document).ok());
    }

    /// The request ended in a panic.
    pub(crate) fn panicked(&self) {
        if let Some(mut found) = self.found() {
            found.panicked = true;
        }
    }

    /// Takes note of the answer, which says by which name it is found in the log.
    pub(crate) fn answered(self, mut response: Response<Body>) -> Response<Body> {
        response.headers_mut().entry(ID).or_insert(self.id);
        let Some(record) = self.record else { return response };
        record.see(&response);
        if record.lasts && record.user.is_some() {
            record.write(Stage::ResponseStarted);
        }
        response.map(|body| match body {
            Body::Stream(pieces) => Body::stream(pieces.map(move |piece| {
                if let Ok(piece) = &piece {
                    record.overhear(piece);
                }
                piece
            })),
            whole => whole,
        })
    }
}

impl Record {
    fn found(&self) -> MutexGuard<'_, Found> {
        self.found.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn see(&self, response: &Response<Body>) {
        let (headers, code) = (response.headers(), response.status().as_u16());
        let mut found = self.found();
        let body = if let Body::Full(bytes) = response.body() { bytes.clone() } else { Bytes::new() };
        let told = content::status(&body).filter(|_| self.user.is_some());
        let mut status = told.or(found.status.take()).unwrap_or_default();
        status.code = code;
        if self.verb == "create" {
            let told = status.details.as_ref().and_then(|details| details["name"].as_str());
            match code {
                // Who made it has said so, and spares reading it again.
                201 if !found.made.is_empty() => {}
                201 => found.made = content::name(headers, &body),
                _ => found.made = told.unwrap_or_default().to_owned(),
            }
        }
        found.status = Some(status.cut());
        found.served = code < 400;
        if self.verdict.level >= Level::RequestResponse && !self.lasts && self.user.is_some() {
            found.answer = Some((headers.clone(), BytesMut::from(&body[..body.len().min(content::LARGEST + 1)])));
        }
    }

    /// A piece of an answer that is made while it is sent.
    fn overhear(&self, piece: &Bytes) {
        if self.verdict.level < Level::RequestResponse {
            return;
        }
        // One byte too many is enough to know that it is too long.
        if let Some((_, heard)) = &mut self.found().answer {
            let room = (content::LARGEST + 1).saturating_sub(heard.len());
            heard.extend_from_slice(&piece[..piece.len().min(room)]);
        }
    }

    fn write(&self, stage: Stage) {
        if self.verdict.has(stage) {
            self.facts.write(stage, &self.found(), None);
        }
    }
}

impl Facts {
    /// The document as far as the policy wants it.
    fn wanted(&self, document: Value) -> Value {
        if self.verdict.omit_managed_fields { content::without_managed_fields(document) } else { document }
    }

    /// Whether somebody without a credential got nothing: anybody can cause such lines, as many as he likes.
    fn turned_away(&self, found: &Found) -> bool {
        !found.served && self.user.as_ref().is_none_or(|user| user.in_group(UNAUTHENTICATED))
    }

    /// The last line, with the object of the answer once that is read.
    fn finish(self, mut found: Found, (headers, answer): (HeaderMap, BytesMut)) {
        let audit = self.audit.clone();
        audit.reader.read(headers, answer.freeze(), move |read| {
            let document = match read {
                Read::Whole(document) => document.map(|document| self.wanted(document)),
                Read::TooLarge => {
                    found.annotations.insert(TRUNCATED.into(), "true".to_owned());
                    None
                }
            };
            self.write(Stage::ResponseComplete, &found, document.as_ref());
        });
    }

    fn write(&self, stage: Stage, found: &Found, answer: Option<&Value>) {
        let target = path::parse(self.uri.path());
        let agent = self.agent.as_ref().map(|agent| String::from_utf8_lossy(agent.as_bytes()));
        let begins = stage == Stage::RequestReceived;
        let uri = event::uri(&self.uri);
        // Of an exec that was served, all of its command.
        let request_uri = if found.served { Cow::Borrowed(&*uri) } else { event::cut(&uri) };
        let event = Event {
            kind: "Event",
            api_version: "audit.k8s.io/v1",
            level: self.verdict.level,
            audit_id: &String::from_utf8_lossy(self.id.as_bytes()),
            stage,
            request_uri: &request_uri,
            verb: self.verb,
            user: self.user.as_deref().map(UserInfo::of).unwrap_or_default(),
            impersonated_user: found.impersonated.as_deref().map(UserInfo::of),
            source_ips: &self.sources,
            user_agent: &event::cut(agent.as_deref().unwrap_or_default()),
            object_ref: match &target {
                Target::Resource(at) => Some(ObjectReference::of(at, &found.made)),
                Target::NonResource => None,
            },
            response_status: found.status.as_ref(),
            request_object: found.asked.as_deref(),
            response_object: answer,
            request_received_timestamp: self.received,
            stage_timestamp: if begins { self.received } else { Timestamp::now() },
            annotations: &found.annotations,
        };
        let strangers = self.turned_away(found);
        self.audit.write(if strangers { &self.audit.strangers } else { &self.audit.sinks }, &event);
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let mut found = std::mem::take(self.found.get_mut().unwrap_or_else(PoisonError::into_inner));
        // As upstream has it when the client leaves before it is answered.
        found.status.get_or_insert_with(|| ResponseStatus {
            status: "Success".into(),
            message: "Connection closed early".into(),
            code: 200,
            ..ResponseStatus::default()
        });
        let stage = match found.panicked {
            true => Stage::Panic,
            // Of a stranger's request there is this one line.
            false if self.user.is_none() => Stage::ResponseStarted,
            false => Stage::ResponseComplete,
        };
        if !self.verdict.has(stage) {
            return;
        }
        match found.answer.take() {
            Some(answer) if stage == Stage::ResponseComplete => self.facts.clone().finish(found, answer),
            _ => self.facts.write(stage, &found, None),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use prometheus_client::metrics::counter::Counter;
    use tokio_util::task::TaskTracker;

    use super::*;
    use crate::{
        access::audit::{Policy, reader::Reader, sink::Sink},
        plain::memory::Memory,
    };

    /// A log, where its lines are, and where those of strangers.
    fn audit() -> (Arc<Audit>, [Arc<Sink>; 2]) {
        let [sink, strangers] = [(); 2].map(|()| Arc::new(Sink::new("log", Counter::default())));
        let audit = Audit {
            policy: Some(Policy::usual().unwrap()),
            sinks: vec![sink.clone()],
            strangers: vec![strangers.clone()],
            writers: TaskTracker::new(),
            reader: Reader::new(Memory::new()),
            events: Counter::default(),
            levels: Default::default(),
        };
        (Arc::new(audit), [sink, strangers])
    }

    /// The trail of an `exec`, and where its lines are.
    fn exec() -> (Trail, Arc<Sink>) {
        let (audit, [sink, _]) = audit();
        let request = Request::get("/api/v1/namespaces/a/pods/p/exec").body(()).unwrap();
        let (target, jane) = (path::parse(request.uri().path()), Arc::new(User::new("jane", ["dev"])));
        let mut trail = Trail::new(request.headers());
        let subject = Subject { user: Some(&jane), peer: None, verb: "get", target: &target, lasts: true };
        trail.begin(&audit, &request, &subject);
        (trail, sink)
    }

    async fn stages(sink: &Sink) -> Vec<(String, u64)> {
        let lines = String::from_utf8(sink.queue.take(Duration::ZERO).await.unwrap()).unwrap();
        let events = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        events
            .map(|event| {
                let code = event["responseStatus"]["code"].as_u64().unwrap();
                (event["stage"].as_str().unwrap().to_owned(), code)
            })
            .collect()
    }

    fn answer(code: u16) -> Response<Body> {
        Response::builder().status(code).body(Body::Empty).unwrap()
    }

    #[tokio::test]
    async fn an_exec_is_over_when_its_streams_are() {
        let (trail, sink) = exec();
        let streams = trail.clone();
        drop(trail.answered(answer(101)));
        assert_eq!(stages(&sink).await, [("ResponseStarted".to_owned(), 101)]);
        drop(streams);
        assert_eq!(stages(&sink).await, [("ResponseComplete".to_owned(), 101)]);
    }

    #[tokio::test]
    async fn a_panic_is_said_and_so_is_a_client_that_left() {
        let (trail, sink) = exec();
        trail.panicked();
        drop(trail.answered(answer(500)));
        assert_eq!(stages(&sink).await, [("ResponseStarted".to_owned(), 500), ("Panic".to_owned(), 500)]);
        let (trail, sink) = exec();
        drop(trail);
        assert_eq!(stages(&sink).await, [("ResponseComplete".to_owned(), 200)]);
    }

    #[tokio::test]
    async fn what_strangers_try_is_short_and_apart_from_what_others_did() {
        let (audit, [sink, strangers]) = audit();
        let long = "x".repeat(50_000);
        let request = Request::get(format!("/api/v1/namespaces/a/pods/{long}")).header("audit-id", &long);
        let request = request.header("x-forwarded-for", "192.0.2.1,192.0.2.2,".repeat(1000)).body(()).unwrap();
        let (target, anonymous) = (path::parse(request.uri().path()), Arc::new(User::anonymous()));
        for (user, code) in [(None, 401), (Some(&anonymous), 403)] {
            let mut trail = Trail::new(request.headers());
            trail.begin(&audit, &request, &Subject { user, peer: None, verb: "get", target: &target, lasts: false });
            let refusal = Body::from(Status::forbidden_path("system:anonymous", "get", &long).to_json());
            let refusal =
                Response::builder().status(code).header("content-type", "application/json").body(refusal).unwrap();
            let answer = trail.answered(refusal);
            assert_eq!(answer.headers()["audit-id"].len(), 36);
            let line = strangers.queue.take(Duration::ZERO).await.unwrap();
            assert!(line.len() < 8 << 10, "{}", line.len());
            let event: Value = serde_json::from_slice(&line).unwrap();
            assert!(event["requestURI"].as_str().unwrap().ends_with("x...TRUNCATED"), "{event}");
        }
        // Whoever is let in is written with all others.
        let mut trail = Trail::new(request.headers());
        let subject = Subject { user: Some(&anonymous), peer: None, verb: "get", target: &target, lasts: false };
        trail.begin(&audit, &request, &subject);
        drop(trail.answered(answer(200)));
        assert_eq!(stages(&sink).await, [("ResponseComplete".to_owned(), 200)]);
    }
}
