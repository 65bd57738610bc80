//! Finds the smallest memory limit under which the soak, with an Ingress, keeps 90% of its speed.
//!
//! Two servers run until their Events expire as fast as they are created. The limit of one is then lowered step by step.
//! The speed is the time that the other server needs for its rounds, divided by the time of the limited server. Their rounds
//! alternate, because a machine's own speed can change by more than 10% within minutes.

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
const WARM_UP_HOURS: u32 = 2;
const ROUNDS_PER_LIMIT: u32 = 12;
/// The number of requests in a round, each over HTTP and HTTPS.
const REQUESTS: usize = 200;
const MINIMUM_SPEED: f64 = 0.9;
/// Just above the limit at which it is killed, a server only rereads its code.
const ROUND_TIMEOUT: Duration = Duration::from_secs(30);

struct Comparison {
    limited: Workload,
    unlimited: Workload,
}

struct Workload {
    ingress: ServedIngress,
    server: LimitedServer,
    rounds: u32,
}

pub(super) fn run(rk: &Path, dir: &Path, report: &mut Report) -> anyhow::Result<()> {
    super::progress("pod churn without a memory limit");
    let mut comparison = Comparison { limited: Workload::start(rk, dir)?, unlimited: Workload::start(rk, dir)? };
    let speed = comparison.speed(WARM_UP_HOURS * ROUNDS_PER_HOUR)?;
    report.add("speed of pod churn and Ingress requests, of that of a second server", speed * 100.0, "%", None);

    let smallest = comparison.find_smallest_limit(report);

    // Under the last limit, the server may be too slow to stop in time.
    let server = &comparison.limited.server;
    server.set_limit(u16::MAX)?;

    let what = format!("smallest cgroup v{} limit that keeps 90% of the speed", server.cgroup_version());
    report.add(&what, smallest?.into(), "MiB", Some(96.0));

    Ok(())
}

impl Comparison {
    fn find_smallest_limit(&mut self, report: &mut Report) -> anyhow::Result<u16> {
        let mut smallest = None;
        for limit in LIMITS_MIB {
            super::progress(&format!("pod churn under a memory limit of {limit} MiB"));
            let speed = match self.speed_under(limit) {
                Ok(speed) => speed,
                Err(error) if error.is::<Interrupted>() => return Err(error),
                Err(error) => {
                    eprintln!("failed under {limit} MiB: {}", error.root_cause());
                    break;
                }
            };

            report.add(&format!("… under a limit of {limit} MiB"), speed * 100.0, "%", None);
            if speed < MINIMUM_SPEED {
                break;
            }
            smallest = Some(limit);
        }

        smallest.context("the server is too slow under the highest limit")
    }

    /// The first rounds under a new limit include the time in which the kernel finds the pages that are in use. So if they
    /// are too slow, the result is that of a longer second measurement.
    fn speed_under(&mut self, limit_mib: u16) -> anyhow::Result<f64> {
        self.limited.server.set_limit(limit_mib)?;

        let mut speed = self.speed(ROUNDS_PER_LIMIT)?;
        if speed < MINIMUM_SPEED {
            speed = self.speed(2 * ROUNDS_PER_LIMIT)?;
        }

        self.limited.server.check_no_oom_kill()?;
        Ok(speed)
    }

    fn speed(&mut self, rounds: u32) -> anyhow::Result<f64> {
        let mut limited = Duration::ZERO;
        let mut unlimited = Duration::ZERO;
        for _ in 0..rounds {
            limited += self.limited.round()?;
            unlimited += self.unlimited.round()?;
        }

        Ok(unlimited.div_duration_f64(limited))
    }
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

    /// Takes at least half of a [`ROUND`], and returns the time of the work alone.
    fn round(&mut self) -> anyhow::Result<Duration> {
        self.rounds += 1;
        let prefix = format!("soak-{}", self.rounds);
        let work = async {
            self.ingress.request(REQUESTS).await?;
            soak::replace_pods(&self.server.subject, &prefix).await
        };

        self.server.subject.inside(async {
            let started = Instant::now();
            tokio::time::timeout(ROUND_TIMEOUT, work).await.context("the server is too slow")??;
            let elapsed = started.elapsed();

            tokio::time::sleep_until((started + ROUND / 2).into()).await;
            Ok(elapsed)
        })
    }
}
