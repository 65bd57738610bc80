//! Counts and logs what the proxy refuses or ends because of its limits. Clients cause these events, so each reason is
//! logged at most once a minute.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use exposition::Exposition as _;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

const LOG_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("refused a request: the client has used its share of the proxy's memory")]
    ClientShare,
    #[error("refused a request: the namespace has used its share of the proxy's memory")]
    NamespaceShare,
    #[error("refused a request: its headers are too large")]
    HeadersTooLarge,
    #[error("refused a request: its URL is too long")]
    UrlTooLong,
    #[error("refused a request: the regular expressions of the namespace take too much CPU time")]
    MatchQueue,
    #[error("closed an idle connection to free memory")]
    IdleConnection,
    #[error("closed a busy connection to free memory")]
    BusyConnection,
    #[error("aborted a response that the client did not read")]
    UnreadResponse,
    #[error("did not mirror a request: the proxy's memory is scarce")]
    Mirror,
}

impl Refusal {
    fn label(self) -> &'static str {
        match self {
            Self::ClientShare => "client_share",
            Self::NamespaceShare => "namespace_share",
            Self::HeadersTooLarge => "headers_too_large",
            Self::UrlTooLong => "url_too_long",
            Self::MatchQueue => "regex_queue",
            Self::IdleConnection => "idle_connection",
            Self::BusyConnection => "busy_connection",
            Self::UnreadResponse => "unread_response",
            Self::Mirror => "mirror",
        }
    }
}

#[derive(Default)]
struct Counter {
    total: u64,
    logged: Option<Instant>,
}

impl Counter {
    /// Returns the total if this event is to be logged.
    fn count(&mut self, now: Instant) -> Option<u64> {
        self.total += 1;
        self.logged.is_none_or(|logged| now - logged >= LOG_INTERVAL).then(|| {
            self.logged = Some(now);
            self.total
        })
    }
}

#[derive(Default)]
pub(crate) struct Refusals(Mutex<BTreeMap<Refusal, Counter>>);

impl Refusals {
    fn counters(&self) -> MutexGuard<'_, BTreeMap<Refusal, Counter>> {
        self.0.lock()
    }

    pub(crate) fn count(&self, refusal: Refusal, client: IpAddr, namespace: Option<&str>) {
        let due = self.counters().entry(refusal).or_default().count(Instant::now());
        if let Some(total) = due {
            tracing::warn!(%client, namespace, total, "{refusal}; not logged again for one minute");
        }
    }

    /// Appends the metric, unless nothing was refused.
    pub(crate) fn write(&self, text: &mut String) {
        let (counters, name) = (self.counters(), "rk_ingress_refusals_total");
        if !counters.is_empty() {
            text.family(name, "counter", "Requests and connections that a limit of the proxy refused or ended.");
        }
        for (refusal, counter) in counters.iter() {
            text.sample(name, &[("reason", refusal.label())], counter.total);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_once_per_interval() {
        let (mut counter, start) = (Counter::default(), Instant::now());
        let logged = [0, 1, 59, 60, 61].map(|seconds| counter.count(start + Duration::from_secs(seconds)));
        assert_eq!(logged, [Some(1), None, None, Some(4), None]);
    }
}
