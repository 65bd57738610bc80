//! Certificates for Ingresses that ask for one: from an authority that speaks ACME, which looks at port 80 or 443 of any node. On the
//! elected server only.
//!
//! What nodes are to answer stands in a ConfigMap, which all servers read; it is no secret. The account's key is in a Secret. A
//! certificate goes into the Secret that the Ingress names, and is renewed there when two thirds of its life are over. One that
//! somebody else has put there stays.
//!
//! A few orders are under way at a time, of each namespace one, and namespaces take turns: hosts that an authority cannot reach hold
//! up nobody else's.

mod order;
mod transport;

use self::order::{Account, AccountKey, WAYS, Way, catch_panic};
use crate::compile::{Authority, ISSUED, Wanted};
use anyhow::{Context, ensure};
use client::{Api, Dialer, EventRecorder, EventType, tls};
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Client;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

pub(crate) const NAMESPACE: &str = "kube-system";
/// Tokens with what nodes answer.
pub(crate) const CHALLENGES: &str = "rk-acme-challenges";
const ACCOUNT: &str = "rk-acme-account";
const KEY: &str = "key";
/// For all nodes to know what to answer.
const SPREADING: Duration = Duration::from_secs(5);
/// Orders under way.
const AT_ONCE: usize = 4;
/// Between orders of one namespace, in the long run, and how many it may have before that counts. Authorities take some hundreds in a few
/// hours, for all namespaces together.
const PACE: Duration = Duration::from_secs(2 * 60);
const AT_PLEASURE: u32 = 100;
/// Between looks at the authority.
const PAUSE: Duration = Duration::from_secs(2);
/// After a failure; authorities count these.
const RETRY: Duration = Duration::from_secs(10 * 60);
const SLOWEST_RETRY: Duration = Duration::from_secs(24 * 3600);
/// After a success.
const SEEN: Duration = Duration::from_secs(60);
/// Between two looks at what is due: nobody tells when the clock of a box that boots in 1970 is set.
const LOOK: Duration = Duration::from_secs(60);

/// Where nodes have what a token stands for: a path of port 80, or a host of port 443, whose answers have it in front.
pub(crate) fn place((token, answer): (String, String)) -> (String, String) {
    match answer.split_once(' ') {
        Some((host, digest)) => (host.to_owned(), digest.to_owned()),
        None => (format!("/.well-known/acme-challenge/{token}"), answer),
    }
}

/// What has failed is tried again later and later, whatever the clock is set to meanwhile.
struct Setback {
    count: u32,
    until: Instant,
}

/// The last order of a namespace.
struct Turn {
    number: u64,
    under_way: bool,
    /// When it would be through with its orders so far, had it kept to the pace.
    paced: Instant,
}

/// How an order has ended.
struct Done {
    wanted: Wanted,
    ingress: Option<Arc<Ingress>>,
    outcome: anyhow::Result<()>,
}

/// Gets certificates.
pub(crate) struct Keeper {
    office: Arc<Office>,
    events: EventRecorder,
    setbacks: HashMap<(String, String), Setback>,
    /// By namespace.
    turns: HashMap<String, Turn>,
    orders: FuturesUnordered<BoxFuture<'static, Done>>,
}

impl Keeper {
    pub(crate) fn new(client: Client) -> Self {
        let events = EventRecorder::new(client.clone(), "ingress", "");
        let office = Arc::new(Office { client, answers: Mutex::default() });
        Self { office, events, setbacks: HashMap::new(), turns: HashMap::new(), orders: FuturesUnordered::new() }
    }

    /// Begins to get what is missing or due, as far as there is room; `ingresses` are those that may ask.
    pub(crate) fn begin(&mut self, wanted: &[Wanted], authority: &Authority, ingresses: &[Arc<Ingress>]) {
        let (now, clock) = (Instant::now(), Timestamp::now());
        forget(&mut self.setbacks, &mut self.turns, wanted, now);
        let mut due = merged(wanted);
        due.retain(|one| {
            let key = (one.namespace.clone(), one.secret.clone());
            let waits = self.setbacks.get(&key).is_some_and(|setback| setback.until > now);
            !waits && one.chain.as_ref().is_none_or(|chain| is_due(chain, clock))
        });
        while self.orders.len() < AT_ONCE
            && let Some(one) = next_in_turn(&due, &self.turns, now)
        {
            let number = self.turns.values().map(|turn| turn.number).max().unwrap_or_default() + 1;
            let paced = self.turns.get(&one.namespace).map_or(now, |turn| turn.paced.max(now)) + PACE;
            self.turns.insert(one.namespace.clone(), Turn { number, under_way: true, paced });
            let ingress = ingresses.iter().find(|ingress| {
                let meta = &ingress.metadata;
                meta.namespace.as_ref() == Some(&one.namespace) && meta.name.as_ref() == Some(&one.ingress)
            });
            let (office, authority) = (Arc::clone(&self.office), authority.clone());
            let (wanted, ingress) = (one.clone(), ingress.cloned());
            self.orders.push(Box::pin(async move {
                let outcome = catch_panic(Box::pin(office.get(&wanted, &authority))).await;
                Done { wanted, ingress, outcome }
            }));
        }
    }

    /// Sees to the orders under way, until one has ended or it is time for another look.
    pub(crate) async fn rest(&mut self) {
        tokio::select! {
            Some(done) = self.orders.next() => self.settle(done),
            () = tokio::time::sleep(LOOK) => {}
        }
    }

    fn settle(&mut self, done: Done) {
        let Done { wanted, ingress, outcome } = done;
        if let Some(turn) = self.turns.get_mut(&wanted.namespace) {
            turn.under_way = false;
        }
        let key = (wanted.namespace, wanted.secret);
        let (kind, reason, message) = match outcome {
            Ok(()) => {
                let message = format!("Secret {:?} has a new certificate", key.1);
                // Until the new certificate is seen.
                self.setbacks.insert(key, Setback { count: 0, until: Instant::now() + SEEN });
                (EventType::Normal, "CertificateIssued", message)
            }
            Err(error) => {
                let count = self.setbacks.get(&key).map_or(0, |setback| setback.count);
                let pause = pause(count);
                self.setbacks.insert(key, Setback { count: count + 1, until: Instant::now() + pause });
                let minutes = pause.as_secs() / 60;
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

/// Drops what is known of Secrets that nobody wants any more, and of namespaces without others. Not before the next attempt would have
/// been: an Ingress that is deleted and made again does not get one sooner.
fn forget(
    setbacks: &mut HashMap<(String, String), Setback>,
    turns: &mut HashMap<String, Turn>,
    wanted: &[Wanted],
    now: Instant,
) {
    let secrets: HashSet<_> = wanted.iter().map(|one| (one.namespace.as_str(), one.secret.as_str())).collect();
    setbacks.retain(|(namespace, secret), setback| {
        setback.until > now || secrets.contains(&(namespace.as_str(), secret.as_str()))
    });
    let known = setbacks.keys().map(|(namespace, _)| namespace.as_str());
    let namespaces: HashSet<_> = known.chain(wanted.iter().map(|one| one.namespace.as_str())).collect();
    turns.retain(|namespace, turn| turn.under_way || turn.paced > now || namespaces.contains(namespace.as_str()));
}

/// Of the namespaces without an order under way, the one that has waited longest comes first.
fn next_in_turn<'w>(due: &'w [Wanted], turns: &HashMap<String, Turn>, now: Instant) -> Option<&'w Wanted> {
    let is_free = |turn: &Turn| !turn.under_way && turn.paced <= now + PACE * AT_PLEASURE;
    let free = due.iter().filter(|one| turns.get(&one.namespace).is_none_or(is_free));
    free.min_by_key(|one| turns.get(&one.namespace).map_or(0, |turn| turn.number))
}

/// What orders have to do with the cluster.
struct Office {
    client: Client,
    /// What nodes are to answer, by the namespace whose order it is for.
    answers: Mutex<HashMap<String, BTreeMap<String, String>>>,
}

impl Office {
    fn answers(&self) -> MutexGuard<'_, HashMap<String, BTreeMap<String, String>>> {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn get(&self, wanted: &Wanted, authority: &Authority) -> anyhow::Result<()> {
        ensure!(!wanted.hosts.is_empty(), "tls names no hosts");
        let is_wild = wanted.hosts.iter().any(|host| host.starts_with("*."));
        ensure!(!is_wild, "authorities look at hosts by name: there is no certificate for *. by this way");
        let key = self.account_key().await.context("the account's key")?;
        let dialer = Dialer::new(tls::public(None)?).by_proxy();
        let email = authority.email.as_deref();
        let mut account = Account::open(dialer, &authority.directory, key, email, PAUSE).await?;
        let namespace = wanted.namespace.as_str();
        let publish = move |answers: Vec<(String, String)>| -> BoxFuture<'_, anyhow::Result<()>> {
            Box::pin(async move {
                self.answers().insert(namespace.to_owned(), answers.into_iter().collect());
                self.publish().await?;
                tokio::time::sleep(SPREADING).await;
                Ok(())
            })
        };
        let ways = WAYS.into_iter().filter(|way| authority.challenge.as_ref().is_none_or(|only| only == way.name()));
        let ways: Vec<Way> = ways.collect();
        ensure!(!ways.is_empty(), "rk has the challenges http-01 and tls-alpn-01");
        let obtained = account.obtain(&wanted.hosts, &ways, &publish).await;
        let told = self.answers().remove(namespace).is_some();
        if told && let Err(error) = self.publish().await {
            tracing::warn!(error = format!("{error:#}"), "what nodes answer to the authority is not taken back");
        }
        let (chain, key) = obtained?;
        self.store(wanted, chain, key).await.with_context(|| format!("write Secret {}", wanted.secret))
    }

    async fn account_key(&self) -> anyhow::Result<AccountKey> {
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), NAMESPACE);
        loop {
            if let Some(kept) = secrets.get_opt(ACCOUNT).await? {
                let bytes = kept.data.as_ref().and_then(|data| data.get(KEY)).context("the Secret has no key")?;
                return AccountKey::read(&bytes.0);
            }
            let bytes = AccountKey::generate()?;
            let metadata = ObjectMeta { name: Some(ACCOUNT.to_owned()), ..ObjectMeta::default() };
            let data = BTreeMap::from([(KEY.to_owned(), ByteString(bytes.clone()))]);
            let secret = Secret { metadata, data: Some(data), ..Secret::default() };
            match secrets.create(&PostParams::default(), &secret).await {
                // Another order was first.
                Err(error) if client::retry::is_already_exists(&error) => {}
                created => return created.map_err(Into::into).and_then(|_| AccountKey::read(&bytes)),
            }
        }
    }

    /// Tells nodes what to answer from now on. Several orders do so at a time: what is written is looked up after the object's version,
    /// so that none takes back what another has said.
    async fn publish(&self) -> anyhow::Result<()> {
        let maps: Api<ConfigMap> = Api::namespaced(self.client.clone(), NAMESPACE);
        loop {
            let kept = maps.get_opt(CHALLENGES).await?;
            let data = Some(
                self.answers().values().flatten().map(|(token, answer)| (token.clone(), answer.clone())).collect(),
            );
            let written = match kept {
                Some(kept) => maps.replace(CHALLENGES, &PostParams::default(), &ConfigMap { data, ..kept }).await,
                None => {
                    let metadata = ObjectMeta { name: Some(CHALLENGES.to_owned()), ..ObjectMeta::default() };
                    maps.create(&PostParams::default(), &ConfigMap { metadata, data, ..ConfigMap::default() }).await
                }
            };
            match written {
                Err(error) if client::retry::is_conflict(&error) || client::retry::is_already_exists(&error) => {}
                written => return written.map(drop).map_err(Into::into),
            }
        }
    }

    async fn store(&self, wanted: &Wanted, chain: String, key: String) -> anyhow::Result<()> {
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), &wanted.namespace);
        let text = |text: String| ByteString(text.into_bytes());
        let data = BTreeMap::from([("tls.crt".to_owned(), text(chain)), ("tls.key".to_owned(), text(key))]);
        let annotations = Some(BTreeMap::from([(ISSUED.to_owned(), "true".to_owned())]));
        let metadata = ObjectMeta { name: Some(wanted.secret.clone()), annotations, ..ObjectMeta::default() };
        let type_ = Some("kubernetes.io/tls".to_owned());
        let secret = Secret { metadata, data: Some(data), type_, ..Secret::default() };
        if wanted.chain.is_none() {
            secrets.create(&PostParams::default(), &secret).await?;
        } else {
            secrets.patch(&wanted.secret, &PatchParams::default(), &Patch::Merge(json!({"data": secret.data}))).await?;
        }
        Ok(())
    }
}

/// An authority's clock is right: where its certificate has not begun, this machine's is behind, and nothing can be said.
fn is_due(chain: &str, now: Timestamp) -> bool {
    let has_begun = pki::leaf::validity(chain).is_none_or(|(start, _)| start <= now);
    has_begun && pki::leaf::due_for_renewal(chain, now)
}

/// One certificate for each Secret, for the hosts of all who name it: of several, each would take the place of the other.
fn merged(wanted: &[Wanted]) -> Vec<Wanted> {
    let (mut merged, mut places) = (Vec::<Wanted>::new(), HashMap::new());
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
        // It is for other hosts.
        if one.chain.as_deref() == Some("") {
            known.chain.clone_from(&one.chain);
        }
    }
    merged
}

/// After so many failures and one more.
fn pause(count: u32) -> Duration {
    RETRY.saturating_mul(1 << count.min(8)).min(SLOWEST_RETRY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_authority_that_refuses_is_asked_less_and_less() {
        assert_eq!([0, 1, 2].map(pause), [10, 20, 40].map(|minutes| Duration::from_secs(60 * minutes)));
        assert_eq!(pause(100), SLOWEST_RETRY);
    }

    #[test]
    fn namespaces_take_turns_and_have_one_order_each() {
        let wanted = |namespace: &str| Wanted {
            namespace: namespace.into(),
            ingress: "web".into(),
            secret: "web".into(),
            hosts: Vec::new(),
            chain: None,
        };
        let (due, now) = (["many", "many", "many", "few"].map(wanted), Instant::now());
        let turns = |many: bool, few: u64| {
            let turn = |number, under_way| Turn { number, under_way, paced: now };
            HashMap::from([("many".to_owned(), turn(2, many)), ("few".to_owned(), turn(few, false))])
        };
        let next = |turns| next_in_turn(&due, &turns, now).map(|one| one.namespace.as_str());
        assert_eq!((next(turns(false, 1)), next(turns(false, 3))), (Some("few"), Some("many")));
        assert_eq!(next(turns(true, 3)), Some("few"), "one has its order under way");
        assert_eq!(next_in_turn(&due[..3], &turns(true, 3), now), None);
        let mut greedy = turns(false, 3);
        greedy.insert("many".to_owned(), Turn { number: 2, under_way: false, paced: now + PACE * (AT_PLEASURE + 1) });
        assert_eq!(next_in_turn(&due[..3], &greedy, now), None, "it leaves some to others");
        assert!(next_in_turn(&due[..3], &greedy, now + PACE).is_some());
    }

    #[test]
    fn what_is_gone_is_forgotten_when_it_could_be_tried_again() {
        let now = Instant::now() + RETRY;
        let key = |namespace: &str| (namespace.to_owned(), "web".to_owned());
        let setback = |(namespace, until)| (key(namespace), Setback { count: 1, until });
        let mut setbacks =
            HashMap::from([("gone", now - SEEN), ("kept", now - SEEN), ("soon", now + RETRY)].map(setback));
        let turn = |namespace: &str| {
            let paced = if namespace == "greedy" { now + PACE } else { now };
            (namespace.to_owned(), Turn { number: 1, under_way: namespace == "busy", paced })
        };
        let mut turns = HashMap::from(["gone", "kept", "soon", "busy", "greedy"].map(turn));
        let kept = Wanted {
            namespace: "kept".into(),
            ingress: "web".into(),
            secret: "web".into(),
            hosts: Vec::new(),
            chain: None,
        };
        forget(&mut setbacks, &mut turns, &[kept], now);
        assert!(setbacks.len() == 2 && !setbacks.contains_key(&key("gone")));
        assert!(turns.len() == 4 && !turns.contains_key("gone"));
    }

    #[test]
    fn a_clock_that_begins_in_1970_orders_no_certificates_anew() {
        let now: Timestamp = "2026-06-01T00:00:00Z".parse().unwrap();
        let ca = pki::Ca::from_pem(&pki::Ca::generate("authority", now).unwrap()).unwrap();
        let chain = ca.issue(&pki::Leaf::Client(pki::Identity::new("web", &[])), now).unwrap().cert_pem;
        let (_, end) = pki::leaf::validity(&chain).unwrap();
        assert_eq!([Timestamp::UNIX_EPOCH, now, end].map(|clock| is_due(&chain, clock)), [false, false, true]);
        assert!(is_due("", Timestamp::UNIX_EPOCH), "it is for other hosts");
    }

    #[test]
    fn who_shares_a_secret_shares_the_certificate() {
        let wanted = |secret: &str, host: &str, chain: &str| Wanted {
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
