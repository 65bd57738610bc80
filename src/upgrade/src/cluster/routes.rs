//! The server's side of [`protocol`](super::protocol). A machine's name always comes from its certificate, so it can
//! read and report only its own state.

use super::connection::{
    BoxError, Chunks, MAX_MESSAGE_BYTES, MAX_SURVEY_BYTES, Reader, Refusal, Servers, TIMEOUT, full, json_line,
    read_json, reader, with_header, with_timeout,
};
use super::listeners::Listeners;
use super::protocol::{
    EXECUTABLES, FACTS, Facts, HEALTH, Header, HealthQuery, INSTRUCTIONS, LOCAL_SURVEY, PREFIX, REPORT, RESTART,
    STREAM_LIFETIME, SURVEY, Survey,
};
use super::release_cache::ReleaseCache;
use super::resources::{MachinePhase, MachineUpgrade, PLAN, Report, Role, UpgradePlan};
use super::{coordinator, inventory};
use crate::machine::ARCHITECTURES;
use bytes::Bytes;
use client::{Api, Informers};
use futures::future::BoxFuture;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use http::{Method, Request, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams, PostParams};
use objects::nodes::is_ready;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How many executables a server sends at the same time. Each machine gets one at a time.
const MAX_DOWNLOADS: usize = 8;
/// The minimum interval between the reports of one agent or witness.
const REQUEST_PAUSE: Duration = Duration::from_millis(200);
/// The limit of each text in a machine's report, in bytes.
const MAX_TEXT_BYTES: usize = 1500;

/// The authenticated sender of a request.
#[derive(Clone, Debug)]
pub enum Caller {
    Administrator,
    Machine { name: String, role: Role },
}

/// The handlers under `/rk/v1/upgrade/`.
pub struct Routes {
    /// Their client is an administrator's.
    informers: Informers,
    cache: ReleaseCache,
    /// The other servers.
    peers: Servers,
    listeners: Arc<Listeners>,
    /// The machines that download an executable now.
    downloads: Slots,
    /// The agents and witnesses whose report is being stored.
    reports: Slots,
    /// The agents and witnesses whose health is being checked.
    health_checks: Slots,
    /// Set once the plan is known. Cancelled when the server stops.
    stop: OnceLock<CancellationToken>,
}

/// Limits one kind of request to one per machine.
#[derive(Clone, Default)]
struct Slots(Arc<Mutex<HashSet<String>>>);

struct Slot(Slots, String);

impl Slots {
    fn reserve(&self, machine: &str, limit: usize) -> Result<Slot, Refusal> {
        let mut machines = self.0.lock();
        if machines.len() >= limit || !machines.insert(machine.to_owned()) {
            return Err(Refusal::new(StatusCode::TOO_MANY_REQUESTS, "too many requests at once: try again"));
        }
        Ok(Slot(self.clone(), machine.to_owned()))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

impl Routes {
    pub fn new(informers: Informers, cache: ReleaseCache, peers: Servers) -> Arc<Self> {
        let (listeners, downloads, reports, health_checks) = Default::default();
        Arc::new(Self { informers, cache, peers, listeners, downloads, reports, health_checks, stop: OnceLock::new() })
    }

    /// Follows the plan until `stop`. Call it once the API server has started; until then, requests get 503.
    pub async fn follow_plan(self: Arc<Self>, stop: CancellationToken) {
        let plans = self.informers.of::<UpgradePlan>();
        let following = async {
            let mut changes = plans.subscribe();
            plans.synced().await;
            loop {
                self.listeners.set_plan(plans.get("", PLAN));
                self.stop.get_or_init(|| stop.clone());
                if changes.next().await.is_none() {
                    return;
                }
            }
        };
        stop.run_until_cancelled(following).await;
    }

    /// Coordinates rollouts until `stop`. Only the holder of a Lease may call it. `server` is this server's name.
    pub fn coordinate(self: Arc<Self>, server: String, stop: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(coordinator::run(self.informers.clone(), self.cache.clone(), server, stop))
    }

    /// Returns the body of the response.
    pub async fn handle(
        &self,
        caller: Caller,
        request: Request<UnsyncBoxBody<Bytes, BoxError>>,
    ) -> Result<stream::BoxStream<'static, std::io::Result<Bytes>>, Refusal> {
        let stop = self.stop.get().filter(|stop| !stop.is_cancelled());
        let stop = stop.ok_or(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "the server is starting or stopping"))?;
        let (head, body) = request.into_parts();
        let (path, mut body) = (head.uri.path().strip_prefix(PREFIX).unwrap_or_default(), reader(body, TIMEOUT));
        let executable = path.strip_prefix(EXECUTABLES);
        let Caller::Machine { name, role } = caller else {
            return match (&head.method, path, executable) {
                (&Method::POST, SURVEY, _) => respond(&self.survey_cluster(parse(&mut body).await?).await),
                (&Method::PUT, _, Some(architecture)) => respond(&self.upload(architecture, &mut body).await?),
                _ => Err(Refusal::new(StatusCode::NOT_FOUND, "no such path for an administrator")),
            };
        };
        if role == Role::Agent {
            self.check_registered(&name).await?;
        }
        let _slot = if role == Role::Server { None } else { self.throttle(&name, path).await? };
        match (&head.method, path, executable) {
            (&Method::GET, INSTRUCTIONS, _) => {
                let stop = stop.clone();
                let end = async move { stop.run_until_cancelled(tokio::time::sleep(STREAM_LIFETIME)).await };
                Ok(self.listeners.listen(name).map(|message| Ok(json_line(&message))).take_until(end).boxed())
            }
            (&Method::GET, _, Some(sha256)) => self.download(name, sha256, stop.clone()).await,
            (&Method::POST, REPORT, _) => {
                let report: Report = parse(&mut body).await?;
                // This phase blocks all other machines, so an agent cannot choose it freely.
                if role == Role::Agent && report.phase == MachinePhase::Upgrading {
                    self.check_admitted(&name, role, &report.rollout).await?;
                }
                respond(&self.report(&name, role, report).await?)
            }
            (&Method::POST, RESTART, _) => {
                let report: Report = parse(&mut body).await?;
                self.check_admitted(&name, role, &report.rollout).await?;
                respond(&self.report(&name, role, report).await?)
            }
            (&Method::POST, HEALTH, _) => respond(&self.health(&name, role, parse(&mut body).await?).await?),
            (&Method::POST, FACTS, _) => {
                let mut facts: Facts = parse(&mut body).await?;
                let optional = [&mut facts.previous, &mut facts.unsupported, &mut facts.problem].into_iter().flatten();
                optional.chain([&mut facts.version, &mut facts.architecture]).for_each(shorten);
                self.listeners.record(name, facts);
                respond(&true)
            }
            (&Method::POST, LOCAL_SURVEY, _) if role == Role::Server => {
                respond(&self.listeners.survey(parse(&mut body).await?).await)
            }
            _ => Err(Refusal::new(StatusCode::FORBIDDEN, "this request requires an administrator's certificate")),
        }
    }

    /// Checks that the agent has a Node.
    async fn check_registered(&self, name: &str) -> Result<(), Refusal> {
        let nodes = self.informers.of::<Node>();
        nodes.synced().await;
        if nodes.get("", name).is_none_or(|node| node.metadata.deletion_timestamp.is_some()) {
            return Err(Refusal::new(StatusCode::FORBIDDEN, format!("node {name:?} is not registered")));
        }
        Ok(())
    }

    /// Limits a machine's requests to the datastore, because these routes have no flow control.
    async fn throttle(&self, name: &str, path: &str) -> Result<Option<Slot>, Refusal> {
        let slot = match path {
            REPORT | RESTART => self.reports.reserve(name, usize::MAX)?,
            HEALTH => self.health_checks.reserve(name, usize::MAX)?,
            _ => return Ok(None),
        };
        tokio::time::sleep(REQUEST_PAUSE).await;
        Ok(Some(slot))
    }

    /// Stores a machine's report. Returns the revision.
    async fn report(&self, name: &str, role: Role, mut report: Report) -> Result<u64, Refusal> {
        let is_current = |plan: &Arc<UpgradePlan>| plan.is_observed() && plan.status.rollout == report.rollout;
        let plan = self.listeners.plan().filter(is_current);
        let plan = plan.ok_or(Refusal::new(StatusCode::CONFLICT, "the report is not for the current plan"))?;
        if !ARCHITECTURES.contains(&report.architecture.as_str()) || semver::Version::parse(&report.version).is_err() {
            return Err(Refusal::new(StatusCode::BAD_REQUEST, "the architecture or the version is not valid"));
        }
        report.message = report.message.replace(char::is_control, " ");
        [&mut report.message, &mut report.version].into_iter().for_each(shorten);
        let object = plan.machine_upgrade(name, role, report);
        let api = Api::<MachineUpgrade>::all(self.informers.client().clone());
        let written = match api.patch_meta(name, &PatchParams::default(), &Patch::Merge(&object)).await {
            Err(error) if client::retry::is_not_found(&error) => api.create_meta(&PostParams::default(), &object).await,
            patched => patched,
        };
        written.map(|written| written.revision).map_err(unavailable)
    }

    /// Checks the datastore itself, because the machine's instruction may come from a server with an outdated cache.
    async fn check_admitted(&self, name: &str, role: Role, rollout: &str) -> Result<(), Refusal> {
        let client = self.informers.client();
        let plan = Api::<UpgradePlan>::all(client.clone()).get_opt(PLAN).await.map_err(unavailable)?;
        let not_admitted = || Refusal::new(StatusCode::CONFLICT, "it is not this machine's turn");
        let plan =
            plan.filter(|plan| plan.is_active() && plan.status.admitted.contains(name)).ok_or_else(not_admitted)?;
        let members = inventory::members(client).await.map_err(unavailable)?;
        if plan.rollout_id(&members.cluster) != rollout {
            return Err(not_admitted());
        }
        if role != Role::Agent && inventory::hosts(&members, []).iter().any(|member| !member.online) {
            return Err(Refusal::new(StatusCode::CONFLICT, "another server is offline"));
        }
        Ok(())
    }

    /// Returns why the machine is not healthy from the cluster's point of view.
    async fn health(&self, name: &str, role: Role, query: HealthQuery) -> Result<Option<String>, Refusal> {
        let client = self.informers.client();
        // This read needs quorum.
        let node = Api::<Node>::all(client.clone()).get_opt(name).await.map_err(unavailable)?;
        if role != Role::Agent {
            let members = inventory::members(client).await.map_err(unavailable)?;
            if let Some(problem) = member_problem(&inventory::hosts(&members, []), name, query.restarts) {
                return Ok(Some(problem.to_owned()));
            }
        }
        let problem = match (query.node_version, node) {
            (None, _) => None,
            (Some(_), None) => Some("its Node is not registered"),
            (Some(version), Some(node)) if inventory::node_version(&node) != Some(version.as_str()) => {
                Some("it has not updated its Node's status")
            }
            (Some(_), Some(node)) => (!is_ready(&node)).then_some("its Node is not Ready"),
        };
        Ok(problem.map(str::to_owned))
    }

    async fn download(&self, machine: String, sha256: &str, stop: CancellationToken) -> Result<Chunks, Refusal> {
        let opened = self.cache.open(sha256).await;
        let (header, content) =
            opened.map_err(|_| Refusal::new(StatusCode::NOT_FOUND, "the server does not have this executable"))?;
        let slot = self.downloads.reserve(&machine, MAX_DOWNLOADS)?;
        // An error, unlike the end of the stream, shows the machine that the executable is incomplete.
        let stopped = stop.clone();
        let ending = stream::once(async move {
            drop(slot);
            stopped.is_cancelled().then(|| Err(std::io::Error::other("the server is stopping")))
        });
        let chunks = with_header(&header, content).take_until(stop.cancelled_owned());
        Ok(chunks.chain(ending.filter_map(std::future::ready)).boxed())
    }

    /// Returns the executable's SHA-256.
    async fn upload(&self, architecture: &str, body: &mut Reader) -> Result<String, Refusal> {
        let header: Header = parse(body).await?;
        let imported = self.cache.import(architecture, &header.release, header.size, body).await;
        imported.map_err(|error| Refusal::new(StatusCode::BAD_REQUEST, format!("{error:#}")))
    }

    /// The facts of the machines that are connected to any server that responds.
    async fn survey_cluster(&self, survey: Survey) -> BTreeMap<String, Facts> {
        let body = json_line(&survey);
        let surveys = self.peers.urls().into_iter().map(|url| self.survey_peer(url, body.clone())).collect::<Vec<_>>();
        let (mut facts, others) = tokio::join!(self.listeners.survey(survey), join_all(surveys));
        facts.extend(others.into_iter().flatten());
        facts
    }

    async fn survey_peer(&self, url: String, survey: Bytes) -> BTreeMap<String, Facts> {
        let surveys = with_timeout(async {
            let mut response = self.peers.send_to(&url, Method::POST, LOCAL_SURVEY, full(survey), TIMEOUT).await?;
            read_json(&mut response, MAX_SURVEY_BYTES).await
        });
        surveys.await.unwrap_or_else(|error| {
            tracing::debug!(server = %url, error = format!("{error:#}"), "no response to the upgrade check");
            BTreeMap::new()
        })
    }
}

/// Why the member `name` is not healthy, or must not restart if it `restarts`.
fn member_problem(members: &[inventory::Host], name: &str, restarts: bool) -> Option<&'static str> {
    if !members.iter().any(|member| member.name == name && member.online) {
        return Some("its datastore has not caught up with the leader");
    }
    (restarts && members.iter().any(|member| !member.online)).then_some("another server is offline")
}

async fn parse<T: DeserializeOwned>(body: &mut Reader) -> Result<T, Refusal> {
    let parsed = with_timeout(read_json(body, MAX_MESSAGE_BYTES)).await;
    parsed.map_err(|error| Refusal::new(StatusCode::BAD_REQUEST, format!("{error:#}")))
}

fn respond(value: &impl Serialize) -> Result<Chunks, Refusal> {
    Ok(stream::iter([Ok(json_line(value))]).boxed())
}

fn unavailable(error: impl Into<anyhow::Error>) -> Refusal {
    let error: anyhow::Error = error.into();
    Refusal::new(StatusCode::SERVICE_UNAVAILABLE, client::format_error(&*error))
}

fn shorten(text: &mut String) {
    text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::resources::{PlanSpec, PlanStatus};
    use client::testing::FakeApi;
    use http_body_util::BodyExt as _;
    use serde_json::{Value, json};
    use std::path::Path;

    /// A server with the Node `edge` and a plan whose rollout is `r`.
    fn server(fake: &FakeApi) -> Arc<Routes> {
        fake.put(&serde_json::from_value::<Node>(json!({"metadata": {"name": "edge"}})).unwrap()).unwrap();
        let peers = Servers::new(Vec::new, Arc::new(|_: &str| anyhow::bail!("there is no other server")));
        let cache = ReleaseCache::new(Path::new("no-data"), Path::new("no-key"));
        let routes = Routes::new(Informers::new(fake.client()), cache, peers);
        let status = PlanStatus { observed_generation: 1, rollout: "r".to_owned(), ..PlanStatus::default() };
        let mut plan = UpgradePlan::new(PLAN, PlanSpec::default(), status);
        plan.metadata.generation = Some(1);
        routes.listeners.set_plan(Some(Arc::new(plan)));
        routes.stop.get_or_init(CancellationToken::new);
        routes
    }

    async fn status(routes: &Routes, machine: &str, method: Method, path: &str, body: &Value) -> StatusCode {
        let role = if machine.starts_with("witness.") { Role::Witness } else { Role::Agent };
        let body = full(json_line(body)).map_err(BoxError::from).boxed_unsync();
        let request = Request::builder().method(method).uri(format!("{PREFIX}{path}")).body(body).unwrap();
        let response = routes.handle(Caller::Machine { name: machine.to_owned(), role }, request).await;
        response.map_or_else(|refusal| refusal.status, |_| StatusCode::OK)
    }

    #[tokio::test]
    async fn an_agent_can_only_report_for_the_current_plan() {
        let fake = FakeApi::new();
        let routes = server(&fake);
        let report = |rollout: &str, architecture: &str| json!({"rollout": rollout, "architecture": architecture, "version": "0.2.0"});
        let cases = [
            ("edge", Method::POST, SURVEY, json!({}), StatusCode::FORBIDDEN),
            ("edge", Method::POST, LOCAL_SURVEY, json!({}), StatusCode::FORBIDDEN),
            ("edge", Method::PUT, "executables/amd64", json!({}), StatusCode::FORBIDDEN),
            ("edge", Method::GET, "executables/../trial", json!({}), StatusCode::NOT_FOUND),
            ("deleted", Method::POST, REPORT, report("r", "amd64"), StatusCode::FORBIDDEN),
            ("edge", Method::POST, REPORT, report("old", "amd64"), StatusCode::CONFLICT),
            ("edge", Method::POST, REPORT, report("r", "../x"), StatusCode::BAD_REQUEST),
            ("edge", Method::POST, REPORT, json!("x".repeat(100_000)), StatusCode::BAD_REQUEST),
        ];
        for (agent, method, path, body, expected) in cases {
            assert_eq!(status(&routes, agent, method, path, &body).await, expected, "{agent} {path}");
        }
    }

    #[test]
    fn slots_are_limited_per_machine_and_in_total() {
        let slots = Slots::default();
        let first = slots.reserve("a", 2).unwrap();
        assert!(slots.reserve("a", 2).is_err());
        let _second = slots.reserve("b", 2).unwrap();
        assert!(slots.reserve("c", 2).is_err());
        drop(first);
        assert!(slots.reserve("c", 2).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn an_agent_cannot_report_a_restart_without_admission_or_send_reports_in_parallel() {
        let fake = FakeApi::new();
        let routes = server(&fake);
        let report = json!({"rollout": "r", "phase": "Upgrading", "architecture": "amd64", "version": "0.2.0"});
        let send = |path| status(&routes, "edge", Method::POST, path, &report);
        assert_eq!(send(RESTART).await, StatusCode::CONFLICT);
        assert_eq!(tokio::join!(send(REPORT), send(REPORT)), (StatusCode::CONFLICT, StatusCode::TOO_MANY_REQUESTS));
        assert_eq!(fake.writes(), Vec::<String>::new());
    }

    #[test]
    fn a_healthy_member_must_not_restart_while_another_is_offline() {
        let members = [("a", true), ("b", false), ("c", true)].map(|(name, online)| inventory::Host {
            name: name.to_owned(),
            role: Role::Server,
            online,
            leader: false,
        });
        assert_eq!(member_problem(&members, "a", false), None);
        assert_eq!(member_problem(&members, "a", true), Some("another server is offline"));
        assert_eq!(member_problem(&members, "b", false), Some("its datastore has not caught up with the leader"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_witness_sends_one_report_at_a_time_with_a_pause() {
        let fake = FakeApi::new();
        let (routes, report, began) = (server(&fake), json!({"rollout": "old"}), tokio::time::Instant::now());
        let send = || status(&routes, "witness.tie", Method::POST, REPORT, &report);
        assert_eq!(tokio::join!(send(), send()), (StatusCode::CONFLICT, StatusCode::TOO_MANY_REQUESTS));
        assert!(began.elapsed() >= REQUEST_PAUSE);
    }
}
