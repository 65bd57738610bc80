//! `rk upgrade` and its subcommands. They check the cluster, write the `UpgradePlan` and show its progress. The
//! rollout itself runs in the cluster, so it does not depend on the command.

mod preflight;
mod release;

use self::preflight::Target;
use self::release::Release;
use super::connection::{Servers, has_status, with_timeout};
use super::protocol::Survey;
use super::release_source::ReleaseSource;
use super::resources::{MachineUpgrade, PLAN, Phase, PlanSpec, PlanStatus, Role, Source, UpgradePlan};
use crate::machine::{architecture, checksums_name, executable_name, signature_name};
use anyhow::{Context, bail, ensure};
use client::Api;
use host::ExitAction;
use host::terminal::{format_table, sanitize_line, sanitize_lines};
use kube::api::{DeleteParams, ListParams, PostParams};
use membership::kubeconfig;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The settings that upgrades and rollbacks share.
#[derive(Debug)]
pub struct RolloutOptions {
    pub kubeconfig: PathBuf,
    pub version: Option<String>,
    pub dry_run: bool,
    /// Whether to show the progress until the rollout ends.
    pub wait: bool,
    pub batch_size: u16,
    pub health_timeout: Duration,
    pub min_ready: Duration,
}

/// Where the release is, and how to verify it.
#[derive(Debug)]
pub struct ReleaseOptions {
    pub directory: Option<PathBuf>,
    pub url: Option<String>,
    pub key: PathBuf,
}

impl RolloutOptions {
    /// The requested version without a leading `v`.
    fn validate(&self) -> anyhow::Result<Option<&str>> {
        let timeout = self.health_timeout.as_secs();
        ensure!((10..=3600).contains(&timeout), "--health-timeout must be between 10s and 1h");
        ensure!(self.min_ready < self.health_timeout, "--min-ready must be less than --health-timeout");
        let version = self.version.as_deref().map(|version| version.trim_start_matches('v'));
        if let Some(version) = version {
            let is_valid = semver::Version::parse(version).is_ok_and(|parsed| parsed.build.is_empty());
            ensure!(is_valid, "--to must be a full version such as 0.3.0, not {version:?}");
        }
        Ok(version)
    }

    fn spec(&self, version: &str, source: Source) -> PlanSpec {
        PlanSpec {
            version: version.to_owned(),
            source,
            batch_size: self.batch_size.into(),
            health_timeout_seconds: self.health_timeout.as_secs(),
            min_ready_seconds: self.min_ready.as_secs(),
            ..PlanSpec::default()
        }
    }
}

/// An administrator's connection to the server in the kubeconfig.
struct Cluster {
    client: kube::Client,
    plans: Api<UpgradePlan>,
    url: String,
    /// For uploads, which `client` would hold in memory.
    uploads: Servers,
}

impl Cluster {
    fn connect(path: &Path) -> anyhow::Result<Self> {
        let config = kubeconfig::load(path)?;
        let url = config.server.clone();
        let upload_config = config.clone();
        let uploads = Servers::new(Vec::new, Arc::new(move |_: &str| upload_config.https_client()));
        let client = client::https(config.into_https())?;
        Ok(Self { plans: Api::all(client.clone()), client, url, uploads })
    }

    async fn plan(&self) -> anyhow::Result<Option<UpgradePlan>> {
        with_timeout(async { Ok(self.plans.get_opt(PLAN).await?) }).await.context("cannot read the UpgradePlan")
    }

    /// Creates or replaces the plan. A new `attempt` starts a new rollout even if nothing else has changed.
    async fn write_plan(&self, spec: &PlanSpec) -> anyhow::Result<UpgradePlan> {
        let written = client::retry_on_conflict(|| async {
            let Some(mut plan) = self.plans.get_opt(PLAN).await? else {
                let plan = UpgradePlan::new(PLAN, spec.clone(), PlanStatus::default());
                return self.plans.create(&PostParams::default(), &plan).await;
            };
            plan.spec = PlanSpec { attempt: plan.spec.attempt + 1, ..spec.clone() };
            self.plans.replace(PLAN, &PostParams::default(), &plan).await
        });
        Box::pin(written).await.context("cannot write the UpgradePlan")
    }

    async fn start(&self, spec: &PlanSpec, wait: bool) -> anyhow::Result<ExitAction> {
        let plan = self.write_plan(spec).await?;
        println!("Started the rollout of rk {}. It continues if this command is interrupted.", spec.version);
        self.follow(&plan, wait).await
    }

    /// Prints each change of the plan's status until the rollout ends.
    async fn follow(&self, started: &UpgradePlan, wait: bool) -> anyhow::Result<ExitAction> {
        if !wait {
            println!("To see the progress, run `rk upgrade status`.");
            return Ok(ExitAction::Success);
        }
        let mut last_line = String::new();
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            let line = match self.plan().await {
                Ok(None) => bail!("the upgrade was cancelled"),
                Ok(Some(plan)) => {
                    let is_same =
                        plan.metadata.uid == started.metadata.uid && plan.spec.version == started.spec.version;
                    ensure!(is_same, "the UpgradePlan was replaced: run `rk upgrade status`");
                    if plan.is_observed() && plan.status.phase.is_finished() {
                        println!();
                        return self.print_status(&plan).await;
                    }
                    progress_line(&plan)
                }
                // A server restarts, possibly the one in the kubeconfig.
                Err(_) => format!("waiting for the API server at {}", self.url),
            };
            if line != last_line {
                println!("{}", sanitize_line(&line));
                last_line = line;
            }
        }
    }

    async fn print_status(&self, plan: &UpgradePlan) -> anyhow::Result<ExitAction> {
        let (api, all) = (Api::<MachineUpgrade>::all(self.client.clone()), ListParams::default());
        let machines = api.list(&all).await.context("cannot list the MachineUpgrades")?;
        print!("{}", describe(plan, machines));
        let has_failed = plan.is_observed() && plan.status.phase == Phase::Failed;
        Ok(if has_failed { ExitAction::Failure } else { ExitAction::Success })
    }
}

/// `rk upgrade`.
pub async fn upgrade(options: RolloutOptions, from: ReleaseOptions) -> anyhow::Result<ExitAction> {
    let requested = options.validate()?;
    let source = match (&from.directory, requested) {
        (Some(directory), _) => {
            ensure!(
                directory.is_dir(),
                "--from must be a directory with a release, and {} is not",
                directory.display()
            );
            let [executable, checksums, signature] =
                [executable_name, checksums_name, signature_name].map(|name| name(architecture()));
            ensure!(
                directory.join(&checksums).exists(),
                "{} is not a release: it must contain {executable}, {checksums} and {signature}",
                directory.display()
            );
            ReleaseSource::Directory(directory.clone())
        }
        (None, Some(version)) => ReleaseSource::at_url(from.url.as_deref(), version)?,
        (None, None) => bail!("name the release with --to VERSION or --from DIRECTORY"),
    };
    let cluster = Cluster::connect(&options.kubeconfig)?;
    if let Some(plan) = cluster.plan().await?.filter(|plan| !plan.is_observed() || !plan.status.phase.is_finished()) {
        bail!(
            "a rollout of rk {} is in progress: follow it with `rk upgrade status --wait`, or stop it with `rk upgrade \
             cancel`",
            plan.spec.version()
        );
    }
    let mut machines = preflight::survey(&cluster, &Survey::default()).await?;
    // Without --dry-run, only the servers download the release.
    let mut release = None;
    if from.directory.is_some() || options.dry_run {
        let verified = Box::pin(Release::verify(&source, &from.key, &machines, requested)).await?;
        println!("Verified the signature and the checksums of rk {}.", verified.probe.version);
        machines = preflight::survey(&cluster, &verified.survey()).await?;
        release = Some(verified);
    }
    let version = release.as_ref().map(|release| release.probe.version.as_str()).or(requested).unwrap_or_default();
    preflight::report(&machines, &Target { version, rollback: false, batch_size: options.batch_size })?;
    if options.dry_run {
        println!("Dry run: nothing was changed.");
        return Ok(ExitAction::Success);
    }
    let spec = match &release {
        Some(release) => {
            let executables = Box::pin(release.upload(&source, &cluster)).await?;
            PlanSpec { executables, ..options.spec(version, Source::Upload) }
        }
        None => PlanSpec { url: from.url.clone(), ..options.spec(version, Source::Download) },
    };
    Box::pin(cluster.start(&spec, options.wait)).await
}

/// `rk upgrade rollback`. It replaces a rollout that is in progress.
pub async fn rollback(options: RolloutOptions) -> anyhow::Result<ExitAction> {
    let requested = options.validate()?;
    let cluster = Cluster::connect(&options.kubeconfig)?;
    let plan = cluster.plan().await?;
    let machines = preflight::survey(&cluster, &Survey { rollback: true, ..Survey::default() }).await?;
    if let Some(plan) = plan.as_ref().filter(|plan| plan.spec.source != Source::Previous && requested.is_none()) {
        let version = plan.spec.version();
        // The status may still name the version from before an earlier upgrade.
        ensure!(
            plan.status.snapshot.is_some() || machines.iter().any(|machine| machine.version() == version),
            "no machine was upgraded to {version}, so there is nothing to roll back: delete the plan with `rk upgrade \
             cancel`, or name an earlier version with --to"
        );
    }
    let planned = plan.as_ref().and_then(|plan| match plan.spec.source {
        // Repeating a rollback must not undo it.
        Source::Previous => Some(plan.spec.version()),
        _ => plan.status.previous_version.as_deref().filter(|previous| *previous != plan.spec.version()),
    });
    let version = requested.or_else(|| preflight::rollback_version(&machines, planned)).context(
        "no server has an older rk.previous to go back to: to install an older release, run `rk upgrade --to VERSION`",
    )?;
    preflight::report(&machines, &Target { version, rollback: true, batch_size: options.batch_size })?;
    if options.dry_run {
        println!("Dry run: nothing was changed.");
        return Ok(ExitAction::Success);
    }
    Box::pin(cluster.start(&options.spec(version, Source::Previous), options.wait)).await
}

/// `rk upgrade status`. It fails if the plan has failed.
pub async fn status(kubeconfig: &Path, wait: bool) -> anyhow::Result<ExitAction> {
    let cluster = Cluster::connect(kubeconfig)?;
    match cluster.plan().await? {
        Some(plan) if wait => cluster.follow(&plan, true).await,
        Some(plan) => cluster.print_status(&plan).await,
        None => {
            println!("There is no upgrade plan.");
            Ok(ExitAction::Success)
        }
    }
}

/// `rk upgrade cancel`.
pub async fn cancel(kubeconfig: &Path) -> anyhow::Result<ExitAction> {
    let (cluster, params) = (Cluster::connect(kubeconfig)?, DeleteParams::default());
    let snapshots = cluster.plan().await?.map(|plan| describe_snapshots(&plan.status)).unwrap_or_default();
    match client::retry::optional(cluster.plans.delete(PLAN, &params).await).context("cannot delete the UpgradePlan")? {
        Some(()) => print!(
            "Deleted the upgrade plan. Machines that are restarting finish their upgrade; the others keep their \
             version.\n{}",
            sanitize_lines(&snapshots)
        ),
        None => println!("There is no upgrade plan."),
    }
    Ok(ExitAction::Success)
}

/// Explains the response of a server that does not have the upgrade routes.
fn explain_old_server(error: anyhow::Error, cluster: &Cluster) -> anyhow::Error {
    if has_status(&error, http::StatusCode::NOT_FOUND) {
        return anyhow::anyhow!(
            "the server at {} runs a release without `rk upgrade`: upgrade the servers once with install.sh or the \
             package manager",
            cluster.url
        );
    }
    error.context("cannot check the machines")
}

fn progress_line(plan: &UpgradePlan) -> String {
    let PlanStatus { upgraded, total, message, .. } = &plan.status;
    if plan.is_observed() {
        format!("[{upgraded}/{total}] {message}")
    } else {
        "waiting for the rollout to start".to_owned()
    }
}

/// A snapshot's name says what it preceded. A rollback after `rk upgrade cancel` has only its own snapshot.
fn describe_snapshots(status: &PlanStatus) -> String {
    let line = |snapshot: &String| {
        let step = ["rollback", "retry"].into_iter().find(|step| snapshot.contains(&format!("/before-{step}-")));
        format!("Snapshot from before the {}: {snapshot}\n", step.unwrap_or("upgrade"))
    };
    status.first_snapshot().into_iter().chain(&status.latest_snapshot).map(line).collect()
}

fn describe(plan: &UpgradePlan, mut machines: Vec<MachineUpgrade>) -> String {
    let (status, version) = (&plan.status, plan.spec.version());
    if !plan.is_observed() {
        return format!("The rollout of rk {version} has not started yet.\n");
    }
    machines.sort_by_key(|machine| machine.spec.role == Role::Agent);
    let mut rows = vec![["NAME", "ROLE", "VERSION", "PHASE", "MESSAGE"].map(str::to_owned)];
    rows.extend(machines.into_iter().map(|machine| {
        let (name, role, report) = (machine.metadata.name.unwrap_or_default(), machine.spec.role, machine.status);
        [name, format!("{role:?}"), report.version, format!("{:?}", report.phase), report.message.replace('\n', " ")]
    }));
    let mut text = format!("{}\n{:?}: {}\n", format_table(&rows), status.phase, status.message);
    text += &describe_snapshots(status);
    if status.phase == Phase::Failed {
        text += "The rollout has stopped. Fix the cause and run the command again";
        text += if status.upgraded > 0 && plan.spec.source != Source::Previous {
            ", or run `rk upgrade rollback`.\n"
        } else {
            ".\n"
        };
    }
    sanitize_lines(&text)
}
