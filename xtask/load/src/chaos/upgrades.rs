//! `cargo xtask chaos --model upgrade`: upgrades and rolls back three servers and an agent. Each seed is one rollout, in
//! which one machine is killed or loses power at a random step.
//!
//! The rollout must then succeed, or stop because that machine went back to its old version and succeed when it is
//! repeated. No other machine may exit, and no object may be lost. A power loss removes the machine's containers and
//! state directory, but keeps unflushed file data. The seed does not determine rk's own timing.

use std::fs;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use nix::sys::signal::Signal;
use proof::seeded::Seeded;
use rk_tests::cluster::Machine;
use rk_tests::process::check;
use rk_tests::releases::{Kind, Release, Releases, probe};
use rk_tests::{Cluster, need, until};
use serde_json::Value;

use crate::bench::executable;

const MACHINES: [&str; 4] = ["server", "second", "third", "edge"];
const TIMEOUT: Duration = Duration::from_secs(600);
/// The largest delay between the chosen step and the fault, in milliseconds.
const MAX_DELAY: u64 = 5000;

/// The cluster is dropped before its executables.
struct Testbed {
    cluster: Cluster,
    releases: Releases,
    release: Release,
    /// The machine that was hit last. It is started again if it exits, as a service manager would do.
    victim: Option<&'static str>,
}

pub(super) fn run(rk: Option<&Path>, seeds: Range<u64>) -> anyhow::Result<()> {
    ensure!(need::met("chaos", need::CLUSTER), "this machine cannot run chaos");
    rk_tests::set_rk(executable::find(rk)?);
    // The harness panics if a wait times out. It then prints the reason and the end of each log.
    catch_unwind(AssertUnwindSafe(|| rollouts(seeds))).unwrap_or_else(|_| Err(anyhow!("the rollout did not finish")))
}

fn rollouts(seeds: Range<u64>) -> anyhow::Result<()> {
    let mut testbed = Testbed::start();
    let versions = [testbed.release.version.clone(), testbed.installed("server")];
    for (round, seed) in seeds.enumerate() {
        let version = &versions[round % 2];
        let created = ["create", "configmap", &format!("seed-{seed}"), "-n", "kube-public"];
        testbed.cluster.kubectl(|kubectl| kubectl.run(&created))?;
        let summary = testbed.rollout(version, &mut Seeded::new(seed)).with_context(|| format!("seed {seed}"))?;
        for name in MACHINES {
            ensure!(testbed.installed(name) == *version, "seed {seed}: {name} does not have version {version}");
        }
        let objects = testbed.cluster.kubectl(|kubectl| kubectl.run(&["get", "configmaps", "-n", "kube-public"]))?;
        ensure!(objects.matches("seed-").count() == round + 1, "seed {seed}: an object was lost:\n{objects}");
        println!("seed {seed}: to {version}, {summary}");
    }
    Ok(())
}

impl Testbed {
    fn start() -> Self {
        let releases = Releases::new();
        let (key, release) = (format!("--release-key={}", releases.key().display()), releases.release(Kind::Good));
        let mut testbed = Self { cluster: Cluster::prepare(&[&key]), releases, release, victim: None };
        for name in MACHINES {
            let machine = match name {
                "server" => &mut testbed.cluster.server,
                "edge" => testbed.cluster.prepare_agent(name, &[&key]),
                _ => testbed.cluster.further_server(name, &[&key]),
            };
            machine.start_executable(&testbed.releases.install(name));
            testbed.cluster.node_ready(name);
        }
        testbed
    }

    fn machine(&mut self, name: &str) -> &mut Machine {
        if name == "edge" { &mut self.cluster.agents[0] } else { self.cluster.named(name) }
    }

    fn installed(&self, name: &str) -> String {
        probe(&self.releases.install(name))["version"].as_str().unwrap_or_default().to_owned()
    }

    /// Returns what happened.
    fn rollout(&mut self, version: &str, random: &mut Seeded) -> anyhow::Result<String> {
        self.begin(version);
        // Step 0 is the distribution. Each further step is the restart of one machine.
        let step = random.below(5);
        let status = self.wait_for(|status| {
            let is_restarting = status["admitted"][0].is_string();
            step == 0 || is_finished(status) || (is_restarting && status["upgraded"].as_u64() >= Some(step - 1))
        });
        std::thread::park_timeout(Duration::from_millis(random.below(MAX_DELAY)));
        let admitted = MACHINES.into_iter().find(|name| status["admitted"][0] == *name);
        let any = MACHINES[random.index(MACHINES.len())];
        let (victim, loses_power) = (admitted.filter(|_| random.chance(60)).unwrap_or(any), random.chance(50));
        self.hit(victim, loses_power)?;
        let fault =
            format!("{} of {victim} while {}", if loses_power { "power loss" } else { "kill" }, status["message"]);
        let status = self.wait_for(is_done);
        if status["phase"] == "Succeeded" {
            return Ok(format!("{fault}: continued"));
        }
        let message = status["message"].as_str().unwrap_or_default();
        ensure!(message.contains(&format!("failed on {victim}: it went back")), "{fault}: {message}");
        ensure!(self.installed(victim) != version, "{fault}: the new version is installed, but: {message}");
        self.begin(version);
        let repeated = self.wait_for(is_done);
        ensure!(repeated["phase"] == "Succeeded", "{fault}: the second attempt failed: {}", repeated["message"]);
        Ok(format!("{fault}: went back, and succeeded when repeated"))
    }

    /// Retries, because the command refuses to start until all servers have caught up.
    fn begin(&self, version: &str) {
        until("the rollout starts", TIMEOUT, || {
            let mut command = self.cluster.server.rk(&["upgrade"]);
            if version == self.release.version {
                command.arg("--from").arg(&self.release.directory).env("RK_RELEASE_KEY", self.releases.key());
            } else {
                command.arg("rollback");
            }
            command.args(["--min-ready=2s", "--no-wait"]).env("KUBECONFIG", self.cluster.server.kubeconfig());
            check(&mut command, None).map_err(|error| format!("{error:#}"))
        });
    }

    fn hit(&mut self, name: &'static str, loses_power: bool) -> anyhow::Result<()> {
        let (host, executable) = (self.machine(name).host.clone(), self.releases.install(name));
        if loses_power {
            // The link goes down first, so that no FIN or RST leaves the machine.
            self.cluster.network().set_link(&host, false);
        }
        let machine = self.machine(name);
        machine.stop(Signal::SIGKILL);
        if loses_power {
            // A trial exits a moment after its watchdog.
            until("rk has exited", TIMEOUT, || check(&mut machine.kill_all(), None));
            fs::remove_dir_all(machine.folder.join("run")).context("remove the state directory")?;
            self.cluster.network().reset_host(&host);
        }
        self.machine(name).start_executable(&executable);
        self.victim = Some(name);
        Ok(())
    }

    /// Waits until the status of the current plan satisfies `condition`, and returns it.
    fn wait_for(&mut self, condition: impl Fn(&Value) -> bool) -> Value {
        until("the rollout advances", TIMEOUT, || {
            for name in MACHINES {
                if self.machine(name).process.as_mut().is_some_and(|process| process.ended().is_some()) {
                    assert_eq!(self.victim, Some(name), "{name} has exited");
                    let executable = self.releases.install(name);
                    self.machine(name).start_executable(&executable);
                }
            }
            let get = ["get", "--raw", "/apis/rk.io/v1/upgradeplans/cluster", "--request-timeout=5s"];
            let plan: Value = serde_json::from_str(&self.cluster.kubectl(|kubectl| kubectl.run(&get))?)?;
            let status = &plan["status"];
            ensure!(status["observedGeneration"] == plan["metadata"]["generation"] && condition(status), "{status}");
            anyhow::Ok(status.clone())
        })
    }
}

fn is_finished(status: &Value) -> bool {
    status["phase"] == "Succeeded" || status["phase"] == "Failed"
}

/// Whether the plan has failed, or all machines are upgraded.
fn is_done(status: &Value) -> bool {
    status["phase"] == "Failed" || (status["phase"] == "Succeeded" && status["upgraded"] == MACHINES.len())
}
