//! `cargo xtask chaos --model traffic`: counts the failed requests of steady clients while faults hit a cluster of
//! three servers and two agents, and prints one table row for each fault.
//!
//! Every node runs a backend replica and a client pod, and announces a pool address that clients outside the cluster
//! use. Each fault therefore hits all of these at once. Every request that completes during the run is in one row.

mod accounting;
pub(crate) mod backend;
mod clients;
mod testbed;

use std::future::pending;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use clap::ValueEnum;
use nix::sys::signal::Signal;
use rk_tests::data_plane::{DNS, PROXY};
use rk_tests::need::{self, met};

use self::accounting::{Goal, HEADER, Row};
use self::testbed::{AGENTS, SERVERS, Testbed, nodes};
use crate::bench::executable;
use crate::bench::subject::{Interrupted, on};

/// The clients are healthy when no request has failed for this long. It is longer than the request timeout.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// How long a row waits for the clients to be healthy.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(clap::Args)]
pub(super) struct TrafficArgs {
    /// With `--model traffic`: only these faults, in this order [default: all].
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// With `--model traffic`: how many times to inject the faults.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// With `--model traffic`: the minimum duration of a partition or power loss, in seconds.
    // Pods are evicted after 300 seconds, and nothing would replace the client pods.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u64).range(4..=120))]
    outage_seconds: u64,
    /// With `--model traffic`: the executable to upgrade to [default: a copy of the executable under test].
    #[arg(long, value_name = "PATH")]
    upgrade_to: Option<PathBuf>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Fault {
    /// No fault, as a control.
    None,
    /// rk gets SIGTERM and is started again.
    Restart,
    /// rk gets SIGKILL and is started again.
    Kill,
    /// rk gets SIGTERM and another executable is started.
    Upgrade,
    /// rk-proxy gets SIGKILL.
    ProxyCrash,
    /// rk-dns gets SIGKILL.
    DnsCrash,
    /// A machine is partitioned from all others, and the partition heals.
    Partition,
    /// A machine loses power, and boots again.
    PowerLoss,
    /// Two servers lose power. Then an agent and the last server lose power and boot without quorum.
    QuorumLoss,
}

#[derive(Clone, Copy)]
enum Role {
    Leader,
    Follower,
    Agent,
}

impl Role {
    fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Agent => "agent",
        }
    }
}

/// The state of the cluster at the end of a row.
#[derive(Clone, Copy)]
enum EndState {
    /// A machine is off or partitioned.
    Outage,
    /// These machines have booted without quorum, and serve traffic.
    Serving(&'static [&'static str]),
    /// All machines serve traffic, and the control plane is healthy.
    Healthy,
}

struct Run {
    testbed: Testbed,
    outage: Duration,
    /// Finishes on Ctrl-C or SIGTERM.
    interrupt: JoinHandle<anyhow::Result<()>>,
    /// The names of the rows that missed their goal.
    missed: Vec<String>,
}

pub(super) fn run(args: &TrafficArgs, rk: Option<&Path>, out: &Path) -> anyhow::Result<()> {
    ensure!(met("chaos", need::CLUSTER), "this machine cannot run chaos");
    let rk = executable::find(rk)?;
    let upgrade = executable::find(Some(args.upgrade_to.as_deref().unwrap_or(&rk)))?;
    rk_tests::set_rk(rk);
    let began = Instant::now();
    let testbed = Testbed::prepare(&upgrade)?;
    let host = testbed.outside().clone();
    let interrupt = thread::spawn(move || on(&host, pending::<anyhow::Result<()>>()));
    let mut run = Run { testbed, outage: Duration::from_secs(args.outage_seconds), interrupt, missed: Vec::new() };
    // The harness panics if a wait times out, and the panic has already printed the reason.
    let result = catch_unwind(AssertUnwindSafe(|| run.rounds(args)))
        .unwrap_or_else(|_| Err(anyhow!("the cluster did not reach the expected state")));
    eprintln!("chaos: took {:.0?}", began.elapsed());
    if result.is_err() {
        let logs = out.join(format!("traffic-{}", std::process::id()));
        match run.testbed.save_logs(&logs) {
            Ok(()) => eprintln!("chaos: the logs are in {}", logs.display()),
            Err(error) => eprintln!("chaos: cannot save the logs: {error:#}"),
        }
    }
    result
}

impl Run {
    fn rounds(&mut self, args: &TrafficArgs) -> anyhow::Result<()> {
        eprintln!("chaos: starting three servers and two agents");
        self.testbed.start()?;
        self.wait_for(EndState::Healthy)?;
        self.testbed.samples().clear();
        println!("{HEADER}");
        let faults = if args.faults.is_empty() { Fault::value_variants() } else { args.faults.as_slice() };
        for _ in 0..args.rounds {
            faults.iter().try_for_each(|&fault| self.inject(fault))?;
        }
        ensure!(self.missed.is_empty(), "these faults missed their goal: {}", self.missed.join("; "));
        Ok(())
    }

    fn inject(&mut self, fault: Fault) -> anyhow::Result<()> {
        match fault {
            Fault::None => self.row("None", Goal::NoFailure, EndState::Healthy, |_| {
                thread::sleep(QUIET_PERIOD);
                Ok(())
            }),
            Fault::Restart => self.restart("SIGTERM and start", |testbed, node| testbed.restart(node, Signal::SIGTERM)),
            Fault::Kill => self.restart("SIGKILL and start", |testbed, node| testbed.restart(node, Signal::SIGKILL)),
            Fault::Upgrade => self.restart("Upgrade", Testbed::upgrade),
            Fault::ProxyCrash => self.crash(PROXY),
            Fault::DnsCrash => self.crash(DNS),
            Fault::Partition => self.for_each_role(Self::partition),
            Fault::PowerLoss => self.for_each_role(|run, role, node| {
                let (loss, boot) = (format!("Power loss, {role}"), format!("Boot after power loss, {role}"));
                run.row(&loss, Goal::Failover, EndState::Outage, |testbed| testbed.power_off(&[node]))?;
                run.row(&boot, Goal::Failover, EndState::Healthy, |testbed| testbed.boot(&[node]))
            }),
            Fault::QuorumLoss => self.quorum_loss(),
        }
    }

    /// The node that has this role now.
    fn node(&self, role: Role) -> anyhow::Result<&'static str> {
        let leader = self.testbed.leader();
        let node = match role {
            Role::Leader => SERVERS.iter().copied().find(|&server| server == leader),
            Role::Follower => SERVERS.iter().copied().find(|&server| server != leader),
            Role::Agent => Some(AGENTS[0]),
        };
        let node = node.ok_or_else(|| anyhow!("the leader {leader} is not one of the servers"))?;
        eprintln!("chaos: the {} is {node}", role.name());
        Ok(node)
    }

    /// Calls `rows` with the name of each role, and with its node.
    fn for_each_role(
        &mut self,
        rows: impl Fn(&mut Self, &str, &'static str) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        for role in [Role::Leader, Role::Follower, Role::Agent] {
            let node = self.node(role)?;
            rows(self, role.name(), node)?;
        }
        Ok(())
    }

    fn restart(&mut self, name: &str, restart: fn(&mut Testbed, &str) -> anyhow::Result<()>) -> anyhow::Result<()> {
        self.for_each_role(|run, role, node| {
            run.row(&format!("{name}, {role}"), Goal::NoFailure, EndState::Healthy, |testbed| restart(testbed, node))
        })
    }

    /// The data plane is the same on servers and agents, so one node is enough.
    fn crash(&mut self, process: &str) -> anyhow::Result<()> {
        let node = self.node(Role::Agent)?;
        self.row(&format!("SIGKILL of `{process}`"), Goal::ProcessRestart, EndState::Healthy, |testbed| {
            testbed.crash(node, process);
            Ok(())
        })
    }

    fn partition(&mut self, role: &str, node: &'static str) -> anyhow::Result<()> {
        for (name, partitioned, end) in
            [("Partition", true, EndState::Outage), ("Partition heals", false, EndState::Healthy)]
        {
            self.row(&format!("{name}, {role}"), Goal::Failover, end, |testbed| {
                testbed.set_partitioned(node, partitioned);
                Ok(())
            })?;
        }
        Ok(())
    }

    fn quorum_loss(&mut self) -> anyhow::Result<()> {
        let (lost, goal) = (&SERVERS[..2], Goal::Failover);
        self.row("Quorum loss: power loss, two servers", goal, EndState::Outage, |testbed| testbed.power_off(lost))?;
        for (role, nodes) in [("agent", &AGENTS[..1]), ("last server", &SERVERS[2..])] {
            let (loss, boot) = (format!("No quorum: power loss, {role}"), format!("No quorum: boot, {role}"));
            self.row(&loss, goal, EndState::Outage, |testbed| testbed.power_off(nodes))?;
            self.row(&boot, goal, EndState::Serving(nodes), |testbed| testbed.boot(nodes))?;
        }
        self.row("Quorum returns: boot, two servers", goal, EndState::Healthy, |testbed| testbed.boot(lost))
    }

    /// Injects a fault, waits for `end`, and prints the row. The row is printed even if the cluster does not recover.
    fn row(
        &mut self,
        name: &str,
        goal: Goal,
        end: EndState,
        inject: impl FnOnce(&mut Testbed) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (began, timestamp) = (Instant::now(), jiff::Timestamp::now());
        let result = catch_unwind(AssertUnwindSafe(|| inject(&mut self.testbed).and_then(|()| self.wait_for(end))))
            .unwrap_or_else(|_| Err(anyhow!("the cluster did not recover")));
        let row = Row { name, goal, samples: std::mem::take(&mut *self.testbed.samples()), completed: result.is_ok() };
        println!("{}", row.markdown());
        eprintln!("chaos: began at {timestamp:.3}, took {:.1?}", began.elapsed());
        row.first_errors(began).iter().for_each(|error| eprintln!("chaos:   {error}"));
        if !row.meets_goal() {
            self.missed.push(name.to_owned());
        }
        result.map_err(|error| error.context(name.to_owned()))
    }

    fn wait_for(&self, end: EndState) -> anyhow::Result<()> {
        match end {
            EndState::Outage => {
                let (began, outage) = (Instant::now(), self.outage);
                self.poll(outage + RECOVERY_TIMEOUT, |testbed| {
                    ensure!(began.elapsed() >= outage, "the outage continues");
                    testbed.check_clients(QUIET_PERIOD)
                })
            }
            EndState::Serving(nodes) => self.wait_for_clients(nodes),
            EndState::Healthy => {
                self.testbed.wait_for_control_plane();
                // A stale ARP entry must cause its failures before the check of the addresses removes it.
                self.poll(RECOVERY_TIMEOUT, |testbed| {
                    testbed.check_clients(QUIET_PERIOD).and_then(|()| testbed.check_pool_addresses())
                })?;
                self.wait_for_clients(&nodes().collect::<Vec<_>>())
            }
        }
    }

    /// Waits for a whole quiet period from now on, in which the replicas on `nodes` respond.
    fn wait_for_clients(&self, nodes: &[&str]) -> anyhow::Result<()> {
        thread::sleep(QUIET_PERIOD);
        self.poll(RECOVERY_TIMEOUT, |testbed| {
            testbed.check_clients(QUIET_PERIOD).and_then(|()| testbed.check_replicas(QUIET_PERIOD, nodes))
        })
    }

    fn poll(&self, timeout: Duration, check: impl Fn(&Testbed) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            if self.interrupt.is_finished() {
                return Err(Interrupted.into());
            }
            match check(&self.testbed) {
                Ok(()) => return Ok(()),
                Err(error) if began.elapsed() > timeout => {
                    return Err(error.context(format!("not healthy within {timeout:?}")));
                }
                Err(_) => thread::sleep(POLL_INTERVAL),
            }
        }
    }
}
