//! The ACME certificate issuer for Ingresses. It runs only on the leader. The CA validates on port 80 or 443 of any
//! node.
//!
//! Challenge responses are not secret and are published in a ConfigMap that all servers read. The account key is in a
//! Secret. A certificate is stored in the Secret that the Ingress names and is renewed when the CA suggests,
//! or else at two thirds of its lifetime. Certificates that rk did not issue are left alone.
//!
//! A few orders run concurrently, at most one per namespace and in round-robin order, so unreachable hosts in one
//! namespace do not block the others.

mod context;
mod order;
mod renewal_info;
mod signing;
mod transport;

use self::context::OrderContext;
use self::order::catch_panic;
use self::renewal_info::{Check, RenewalSchedule};
use self::transport::Rejected;
use crate::compile::{AcmeCertificate, AcmeIssuer};
use client::{Dialer, EventRecorder, EventType, tls};
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use jiff::Timestamp;
use k8s_openapi::api::networking::v1::Ingress;
use kube::Client;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

pub(crate) const NAMESPACE: &str = "kube-system";
/// The ConfigMap that maps challenge tokens to responses.
pub(crate) const CHALLENGES: &str = "rk-acme-challenges";
const MAX_CONCURRENT_ORDERS: usize = 4;
/// The per-namespace rate limit: the sustained interval between orders, and the burst. CAs allow a few hundred orders
/// in a few hours for the whole account.
const ORDER_INTERVAL: Duration = Duration::from_secs(2 * 60);
const ORDER_BURST: u32 = 100;
/// Back-off after a failed order. CAs rate-limit failures.
const INITIAL_BACKOFF: Duration = Duration::from_secs(10 * 60);
const MAX_BACKOFF: Duration = Duration::from_secs(24 * 3600);
/// Time for the informer to see a new certificate before the Secret is checked again.
const SUCCESS_COOLDOWN: Duration = Duration::from_secs(60);
/// How often renewal times are checked. Polling is needed because nothing signals that the clock was set.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Maps a ConfigMap entry to what nodes serve: an HTTP path for `http-01`, or a host for `tls-alpn-01`, whose entries
/// start with the host.
pub(crate) fn challenge_entry((token, key_authorization): (String, String)) -> (String, String) {
    match key_authorization.split_once(' ') {
        Some((host, digest)) => (host.to_owned(), digest.to_owned()),
        None => (format!("/.well-known/acme-challenge/{token}"), key_authorization),
    }
}

/// The back-off of one Secret. It uses the monotonic clock.
struct OrderBackoff {
    count: u32,
    until: Instant,
}

/// The state of a namespace's latest order, for fair scheduling and rate limiting.
struct NamespaceTurn {
    number: u64,
    in_flight: bool,
    /// When the namespace's orders so far would have finished at the sustained rate.
    paced: Instant,
}

struct OrderResult {
    wanted: AcmeCertificate,
    ingress: Option<Arc<Ingress>>,
    outcome: anyhow::Result<()>,
}

/// Issues and renews certificates.
pub(crate) struct CertificateRenewer {
    context: Arc<OrderContext>,
    events: EventRecorder,
    backoffs: HashMap<(String, String), OrderBackoff>,
    /// The latest order of each namespace.
    turns: HashMap<String, NamespaceTurn>,
    orders: FuturesUnordered<BoxFuture<'static, OrderResult>>,
    schedule: RenewalSchedule,
    /// The running batch of requests for renewal information, if any.
    checks: FuturesUnordered<BoxFuture<'static, Vec<Check>>>,
}

impl CertificateRenewer {
    pub(crate) fn new(client: Client) -> Self {
        let events = EventRecorder::new(client.clone(), "ingress", "");
        let context = Arc::new(OrderContext::new(client));
        Self {
            context,
            events,
            backoffs: HashMap::new(),
            turns: HashMap::new(),
            orders: FuturesUnordered::new(),
            schedule: RenewalSchedule::default(),
            checks: FuturesUnordered::new(),
        }
    }

    /// Starts orders for missing or expiring certificates, within the limits. `ingresses` are used for events.
    pub(crate) fn start_orders(
        &mut self,
        wanted: &[AcmeCertificate],
        acme_issuer: &AcmeIssuer,
        ingresses: &[Arc<Ingress>],
    ) {
        let (now, clock) = (Instant::now(), Timestamp::now());
        prune(&mut self.backoffs, &mut self.turns, wanted, now);
        let mut due = merged(wanted);
        let is_ordering = |namespace: &str| self.turns.get(namespace).is_some_and(|turn| turn.in_flight);
        self.context.unsaved().retain(|key, _| self.backoffs.contains_key(key) || is_ordering(&key.0));
        if self.checks.is_empty() {
            let chains: HashSet<&str> =
                due.iter().filter_map(|one| one.chain.as_deref()).filter(|chain| !chain.is_empty()).collect();
            let chains = self.schedule.select(&chains, now);
            if !chains.is_empty() {
                self.checks.push(Box::pin(renewal_info::check(dialer(), acme_issuer.directory.clone(), chains)));
            }
        }
        due.retain(|one| {
            let key = (one.namespace.clone(), one.secret.clone());
            let waits = self.backoffs.get(&key).is_some_and(|backoff| backoff.until > now);
            !waits && one.chain.as_ref().is_none_or(|chain| is_due(chain, self.schedule.renew_at(chain), clock))
        });
        while self.orders.len() < MAX_CONCURRENT_ORDERS
            && let Some(one) = next_in_turn(&due, &self.turns, now)
        {
            let number = self.turns.values().map(|turn| turn.number).max().unwrap_or_default() + 1;
            let paced = self.turns.get(&one.namespace).map_or(now, |turn| turn.paced.max(now)) + ORDER_INTERVAL;
            self.turns.insert(one.namespace.clone(), NamespaceTurn { number, in_flight: true, paced });
            let ingress = ingresses.iter().find(|ingress| {
                let meta = &ingress.metadata;
                meta.namespace.as_ref() == Some(&one.namespace) && meta.name.as_ref() == Some(&one.ingress)
            });
            let (office, acme_issuer) = (Arc::clone(&self.context), acme_issuer.clone());
            let (wanted, ingress) = (one.clone(), ingress.cloned());
            self.orders.push(Box::pin(async move {
                let outcome = office.issue(&wanted, catch_panic(Box::pin(office.order(&wanted, &acme_issuer)))).await;
                OrderResult { wanted, ingress, outcome }
            }));
        }
    }

    /// Drives the running orders and checks until one finishes or the resync interval passes.
    pub(crate) async fn wait(&mut self) {
        tokio::select! {
            Some(done) = self.orders.next() => self.finish_order(done),
            Some(checks) = self.checks.next() => self.schedule.record(checks),
            () = tokio::time::sleep(RESYNC_INTERVAL) => {}
        }
    }

    fn finish_order(&mut self, done: OrderResult) {
        let OrderResult { wanted, ingress, outcome } = done;
        if let Some(turn) = self.turns.get_mut(&wanted.namespace) {
            turn.in_flight = false;
        }
        let key = (wanted.namespace, wanted.secret);
        let (kind, reason, message) = match outcome {
            Ok(()) => {
                let message = format!("Secret {:?} has a new certificate", key.1);
                // Do not order again before the new certificate has been observed.
                self.backoffs.insert(key, OrderBackoff { count: 0, until: Instant::now() + SUCCESS_COOLDOWN });
                (EventType::Normal, "CertificateIssued", message)
            }
            Err(error) => {
                let count = self.backoffs.get(&key).map_or(0, |backoff| backoff.count);
                let delay = retry_delay(count, &error);
                self.backoffs.insert(key, OrderBackoff { count: count + 1, until: Instant::now() + delay });
                let minutes = delay.as_secs() / 60;
                (
                    EventType::Warning,
                    "CertificateNotIssued",
                    format!("{error:#}; the next attempt is in {minutes} minutes"),
                )
            }
        };
        if let Some(ingress) = ingress {
            self.events.event(&*ingress, kind, reason, message);
        }
    }
}

/// Drops the state of Secrets and namespaces that no longer need a certificate, but only after their back-off.
/// Recreating an Ingress therefore does not bypass it.
fn prune(
    backoffs: &mut HashMap<(String, String), OrderBackoff>,
    turns: &mut HashMap<String, NamespaceTurn>,
    wanted: &[AcmeCertificate],
    now: Instant,
) {
    let secrets: HashSet<_> = wanted.iter().map(|one| (one.namespace.as_str(), one.secret.as_str())).collect();
    backoffs.retain(|(namespace, secret), backoff| {
        backoff.until > now || secrets.contains(&(namespace.as_str(), secret.as_str()))
    });
    let known = backoffs.keys().map(|(namespace, _)| namespace.as_str());
    let namespaces: HashSet<_> = known.chain(wanted.iter().map(|one| one.namespace.as_str())).collect();
    turns.retain(|namespace, turn| turn.in_flight || turn.paced > now || namespaces.contains(namespace.as_str()));
}

/// Picks the namespace that has waited longest and has no running order.
fn next_in_turn<'w>(
    due: &'w [AcmeCertificate],
    turns: &HashMap<String, NamespaceTurn>,
    now: Instant,
) -> Option<&'w AcmeCertificate> {
    let is_free = |turn: &NamespaceTurn| !turn.in_flight && turn.paced <= now + ORDER_INTERVAL * ORDER_BURST;
    let free = due.iter().filter(|one| turns.get(&one.namespace).is_none_or(is_free));
    free.min_by_key(|one| turns.get(&one.namespace).map_or(0, |turn| turn.number))
}

fn dialer() -> anyhow::Result<Dialer> {
    Ok(Dialer::new(tls::public(None)?).by_proxy())
}

/// Whether the certificate needs renewal. `suggested` is the CA's time for it. If the certificate is not yet valid, the
/// local clock is behind and cannot be used to decide.
fn is_due(chain: &str, suggested: Option<Timestamp>, now: Timestamp) -> bool {
    let has_begun = pki::leaf::validity(chain).is_none_or(|(start, _)| start <= now);
    has_begun && suggested.map_or_else(|| pki::leaf::due_for_renewal(chain, now), |time| now >= time)
}

/// Merges the requests for each Secret into one with all their hosts. Separate certificates would overwrite each other.
fn merged(wanted: &[AcmeCertificate]) -> Vec<AcmeCertificate> {
    let (mut merged, mut places) = (Vec::<AcmeCertificate>::new(), HashMap::new());
    for one in wanted {
        let place = *places.entry((&one.namespace, &one.secret)).or_insert(merged.len());
        let Some(known) = merged.get_mut(place) else {
            merged.push(one.clone());
            continue;
        };
        for host in &one.hosts {
            if !known.hosts.contains(host) {
                known.hosts.push(host.clone());
            }
        }
        // The existing certificate does not cover these hosts.
        if one.chain.as_deref() == Some("") {
            known.chain.clone_from(&one.chain);
        }
    }
    merged
}

/// The back-off after `count` earlier failures.
fn backoff_delay(count: u32) -> Duration {
    INITIAL_BACKOFF.saturating_mul(1 << count.min(8)).min(MAX_BACKOFF)
}

/// The back-off, or the `Retry-After` of the response that caused `error` if that is longer.
fn retry_delay(count: u32, error: &anyhow::Error) -> Duration {
    let rejected = error.downcast_ref::<instant_acme::Error>().and_then(Rejected::find);
    let requested = rejected.and_then(|rejected| rejected.retry_after).unwrap_or_default();
    backoff_delay(count).max(requested.min(MAX_BACKOFF))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backs_off_after_failed_orders() {
        assert_eq!([0, 1, 2].map(backoff_delay), [10, 20, 40].map(|minutes| Duration::from_secs(60 * minutes)));
        assert_eq!(backoff_delay(100), MAX_BACKOFF);
    }

    #[test]
    fn orders_round_robin_with_one_per_namespace() {
        let wanted = |namespace: &str| AcmeCertificate {
            namespace: namespace.into(),
            ingress: "web".into(),
            secret: "web".into(),
            hosts: Vec::new(),
            chain: None,
        };
        let (due, now) = (["many", "many", "many", "few"].map(wanted), Instant::now());
        let turns = |many: bool, few: u64| {
            let turn = |number, in_flight| NamespaceTurn { number, in_flight, paced: now };
            HashMap::from([("many".to_owned(), turn(2, many)), ("few".to_owned(), turn(few, false))])
        };
        let next = |turns| next_in_turn(&due, &turns, now).map(|one| one.namespace.as_str());
        assert_eq!((next(turns(false, 1)), next(turns(false, 3))), (Some("few"), Some("many")));
        assert_eq!(next(turns(true, 3)), Some("few"), "the other namespace has an order in progress");
        assert_eq!(next_in_turn(&due[..3], &turns(true, 3), now), None);
        let mut greedy = turns(false, 3);
        greedy.insert(
            "many".to_owned(),
            NamespaceTurn { number: 2, in_flight: false, paced: now + ORDER_INTERVAL * (ORDER_BURST + 1) },
        );
        assert_eq!(next_in_turn(&due[..3], &greedy, now), None, "one namespace must not use all order slots");
        assert!(next_in_turn(&due[..3], &greedy, now + ORDER_INTERVAL).is_some());
    }

    #[test]
    fn prunes_state_only_after_the_backoff() {
        let now = Instant::now() + INITIAL_BACKOFF;
        let key = |namespace: &str| (namespace.to_owned(), "web".to_owned());
        let backoff = |(namespace, until)| (key(namespace), OrderBackoff { count: 1, until });
        let mut backoffs = HashMap::from(
            [("gone", now - SUCCESS_COOLDOWN), ("kept", now - SUCCESS_COOLDOWN), ("soon", now + INITIAL_BACKOFF)]
                .map(backoff),
        );
        let turn = |namespace: &str| {
            let paced = if namespace == "greedy" { now + ORDER_INTERVAL } else { now };
            (namespace.to_owned(), NamespaceTurn { number: 1, in_flight: namespace == "busy", paced })
        };
        let mut turns = HashMap::from(["gone", "kept", "soon", "busy", "greedy"].map(turn));
        let kept = AcmeCertificate {
            namespace: "kept".into(),
            ingress: "web".into(),
            secret: "web".into(),
            hosts: Vec::new(),
            chain: None,
        };
        prune(&mut backoffs, &mut turns, &[kept], now);
        assert!(backoffs.len() == 2 && !backoffs.contains_key(&key("gone")));
        assert!(turns.len() == 4 && !turns.contains_key("gone"));
    }

    #[test]
    fn clock_in_1970_does_not_trigger_renewal() {
        let now: Timestamp = "2026-06-01T00:00:00Z".parse().unwrap();
        let ca = pki::Ca::from_pem(&pki::Ca::generate("authority", now).unwrap()).unwrap();
        let chain = ca.issue(&pki::Leaf::Client(pki::Identity::new("web", &[])), now).unwrap().cert_pem;
        let (_, end) = pki::leaf::validity(&chain).unwrap();
        assert_eq!([Timestamp::UNIX_EPOCH, now, end].map(|clock| is_due(&chain, None, clock)), [false, false, true]);
        assert!(is_due("", None, Timestamp::UNIX_EPOCH), "the certificate is for other hosts");
    }

    #[test]
    fn ingresses_sharing_a_secret_share_one_certificate() {
        let wanted = |secret: &str, host: &str, chain: &str| AcmeCertificate {
            namespace: "shop".into(),
            ingress: host.into(),
            secret: secret.into(),
            hosts: vec![host.into()],
            chain: Some(chain.into()),
        };
        let merged = merged(&[wanted("web", "a", "of a"), wanted("web", "b", ""), wanted("mail", "c", "of c")]);
        assert_eq!(merged.len(), 2);
        assert_eq!(merged[0].hosts, ["a", "b"]);
        assert_eq!(merged[0].chain.as_deref(), Some(""));
        assert_eq!(merged[1], wanted("mail", "c", "of c"));
    }
}
