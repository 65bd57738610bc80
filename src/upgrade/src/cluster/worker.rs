//! A machine's part in a rollout: it follows its instruction, stages the release, starts the trial when it is admitted,
//! checks its own health during the trial, and reports each step.
//!
//! Invariants:
//! - A machine restarts only after a server has confirmed its admission and stored its `Upgrading` report.
//! - It reports `Upgraded` only from the installed executable, never from the trial.

use super::connection::{
    MAX_MESSAGE_BYTES, Reader, Servers, TIMEOUT, Unavailable, has_status, json_line, read_json, send_with_client,
};
use super::inventory::is_too_far;
use super::protocol::{
    EXECUTABLES, FACTS, Facts, HEALTH, Header, HealthQuery, INSTRUCTIONS, Instruction, Message, REPORT, RESTART,
    STREAM_LIFETIME, Survey,
};
use super::release_cache::ReleaseCache;
use super::resources::{DEFAULT_MIN_READY_SECONDS, Executables, MachinePhase, Report, Source};
use crate::machine::{self, DownloadFailed, Machine, Staged};
use anyhow::Context;
use bytes::Bytes;
use client::backoff::{Backoff, scatter};
use futures::future::BoxFuture;
use http::{Method, StatusCode};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const FIRST_RETRY: Duration = Duration::from_millis(200);
const LAST_RETRY: Duration = Duration::from_secs(5);
/// The interval at which a machine tries a server that has no `rk upgrade`.
const OLD_SERVER_RETRY: Duration = Duration::from_secs(15);
const LAST_DOWNLOAD_RETRY: Duration = Duration::from_secs(30);
/// After this many failed downloads, the machine fails the rollout.
const DOWNLOAD_ATTEMPTS: u32 = 10;
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);
/// A machine usually becomes healthy within this time. It is shorter than the coordinator's timeout for a report.
const START_TIME: Duration = Duration::from_secs(20);
/// The part of the health timeout that is reserved for the start and the stop of a trial.
const CONFIRM_MARGIN: Duration = Duration::from_secs(45);
/// A newer executable may belong to a plan that is about to be written.
const UNUSED_RELEASE_AGE: Duration = Duration::from_secs(3600);

pub struct Worker {
    pub machine: Machine,
    /// The connection for everything but downloads. Without it, [`Worker::servers`] is used.
    pub client: Option<kube::Client>,
    /// On a server, the other servers.
    pub servers: Servers,
    /// Only a server has one.
    pub cache: Option<ReleaseCache>,
    pub runs_node: bool,
    /// Why this process is not healthy, as far as it can know without a server.
    pub local_problem: Box<dyn Fn() -> Option<String> + Send + Sync>,
}

/// A staged executable, and the rollout that it was staged for.
type StagedFor = Option<(String, Staged)>;

impl Worker {
    pub fn run(self, stop: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(self.run_until(stop))
    }

    async fn run_until(self, stop: CancellationToken) {
        let (sender, instructions) = watch::channel(None);
        let listening = Box::pin(self.listen(&sender));
        let following = Box::pin(self.follow(instructions.clone()));
        let checking = Box::pin(self.check_trial(instructions));
        stop.run_until_cancelled(async { tokio::join!(listening, following, checking) }).await;
    }

    async fn send(&self, method: Method, path: &str, body: Bytes, stall: Duration) -> anyhow::Result<Reader> {
        match &self.client {
            Some(client) => Box::pin(send_with_client(client, method, path, body, stall)).await,
            None => Box::pin(self.servers.send(method, path, body, stall)).await,
        }
    }

    async fn post(&self, path: &str, body: Bytes) -> anyhow::Result<serde_json::Value> {
        read_json(&mut self.send(Method::POST, path, body, TIMEOUT).await?, MAX_MESSAGE_BYTES).await
    }

    /// Receives instructions and responds to surveys.
    async fn listen(&self, instructions: &watch::Sender<Option<Instruction>>) {
        let (mut backoff, mut is_first) = (Backoff::new(FIRST_RETRY, LAST_RETRY), true);
        loop {
            let receiving = async {
                let mut stream = self.send(Method::GET, INSTRUCTIONS, Bytes::new(), STREAM_LIFETIME + TIMEOUT).await?;
                loop {
                    match read_json(&mut stream, MAX_MESSAGE_BYTES).await? {
                        Message::Instruction(mut instruction) => {
                            if let Some(instruction) = instruction.as_mut().filter(|_| self.cache.is_none()) {
                                // Another architecture's executable must not interrupt this machine's download.
                                instruction
                                    .executables
                                    .retain(|architecture, _| architecture == machine::architecture());
                            }
                            if std::mem::take(&mut is_first) || *instructions.borrow() != instruction {
                                instructions.send_replace(instruction);
                            }
                            backoff.reset();
                        }
                        Message::Survey(survey) => {
                            let facts = Box::pin(self.facts(&survey)).await;
                            self.post(FACTS, json_line(&facts)).await?;
                        }
                    }
                }
            };
            let ended: anyhow::Result<std::convert::Infallible> = receiving.await;
            let Err(error) = ended;
            tracing::debug!(error = format!("{error:#}"), "the stream of upgrade instructions has ended");
            let is_old = has_status(&error, StatusCode::NOT_FOUND);
            tokio::time::sleep(if is_old { OLD_SERVER_RETRY } else { backoff.next_delay() }).await;
        }
    }

    async fn facts(&self, survey: &Survey) -> Facts {
        let architecture = machine::architecture().to_owned();
        let mut facts = Facts { version: machine::version(), architecture, ..Facts::default() };
        facts.unsupported = self.machine.preflight(0).await.err().map(|error| format!("{error:#}"));
        if facts.unsupported.is_none() {
            facts.problem = self.check(survey, &mut facts.previous).await.err().map(|error| format!("{error:#}"));
        }
        facts
    }

    /// Makes the checks of staging without the executable.
    async fn check(&self, survey: &Survey, previous_version: &mut Option<String>) -> anyhow::Result<()> {
        if !survey.rollback {
            self.machine.check_release_key().await?;
        } else if let Some(previous) = self.machine.previous().await? {
            *previous_version = Some(previous.probe.version.clone());
            self.machine.check_target(&previous.probe)?;
        }
        let Some(target) = &survey.target else { return Ok(()) };
        self.machine.check_target(target)?;
        let architecture = machine::architecture();
        let header = survey.executables.get(architecture).with_context(|| missing_executable(architecture))?;
        header.release.verify(self.machine.release_key(), architecture)?;
        self.machine.preflight(header.size).await?;
        // The staged executable and the cache are usually on the same disk.
        let total = survey.executables.values().map(|header| header.size).fold(header.size, u64::saturating_add);
        self.cache.as_ref().map_or(Ok(()), |cache| cache.check_space(total))
    }

    /// Acts on the latest instruction.
    async fn follow(&self, mut instructions: watch::Receiver<Option<Instruction>>) {
        let (mut staged, mut had_plan): (StagedFor, bool) = (None, false);
        while instructions.changed().await.is_ok() {
            let latest = instructions.borrow_and_update().clone();
            let Some(instruction) = latest else {
                staged = None;
                let min_age = if std::mem::take(&mut had_plan) { Duration::ZERO } else { UNUSED_RELEASE_AGE };
                if let Some(cache) = &self.cache {
                    cache.prune(&Executables::new(), min_age).await;
                }
                continue;
            };
            had_plan = true;
            staged = staged.filter(|(rollout, _)| instruction.active && *rollout == instruction.rollout);
            let prepared = tokio::select! {
                () = Box::pin(self.prepare(&instruction, &mut staged)) => true,
                _ = instructions.changed() => false,
            };
            if !prepared {
                instructions.mark_changed();
            } else if instruction.admitted && Box::pin(self.restart(&instruction, &mut staged, &mut instructions)).await
            {
                return;
            }
        }
    }

    /// Starts the trial of the staged executable, and returns whether it has started. A new instruction must not
    /// interrupt this, or the machine could restart while it reports `Staged`.
    async fn restart(
        &self,
        instruction: &Instruction,
        staged: &mut StagedFor,
        instructions: &mut watch::Receiver<Option<Instruction>>,
    ) -> bool {
        let Some((rollout, executable)) = staged.take() else { return false };
        let report = new_report(instruction, MachinePhase::Upgrading, String::new());
        if let Err(error) = self.post(RESTART, json_line(&report)).await {
            tracing::debug!(error = format!("{error:#}"), "cannot start the upgrade yet; retrying");
            *staged = Some((rollout, executable));
            tokio::time::sleep(HEALTH_INTERVAL).await;
            instructions.mark_changed();
            return false;
        }
        let timeout = Duration::from_secs(instruction.health_timeout_seconds);
        let Err(error) = self.machine.start_trial(executable, &rollout, timeout).await else { return true };
        tokio::select! {
            () = self.report(instruction, MachinePhase::Failed, format!("{error:#}")) => {}
            _ = instructions.changed() => instructions.mark_changed(),
        }
        false
    }

    /// Stages the release if necessary, and reports the result.
    async fn prepare(&self, instruction: &Instruction, staged: &mut StagedFor) {
        let (mut backoff, mut failures) = (Backoff::new(FIRST_RETRY, LAST_DOWNLOAD_RETRY), 0);
        let (phase, message) = loop {
            match self.advance(instruction, staged).await {
                Ok(Some(state)) => break state,
                Ok(None) => return,
                Err(error) if has_status(&error, StatusCode::TOO_MANY_REQUESTS) => {
                    tokio::time::sleep(FIRST_RETRY + scatter(LAST_RETRY)).await;
                }
                Err(error) => {
                    let is_transient = error.is::<Unavailable>() || error.is::<DownloadFailed>();
                    // The only server that has the executable may be down, or the others may still be copying it. Only
                    // a server can find that it is lost: all other servers then respond with 404.
                    let is_lost = self.cache.is_some() && has_status(&error, StatusCode::NOT_FOUND);
                    failures += u32::from(is_lost || !error.is::<Unavailable>());
                    if !is_transient || failures >= DOWNLOAD_ATTEMPTS {
                        break (MachinePhase::Failed, format!("{error:#}"));
                    }
                    tracing::warn!(error = format!("{error:#}"), "cannot fetch the new executable; retrying");
                    // The report blocks while the machine is offline, so an outage counts as one failure.
                    self.report(instruction, MachinePhase::Staging, format!("retrying: {error:#}")).await;
                    tokio::time::sleep(backoff.next_delay()).await;
                }
            }
        };
        if phase != MachinePhase::Staged {
            *staged = None;
        }
        self.report(instruction, phase, message).await;
        if let Some(cache) = &self.cache
            && matches!(phase, MachinePhase::Staged | MachinePhase::Upgraded)
        {
            cache.prune(&instruction.executables, UNUSED_RELEASE_AGE).await;
        }
    }

    /// Returns the state to report, if any.
    async fn advance(
        &self,
        instruction: &Instruction,
        staged: &mut StagedFor,
    ) -> anyhow::Result<Option<(MachinePhase, String)>> {
        let state = |phase, message: String| Ok(Some((phase, message)));
        let (version, running) = (&instruction.version, machine::version());
        let outcome = self.machine.outcome().filter(|outcome| outcome.id == instruction.rollout);
        if instruction.rollout.is_empty() {
            return Ok(None);
        } else if self.machine.trial().is_some() {
            return state(MachinePhase::Upgrading, "checking the health of the new version".to_owned());
        } else if let Some(outcome) = outcome {
            return Ok(Some(Box::pin(self.after_trial(instruction, outcome.failure)).await));
        } else if !instruction.active {
            return Ok(None);
        }
        if self.cache.is_none() && self.runs_node && is_too_far(&running, version) {
            return state(MachinePhase::Unsupported, too_far(&running, version));
        }
        let sha256 = instruction.executables.get(machine::architecture());
        let is_current = running == *version
            && match sha256 {
                Some(sha256) => self.machine.running().await?.sha256 == *sha256,
                None => instruction.source != Source::Download,
            };
        if !is_current && let Err(error) = self.machine.preflight(0).await {
            // Such an agent may run the same version from a package.
            let phase = if running == *version { MachinePhase::Upgraded } else { MachinePhase::Unsupported };
            return state(phase, format!("{error:#}"));
        }
        if self
            .cache
            .as_ref()
            .is_some_and(|cache| !instruction.executables.values().all(|sha256| cache.contains(sha256)))
        {
            self.report(instruction, MachinePhase::Staging, String::new()).await;
            self.replicate(instruction).await?;
        }
        if is_current {
            self.wait_until_healthy(instruction, MachinePhase::Staging).await;
            return state(MachinePhase::Upgraded, String::new());
        }
        if staged.is_none() {
            let executable = match (instruction.source, sha256) {
                (Source::Previous, _) => {
                    if self.machine.previous().await?.is_none_or(|previous| previous.probe.version != *version) {
                        return state(MachinePhase::Unsupported, missing_previous(version));
                    }
                    Box::pin(self.machine.stage_previous(None, Some(version))).await?
                }
                (_, Some(sha256)) => Box::pin(self.stage(instruction, sha256)).await?,
                // The coordinator downloads the architecture in this report.
                (Source::Download, None) => return state(MachinePhase::Pending, String::new()),
                (Source::Upload, None) => {
                    return state(MachinePhase::Unsupported, missing_executable(machine::architecture()));
                }
            };
            *staged = Some((instruction.rollout.clone(), executable));
        }
        state(MachinePhase::Staged, String::new())
    }

    /// The state of a machine whose trial in this rollout has ended.
    async fn after_trial(&self, instruction: &Instruction, failure: Option<String>) -> (MachinePhase, String) {
        let running = machine::version();
        if let Some(failure) = failure {
            return (MachinePhase::Failed, format!("it went back to {running}: {failure}"));
        } else if running != instruction.version {
            return (MachinePhase::Unsupported, "its executable was replaced after the upgrade".to_owned());
        }
        self.wait_until_healthy(instruction, MachinePhase::Upgrading).await;
        // The upgrade of this machine is complete, even if it cannot fetch another architecture's executable.
        if let Err(error) = self.replicate(instruction).await {
            tracing::warn!(error = format!("{error:#}"), "cannot fetch an executable for other machines");
        }
        (MachinePhase::Upgraded, String::new())
    }

    async fn stage(&self, instruction: &Instruction, sha256: &str) -> anyhow::Result<Staged> {
        self.report(instruction, MachinePhase::Staging, String::new()).await;
        let (header, content) = match &self.cache {
            Some(cache) => cache.open(sha256).await.context("cannot read the stored executable")?,
            None => self.fetch(sha256).await?,
        };
        let staged = self.machine.stage(&header.release, Some(&instruction.version), header.size, content).await?;
        anyhow::ensure!(staged.executable.sha256 == sha256, "the server sent another executable than the plan's");
        Ok(staged)
    }

    /// On a server, copies the executables of all architectures from the other servers.
    async fn replicate(&self, instruction: &Instruction) -> anyhow::Result<()> {
        let Some(cache) = self.cache.as_ref().filter(|_| instruction.active) else { return Ok(()) };
        for (architecture, sha256) in &instruction.executables {
            if !cache.contains(sha256) {
                let (header, mut content) = self.fetch(sha256).await?;
                Box::pin(cache.import(architecture, &header.release, header.size, &mut content)).await?;
            }
        }
        Ok(())
    }

    async fn fetch(&self, sha256: &str) -> anyhow::Result<(Header, Reader)> {
        let path = format!("{EXECUTABLES}{sha256}");
        let fetching = async {
            let mut content = Box::pin(self.servers.send(Method::GET, &path, Bytes::new(), TIMEOUT)).await?;
            let header = read_json(&mut content, MAX_MESSAGE_BYTES).await?;
            anyhow::Ok((header, content))
        };
        fetching.await.context(Unavailable("cannot get the executable from any server".to_owned()))
    }

    /// Retries until a server has stored the report.
    async fn report(&self, instruction: &Instruction, phase: MachinePhase, message: String) {
        let body = json_line(&new_report(instruction, phase, message));
        let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
        while let Err(error) = self.post(REPORT, body.clone()).await {
            tracing::debug!(error = format!("{error:#}"), "cannot report the upgrade's state; retrying");
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// If the machine stays unhealthy for longer than a normal start, reports the reason with this phase.
    async fn wait_until_healthy(&self, instruction: &Instruction, phase: MachinePhase) {
        let (began, mut backoff) = (Instant::now(), Backoff::new(FIRST_RETRY, LAST_RETRY));
        let mut is_reported = false;
        while let Some(problem) = self.problem(false).await {
            if began.elapsed() > START_TIME && !is_reported {
                let report =
                    new_report(instruction, phase, format!("it runs this version, but is not healthy: {problem}"));
                is_reported = self.post(REPORT, json_line(&report)).await.is_ok();
            }
            tokio::time::sleep(if is_reported { backoff.next_delay() } else { HEALTH_INTERVAL }).await;
        }
    }

    /// Why this machine is not healthy, or must not restart if it `restarts`.
    async fn problem(&self, restarts: bool) -> Option<String> {
        if let Some(problem) = (self.local_problem)() {
            return Some(problem);
        }
        let query = HealthQuery { node_version: self.runs_node.then(machine::version), restarts };
        match self.post(HEALTH, json_line(&query)).await {
            Ok(problem) => problem.as_str().map(str::to_owned),
            Err(error) => Some(format!("it cannot use the API server: {error:#}")),
        }
    }

    /// In a trial, confirms the new version once the machine has been healthy for `minReadySeconds`. The watchdog ends
    /// a trial that is not confirmed in time.
    async fn check_trial(&self, instructions: watch::Receiver<Option<Instruction>>) {
        if self.machine.trial().is_none() {
            return;
        }
        let (began, mut healthy_since) = (Instant::now(), None);
        loop {
            let waits = instructions.borrow().as_ref().is_none_or(|instruction| can_wait(instruction, began.elapsed()));
            if let Some(problem) = self.problem(waits).await {
                healthy_since = None;
                self.machine.note_unhealthy(&problem).await;
            } else {
                let seconds = instructions.borrow().as_ref().map(|instruction| instruction.min_ready_seconds);
                let min_ready = Duration::from_secs(seconds.unwrap_or(DEFAULT_MIN_READY_SECONDS));
                if healthy_since.get_or_insert_with(Instant::now).elapsed() >= min_ready {
                    return self.machine.confirm();
                }
            }
            tokio::time::sleep(HEALTH_INTERVAL).await;
        }
    }
}

/// Whether a trial can still wait for an offline server. The watchdog restarts rk at the timeout anyway, so a healthy
/// version must be confirmed before that.
fn can_wait(instruction: &Instruction, elapsed: Duration) -> bool {
    let seconds = instruction.health_timeout_seconds.saturating_sub(instruction.min_ready_seconds);
    elapsed + CONFIRM_MARGIN < Duration::from_secs(seconds)
}

fn new_report(instruction: &Instruction, phase: MachinePhase, message: String) -> Report {
    let (version, architecture) = (machine::version(), machine::architecture().to_owned());
    Report { rollout: instruction.rollout.clone(), phase, version, architecture, message }
}

pub(super) fn too_far(running: &str, version: &str) -> String {
    format!("it runs {running}, which is more than one minor version from {version}: upgrade it with install.sh")
}

fn missing_executable(architecture: &str) -> String {
    format!("the release has no {}: add it, and run `rk upgrade` again", machine::executable_name(architecture))
}

pub(super) fn missing_previous(version: &str) -> String {
    format!(
        "it has no rk.previous of version {version}: run `rk upgrade --to {version}`, with --from if it is air-gapped"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::connection::full;
    use parking_lot::Mutex;
    use std::convert::Infallible;
    use std::sync::Arc;

    /// An agent, and a server that stores its reports and responds to its health checks.
    struct Fixture {
        worker: Worker,
        reports: Arc<Mutex<Vec<Report>>>,
        problem: Arc<Mutex<Option<&'static str>>>,
        data_dir: tempfile::TempDir,
    }

    impl Fixture {
        /// The `servers` for downloads are unreachable.
        async fn new(servers: &'static [&'static str]) -> Self {
            let (reports, problem) = (Arc::new(Mutex::new(Vec::<Report>::new())), Arc::new(Mutex::new(None)));
            let state = (reports.clone(), problem.clone());
            let serve = move |request: http::Request<kube::client::Body>| {
                let (reports, problem) = state.clone();
                async move {
                    if !request.uri().path().ends_with(HEALTH) {
                        let body = request.into_body().collect_bytes().await.unwrap();
                        reports.lock().push(serde_json::from_slice(&body).unwrap());
                    }
                    let problem: Option<&'static str> = *problem.lock();
                    Ok::<_, Infallible>(http::Response::new(full(json_line(&problem))))
                }
            };
            let data_dir = tempfile::tempdir().unwrap();
            let urls = move || servers.iter().map(ToString::to_string).collect();
            let worker = Worker {
                machine: Machine::open(data_dir.path(), &data_dir.path().join("key")).await,
                client: Some(client::in_process(tower::service_fn(serve))),
                servers: Servers::new(urls, Arc::new(|_: &str| anyhow::bail!("connection refused"))),
                cache: None,
                runs_node: true,
                local_problem: Box::new(|| None),
            };
            Self { worker, reports, problem, data_dir }
        }

        /// Follows an instruction for at most an hour, and returns the last report.
        async fn prepare(&self, instruction: &Instruction, staged: &mut StagedFor) -> Report {
            let preparing = Box::pin(self.worker.prepare(instruction, staged));
            let has_finished = tokio::time::timeout(Duration::from_secs(3600), preparing).await.is_ok();
            let report = self.reports.lock().pop().unwrap();
            assert_eq!(has_finished, report.phase != MachinePhase::Staging, "{report:?}");
            report
        }
    }

    fn instruction(version: &str) -> Instruction {
        let (rollout, version) = ("r".to_owned(), version.to_owned());
        Instruction { rollout, active: true, version, source: Source::Upload, ..Instruction::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_machine_on_the_requested_version_is_upgraded_only_if_it_is_healthy() {
        let (fixture, current) = (Fixture::new(&[]).await, instruction(&machine::version()));
        *fixture.problem.lock() = Some("its Node is not Ready");
        let report = fixture.prepare(&current, &mut None).await;
        assert!(report.phase == MachinePhase::Staging && report.message.ends_with("not Ready"), "{report:?}");
        *fixture.problem.lock() = None;
        assert_eq!(fixture.prepare(&current, &mut None).await.phase, MachinePhase::Upgraded);
    }

    #[tokio::test(start_paused = true)]
    async fn an_agent_beyond_the_version_skew_is_unsupported_and_has_nothing_to_start() {
        let fixture = Fixture::new(&[]).await;
        let mut staged = Some(("r".to_owned(), machine::tests::staged(fixture.data_dir.path())));
        let report = fixture.prepare(&instruction("99.0.0"), &mut staged).await;
        assert_eq!((report.phase, report.message), (MachinePhase::Unsupported, too_far(&machine::version(), "99.0.0")));
        assert!(staged.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_download_waits_for_the_servers_unless_none_has_the_executable() {
        let mut other = instruction(&format!("{}-other", machine::version()));
        other.executables.insert(machine::architecture().to_owned(), "a".repeat(64));
        let cases: [(bool, &'static [&'static str], MachinePhase); 4] = [
            (false, &["offline"], MachinePhase::Staging),
            (false, &[], MachinePhase::Staging),
            (true, &["offline"], MachinePhase::Staging),
            (true, &[], MachinePhase::Failed),
        ];
        for (is_server, servers, expected) in cases {
            let mut fixture = Fixture::new(servers).await;
            let directory = fixture.data_dir.path();
            fixture.worker.cache = is_server.then(|| ReleaseCache::new(directory, &directory.join("key")));
            assert_eq!(fixture.prepare(&other, &mut None).await.phase, expected, "{is_server} {servers:?}");
        }
    }

    #[test]
    fn a_trial_waits_for_an_offline_server_until_shortly_before_its_timeout() {
        let plan = Instruction { health_timeout_seconds: 300, min_ready_seconds: 100, ..Instruction::default() };
        assert!(can_wait(&plan, Duration::from_secs(150)) && !can_wait(&plan, Duration::from_secs(160)));
    }
}
