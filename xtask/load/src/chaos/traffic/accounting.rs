//! Turns the results of requests into table rows, and decides whether a row meets its goal. No I/O and no clock.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};

pub(super) const HEADER: &str = "| Fault | HTTP | WebSocket | Service | DNS | Failure window | Goal |\n\
                                 |---|---|---|---|---|---|---|";
/// The columns of [`HEADER`].
const KINDS: [Kind; 4] = [Kind::Http, Kind::WebSocket, Kind::Service, Kind::Dns];
const MAX_PROCESS_RESTART: Duration = Duration::from_secs(1);
const MAX_FAILOVER: Duration = Duration::from_secs(3);
const ERRORS_PER_KIND: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Http,
    WebSocket,
    Service,
    Dns,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ClientId {
    pub(super) kind: Kind,
    /// The node that runs the client's pod, or that announces the client's pool address in a healthy cluster.
    pub(super) node: &'static str,
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let location = if matches!(self.kind, Kind::Http | Kind::WebSocket) { "of the pool address of" } else { "on" };
        write!(f, "{:?} client {location} {}", self.kind, self.node)
    }
}

#[derive(Debug, Clone)]
pub(super) enum Outcome {
    /// For HTTP and Service requests, the body is the name of the replica's node.
    Response(String),
    Failed(String),
    /// A failed message that ended an established WebSocket connection.
    Broken(String),
}

/// One completed request.
#[derive(Debug, Clone)]
pub(super) struct Sample {
    pub(super) client: ClientId,
    pub(super) sent: Instant,
    pub(super) completed: Instant,
    pub(super) outcome: Outcome,
}

impl Sample {
    fn error(&self) -> Option<&str> {
        match &self.outcome {
            Outcome::Response(_) => None,
            Outcome::Failed(error) | Outcome::Broken(error) => Some(error),
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Goal {
    NoFailure,
    /// All failures end less than a second after the first failed request was sent. One timeout misses this goal.
    ProcessRestart,
    /// The failure window is at most three seconds.
    Failover,
}

/// The requests that completed during one fault.
pub(super) struct Row<'a> {
    pub(super) name: &'a str,
    pub(super) goal: Goal,
    pub(super) samples: Vec<Sample>,
    /// Whether the cluster reached the expected state.
    pub(super) completed: bool,
}

impl Row<'_> {
    fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &Sample> {
        self.samples.iter().filter(move |sample| sample.client.kind == kind)
    }

    /// The failed requests of one kind or of all kinds, in the order in which they were sent.
    fn failures(&self, kind: Option<Kind>) -> Vec<&Sample> {
        let selected = self.samples.iter().filter(|sample| kind.is_none_or(|kind| sample.client.kind == kind));
        let mut failures: Vec<_> = selected.filter(|sample| sample.error().is_some()).collect();
        failures.sort_by_key(|sample| sample.sent);
        failures
    }

    pub(super) fn meets_goal(&self) -> bool {
        let failures = self.failures(None);
        let measured = self.completed && KINDS.into_iter().all(|kind| self.of_kind(kind).next().is_some());
        let within_limit = failures.first().is_none_or(|first| match self.goal {
            Goal::NoFailure => false,
            Goal::ProcessRestart => failures.iter().all(|sample| sample.completed - first.sent < MAX_PROCESS_RESTART),
            Goal::Failover => window(&failures).is_some_and(|window| window <= MAX_FAILOVER),
        });
        measured && within_limit
    }

    fn cell(&self, kind: Kind) -> String {
        let failures = self.failures(Some(kind));
        let counts = format!("{}/{}", failures.len(), self.of_kind(kind).count());
        let duration = window(&failures).map(|window| format!(" in {:.1} s", window.as_secs_f64())).unwrap_or_default();
        let broken = failures.iter().filter(|sample| matches!(sample.outcome, Outcome::Broken(_))).count();
        let broken = if kind == Kind::WebSocket { format!(", {broken} broken") } else { String::new() };
        format!("{counts}{duration}{broken}")
    }

    pub(super) fn markdown(&self) -> String {
        let cells = KINDS.map(|kind| self.cell(kind)).join(" | ");
        let duration = window(&self.failures(None))
            .map_or_else(|| "None".to_owned(), |window| format!("{:.2} s", window.as_secs_f64()));
        let goal = match self.goal {
            Goal::NoFailure => "No failure",
            Goal::ProcessRestart => "Under 1 s",
            Goal::Failover => "At most 3 s",
        };
        let verdict = if self.meets_goal() { "met" } else { "**missed**" };
        format!("| {} | {cells} | {duration} | {goal}: {verdict} |", self.name)
    }

    /// The first errors and the last error of each kind, with the time at which the request was sent.
    pub(super) fn first_errors(&self, fault: Instant) -> Vec<String> {
        let mut lines = Vec::new();
        for kind in KINDS {
            let failures = self.failures(Some(kind));
            let (first, rest) = failures.split_at(failures.len().min(ERRORS_PER_KIND));
            lines.extend(first.iter().chain(rest.last()).map(|sample| {
                let after = sample.sent.saturating_duration_since(fault).as_secs_f64();
                let before = fault.saturating_duration_since(sample.sent).as_secs_f64();
                format!("{:+.2} s, {}: {}", after - before, sample.client, sample.error().unwrap_or_default())
            }));
        }
        lines
    }
}

/// The time between sending the first and the last of the sorted `failures`.
fn window(failures: &[&Sample]) -> Option<Duration> {
    Some(failures.last()?.sent - failures.first()?.sent)
}

fn recent(samples: &[Sample], client: ClientId, since: Instant) -> impl Iterator<Item = &Sample> {
    samples.iter().filter(move |sample| sample.client == client && sample.completed >= since)
}

/// Checks that a client has had responses and no failures since the given time.
pub(super) fn check_client(samples: &[Sample], client: ClientId, since: Instant) -> anyhow::Result<()> {
    if let Some(error) = recent(samples, client, since).find_map(Sample::error) {
        bail!("{client}: {error}");
    }
    ensure!(recent(samples, client, since).next().is_some(), "{client}: no response");
    Ok(())
}

/// Checks that the replicas on all `nodes` have responded to a client since the given time.
pub(super) fn check_replicas(
    samples: &[Sample],
    client: ClientId,
    since: Instant,
    nodes: &[&str],
) -> anyhow::Result<()> {
    let mut missing: BTreeSet<&str> = nodes.iter().copied().collect();
    for sample in recent(samples, client, since) {
        if let Outcome::Response(node) = &sample.outcome {
            missing.remove(node.as_str());
        }
    }
    ensure!(missing.is_empty(), "{client}: no response from the replicas on {missing:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::LazyLock;

    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    const HTTP: ClientId = ClientId { kind: Kind::Http, node: "a" };

    fn at(milliseconds: u64) -> Instant {
        *ORIGIN + Duration::from_millis(milliseconds)
    }

    fn sample(kind: Kind, sent: u64, completed: u64, outcome: Outcome) -> Sample {
        Sample { client: ClientId { kind, node: "a" }, sent: at(sent), completed: at(completed), outcome }
    }

    fn response(kind: Kind, sent: u64, node: &str) -> Sample {
        sample(kind, sent, sent + 1, Outcome::Response(node.to_owned()))
    }

    fn failure(kind: Kind, sent: u64, completed: u64) -> Sample {
        sample(kind, sent, completed, Outcome::Failed("refused".to_owned()))
    }

    /// A row with one response of each kind, and the given failures.
    fn row(goal: Goal, failures: &[Sample]) -> Row<'static> {
        let samples = [KINDS.map(|kind| response(kind, 0, "a")).as_slice(), failures].concat();
        Row { name: "Fault", goal, samples, completed: true }
    }

    #[test]
    fn a_row_shows_counts_windows_and_broken_connections() {
        let broken = sample(Kind::WebSocket, 100, 1100, Outcome::Broken("reset".to_owned()));
        let failures = [
            failure(Kind::Http, 1700, 1701),
            failure(Kind::Http, 200, 1200),
            broken,
            failure(Kind::WebSocket, 1100, 2100),
        ];
        assert_eq!(
            row(Goal::Failover, &failures).markdown(),
            "| Fault | 2/3 in 1.5 s | 2/3 in 1.0 s, 1 broken | 0/1 | 0/1 | 1.60 s | At most 3 s: met |"
        );
        assert_eq!(
            row(Goal::NoFailure, &[]).markdown(),
            "| Fault | 0/1 | 0/1, 0 broken | 0/1 | 0/1 | None | No failure: met |"
        );
    }

    #[test]
    fn one_failure_misses_the_goal_of_a_restart() {
        assert!(row(Goal::NoFailure, &[failure(Kind::Dns, 5, 6)]).markdown().ends_with("No failure: **missed** |"));
    }

    #[test]
    fn one_timeout_misses_the_goal_of_a_crash() {
        assert!(row(Goal::ProcessRestart, &[failure(Kind::Http, 0, 1), failure(Kind::Http, 900, 901)]).meets_goal());
        assert!(!row(Goal::ProcessRestart, &[failure(Kind::Http, 0, 1000)]).meets_goal());
    }

    #[test]
    fn the_failover_window_spans_all_kinds_of_clients() {
        let until = |last| row(Goal::Failover, &[failure(Kind::Dns, last, last + 1000), failure(Kind::Http, 0, 1000)]);
        assert!(until(3000).meets_goal());
        assert!(!until(3001).meets_goal());
    }

    #[test]
    fn a_row_without_requests_or_recovery_misses_its_goal() {
        let mut without_dns = row(Goal::Failover, &[]);
        without_dns.samples.retain(|sample| sample.client.kind != Kind::Dns);
        assert!(!without_dns.meets_goal());
        assert!(!Row { completed: false, ..row(Goal::Failover, &[]) }.meets_goal());
    }

    #[test]
    fn lists_the_first_errors_and_the_last_one_with_their_offsets() {
        let failures = [0, 500, 1000, 1500, 2000].map(|sent| failure(Kind::Dns, sent, sent + 1));
        let expected = ["-0.25", "+0.25", "+0.75", "+1.75"].map(|time| format!("{time} s, Dns client on a: refused"));
        assert_eq!(row(Goal::Failover, &failures).first_errors(at(250)), expected);
    }

    #[test]
    fn a_healthy_client_has_recent_responses_and_no_recent_failures() {
        let samples = [failure(Kind::Http, 0, 1000), response(Kind::Http, 1500, "a"), response(Kind::Dns, 3000, "")];
        assert!(check_client(&samples, HTTP, at(500)).is_err());
        assert!(check_client(&samples, HTTP, at(1200)).is_ok());
        assert!(check_client(&samples, HTTP, at(2000)).is_err());
    }

    #[test]
    fn every_replica_must_have_responded_recently() {
        let samples = [response(Kind::Http, 0, "a"), response(Kind::Http, 100, "b"), response(Kind::Service, 100, "a")];
        assert!(check_replicas(&samples, HTTP, at(0), &["a", "b"]).is_ok());
        assert!(check_replicas(&samples, HTTP, at(50), &["a", "b"]).is_err());
    }
}
