//! The audit context of one request. The handler begins the trail after authentication and adds to it as the request
//! proceeds. Everything that still works on the response holds a clone, such as a streamed body or the streams of an
//! `exec`. When the last clone is dropped, the request is complete and its final event is written. All methods do
//! nothing for a request that the policy does not log.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    ops::Deref,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, Uri, header::USER_AGENT};
use jiff::Timestamp;
use objects::status::Status;
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;

use super::{
    Audit, body_decoder,
    event::{self, Event, ObjectReference, ResponseStatus, UserInfo},
    origin::{attempted, sources},
    policy::{AuditAttributes, Level, RequestAuditConfig, Stage},
    response_decoder::DecodedBody,
};
use crate::support::{
    body::Body,
    path::{self, Target},
    user::{UNAUTHENTICATED, User},
};

const ID: HeaderName = HeaderName::from_static("audit-id");
/// Maximum length of a client-supplied Audit-ID. Upstream accepts any length and truncates to this in its own log.
const MAX_ID_BYTES: usize = 64;
const DECISION: &str = "authorization.k8s.io/decision";
const REASON: &str = "authorization.k8s.io/reason";
const TRUNCATED: &str = "audit.k8s.io/truncated";

/// The audit context of one request; see the module documentation.
#[derive(Clone)]
pub(crate) struct AuditTrail {
    /// The Audit-ID, supplied by the client or generated.
    id: HeaderValue,
    received: Timestamp,
    /// When the request times out.
    deadline: Option<Instant>,
    /// `None` if the request is not logged.
    record: Option<Arc<AuditRecord>>,
}

/// The parsed request, as the handler passes it to the audit log.
pub(crate) struct AuditedRequest<'a> {
    /// `None` if authentication failed.
    pub(crate) user: Option<&'a Arc<User>>,
    pub(crate) peer: Option<SocketAddr>,
    pub(crate) verb: &'static str,
    pub(crate) target: &'a Target<'a>,
    /// Whether this is a long-running request, such as a watch or exec.
    pub(crate) long_running: bool,
}

struct AuditRecord {
    request: RequestInfo,
    outcome: Mutex<RequestOutcome>,
}

/// The data that is known when the request arrives.
#[derive(Clone)]
struct RequestInfo {
    audit: Arc<Audit>,
    config: RequestAuditConfig,
    id: HeaderValue,
    received: Timestamp,
    user: Option<Arc<User>>,
    verb: &'static str,
    uri: Uri,
    agent: Option<HeaderValue>,
    sources: Vec<IpAddr>,
    long_running: bool,
}

impl Deref for AuditRecord {
    type Target = RequestInfo;

    fn deref(&self) -> &RequestInfo {
        &self.request
    }
}

/// The data that is collected while the request is handled.
#[derive(Default)]
struct RequestOutcome {
    impersonated: Option<Arc<User>>,
    annotations: BTreeMap<Cow<'static, str>, String>,
    /// The name of the created object.
    created_name: String,
    status: Option<ResponseStatus>,
    /// Whether the request received a response that is not an error.
    served: bool,
    panicked: bool,
    /// The request body, if the audit level includes it.
    request_object: Option<Vec<u8>>,
    /// The response headers and the body sent so far, if the audit level includes the response object.
    response: Option<(HeaderMap, BytesMut)>,
}

impl AuditTrail {
    /// Creates the trail for a newly received request.
    pub(crate) fn new(headers: &HeaderMap) -> AuditTrail {
        let given = headers.get(&ID).filter(|id| (1..=MAX_ID_BYTES).contains(&id.len())).cloned();
        let id = given.unwrap_or_else(|| {
            // The ID must be unique but not secret, so it needs no system call for randomness.
            let id = uuid::Builder::from_random_bytes(rand::random()).into_uuid();
            HeaderValue::try_from(id.to_string()).unwrap_or(HeaderValue::from_static(""))
        });
        AuditTrail { id, received: Timestamp::now(), deadline: None, record: None }
    }

    /// Sets the request timeout, counted from now.
    pub(crate) fn set_timeout(&mut self, time: Duration) {
        self.deadline = Some(Instant::now() + time);
    }

    /// The time until the deadline, if there is one.
    pub(crate) fn time_left(&self) -> Option<Duration> {
        self.deadline.map(|until| until.saturating_duration_since(Instant::now()))
    }

    /// Evaluates the policy. If it selects the request, an event is written however the request ends.
    pub(crate) fn begin<B>(&mut self, audit: &Arc<Audit>, request: &Request<B>, subject: &AuditedRequest<'_>) {
        let &AuditedRequest { user, peer, verb, target, long_running } = subject;
        let (headers, uri) = (request.headers(), request.uri());
        let config =
            audit.evaluate(&AuditAttributes { user: user.map(|user| &**user), verb, target, path: uri.path() });
        if config.level == Level::None {
            return;
        }
        let mut outcome = RequestOutcome::default();
        if user.is_none() {
            outcome.status = Some(ResponseStatus { message: attempted(headers, uri), ..ResponseStatus::default() });
        }
        let facts = RequestInfo {
            audit: audit.clone(),
            config,
            id: self.id.clone(),
            received: self.received,
            user: user.cloned(),
            verb,
            uri: uri.clone(),
            agent: headers.get(USER_AGENT).cloned(),
            sources: sources(headers, peer.map(|peer| peer.ip())),
            long_running,
        };
        let record = AuditRecord { request: facts, outcome: Mutex::new(outcome) };
        if record.user.is_some() {
            record.write(Stage::RequestReceived);
        }
        self.record = Some(Arc::new(record));
    }

    fn outcome(&self) -> Option<MutexGuard<'_, RequestOutcome>> {
        self.record.as_deref().map(AuditRecord::outcome)
    }

    /// Records the impersonated user.
    pub(crate) fn record_impersonation(&self, user: &Arc<User>) {
        if let Some(mut outcome) = self.outcome() {
            outcome.impersonated = Some(user.clone());
        }
    }

    /// Records the authorization decision and its reason.
    pub(crate) fn record_decision(&self, decision: &Result<String, Status>) {
        let Some(mut outcome) = self.outcome() else { return };
        let (decision, reason) = match decision {
            Ok(reason) => (Some("allow"), reason.as_str()),
            Err(refusal) if refusal.code() == 403 => (Some("forbid"), ""),
            Err(_) => (None, "internal error"),
        };
        outcome.annotations.extend(decision.map(|decision| (Cow::Borrowed(DECISION), decision.to_owned())));
        outcome.annotations.insert(REASON.into(), reason.to_owned());
    }

    /// Adds an audit annotation.
    pub(crate) fn annotate(&self, name: impl Into<Cow<'static, str>>, text: impl FnOnce() -> String) {
        if let Some(mut outcome) = self.outcome() {
            outcome.annotations.insert(name.into(), text());
        }
    }

    /// Adds an annotation that reveals `size` bytes of object content, if the audit level includes bodies.
    pub(crate) fn annotate_content(&self, name: String, size: usize, text: impl FnOnce() -> String) {
        if !self.wants_body() {
            return;
        }
        if size > body_decoder::MAX_BODY_BYTES {
            self.annotate(TRUNCATED, || "true".to_owned());
        } else {
            self.annotate(name, text);
        }
    }

    /// Records the name of the object that was created, or would have been.
    pub(crate) fn record_created_name(&self, name: &str) {
        if let Some(mut outcome) = self.outcome() {
            name.clone_into(&mut outcome.created_name);
        }
    }

    /// Whether the audit level includes the request body.
    pub(crate) fn wants_body(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.config.level >= Level::Request)
    }

    /// Records the complete request body.
    pub(crate) fn record_request_body(&self, headers: &HeaderMap, body: &Bytes) {
        let Some(record) = &self.record else { return };
        if body.len() > body_decoder::MAX_BODY_BYTES {
            record.outcome().annotations.insert(TRUNCATED.into(), "true".to_owned());
            return;
        }
        // Store it encoded: a JSON tree is many times larger, and the request may be long-running.
        let document = body_decoder::document(headers, body).map(|document| record.apply_policy(document));
        record.outcome().request_object = document.and_then(|document| serde_json::to_vec(&document).ok());
    }

    /// Records that the handler panicked.
    pub(crate) fn record_panic(&self) {
        if let Some(mut outcome) = self.outcome() {
            outcome.panicked = true;
        }
    }

    /// Records the response and sets its Audit-ID header.
    pub(crate) fn record_response(self, mut response: Response<Body>) -> Response<Body> {
        response.headers_mut().entry(ID).or_insert(self.id);
        let Some(record) = self.record else { return response };
        record.observe_response(&response);
        if record.long_running && record.user.is_some() {
            record.write(Stage::ResponseStarted);
        }
        response.map(|body| match body {
            Body::Stream(pieces) => Body::stream(pieces.map(move |piece| {
                if let Ok(piece) = &piece {
                    record.record_chunk(piece);
                }
                piece
            })),
            whole => whole,
        })
    }
}

impl AuditRecord {
    fn outcome(&self) -> MutexGuard<'_, RequestOutcome> {
        self.outcome.lock()
    }

    fn observe_response(&self, response: &Response<Body>) {
        let (headers, code) = (response.headers(), response.status().as_u16());
        let mut outcome = self.outcome();
        let body = if let Body::Full(bytes) = response.body() { bytes.clone() } else { Bytes::new() };
        let reported = body_decoder::status(&body).filter(|_| self.user.is_some());
        let mut status = reported.or(outcome.status.take()).unwrap_or_default();
        status.code = code;
        if self.verb == "create" {
            let reported = status.details.as_ref().and_then(|details| details["name"].as_str());
            match code {
                // The create handler has recorded the name, so the body need not be parsed.
                201 if !outcome.created_name.is_empty() => {}
                201 => outcome.created_name = body_decoder::name(headers, &body),
                _ => outcome.created_name = reported.unwrap_or_default().to_owned(),
            }
        }
        outcome.status = Some(status.truncated());
        outcome.served = code < 400;
        if self.config.level >= Level::RequestResponse && !self.long_running && self.user.is_some() {
            outcome.response =
                Some((headers.clone(), BytesMut::from(&body[..body.len().min(body_decoder::MAX_BODY_BYTES + 1)])));
        }
    }

    /// Records a chunk of a streamed response.
    fn record_chunk(&self, piece: &Bytes) {
        if self.config.level < Level::RequestResponse {
            return;
        }
        // One byte over the limit is enough to detect that the body is too large.
        if let Some((_, captured)) = &mut self.outcome().response {
            let remaining = (body_decoder::MAX_BODY_BYTES + 1).saturating_sub(captured.len());
            captured.extend_from_slice(&piece[..piece.len().min(remaining)]);
        }
    }

    fn write(&self, stage: Stage) {
        if self.config.logs_stage(stage) {
            self.request.write(stage, &self.outcome(), None);
        }
    }
}

impl RequestInfo {
    /// Removes `managedFields` if the policy omits them.
    fn apply_policy(&self, document: Value) -> Value {
        if self.config.omit_managed_fields { body_decoder::without_managed_fields(document) } else { document }
    }

    /// Whether an unauthenticated request was rejected. Anyone can cause any number of such events.
    fn is_rejected_unauthenticated(&self, outcome: &RequestOutcome) -> bool {
        !outcome.served && self.user.as_ref().is_none_or(|user| user.in_group(UNAUTHENTICATED))
    }

    /// Writes the final event once the response object is decoded.
    fn finish(self, mut outcome: RequestOutcome, (headers, response): (HeaderMap, BytesMut)) {
        let audit = self.audit.clone();
        audit.reader.read(headers, response.freeze(), move |read| {
            let document = match read {
                DecodedBody::Whole(document) => document.map(|document| self.apply_policy(document)),
                DecodedBody::TooLarge => {
                    outcome.annotations.insert(TRUNCATED.into(), "true".to_owned());
                    None
                }
            };
            self.write(Stage::ResponseComplete, &outcome, document.as_ref());
        });
    }

    fn write(&self, stage: Stage, outcome: &RequestOutcome, response: Option<&Value>) {
        let target = path::parse(self.uri.path());
        let agent = self.agent.as_ref().map(|agent| String::from_utf8_lossy(agent.as_bytes()));
        let begins = stage == Stage::RequestReceived;
        let uri = event::uri(&self.uri);
        // A successful request keeps its full URI, so that the whole command of an exec is logged.
        let request_uri = if outcome.served { Cow::Borrowed(&*uri) } else { event::truncate(&uri) };
        let event = Event {
            kind: "Event",
            api_version: "audit.k8s.io/v1",
            level: self.config.level,
            audit_id: &String::from_utf8_lossy(self.id.as_bytes()),
            stage,
            request_uri: &request_uri,
            verb: self.verb,
            user: self.user.as_deref().map(UserInfo::from_user).unwrap_or_default(),
            impersonated_user: outcome.impersonated.as_deref().map(UserInfo::from_user),
            source_ips: &self.sources,
            user_agent: &event::truncate(agent.as_deref().unwrap_or_default()),
            object_ref: match &target {
                Target::Resource(at) => Some(ObjectReference::new(at, &outcome.created_name)),
                Target::NonResource => None,
            },
            response_status: outcome.status.as_ref(),
            request_object: outcome.request_object.as_deref(),
            response_object: response,
            request_received_timestamp: self.received,
            stage_timestamp: if begins { self.received } else { Timestamp::now() },
            annotations: &outcome.annotations,
        };
        let unauthenticated = self.is_rejected_unauthenticated(outcome);
        self.audit.write(if unauthenticated { &self.audit.unauthenticated_sinks } else { &self.audit.sinks }, &event);
    }
}

impl Drop for AuditRecord {
    fn drop(&mut self) {
        let mut outcome = std::mem::take(self.outcome.get_mut());
        // Upstream logs this status when the client disconnects before the response.
        outcome.status.get_or_insert_with(|| ResponseStatus {
            status: "Success".into(),
            message: "Connection closed early".into(),
            code: 200,
            ..ResponseStatus::default()
        });
        let stage = match outcome.panicked {
            true => Stage::Panic,
            // An unauthenticated request produces only this event.
            false if self.user.is_none() => Stage::ResponseStarted,
            false => Stage::ResponseComplete,
        };
        if !self.config.logs_stage(stage) {
            return;
        }
        match outcome.response.take() {
            Some(response) if stage == Stage::ResponseComplete => self.request.clone().finish(outcome, response),
            _ => self.request.write(stage, &outcome, None),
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
        access::audit::{Policy, response_decoder::ResponseDecoder, sink::Sink},
        support::memory_budget::MemoryBudget,
    };

    /// An audit log, its main sink and its sink for unauthenticated requests.
    fn audit() -> (Arc<Audit>, [Arc<Sink>; 2]) {
        let [sink, unauthenticated] = [(); 2].map(|()| Arc::new(Sink::new("log", Counter::default())));
        let audit = Audit {
            policy: Some(Policy::built_in().unwrap()),
            sinks: vec![sink.clone()],
            unauthenticated_sinks: vec![unauthenticated.clone()],
            writers: TaskTracker::new(),
            reader: ResponseDecoder::new(MemoryBudget::new()),
            events: Counter::default(),
            levels: Default::default(),
        };
        (Arc::new(audit), [sink, unauthenticated])
    }

    /// The trail of an `exec`, and the sink that receives its events.
    fn exec() -> (AuditTrail, Arc<Sink>) {
        let (audit, [sink, _]) = audit();
        let request = Request::get("/api/v1/namespaces/a/pods/p/exec").body(()).unwrap();
        let (target, jane) = (path::parse(request.uri().path()), Arc::new(User::new("jane", ["dev"])));
        let mut trail = AuditTrail::new(request.headers());
        let subject =
            AuditedRequest { user: Some(&jane), peer: None, verb: "get", target: &target, long_running: true };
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
    async fn exec_completes_when_its_streams_close() {
        let (trail, sink) = exec();
        let streams = trail.clone();
        drop(trail.record_response(answer(101)));
        assert_eq!(stages(&sink).await, [("ResponseStarted".to_owned(), 101)]);
        drop(streams);
        assert_eq!(stages(&sink).await, [("ResponseComplete".to_owned(), 101)]);
    }

    #[tokio::test]
    async fn logs_panics_and_client_disconnects() {
        let (trail, sink) = exec();
        trail.record_panic();
        drop(trail.record_response(answer(500)));
        assert_eq!(stages(&sink).await, [("ResponseStarted".to_owned(), 500), ("Panic".to_owned(), 500)]);
        let (trail, sink) = exec();
        drop(trail);
        assert_eq!(stages(&sink).await, [("ResponseComplete".to_owned(), 200)]);
    }

    #[tokio::test]
    async fn rejected_unauthenticated_requests_are_truncated_and_separate() {
        let (audit, [sink, unauthenticated]) = audit();
        let long = "x".repeat(50_000);
        let request = Request::get(format!("/api/v1/namespaces/a/pods/{long}")).header("audit-id", &long);
        let request = request.header("x-forwarded-for", "192.0.2.1,192.0.2.2,".repeat(1000)).body(()).unwrap();
        let (target, anonymous) = (path::parse(request.uri().path()), Arc::new(User::anonymous()));
        for (user, code) in [(None, 401), (Some(&anonymous), 403)] {
            let mut trail = AuditTrail::new(request.headers());
            trail.begin(
                &audit,
                &request,
                &AuditedRequest { user, peer: None, verb: "get", target: &target, long_running: false },
            );
            let refusal = Body::from(Status::forbidden_path("system:anonymous", "get", &long).to_json());
            let refusal =
                Response::builder().status(code).header("content-type", "application/json").body(refusal).unwrap();
            let answer = trail.record_response(refusal);
            assert_eq!(answer.headers()["audit-id"].len(), 36);
            let line = unauthenticated.queue.take(Duration::ZERO).await.unwrap();
            assert!(line.len() < 8 << 10, "{}", line.len());
            let event: Value = serde_json::from_slice(&line).unwrap();
            assert!(event["requestURI"].as_str().unwrap().ends_with("x...TRUNCATED"), "{event}");
        }
        // An anonymous request that is allowed goes to the main log.
        let mut trail = AuditTrail::new(request.headers());
        let subject =
            AuditedRequest { user: Some(&anonymous), peer: None, verb: "get", target: &target, long_running: false };
        trail.begin(&audit, &request, &subject);
        drop(trail.record_response(answer(200)));
        assert_eq!(stages(&sink).await, [("ResponseComplete".to_owned(), 200)]);
    }
}
