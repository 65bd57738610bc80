//! `cargo xtask chaos --model claims`: kills and restarts rk at random times while PVCs of the built-in provisioner are
//! created, written, expanded, snapshotted, cloned and deleted. After each round of kills the state must converge: each
//! PVC has its volume, each volume its directory, each directory its flushed files, and nothing else remains.
//!
//! The seed determines the operations and the intervals between kills, but not rk's own timing.

mod convergence;
mod lifecycle;
mod retrying_client;

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures::future::try_join_all;
use parking_lot::Mutex;
use proof::power_cut::Violation;
use proof::seeded::Seeded;

use self::convergence::{ConvergenceCheck, ExpectedState};
use self::lifecycle::{PvcLifecycle, Tried};
use self::retrying_client::RetryingClient;
use crate::bench::api::{Connection, Target};
use crate::bench::start;
use crate::bench::subject::{Interrupted, Subject, on};

/// The number of concurrent PVCs.
const CONCURRENT_PVCS: u64 = 4;
/// The number of kills between convergence checks.
const KILLS_PER_ROUND: u64 = 10;
const NAMESPACE: &str = "chaos";

/// The trace that is reported with a violation.
pub(super) struct EventLog {
    began: Instant,
    lines: Mutex<Vec<String>>,
}

impl EventLog {
    fn note(&self, line: &str) {
        let line = format!("{:8.3} s  {line}", self.began.elapsed().as_secs_f64());
        self.lines.lock().push(line);
    }
}

/// Returns the violation, if any. In that case the server's directory is kept.
pub(super) fn run(rk: &Path, dir: &Path, seed: u64, kills: u64) -> anyhow::Result<Vec<Violation>> {
    let mut subject = start::ready(rk, dir)?;
    let diary = EventLog { began: Instant::now(), lines: Mutex::default() };
    let error = match rounds(&mut subject, &diary, seed, kills) {
        Ok(()) => return Ok(Vec::new()),
        Err(error) if error.is::<Interrupted>() => return Err(error),
        Err(error) => error,
    };
    let told = match on(subject.host(), convergence::keep_objects(&subject)) {
        Ok(()) => String::new(),
        Err(error) => format!(" (without its objects: {error})"),
    };
    let what = format!("{error:#}\nthe server's folder stays: {}{told}", subject.keep().display());
    let trace = diary.lines.into_inner();
    Ok(vec![Violation { seed, what, trace }])
}

fn rounds(subject: &mut Subject, diary: &EventLog, seed: u64, kills: u64) -> anyhow::Result<()> {
    let target = Target::parse(&fs::read_to_string(subject.kubeconfig_path())?)?;
    on(subject.host(), async { Connection::open(&target).await?.make_namespace(NAMESPACE).await })?;
    let ground = ConvergenceCheck::survey(subject)?;
    let mut chance = Seeded::new(seed);
    let mut lives: Vec<_> = (0..CONCURRENT_PVCS)
        .map(|number| PvcLifecycle::new(number, chance.fork(), RetryingClient::new(target.clone()), diary))
        .collect();
    let mut done = 0;
    while done < kills {
        let count = KILLS_PER_ROUND.min(kills - done);
        round(subject, &mut lives, diary, &mut chance, count)?;
        on(subject.host(), ground.wait_for_convergence(subject, &target, &wanted(&lives))).context("after a round")?;
        done += count;
        println!("{done} kills in {} s: {:?}", diary.began.elapsed().as_secs(), tried(&lives));
    }
    on(subject.host(), async { try_join_all(lives.iter_mut().map(PvcLifecycle::end)).await.map(drop) })?;
    on(subject.host(), ground.wait_for_convergence(subject, &target, &wanted(&lives)))
        .context("after the end of all claims")
}

fn wanted(lives: &[PvcLifecycle<'_>]) -> ExpectedState {
    let claims = lives.iter().filter_map(|life| life.claim.clone()).collect();
    ExpectedState { claims, snapshots: lives.iter().filter_map(|life| life.snapshot.clone()).collect() }
}

fn tried(lives: &[PvcLifecycle<'_>]) -> Tried {
    lives.iter().fold(Tried::default(), |sum, life| sum.with(&life.tried))
}

/// Runs the PVC lifecycles while rk is killed `kills` times.
fn round(
    subject: &mut Subject,
    lives: &mut [PvcLifecycle<'_>],
    diary: &EventLog,
    chance: &mut Seeded,
    kills: u64,
) -> anyhow::Result<()> {
    let (host, over) = (subject.host().clone(), AtomicBool::new(false));
    thread::scope(|scope| {
        let going_on = async { try_join_all(lives.iter_mut().map(|life| life.run_until(&over))).await.map(drop) };
        let living = scope.spawn(|| on(&host, going_on));
        let killed = (0..kills).take_while(|_| !living.is_finished()).try_for_each(|_| {
            thread::sleep(moment(chance));
            // After a failure, leave the server unchanged for debugging.
            if living.is_finished() { Ok(()) } else { restart(subject, diary) }
        });
        over.store(true, Ordering::Relaxed);
        let lived = living.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        killed.and(lived)
    })
}

fn restart(subject: &mut Subject, diary: &EventLog) -> anyhow::Result<()> {
    subject.kill()?;
    diary.note("kill -9");
    subject.start();
    Ok(())
}

/// How long rk runs before the next kill. A third of the kills come after it has caught up, and the rest during its
/// first reconciliation.
fn moment(chance: &mut Seeded) -> Duration {
    let (from, to) = if chance.chance(33) { (9_500, 12_500) } else { (0, 2_500) };
    Duration::from_millis(chance.between(from, to))
}
