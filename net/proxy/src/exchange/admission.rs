//! Whether a request may come in, by what costs least first: its route's redirects and lists, how much its client asks for, the
//! client's password, and another service's word.

use http::header::{self, HeaderMap, HeaderName};
use http::{Response, StatusCode};

use super::inquiry::{Consent, disclaim};
use super::plain;
use crate::basic;
use crate::body::Body;
use crate::clients;
use crate::gate::{self, Asked, Refusal, too_long};
use crate::headers::{is_framing, value};
use crate::limits::network;
use crate::live::Live;
use crate::path;
use crate::proofs::is_for_proofs;
use crate::queues::Ticket;
use crate::router::Entry;
use crate::serve::Shared;
use crate::table::Options;
use crate::work::TooLong;

const MANY: &str = "too many requests come from you: try again soon\n";

impl Shared {
    /// What is answered before anybody else is asked; else what the request holds, where a client may have but so many under way.
    pub(super) fn admit(&self, live: &Live, entry: &Entry, asked: &Asked<'_>) -> Result<Option<Ticket>, Refusal> {
        let refusal = refuse(live, entry, asked);
        // Who is sent elsewhere comes again, and counts then.
        let is_sent = refusal.as_ref().is_some_and(|refusal| refusal.status.is_redirection());
        let busy = if is_sent { None } else { self.busy(entry, asked) };
        if let Some(refusal) = busy.or(refusal) {
            return Err(refusal);
        }
        let options = &entry.route.options;
        let Some(most) = options.at_once else { return Ok(None) };
        let client = gate::client(asked.visitor, asked.headers);
        if gate::contain(&options.unlimited, client) {
            return Ok(None);
        }
        let who = (&entry.route.owner, network(client.ip().to_canonical()));
        let ticket = self.queues.enter(who, most);
        ticket.map(Some).ok_or_else(|| Refusal::new(StatusCode::SERVICE_UNAVAILABLE, MANY))
    }

    fn busy(&self, entry: &Entry, asked: &Asked<'_>) -> Option<Refusal> {
        if entry.route.options.limits.is_empty() {
            return None;
        }
        let now = u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX / 2);
        let (route, client) = (&entry.route, (asked.visitor, asked.headers));
        let limit = self.limits.exceeded(&route.owner, &route.options, client, now)?;
        Some(Refusal::new(StatusCode::from_u16(limit.status).unwrap_or(StatusCode::TOO_MANY_REQUESTS), MANY))
    }

    /// Finds out what takes time: whether the password is right, and what the service says that decides.
    pub(super) async fn judge(
        &self,
        live: &Live,
        entry: &Entry,
        asked: &Asked<'_>,
    ) -> Result<Option<Consent>, Box<Response<Body>>> {
        let options = &entry.route.options;
        if let Some(sign_in) = &options.sign_in {
            let client = gate::client(asked.visitor, asked.headers).ip().to_canonical();
            let who = (entry.route.namespace(), client);
            if let Some(refusal) = self.sign_ins.refuse(sign_in, asked.headers, who).await {
                return Err(Box::new(plain(refusal)));
            }
        }
        match &options.inquiry {
            Some(inquiry) => self.inquire(live, options, inquiry, asked).await.map(Some),
            None => Ok(None),
        }
    }
}

/// Tells the backend who has signed in, where it is to know. What the client has written there itself, in whichever spelling, goes.
pub(super) fn introduce(headers: &mut HeaderMap, options: &Options) {
    let told = options.sign_in.as_ref().and_then(|sign_in| sign_in.told.as_ref()?.parse::<HeaderName>().ok());
    let Some(told) = told.filter(|told| !is_framing(told)) else { return };
    let given = headers.get(header::AUTHORIZATION).and_then(|given| basic::read(given.to_str().ok()?));
    disclaim(headers, std::iter::once(told.as_str()));
    if let Some((name, _)) = given {
        headers.insert(told, value(&name));
    }
}

/// Why a route is not for who asks, or where he is sent.
pub(super) fn refuse(live: &Live, entry: &Entry, asked: &Asked<'_>) -> Option<Refusal> {
    let refusal = closed(entry, asked).or_else(|| moved(entry, asked));
    refusal.or_else(|| gate::refuse(&entry.route.options, asked)).or_else(|| {
        let clients = entry.route.conditions.clients.as_ref()?;
        if !asked.visitor.secure && is_for_proofs(&entry.route.path) {
            return None;
        }
        let guard = live.guards.get(clients);
        guard.map_or_else(|| Some(clients::shut()), |guard| guard.refuse(asked.visitor))
    })
}

/// Some paths of a route may be nobody's.
fn closed(entry: &Entry, asked: &Asked<'_>) -> Option<Refusal> {
    if entry.route.options.closed.is_empty() {
        return None;
    }
    match entry.is_closed(&path::compared(asked.path)) {
        Ok(false) => None,
        Ok(true) => Some(Refusal::new(StatusCode::FORBIDDEN, "nobody is let in here\n")),
        Err(TooLong) => Some(too_long()),
    }
}

/// Where expressions for the whole address send who asks.
fn moved(entry: &Entry, asked: &Asked<'_>) -> Option<Refusal> {
    if entry.route.options.moves.is_empty() {
        return None;
    }
    match entry.moved(&format!("{}://{}{}", asked.scheme(), asked.host, asked.target)) {
        Ok(found) => found.map(|(place, is_permanent)| Refusal::to(gate::moving(is_permanent, asked.method), &place)),
        Err(TooLong) => Some(too_long()),
    }
}
