//! `cargo xtask check-release`: runs the checks that CI does not, and prints the latest result of each with its commit.
//! See docs/internals/release-tests.md.

mod checks;
mod results;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context as _, bail, ensure};

use self::checks::Check;
use self::results::{Outcome, Results};
use crate::cargo;
use crate::dist::Commit;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The checks to run: names that `--report` prints, or groups such as `vm`, `chaos` and `fuzz` [default: all]
    checks: Vec<String>,
    /// Run nothing, and print the table of all checks
    #[arg(long, conflicts_with_all = ["checks", "again", "upgrade_from"])]
    report: bool,
    /// Also run the checks that have already passed on this commit
    #[arg(long)]
    again: bool,
    /// The amd64 executable of the previous release, for the checks `vm-upgrade` and `vm-operations`
    #[arg(long, value_name = "PATH")]
    upgrade_from: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let directory = cargo::target_directory().join("check-release");
    fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    let previous =
        args.upgrade_from.as_deref().map(fs::canonicalize).transpose().context("cannot read --upgrade-from")?;
    let all = checks::all(&directory.join(checks::DIST), previous.as_deref())?;
    let selected = select(&all, &args.checks)?;
    let read_commit = || Ok(Commit::read(cargo::workspace())?.id);
    let commit = read_commit()?;
    let lock = File::create(directory.join("lock"))?;
    ensure!(args.report || lock.try_lock().is_ok(), "another `cargo xtask check-release` is running");
    let mut results = Results::load(&directory)?;
    let mut ended = Ok(());
    if !args.report {
        ensure!(!commit.ends_with("-dirty"), "commit your changes first: each result is recorded for a commit");
        if !directory.join(checks::DIST).exists() {
            // Other checks need its files.
            results.forget(checks::DIST)?;
        }
        if args.again {
            selected.iter().try_for_each(|check| results.forget(&check.name))?;
        }
        ended = run_pending(&selected, &mut results, &directory, &read_commit);
    }
    println!("{}", results.table(&all, &commit));
    ended?;
    let open = selected.iter().filter(|check| !results.has_passed(&check.name, &commit)).count();
    ensure!(
        open == 0,
        "{open} of {} checks have not passed on this commit; see {}",
        selected.len(),
        directory.display()
    );
    Ok(())
}

fn select<'a>(all: &'a [Check], names: &[String]) -> anyhow::Result<Vec<&'a Check>> {
    let is_named = |check: &Check, name: &String| check.name == *name || check.name.split('-').next() == Some(name);
    if let Some(unknown) = names.iter().find(|name| !all.iter().any(|check| is_named(check, name))) {
        bail!("unknown check {unknown}; `cargo xtask check-release --report` lists the checks");
    }
    let is_selected = |check: &Check| names.is_empty() || names.iter().any(|name| is_named(check, name));
    let is_needed = |check: &Check| {
        all.iter().any(|other| is_selected(other) && other.missing.is_none() && other.after == Some(&check.name))
    };
    Ok(all.iter().filter(|check| is_selected(check) || is_needed(check)).collect())
}

/// Runs the checks that have not passed on the current commit. Each result is saved at once.
fn run_pending(
    checks: &[&Check],
    results: &mut Results,
    logs: &Path,
    read_commit: &dyn Fn() -> anyhow::Result<String>,
) -> anyhow::Result<()> {
    let commit = read_commit()?;
    for check in checks {
        if results.is_for_another_input(check) {
            results.forget(&check.name)?;
        }
        if results.has_passed(&check.name, &commit) {
            continue;
        }
        let waits_for = check.after.filter(|other| !results.has_passed(other, &commit));
        if let Some(reason) = check.missing.map(str::to_owned).or(waits_for.map(|other| format!("needs {other}"))) {
            eprintln!("{}: not run, because it {reason}", check.name);
            continue;
        }
        let path = logs.join(format!("{}.log", check.name));
        eprintln!("{}: running, log in {}", check.name, path.display());
        // The check replaces the log and the files of its last run, so an interruption must not leave that result.
        results.forget(&check.name)?;
        let (log, started) = (File::create(&path)?, Instant::now());
        let status = check.command().stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).status();
        let passed = status.with_context(|| format!("cannot start the check {}", check.name))?.success();
        ensure!(read_commit()? == commit, "the checkout changed during the check {}; it has no result", check.name);
        eprintln!("{}: {}", check.name, if passed { "passed" } else { "FAILED" });
        results.record(
            &check.name,
            Outcome {
                commit: commit.clone(),
                passed,
                seconds: started.elapsed().as_secs(),
                input: check.input.clone(),
            },
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A check that appends its name to the file `ran`, and fails while a file with its name exists.
    fn check(directory: &Path, name: &str, after: Option<&'static str>) -> Check {
        let script = r#"cd "$0" && echo "$1" >>ran && [ ! -e "$1" ]"#;
        Check { after, ..Check::new(name, "sh", &["-c", script, &directory.to_string_lossy(), name]) }
    }

    /// Returns the names of the checks that ran.
    fn run_on(directory: &Path, all: &[Check], commit: &dyn Fn() -> anyhow::Result<String>) -> (Vec<String>, bool) {
        fs::write(directory.join("ran"), "").unwrap();
        let mut results = Results::load(directory).unwrap();
        let ended = run_pending(&select(all, &[]).unwrap(), &mut results, directory, commit);
        (fs::read_to_string(directory.join("ran")).unwrap().lines().map(str::to_owned).collect(), ended.is_ok())
    }

    #[test]
    fn continues_with_the_checks_that_have_not_passed_on_the_commit() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let gpu = Check { missing: Some("needs a GPU"), ..check(path, "gpu", None) };
        let all = [check(path, "dist", None), check(path, "vm-a", Some("dist")), check(path, "fuzz-a", None), gpu];
        let ran = |commit: &str| run_on(path, &all, &|| Ok(commit.to_owned())).0;
        fs::write(path.join("dist"), "").unwrap();
        assert_eq!(ran("1111"), ["dist", "fuzz-a"]);
        fs::remove_file(path.join("dist")).unwrap();
        assert_eq!(ran("1111"), ["dist", "vm-a"]);
        assert_eq!(ran("1111"), [""; 0]);
        fs::write(path.join("dist"), "").unwrap();
        assert_eq!(ran("2222"), ["dist", "fuzz-a"]);

        let table = Results::load(path).unwrap().table(&all, "2222");
        let rows: Vec<Vec<_>> = table
            .lines()
            .skip(1)
            .map(|row| row.split("  ").filter(|cell| !cell.is_empty()))
            .map(|cells| cells.map(str::trim).take(3).collect())
            .collect();
        assert_eq!(
            rows[..3],
            [["dist", "FAILED", "2222"], ["vm-a", "passed", "1111 (other)"], ["fuzz-a", "passed", "2222"]]
        );
        assert_eq!(rows[3], ["gpu", "not run: needs a GPU"]);
    }

    #[test]
    fn a_check_has_no_result_if_the_checkout_changes_meanwhile() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let all = [check(path, "one", None), check(path, "two", None)];
        let commit =
            || Ok(if fs::read_to_string(path.join("ran"))?.contains("two") { "2222" } else { "1111" }.to_owned());
        assert_eq!(run_on(path, &all, &commit), (vec!["one".to_owned(), "two".to_owned()], false));
        assert_eq!(run_on(path, &all, &|| Ok("1111".to_owned())), (vec!["two".to_owned()], true));
    }

    #[test]
    fn a_check_runs_again_for_another_input() {
        let directory = tempfile::tempdir().unwrap();
        let runs = |input: &str| {
            let all = [Check { input: Some(input.to_owned()), ..check(directory.path(), "upgrade", None) }];
            run_on(directory.path(), &all, &|| Ok("1111".to_owned())).0.len()
        };
        assert_eq!(["a", "a", "b"].map(runs), [1, 0, 1]);
    }

    #[test]
    fn selects_groups_with_the_checks_that_they_need() {
        let all = checks::all(Path::new("dist"), None).unwrap();
        let names = |name: &str| {
            select(&all, &[name.to_owned()])
                .map(|checks| checks.iter().map(|check| check.name.clone()).collect::<Vec<_>>())
        };
        assert_eq!(names("vm-arm64").unwrap(), ["dist", "vm-arm64"]);
        assert_eq!(names("vm-upgrade").unwrap(), ["vm-upgrade"], "it cannot run, so it needs nothing");
        assert!(names("fuzz").unwrap().contains(&"fuzz-sqlite".to_owned()));
        assert!(names("vm-arm").is_err());
    }
}
