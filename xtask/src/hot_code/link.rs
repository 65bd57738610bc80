//! `cargo xtask link`, which rustc runs as the linker of a release. It links once to find the symbols of the listed
//! functions, and again with a linker script that puts them first.

use std::collections::HashSet;
use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, ensure};

use super::{Functions, Groups, function_id, parse_list, read_list, rust_functions, short_hash};

/// The result of the first link, which has symbols and is not ordered.
pub(super) const UNSTRIPPED: &str = "rk-unstripped";
const LINKER_SCRIPT: &str = "hot-code.ld";
/// The percentage of the listed functions that the executable has. rustc hides the linker's output.
const COVERAGE: &str = "hot-code-coverage";
const MINIMUM_COVERAGE: usize = 90;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The directory for intermediate files
    directory: PathBuf,
    /// The C compiler that links
    compiler: OsString,
    /// The C compiler's arguments
    #[arg(last = true)]
    arguments: Vec<OsString>,
}

/// Writes the program that rustc runs. Its name depends on the list and on this code, so that cargo links again after a
/// change.
pub(crate) fn write_wrapper(directory: &Path, compiler: &str) -> anyhow::Result<PathBuf> {
    let list = read_list()?;
    parse_list(&list)?;

    let quote = |path: &Path| format!("'{}'", path.display().to_string().replace('\'', r"'\''"));
    let xtask = quote(&env::current_exe()?);
    let script = format!("#!/bin/sh\nexec {xtask} link {} {compiler} -- \"$@\"\n", quote(directory));

    let inputs = [&list, include_str!("link.rs"), include_str!("../hot_code.rs")].concat();
    // rustc concludes from the end of the name that the program takes GCC's arguments.
    let wrapper = directory.join(format!("hot-code-{:08x}-gcc", short_hash(&inputs)));
    fs::create_dir_all(directory)?;
    fs::write(&wrapper, script).with_context(|| format!("cannot write {}", wrapper.display()))?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;

    Ok(wrapper)
}

/// Prints how well the list matched in the last link. PGO inlines many of the listed functions.
pub(crate) fn report_coverage(directory: &Path, uses_pgo: bool) -> anyhow::Result<()> {
    let percent: usize = fs::read_to_string(directory.join(COVERAGE)).context("the linker left no report")?.parse()?;
    eprintln!("ordered {percent}% of the functions in xtask/hot-code/functions.txt");
    if percent < MINIMUM_COVERAGE && !uses_pgo {
        eprintln!("warning: more of rk's code will be resident; update that list with `cargo xtask record-hot-code`");
    }

    Ok(())
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    link_in_order(args, &parse_list(&read_list()?)?)
}

fn link_in_order(args: &Args, groups: &Groups) -> anyhow::Result<()> {
    let unstripped = args.directory.join(UNSTRIPPED);
    let arguments = args.arguments.iter().filter(|argument| *argument != "-Wl,--strip-all");
    link(Command::new(&args.compiler).args(arguments).arg("-o").arg(&unstripped))?;

    let bytes = fs::read(&unstripped)?;
    let functions = rust_functions(&object::File::parse(&*bytes)?);
    ensure!(!functions.is_empty(), "{} has no symbols", unstripped.display());

    let (symbols, found) = listed_symbols(&functions, groups);
    fs::write(args.directory.join(COVERAGE), (100 * found / groups.len().max(1)).to_string())?;

    let script = args.directory.join(LINKER_SCRIPT);
    fs::write(&script, linker_script(&symbols))?;
    link(Command::new(&args.compiler).args(&args.arguments).arg("-T").arg(script))
}

/// GNU ld comes with the C compiler of every architecture.
fn link(command: &mut Command) -> anyhow::Result<()> {
    let status = command.arg("-fuse-ld=bfd").status().context("cannot run the C compiler")?;
    ensure!(status.success(), "the linker failed: {status}");

    Ok(())
}

/// Returns the symbols by group and then by address, and the number of the list's IDs that were found.
fn listed_symbols<'file>(functions: &Functions<'file>, groups: &Groups) -> (Vec<&'file str>, usize) {
    let mut found = HashSet::new();
    let mut listed = Vec::new();
    for symbols in functions.values() {
        let ids: Vec<_> =
            symbols.iter().map(|symbol| function_id(symbol)).filter(|id| groups.contains_key(id)).collect();
        if let Some(group) = ids.iter().map(|id| groups[id]).min() {
            // The section can have the name of any of the symbols.
            listed.extend(symbols.iter().map(|symbol| (group, *symbol)));
        }
        found.extend(ids);
    }

    listed.sort_by_key(|(group, _)| *group);
    (listed.into_iter().map(|(_, symbol)| symbol).collect(), found.len())
}

fn linker_script(symbols: &[&str]) -> String {
    let rules = symbols.iter().map(|symbol| format!("*(\".text.{symbol}\") *(\".text.unlikely.{symbol}\")\n"));

    // With PGO, the compiler marks the hottest functions itself.
    format!("SECTIONS {{ .text.hot : {{\n*(.text.hot.*)\n{}}} }} INSERT BEFORE .text;\n", rules.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_listed_functions_come_first_and_the_program_still_runs() {
        let directory = tempfile::tempdir().unwrap();
        let source = directory.path().join("main.c");
        let output = directory.path().join("main");
        let program = "int _RNvC2rk6unused() { return 1; }
            int _RNvC2rk7startup() { return 2; }
            int _RNvC2rk4idle() { return 4; }
            int main() { return _RNvC2rk7startup() + _RNvC2rk4idle(); }";
        fs::write(&source, program).unwrap();

        let arguments = vec!["-ffunction-sections".into(), source.into(), "-o".into(), output.clone().into()];
        let args = Args { directory: directory.path().to_owned(), compiler: "cc".into(), arguments };
        let groups = ["rk::idle", "rk::removed", "rk::startup"].map(short_hash).into_iter().zip(0..).collect();
        link_in_order(&args, &groups).unwrap();

        let bytes = fs::read(&output).unwrap();
        let order: Vec<_> = rust_functions(&object::File::parse(&*bytes).unwrap()).into_values().flatten().collect();
        assert_eq!(order, ["_RNvC2rk4idle", "_RNvC2rk7startup", "_RNvC2rk6unused"]);
        assert_eq!(fs::read_to_string(directory.path().join(COVERAGE)).unwrap(), "66");
        assert_eq!(Command::new(output).status().unwrap().code(), Some(6));
    }
}
