//! Finds the smallest memory limit under which the soak, with an Ingress, keeps 90% of its speed.
//!
//! One server runs without a limit until its Events expire as fast as they are created. Its limit is then lowered step by
//! step. The speed is the inverse of the time that the work of a round takes, without the pause that follows it.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;

use super::ingress::ServedIngress;
use super::limited_server::LimitedServer;
use super::report::Report;
use super::soak::{self, ROUND, ROUNDS_PER_HOUR};
use super::start;
use super::subject::Interrupted;

const LIMITS_MIB: [u16; 10] = [192, 160, 144, 128, 112, 104, 96, 88, 80, 72];
const ROUNDS_PER_LIMIT: u32 = 12;
/// The number of requests in a round, each over HTTP and HTTPS.
const REQUESTS: usize = 200;
const MINIMUM_SPEED: f64 = 0.9;
/// Just above the limit at which it is killed, a server only rereads its code.
const ROUND_TIMEOUT: Duration = Duration::from_secs(30);

struct Workload {
    ingress: ServedIngress,
    server: LimitedServer,
    rounds: u32,
}

pub(super) fn run(rk: &Path, dir: &Path, report: &mut Report) -> anyhow::Result<()> {
    super::progress("pod churn without a memory limit");
    let mut workload = Workload::start(rk, dir)?;
    workload.mean_seconds(ROUNDS_PER_HOUR)?;
    let unlimited_seconds = workload.mean_seconds(ROUNDS_PER_HOUR)?;
    report.add("a round of pod churn and Ingress requests, mean", unlimited_seconds * 1000.0, "ms", None);

    let mut smallest = None;
    for limit in LIMITS_MIB {
        super::progress(&format!("pod churn under a memory limit of {limit} MiB"));
        let speed = match workload.speed_under(limit, unlimited_seconds) {
            Ok(speed) => speed,
            Err(error) if error.is::<Interrupted>() => return Err(error),
            Err(error) => {
                eprintln!("failed under {limit} MiB: {}", error.root_cause());
                break;
            }
        };

        report.add(&format!("… its speed under a limit of {limit} MiB"), speed * 100.0, "%", None);
        if speed < MINIMUM_SPEED {
            break;
        }
        smallest = Some(limit);
    }

    let smallest = smallest.context("the server is too slow under the highest limit")?;
    let what = format!("smallest cgroup v{} limit that keeps 90% of the speed", workload.server.cgroup_version());
    report.add(&what, smallest.into(), "MiB", Some(96.0));

    // Under the last limit, the server may be too slow to stop in time.
    workload.server.set_limit(u16::MAX)
}

impl Workload {
    fn start(rk: &Path, dir: &Path) -> anyhow::Result<Self> {
        let mut server = LimitedServer::prepare(rk, dir)?;
        server.subject.flags = soak::FLAGS.to_vec();
        start::measure(&mut server.subject)?;
        server.subject.import_busybox()?;

        let ingress = server.subject.inside(ServedIngress::create(&server.subject))?;
        Ok(Self { ingress, server, rounds: 0 })
    }

    /// The first rounds under a new limit include the time in which the kernel finds the pages that are in use. So if they
    /// are too slow, the result is that of a longer second measurement.
    fn speed_under(&mut self, limit_mib: u16, unlimited_seconds: f64) -> anyhow::Result<f64> {
        self.server.set_limit(limit_mib)?;

        let mut speed = unlimited_seconds / self.mean_seconds(ROUNDS_PER_LIMIT)?;
        if speed < MINIMUM_SPEED {
            speed = unlimited_seconds / self.mean_seconds(2 * ROUNDS_PER_LIMIT)?;
        }

        self.server.check_no_oom_kill()?;
        Ok(speed)
    }

    /// Runs the rounds, and returns the mean time of their work.
    fn mean_seconds(&mut self, rounds: u32) -> anyhow::Result<f64> {
        let mut total = Duration::ZERO;
        for _ in 0..rounds {
            self.rounds += 1;
            total += self.server.subject.inside(self.round())?;
        }

        Ok(total.as_secs_f64() / f64::from(rounds))
    }

    async fn round(&self) -> anyhow::Result<Duration> {
        let prefix = format!("soak-{}", self.rounds);
        let started = Instant::now();

        let work = async {
            self.ingress.request(REQUESTS).await?;
            soak::replace_pods(&self.server.subject, &prefix).await
        };
        tokio::time::timeout(ROUND_TIMEOUT, work).await.context("the server is too slow")??;
        let elapsed = started.elapsed();

        tokio::time::sleep_until((started + ROUND).into()).await;
        Ok(elapsed)
    }
}
