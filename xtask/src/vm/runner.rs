//! Runs the steps of a plan on new guests.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::process::Command;
use std::time::Instant;

use anyhow::Context as _;
use tempfile::TempDir;

use super::guest::Guest;
use super::qemu::{Machine, Role};
use super::report::{Outcome, Report};
use super::root_image::RootImage;
use super::scenarios::{Action, Plan, Step};
use super::switch::Switch;
use super::{Args, debugger, faults, host, test_disk};

const DATA_DISK_BYTES: u64 = 1 << 30;

/// Reports every step. After a required step has failed, the remaining steps are skipped.
pub(super) fn run(plan: &Plan, args: &Args, report: &mut Report) {
    let started = Instant::now();
    let prepared = Guests::prepare(plan, args);
    record(report, plan, "prepare the disks", started, &prepared);

    let next = prepared.map_or(0, |mut guests| run_steps(&mut guests, plan, args, report));
    for step in &plan.steps[next..] {
        report.add(&plan.name, &title(plan, step), Outcome::Skipped);
    }
}

/// Returns the index of the first step that was not reached.
fn run_steps(guests: &mut Guests, plan: &Plan, args: &Args, report: &mut Report) -> usize {
    let mut next = 0;
    while let Some(step) = plan.steps.get(next) {
        let index = next;
        next += 1;
        if matches!(step.action, Action::Skip) {
            report.add(&plan.name, step.name, Outcome::Skipped);
            continue;
        }

        let started = Instant::now();
        let result = guests.perform(step);
        record(report, plan, &title(plan, step), started, &result);
        if result.is_ok() {
            continue;
        }

        if args.debug {
            let Some(chosen) = debugger::pause(guests, plan, args, index) else { break };
            next = chosen;
        } else {
            guests.print_diagnostics();
            if step.is_required {
                break;
            }
        }
    }
    next
}

pub(super) fn title(plan: &Plan, step: &Step) -> String {
    if plan.guests.len() == 1 || matches!(step.action, Action::Inject(_) | Action::Skip) {
        return step.name.to_owned();
    }
    format!("{} ({})", step.name, step.role.name())
}

fn record<T>(report: &mut Report, plan: &Plan, step: &str, started: Instant, result: &anyhow::Result<T>) {
    match result {
        Ok(_) => report.add(&plan.name, step, Outcome::Passed(started.elapsed())),
        Err(error) => {
            report.add(&plan.name, step, Outcome::Failed(started.elapsed()));
            print_indented(&format!("{error:#}"));
        }
    }
}

pub(super) fn print_indented(text: &str) {
    text.lines().for_each(|line| println!("    {line}"));
}

pub(super) struct Guests {
    by_role: BTreeMap<Role, Guest>,
    pub(super) switch: Switch,
    /// Declared last, so that the guests stop before their files are deleted.
    _directories: [TempDir; 2],
}

impl Guests {
    fn prepare(plan: &Plan, args: &Args) -> anyhow::Result<Self> {
        // The disks are too large for a /tmp that is in memory.
        let disks = tempfile::tempdir_in(host::cache_directory()?)?;
        let sockets = tempfile::tempdir()?;
        let (mut by_role, mut ports) = (BTreeMap::new(), Vec::new());
        for &(role, arch) in &plan.guests {
            let image = RootImage::get(arch, &plan.profile)?;
            let machine = Machine {
                arch,
                role,
                profile: plan.profile,
                accelerator: args.accel,
                kernel: image.kernel(),
                initramfs: image.initramfs(),
                data_disks: plan.scenario.data_disks(),
                flushes_host_disk: !plan.scenario.is_short(),
                disks: disks.path().to_owned(),
                sockets: sockets.path().to_owned(),
            };
            host::run(Command::new("cp").arg("--reflink=auto").arg(image.disk()).arg(machine.root_disk()))?;
            test_disk::write(plan, arch, args, &machine.test_disk())?;
            for index in 0..machine.data_disks.len() {
                File::create(machine.data_disk(index))?.set_len(DATA_DISK_BYTES)?;
            }
            ports.push((role, machine.network_socket()));
            by_role.insert(role, Guest::new(machine, plan.scenario.wait()));
        }
        Ok(Self { by_role, switch: Switch::start(sockets.path(), ports)?, _directories: [disks, sockets] })
    }

    /// Gives the guests the current scripts and release files.
    pub(super) fn update_test_disks(&mut self, plan: &Plan, args: &Args) -> anyhow::Result<()> {
        for guest in self.by_role.values_mut() {
            // The old file is still mounted, so it must not be overwritten.
            let disk = guest.machine.test_disk();
            let new = disk.with_extension("new");
            test_disk::write(plan, guest.machine.arch, args, &new)?;
            fs::rename(new, disk)?;

            guest.reload_test_disk()?;
        }
        Ok(())
    }

    pub(super) fn print_diagnostics(&mut self) {
        self.by_role.values_mut().for_each(|guest| print_indented(&guest.diagnostics()));
    }

    /// Returns the output of the function.
    pub(super) fn call(&mut self, role: Role, function: &str) -> anyhow::Result<String> {
        let output = self.guest(role)?.call(function).with_context(|| format!("{function} on {}", role.name()))?;
        Ok(output.trim().to_owned())
    }

    pub(super) fn guest(&mut self, role: Role) -> anyhow::Result<&mut Guest> {
        self.by_role.get_mut(&role).with_context(|| format!("the plan has no {}", role.name()))
    }

    fn perform(&mut self, step: &Step) -> anyhow::Result<()> {
        let guest = self.guest(step.role)?;
        match step.action {
            Action::Boot => guest.boot().and_then(|()| guest.call("check_system").map(drop)),
            Action::SwitchOn => guest.boot(),
            Action::ShutDown(shutdown) => guest.shut_down(shutdown),
            Action::Skip => Ok(()),
            Action::Reboot => guest.reboot(),
            Action::CutPowerAfter(function) => guest.call(function).and_then(|_| {
                guest.switch_off();
                guest.boot()
            }),
            Action::Measure(function) => guest.call(function).map(|output| print_indented(&output)),
            Action::Inject(fault) => faults::inject(self, fault).map(|times| print_indented(&times)),
            Action::SwitchOff => {
                guest.switch_off();
                Ok(())
            }
            Action::CompareReplicas(other) => faults::compare_replicas(self, [step.role, other]),
            Action::Call(function) => guest.call(function).map(drop),
            Action::CallWithToken(function, role) => {
                let token = self.call(Role::Server, &format!("print_token {role}"))?;
                self.guest(step.role)?.call(&format!("{function} '{token}'")).map(drop)
            }
        }
    }
}
