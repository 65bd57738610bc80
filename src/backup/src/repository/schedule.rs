//! Scheduled backups. The due time is in the status ConfigMap, so it survives restarts and all servers share it.
//!
//! A server sleeps until that time. It then competes for a Lease, and the winner runs `rk backup create` and
//! `rk backup prune`, and `rk backup verify` when it is due. They are child processes, so that the server's own memory
//! does not grow.

use super::cluster_files::ServerInputs;
use super::retention::Retention;
use super::status::{self, SCHEDULED_BY, SCHEDULED_REPOSITORY, SCHEDULED_RESULTS, Status};
use super::store::{Address, IS_FULL};
use super::{blocking, create, password};
use crate::snapshot::options::S3Options;
use crate::snapshot::settings::parse_schedule_flag;
use anyhow::{Context, bail, ensure};
use clap::ValueEnum;
use client::Election;
use client::election::Timing;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use kube::Client;
use nix::sys::signal::{Signal, kill};
use objects::backup_status as keys;
use objects::cron::Schedule;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio_util::sync::CancellationToken;

const LEASE: &str = "rk-backup";
/// Long, because a backup loads the server, and nothing is urgent when its server fails.
const ELECTION: Timing =
    Timing { lease: Duration::from_secs(120), renew: Duration::from_secs(90), retry: Duration::from_secs(15) };
/// The pause after startup, so that agents can connect, and between two attempts. A shorter interval replaces it.
const PAUSE: Duration = Duration::from_secs(60);
/// The shortest delay after a failed backup.
const MIN_RETRY_DELAY: SignedDuration = SignedDuration::from_mins(5);
/// A partial backup is repeated once, this long after its due time. Each attempt runs the hooks of all volumes.
const PARTIAL_RETRY_DELAY: SignedDuration = SignedDuration::from_hours(1);
/// A failed verification is repeated after this time at the latest.
const VERIFY_RETRY_DELAY: SignedDuration = SignedDuration::from_hours(24);
/// The longest sleep, because the clock may be set in the meantime.
const MAX_SLEEP: Duration = Duration::from_secs(30 * 60);
/// How long a child process gets to remove its lock.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// A server's flags for backups, before validation.
#[derive(Debug)]
pub struct BackupScheduleOptions {
    pub schedule: Option<String>,
    pub repository: Option<String>,
    pub password_file: Option<PathBuf>,
    pub retention: Retention,
    pub volume_timeout: Duration,
    pub inputs: ServerInputs,
    pub kubeconfig: PathBuf,
}

/// A server's backup task.
#[derive(Clone)]
pub struct BackupSchedule {
    inputs: ServerInputs,
    job: Option<Job>,
}

/// Omits the command line and the S3 keys.
impl std::fmt::Debug for BackupSchedule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackupSchedule").finish_non_exhaustive()
    }
}

#[derive(Clone)]
struct Job {
    text: String,
    schedule: Schedule,
    repository: String,
    retention: Retention,
    verification: Option<Schedule>,
    /// The flags of the child processes. Unlike arguments, other users cannot read them.
    environment: Vec<(&'static str, OsString)>,
}

impl BackupSchedule {
    pub fn resolve(options: BackupScheduleOptions, s3: &S3Options) -> anyhow::Result<Self> {
        let BackupScheduleOptions {
            schedule,
            repository,
            password_file,
            retention,
            volume_timeout,
            mut inputs,
            kubeconfig,
        } = options;
        inputs.files.extend(password_file.iter().chain(&s3.s3_endpoint_ca).cloned());
        inputs.files = inputs.files.iter().filter_map(|path| std::path::absolute(path).ok()).collect();
        inputs.config = std::path::absolute(&inputs.config).context("--config")?;
        let repository = repository.as_deref().map(Address::parse).transpose().context("--backup-repository")?;
        let parsed = schedule.as_deref().map(|text| parse_schedule_flag("--backup-schedule", text)).transpose()?;
        let Some((text, schedule)) = schedule.zip(parsed.flatten()) else { return Ok(Self { inputs, job: None }) };
        let repository = repository.context("--backup-schedule needs --backup-repository")?.to_string();
        ensure!(
            password_file.is_some() || std::env::var_os(password::VARIABLE).is_some(),
            "--backup-schedule needs --backup-password-file or {}",
            password::VARIABLE
        );
        let lookup = s3.s3_bucket_lookup.to_possible_value();
        let environment: [(_, Option<OsString>); 13] = [
            ("RK_BACKUP_REPOSITORY", Some(repository.clone().into())),
            ("RK_BACKUP_PASSWORD_FILE", password_file.map(Into::into)),
            ("RK_CONFIG", inputs.config.exists().then(|| inputs.config.clone().into())),
            ("KUBECONFIG", Some(kubeconfig.into())),
            ("RK_S3_CONFIG_SECRET", s3.s3_config_secret.clone().map(Into::into)),
            ("RK_S3_ENDPOINT", s3.s3_endpoint.clone().map(Into::into)),
            ("RK_S3_ENDPOINT_CA", s3.s3_endpoint_ca.clone().map(Into::into)),
            ("RK_S3_INSECURE", Some(s3.s3_insecure.to_string().into())),
            ("RK_S3_BUCKET_LOOKUP", lookup.map(|lookup| lookup.get_name().into())),
            ("RK_S3_REGION", Some(s3.s3_region.clone().into())),
            ("RK_S3_ACCESS_KEY", s3.s3_access_key.clone().map(Into::into)),
            ("RK_S3_SECRET_KEY", s3.s3_secret_key.clone().map(Into::into)),
            ("RK_S3_SESSION_TOKEN", s3.s3_session_token.clone().map(Into::into)),
        ];
        let mut environment: Vec<_> =
            environment.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
        environment.push(("RK_BACKUP_VOLUME_TIMEOUT", format!("{}s", volume_timeout.as_secs()).into()));
        environment.push((membership::kubeconfig::SERVER_ENTRIES_VARIABLE, "1".into()));
        environment.push(("RK_S3_TIMEOUT", s3.s3_timeout.clone().into()));
        Ok(Self { inputs, job: Some(Job { text, schedule, repository, retention, verification: None, environment }) })
    }

    /// Also verifies the repository after the first backup that follows each time of this schedule.
    #[doc(hidden)]
    pub fn with_verification(mut self, schedule: &str) -> anyhow::Result<Self> {
        let schedule = parse_schedule_flag("--backup-verify-schedule", schedule)?;
        if let Some(job) = &mut self.job {
            job.verification = schedule;
        }
        Ok(self)
    }

    /// Runs the scheduled backups until `stop`. Without a schedule, it ends right after startup.
    pub async fn run(self, client: Client, server: String, data_dir: PathBuf, stop: CancellationToken) {
        let (Self { inputs, job }, directory) = (self, data_dir.clone());
        if let Err(error) = blocking(move || inputs.store(&directory)).await {
            tracing::warn!(error = format!("{error:#}"), "cannot record the configuration files for backups");
        }
        let Some(mut job) = job else {
            stop.run_until_cancelled(Box::pin(withdraw(&client, &server))).await;
            return;
        };
        job.environment.extend([("RK_DATA_DIR", data_dir.into()), ("RK_NODE_NAME", server.clone().into())]);
        Box::pin(job.run(&client, &server, &stop)).await;
    }
}

/// Removes the schedule that this server published before, so that no backup is reported as overdue.
async fn withdraw(client: &Client, server: &str) {
    let change = |status: &mut Status| {
        if status.get(SCHEDULED_BY) == Some(server) {
            status.remove(&[keys::SCHEDULE, keys::NEXT_DUE_TIME, SCHEDULED_REPOSITORY, SCHEDULED_BY]);
            status.remove(&SCHEDULED_RESULTS);
        }
    };
    while let Err(error) = status::update(client, &change).await {
        tracing::debug!(error = format!("{error:#}"), "cannot read the backup status; retrying");
        tokio::time::sleep(PAUSE).await;
    }
}

impl Job {
    async fn run(&self, client: &Client, server: &str, stop: &CancellationToken) {
        let delay = match self.schedule {
            Schedule::Every(interval) => interval.unsigned_abs().min(PAUSE),
            Schedule::At(_) => PAUSE,
        };
        let mut is_starting = true;
        loop {
            let Some(wait) = stop.run_until_cancelled(self.time_left(client, server, is_starting)).await else {
                return;
            };
            let wait = match wait {
                Ok(wait) if std::mem::take(&mut is_starting) => wait.max(delay),
                Ok(wait) if wait.is_zero() => {
                    Box::pin(self.compete(client, server, stop)).await;
                    delay
                }
                Ok(wait) => wait,
                Err(error) => {
                    tracing::debug!(error = format!("{error:#}"), "cannot read the backup status; retrying");
                    delay
                }
            };
            if stop.run_until_cancelled(tokio::time::sleep(wait.min(MAX_SLEEP))).await.is_none() {
                return;
            }
        }
    }

    /// Publishes the schedule if necessary, and returns the time until the next attempt.
    async fn time_left(&self, client: &Client, server: &str, is_starting: bool) -> anyhow::Result<Duration> {
        let (now, zone) = (Timestamp::now(), TimeZone::system());
        let status = status::update(client, &|status| self.publish(status, server, is_starting, now, &zone)).await?;
        Ok(Duration::try_from(next_attempt(&status, now, &zone).duration_since(now)).unwrap_or_default())
    }

    /// Sets the schedule and the due time. If servers have different schedules, the one that started last decides.
    fn publish(&self, status: &mut Status, server: &str, is_starting: bool, now: Timestamp, zone: &TimeZone) {
        let is_same_repository = status.get(SCHEDULED_REPOSITORY) == Some(&self.repository);
        let is_same = is_same_repository && status.get(keys::SCHEDULE) == Some(&self.text);
        if status.schedule().is_none() || (is_starting && !is_same) {
            let is_last = status.get(keys::REPOSITORY) == Some(&self.repository);
            let last = status.time(keys::LAST_SUCCESS_TIME).filter(|_| is_last && is_same_repository);
            status.set_time(keys::NEXT_DUE_TIME, last.and_then(|last| self.schedule.next(last, zone)).unwrap_or(now));
            status.set(keys::SCHEDULE, &self.text);
            status.set(SCHEDULED_REPOSITORY, &self.repository);
            status.set(SCHEDULED_BY, server);
            if !is_same_repository {
                status.remove(&SCHEDULED_RESULTS);
            }
        }
        // Earlier releases did not keep a list, and the next result replaces the evidence.
        if status.knows(&self.repository) {
            status.remember(&self.repository);
        }
        // A due time that is further away than the schedule allows was set with a wrong clock.
        let limit = status.schedule().and_then(|schedule| schedule.next(now, zone)).unwrap_or(now);
        // Another server may evaluate a cron expression in another time zone.
        let hours = if matches!(status.schedule(), Some(Schedule::At(_))) { 24 } else { 1 };
        let is_wrong = |due: Timestamp| due.duration_since(limit) > SignedDuration::from_hours(hours);
        if status.time(keys::NEXT_DUE_TIME).is_none_or(is_wrong) {
            status.set_time(keys::NEXT_DUE_TIME, limit);
        }
    }

    /// Waits for the Lease, and runs the backup unless another server has done so in the meantime.
    async fn compete(&self, client: &Client, server: &str, stop: &CancellationToken) {
        let (_sender, alone) = tokio::sync::watch::channel(false);
        let election = Election::new(client.clone(), keys::NAMESPACE, LEASE, server, alone).with_timing(ELECTION);
        let done = &stop.child_token();
        let work = move |leading: CancellationToken| async move {
            let left = leading.run_until_cancelled(self.time_left(client, server, false)).await;
            if matches!(left, Some(Ok(left)) if left.is_zero()) {
                self.back_up(client, &leading).await;
            }
            done.cancel();
        };
        election.run(done.clone(), move |leading| Box::pin(work(leading))).await;
    }

    async fn back_up(&self, client: &Client, stop: &CancellationToken) {
        let result = self.create_and_prune(stop).await.map_err(|error| format!("{error:#}"));
        match &result {
            Ok(()) => tracing::info!(repository = self.repository, "scheduled backup complete"),
            Err(_) if stop.is_cancelled() => return,
            Err(error) => {
                tracing::error!(repository = self.repository, error, "the scheduled backup failed");
                let change = |status: &mut Status| status.fail_scheduled(&self.repository, error, Timestamp::now());
                stop.run_until_cancelled(record(client, &change)).await;
            }
        }
        if result.err().is_none_or(|error| error.contains(create::IS_PARTIAL)) {
            Box::pin(self.verify_if_due(client, stop)).await;
        }
    }

    async fn verify_if_due(&self, client: &Client, stop: &CancellationToken) {
        let Some(schedule) = &self.verification else { return };
        let Some(Some(status)) = stop.run_until_cancelled(record(client, &|_| {})).await else { return };
        if !is_verification_due(&status, schedule, Timestamp::now(), &TimeZone::system()) {
            return;
        }
        // The command records its own success.
        match self.child(&["verify", "--retry-lock=10m"], stop).await {
            Ok(()) => tracing::info!(repository = self.repository, "backups verified"),
            Err(_) if stop.is_cancelled() => {}
            Err(error) => {
                let error = format!("{error:#}");
                tracing::error!(repository = self.repository, error, "the verification of the backups failed");
                let change = |status: &mut Status| status.verify(&self.repository, Some(&error), Timestamp::now());
                stop.run_until_cancelled(record(client, &change)).await;
            }
        }
    }

    async fn create_and_prune(&self, stop: &CancellationToken) -> anyhow::Result<()> {
        let created = self.child(&["create", "--scheduled", "--retry-lock=30m"], stop).await;
        // After other failures, keep the uploaded data, so that the next attempt continues with it.
        let message = created.as_ref().err().map(ToString::to_string);
        if message.is_some_and(|message| !message.contains(create::IS_PARTIAL) && !message.contains(IS_FULL)) {
            return created;
        }
        let keep = format!("--keep={}", self.retention);
        let pruned = self.child(&["prune", "--yes", "--retry-lock=10m", &keep], stop).await;
        created.and(pruned.context("the backup is complete, but the retention failed"))
    }

    /// Runs `rk backup` with these arguments. The error is the child's own.
    async fn child(&self, arguments: &[&str], stop: &CancellationToken) -> anyhow::Result<()> {
        ensure!(!stop.is_cancelled(), "the server is stopping");
        // This path works even if the executable was replaced on disk.
        let mut command = tokio::process::Command::new("/proc/self/exe");
        command.arg0("rk").arg("backup").args(arguments).envs(self.environment.iter().cloned());
        command.env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn().context("cannot start `rk backup`")?;
        let mut lines = BufReader::new(child.stderr.take().context("the child has no standard error")?).lines();
        let (pid, mut error) = (child.id().and_then(|pid| i32::try_from(pid).ok()), None);
        let mut running = Box::pin(async {
            while let Ok(Some(line)) = lines.next_line().await {
                match line.strip_prefix("rk: ") {
                    Some(message) => error = Some(message.to_owned()),
                    None => tracing::info!(line, "output of the scheduled backup"),
                }
            }
            child.wait().await
        });
        let Some(exit) = stop.run_until_cancelled(&mut running).await else {
            let is_signalled = pid.is_some_and(|pid| kill(nix::unistd::Pid::from_raw(pid), Signal::SIGTERM).is_ok());
            if !is_signalled || tokio::time::timeout(STOP_TIMEOUT, running).await.is_err() {
                tracing::warn!("the scheduled backup did not stop in time; killing it");
            }
            bail!("the server is stopping");
        };
        drop(running);
        let exit = exit.context("cannot wait for `rk backup`")?;
        ensure!(exit.success(), error.unwrap_or_else(|| format!("`rk backup` ended with {exit}")));
        Ok(())
    }
}

/// Changes the status, and returns it unless that fails.
async fn record(client: &Client, change: &(dyn Fn(&mut Status) + Sync)) -> Option<Status> {
    let updated = status::update(client, change).await;
    updated.inspect_err(|error| tracing::warn!(error = format!("{error:#}"), "cannot update the backup status")).ok()
}

/// A repository that was never verified is due at once. So is one whose last result is dated in the future.
fn is_verification_due(status: &Status, schedule: &Schedule, now: Timestamp, zone: &TimeZone) -> bool {
    let failed = status.time(status::LAST_VERIFY_FAILURE_TIME);
    let Some(last) = failed.or(status.time(status::LAST_VERIFY_TIME)) else { return true };
    last > now
        || schedule.next(last, zone).is_some_and(|next| next <= now)
        || (failed.is_some() && now.duration_since(last) >= VERIFY_RETRY_DELAY)
}

/// When to try the next backup. After a failure, the delay doubles with each attempt, but the schedule's next slot is
/// never skipped.
fn next_attempt(status: &Status, now: Timestamp, zone: &TimeZone) -> Timestamp {
    let due = status.time(keys::NEXT_DUE_TIME).unwrap_or(now);
    let Some(failed) = status.time(status::SCHEDULED_FAILURE_TIME).filter(|failed| (due..=now).contains(failed)) else {
        return due;
    };
    let late = failed.duration_since(due);
    let retry = match status.get(status::SCHEDULED_FAILURE_IS_PARTIAL).is_some() {
        false => failed.checked_add(late.max(MIN_RETRY_DELAY)).unwrap_or(now),
        true if late < PARTIAL_RETRY_DELAY => due.checked_add(PARTIAL_RETRY_DELAY).unwrap_or(now),
        true => Timestamp::MAX,
    };
    status.schedule().and_then(|schedule| schedule.next(failed, zone)).map_or(retry, |slot| slot.min(retry))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(text: &str) -> Timestamp {
        format!("2026-03-{text}:00Z").parse().unwrap()
    }

    fn job(text: &str, repository: &str) -> Job {
        let schedule = parse_schedule_flag("", text).unwrap().unwrap();
        let retention = "1".parse().unwrap();
        Job {
            text: text.into(),
            schedule,
            repository: repository.into(),
            retention,
            verification: None,
            environment: Vec::new(),
        }
    }

    /// The status after a daily backup at 03:00 on 1 March.
    fn daily() -> Status {
        let mut status = Status::default();
        job("0 3 * * *", "/a").publish(&mut status, "one", true, time("01T02:00"), &TimeZone::UTC);
        assert_eq!(status.time(keys::NEXT_DUE_TIME), Some(time("01T02:00")), "the first backup is due at once");
        status.set(keys::REPOSITORY, "/a");
        status.set_time(keys::LAST_SUCCESS_TIME, time("01T03:00"));
        status.set_time(keys::NEXT_DUE_TIME, time("02T03:00"));
        status
    }

    fn due(job: &Job, is_starting: bool, now: Timestamp) -> Timestamp {
        let mut status = daily();
        job.publish(&mut status, "one", is_starting, now, &TimeZone::UTC);
        next_attempt(&status, now, &TimeZone::UTC)
    }

    #[test]
    fn a_restart_keeps_the_due_time_and_catches_up() {
        for now in ["01T12:00", "09T12:00"] {
            assert_eq!(due(&job("0 3 * * *", "/a"), true, time(now)), time("02T03:00"));
        }
    }

    #[test]
    fn new_flags_apply_at_startup_only() {
        let now = time("01T04:00");
        assert_eq!(due(&job("6h", "/a"), true, now), time("01T09:00"));
        assert_eq!(due(&job("0 3 * * *", "/b"), true, now), now);
        assert_eq!(due(&job("6h", "/a"), false, now), time("02T03:00"));
    }

    #[test]
    fn a_clock_that_was_set_back_does_not_stop_backups() {
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        assert_eq!(due(&job("0 3 * * *", "/a"), false, now).to_string(), "2026-01-01T03:00:00Z");
    }

    #[test]
    fn retries_back_off_until_the_next_slot() {
        let retry = |failed: &str| {
            let mut status = daily();
            status.fail_scheduled("/a", "full", time(failed));
            next_attempt(&status, time(failed), &TimeZone::UTC)
        };
        assert_eq!(retry("01T12:00"), time("02T03:00"));
        assert_eq!(retry("02T03:01"), time("02T03:06"));
        assert_eq!(retry("02T04:00"), time("02T05:00"));
        assert_eq!(retry("09T12:00"), time("10T03:00"));
    }

    #[test]
    fn a_partial_backup_is_repeated_once() {
        let mut status = daily();
        for (failed, expected) in [("02T03:01", "02T04:00"), ("02T04:01", "03T03:00")] {
            status.fail_scheduled("/a", &format!("backup 1 {} a volume is missing", create::IS_PARTIAL), time(failed));
            assert_eq!(next_attempt(&status, time(failed), &TimeZone::UTC), time(expected));
        }
    }

    #[test]
    fn only_a_retry_shares_the_due_time_of_the_first_attempt() {
        let due = ["02T03:00", "02T04:00", "03T03:00"].map(|now| daily().current_due_time(time(now), &TimeZone::UTC));
        assert_eq!(due, [Some(time("02T03:00")), Some(time("02T03:00")), None]);
    }

    #[test]
    fn a_partial_manual_backup_does_not_delay_the_scheduled_one() {
        for repository in ["/a", "/usb"] {
            let (mut status, now) = (daily(), time("02T09:00"));
            status.fail(repository, &format!("backup 1 {} a volume is missing", create::IS_PARTIAL), now);
            assert_eq!(next_attempt(&status, now, &TimeZone::UTC), time("02T03:00"));
        }
    }

    #[test]
    fn the_repository_of_an_earlier_release_stays_known_after_a_failure() {
        let mut status = daily();
        job("0 3 * * *", "/a").publish(&mut status, "two", true, time("01T12:00"), &TimeZone::UTC);
        status.fail_scheduled("/a", "not mounted", time("02T03:00"));
        assert!(status.knows("/a") && !status.knows("/b"));
    }

    #[test]
    fn verification_follows_its_schedule_and_repeats_a_failure_after_a_day() {
        let (mut status, weekly) = (daily(), parse_schedule_flag("", "168h").unwrap().unwrap());
        let is_due = |status: &Status, now| is_verification_due(status, &weekly, time(now), &TimeZone::UTC);
        status.verify("/usb", None, time("01T03:00"));
        assert!(is_due(&status, "01T03:00"));
        status.verify("/a", None, time("01T03:00"));
        assert!(!is_due(&status, "08T02:00") && is_due(&status, "08T03:00"));
        status.verify("/a", Some("damaged"), time("08T03:00"));
        assert!(!is_due(&status, "09T02:00") && is_due(&status, "09T03:00"));
    }
}
