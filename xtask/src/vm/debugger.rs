//! `--debug`: commands on standard input examine and repair the guests after a failed step. They need no terminal.

use std::io;

use anyhow::{Context as _, ensure};

use super::Args;
use super::runner::{Guests, print_indented, title};
use super::scenarios::Plan;

const COMMANDS: &str = "GUEST COMMAND, diagnostics, update, boot GUEST, off GUEST, steps, retry, skip, goto STEP, quit";

/// Returns the index of the step to continue with, or `None` to end the plan.
pub(super) fn pause(guests: &mut Guests, plan: &Plan, args: &Args, failed: usize) -> Option<usize> {
    println!("PAUSED at step {failed}. Commands: {COMMANDS}");

    let lines = io::stdin().lines().map_while(Result::ok);
    for line in lines.take_while(|line| line.trim() != "quit") {
        println!("> {line}");
        match execute(guests, plan, args, failed, line.trim()) {
            Ok(Some(next)) => return Some(next),
            Ok(None) => {}
            Err(error) => print_indented(&format!("{error:#}")),
        }
        println!("PAUSED at step {failed}");
    }
    None
}

/// Returns the index of a step if the command ends the pause.
fn execute(guests: &mut Guests, plan: &Plan, args: &Args, failed: usize, line: &str) -> anyhow::Result<Option<usize>> {
    let role = |name: &str| {
        let mut roles = plan.guests.iter().map(|(role, _)| *role);
        roles.find(|role| role.name() == name).with_context(|| format!("unknown guest or command {name:?}"))
    };

    match line.split_once(' ').unwrap_or((line, "")) {
        ("retry", "") => return Ok(Some(failed)),
        ("skip", "") => return Ok(Some(failed + 1)),
        ("goto", number) => {
            let index = number.parse().context("goto needs a number that `steps` prints")?;
            ensure!(index < plan.steps.len(), "the scenario has no step {index}");
            return Ok(Some(index));
        }
        ("steps", "") => {
            for (index, step) in plan.steps.iter().enumerate() {
                println!("{index:>7} {}", title(plan, step));
            }
        }
        ("diagnostics", "") => guests.print_diagnostics(),
        ("update", "") => guests.update_test_disks(plan, args)?,
        ("boot", name) => guests.guest(role(name)?)?.boot()?,
        ("off", name) => guests.guest(role(name)?)?.switch_off(),
        (name, command) => {
            let quoted = command.replace('\'', r"'\''");
            let output = guests.guest(role(name)?)?.call(&format!("eval '{quoted}'"))?;
            print_indented(&output);
        }
    }
    Ok(None)
}
