//! `cargo xtask chaos --model upgrade`: upgrades and rolls back three servers and two agents under steady requests.
//!
//! Each seed is one rollout, in which one machine is killed or loses power at a random step. The rollout must then
//! succeed, or stop because that machine went back to its old version and succeed when it is repeated. In a last rollout,
//! the server that coordinates it is lost permanently, and the rollout must succeed without a new command.
//!
//! Machines must restart in a safe order. No other machine may exit, and no object may be lost. Only a power loss may
//! restart a pod or fail a request. It removes the machine's containers and state directory, but keeps unflushed file
//! data. The seed does not determine rk's own timing.

mod workload;

use std::fs;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use nix::sys::signal::Signal;
use proof::seeded::Seeded;
use rk_tests::cluster::Machine;
use rk_tests::members::members;
use rk_tests::process::check;
use rk_tests::releases::{Kind, Release, Releases, probe};
use rk_tests::{Cluster, need, until};
use serde_json::Value;

use self::workload::Workload;
use crate::bench::executable;

const MACHINES: [&str; 5] = ["server", "second", "third", "agent-1", "agent-2"];
const TIMEOUT: Duration = Duration::from_secs(600);
/// The assumed duration of a step, until one has been measured.
const FIRST_STEP_TIME: Duration = Duration::from_secs(5);

/// Fields are dropped in order: the clients, the cluster, and then its executables.
struct Testbed {
    workload: Workload,
    cluster: Cluster,
    releases: Releases,
    release: Release,
    /// The machines that have not been lost.
    machines: Vec<&'static str>,
    /// The machine that was hit last. It is started again if it exits, as a service manager would do.
    victim: Option<&'static str>,
    /// The version of the current rollout.
    target: String,
    /// The leader at the last poll, if that is still valid.
    leader: Option<String>,
    /// The machine that may restart, and since when.
    admitted: Option<(&'static str, Instant)>,
    /// How long the last machine took to restart.
    step_time: Duration,
    /// What has happened in the current rollout.
    events: Vec<String>,
}

pub(super) fn run(rk: Option<&Path>, seeds: Range<u64>, out: &Path) -> anyhow::Result<()> {
    ensure!(need::met("chaos", need::CLUSTER), "this machine cannot run chaos");
    rk_tests::set_rk(executable::find(rk)?);
    // The harness panics if a wait times out, and prints the reason.
    let mut testbed = catch_unwind(Testbed::start).map_err(|_| anyhow!("the cluster did not start"))?;
    let result = catch_unwind(AssertUnwindSafe(|| testbed.rollouts(seeds)));
    let Err(error) = result.unwrap_or_else(|_| Err(anyhow!("the rollout did not finish"))) else { return Ok(()) };
    fs::create_dir_all(out).with_context(|| format!("cannot create {}", out.display()))?;
    for name in MACHINES {
        let path = out.join(format!("upgrade-{name}.log"));
        fs::write(&path, machine(&testbed.cluster, name).log())
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Err(error.context(format!("failed after {:?}; the logs are in {}", testbed.events, out.display())))
}

fn is_server(name: &str) -> bool {
    !name.starts_with("agent")
}

fn machine<'a>(cluster: &'a Cluster, name: &str) -> &'a Machine {
    let mut machines = std::iter::once(&cluster.server).chain(&cluster.servers).chain(&cluster.agents);
    machines.find(|machine| machine.name == name).expect("the machine exists")
}

impl Testbed {
    fn start() -> Self {
        let releases = Releases::new();
        let (key, release) = (format!("--release-key={}", releases.key().display()), releases.release(Kind::Good));
        let mut cluster = Cluster::prepare(&[&key]);
        for name in MACHINES {
            let machine = match name {
                "server" => &mut cluster.server,
                _ if is_server(name) => cluster.further_server(name, &[&key]),
                _ => cluster.prepare_agent(name, &[&key]),
            };
            machine.lay_down_busybox();
            machine.start_executable(&releases.install(name));
            cluster.node_ready(name);
        }
        Self {
            workload: Workload::create(&mut cluster),
            cluster,
            releases,
            release,
            machines: MACHINES.to_vec(),
            victim: None,
            target: String::new(),
            leader: None,
            admitted: None,
            step_time: FIRST_STEP_TIME,
            events: Vec::new(),
        }
    }

    fn machine_mut(&mut self, name: &str) -> &mut Machine {
        let Cluster { server, servers, agents, .. } = &mut self.cluster;
        let mut machines = std::iter::once(server).chain(servers).chain(agents);
        machines.find(|machine| machine.name == name).expect("the machine exists")
    }

    /// A server that has not been lost.
    fn server(&self) -> &Machine {
        machine(&self.cluster, self.machines[0])
    }

    fn installed(&self, name: &str) -> String {
        probe(&self.releases.install(name))["version"].as_str().unwrap_or_default().to_owned()
    }

    fn rollouts(&mut self, seeds: Range<u64>) -> anyhow::Result<()> {
        let versions = [self.release.version.clone(), self.installed("server")];
        for (round, seed) in (seeds.start..=seeds.end).enumerate() {
            self.workload.start_clients(&self.cluster);
            (self.target, self.events) = (versions[round % 2].clone(), Vec::new());
            let (began, mut random) = (Instant::now(), Seeded::new(seed));
            let create = ["create", "configmap", &format!("seed-{seed}"), "-n", "kube-public"];
            self.server().kubectl(|kubectl| kubectl.run(&create))?;
            let is_last = seed == seeds.end;
            let name = if is_last { "last rollout".to_owned() } else { format!("seed {seed}") };
            let result = if is_last { self.lose_coordinator(&mut random) } else { self.hit_machine(&mut random) };
            let requests = result.and_then(|()| self.verify(round + 1)).with_context(|| name.clone())?;
            let (seconds, events) = (began.elapsed().as_secs(), self.events.join(", "));
            println!("{name}: to {} in {seconds} s, {requests} requests, none failed: {events}", self.target);
        }
        Ok(())
    }

    /// Checks the result of a rollout, and returns the number of requests during it.
    fn verify(&self, objects: usize) -> anyhow::Result<usize> {
        for name in &self.machines {
            ensure!(self.installed(name) == self.target, "{name} does not have version {}", self.target);
        }
        let list = ["get", "configmaps", "-n", "kube-public"];
        let found = self.server().kubectl(|kubectl| kubectl.until(TIMEOUT, &list, |_| true));
        ensure!(found.matches("seed-").count() == objects, "an object was lost:\n{found}");
        self.workload.verify(machine(&self.cluster, self.machines[0]))
    }

    /// Starts a rollout, and returns its status at a random time of a step. Step 0 is the distribution. Each further
    /// step is the restart of one machine.
    fn run_to_step(&mut self, step: u64, random: &mut Seeded) -> anyhow::Result<Value> {
        self.begin();
        self.wait_for(|status| {
            let is_restarting = status["admitted"][0].is_string();
            step == 0 || is_finished(status) || (is_restarting && status["upgraded"].as_u64() >= Some(step - 1))
        })?;
        let moment = Instant::now() + self.step_time * u32::try_from(random.below(100))? / 100;
        self.wait_for(|_| Instant::now() >= moment)
    }

    fn hit_machine(&mut self, random: &mut Seeded) -> anyhow::Result<()> {
        let step = random.below(MACHINES.len() as u64 + 1);
        let status = self.run_to_step(step, random)?;
        let (any, hits_admitted) = (MACHINES[random.index(MACHINES.len())], random.chance(60));
        let victim = self.admitted.filter(|_| hits_admitted).map_or(any, |(name, _)| name);
        let loses_power = random.chance(50);
        let fault = if loses_power { "POWER LOSS" } else { "KILL" };
        self.events.push(format!("{fault} of {victim} while {}", status["message"]));
        if loses_power {
            self.power_off(victim)?;
            self.cluster.network().reset_host(&machine(&self.cluster, victim).host);
        } else {
            self.machine_mut(victim).stop(Signal::SIGKILL);
        }
        (self.victim, self.leader) = (Some(victim), None);
        self.start_rk(victim);
        let status = self.wait_until_done()?;
        if status["phase"] == "Succeeded" {
            return Ok(());
        }
        let message = status["message"].as_str().unwrap_or_default();
        ensure!(message.contains(&format!("failed on {victim}: it went back")), "{message}");
        ensure!(self.installed(victim) != self.target, "the new version is installed, but: {message}");
        self.events.push(format!("{victim} went back and the rollout stopped; second attempt"));
        self.begin();
        let repeated = self.wait_until_done()?;
        ensure!(repeated["phase"] == "Succeeded", "the second attempt failed: {}", repeated["message"]);
        Ok(())
    }

    /// Powers the coordinator off, and removes it from the cluster as the manual describes.
    fn lose_coordinator(&mut self, random: &mut Seeded) -> anyhow::Result<()> {
        let status = self.run_to_step(1, random)?;
        let snapshot = status["snapshot"].as_str().unwrap_or_default();
        let lost = MACHINES.into_iter().find(|name| snapshot.ends_with(&format!(" on {name}")));
        let lost = lost.with_context(|| format!("no server has taken a snapshot: {status}"))?;
        self.events.push(format!("PERMANENT LOSS of the coordinator {lost} while {}", status["message"]));
        self.power_off(lost)?;
        self.machines.retain(|name| *name != lost);
        (self.victim, self.leader) = (None, None);
        until("the lost server is removed", TIMEOUT, || {
            if members(self.server())?.iter().any(|member| member["name"] == lost) {
                check(&mut self.server().member(&["remove", lost]), None).map_err(|error| format!("{error:#}"))?;
            }
            Ok::<_, String>(())
        });
        self.server()
            .kubectl(|kubectl| kubectl.until(TIMEOUT, &["delete", "node", lost, "--ignore-not-found"], |_| true));
        let status = self.wait_until_done()?;
        ensure!(status["phase"] == "Succeeded", "{}", status["message"]);
        Ok(())
    }

    /// Retries, because the command refuses to start until all servers have caught up.
    fn begin(&self) {
        until("the rollout starts", TIMEOUT, || {
            let mut command = self.server().rk(&["upgrade"]);
            if self.target == self.release.version {
                command.arg("--from").arg(&self.release.directory).env("RK_RELEASE_KEY", self.releases.key());
            } else {
                command.arg("rollback");
            }
            command.args(["--min-ready=2s", "--batch-size=1", "--no-wait"]);
            check(command.env("KUBECONFIG", self.server().kubeconfig()), None).map_err(|error| format!("{error:#}"))
        });
    }

    fn start_rk(&mut self, name: &str) {
        let executable = self.releases.install(name);
        self.machine_mut(name).start_executable(&executable);
    }

    fn power_off(&mut self, name: &str) -> anyhow::Result<()> {
        self.workload.exclude(name)?;
        // The link goes down first, so that no FIN or RST leaves the machine.
        self.cluster.network().set_link(&machine(&self.cluster, name).host, false);
        let machine = self.machine_mut(name);
        machine.stop(Signal::SIGKILL);
        // A trial exits a moment after its watchdog.
        until("rk has exited", TIMEOUT, || check(&mut machine.kill_all(), None));
        fs::remove_dir_all(machine.folder.join("run")).context("cannot remove the state directory")
    }

    /// Waits until the plan has failed, or all machines are upgraded.
    fn wait_until_done(&mut self) -> anyhow::Result<Value> {
        let count = self.machines.len();
        self.wait_for(|status| status["phase"] == "Failed" || (is_finished(status) && status["upgraded"] == count))
    }

    /// Waits until the status of the current plan satisfies `condition`, and returns it.
    fn wait_for(&mut self, condition: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
        until("the rollout advances", TIMEOUT, || match self.poll() {
            Ok(None) => Err("no server has the status of the current plan".to_owned()),
            Ok(Some(status)) if condition(&status) => Ok(Ok(status)),
            Ok(Some(status)) => Err(status.to_string()),
            Err(violation) => Ok(Err(violation)),
        })
    }

    /// Returns the plan's status if a server has it. Fails if a machine has exited or was admitted out of order.
    fn poll(&mut self) -> anyhow::Result<Option<Value>> {
        for name in self.machines.clone() {
            if self.machine_mut(name).process.as_mut().is_some_and(|process| process.ended().is_some()) {
                ensure!(self.victim == Some(name), "{name} has exited");
                self.start_rk(name);
            }
        }
        let earlier_leader = self.leader.take();
        let mut servers = self.machines.iter().filter(|name| is_server(name));
        let Some((status, leader)) = servers.find_map(|name| read_state(machine(&self.cluster, name))) else {
            return Ok(None);
        };
        self.leader = leader;
        ensure!(status["admitted"][1].is_null(), "several machines may restart: {status}");
        let admitted = self.machines.iter().copied().find(|name| status["admitted"][0] == *name);
        if admitted != self.admitted.map(|(name, _)| name) {
            if let Some((_, since)) = std::mem::replace(&mut self.admitted, admitted.map(|name| (name, Instant::now())))
            {
                self.step_time = since.elapsed();
            }
            if let Some(name) = admitted {
                self.check_order(name, earlier_leader.as_deref() == Some(name))?;
            }
        }
        Ok(Some(status))
    }

    /// Checks a new admission against the executables that are installed.
    fn check_order(&mut self, admitted: &str, is_leader: bool) -> anyhow::Result<()> {
        self.events.push(if is_leader { format!("{admitted} (leader)") } else { admitted.to_owned() });
        let is_upgrade = self.target == self.release.version;
        let must_be_earlier = |other: &str| match (is_server(admitted), is_server(other)) {
            (true, true) => is_leader,
            // An agent that was hit may be offline, and then catches up later.
            (true, false) => !is_upgrade && self.victim != Some(other),
            (false, true) => is_upgrade,
            (false, false) => false,
        };
        for &other in self.machines.iter().filter(|&&other| other != admitted && must_be_earlier(other)) {
            ensure!(self.installed(other) == self.target, "{admitted} was admitted before {other}");
        }
        Ok(())
    }
}

/// The status of the current plan and the name of the leader, as one server reports them.
fn read_state(server: &Machine) -> Option<(Value, Option<String>)> {
    let get = |path: &str| {
        let text = server.kubectl(|kubectl| kubectl.run(&["get", "--raw", path, "--request-timeout=5s"]));
        serde_json::from_str::<Value>(&text.ok()?).ok()
    };
    let plan = get("/apis/rk.io/v1/upgradeplans/cluster")?;
    let list = get("/rk/v1/members").unwrap_or_default();
    let leader = list["members"].as_array().into_iter().flatten().find(|member| member["leader"] == true);
    let leader = leader.and_then(|member| member["name"].as_str()).map(str::to_owned);
    (plan["status"]["observedGeneration"] == plan["metadata"]["generation"]).then(|| (plan["status"].clone(), leader))
}

fn is_finished(status: &Value) -> bool {
    status["phase"] == "Succeeded" || status["phase"] == "Failed"
}
