//! Plugins: `kubectl foo bar` runs `kubectl-foo-bar` or `kubectl-foo`, where `PATH` has one and no verb is called so.

use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cli::flags::Args;
use crate::cli::verbs;
use crate::error::{Result, told};
use crate::printers::output::say;

const PREFIX: &str = "kubectl-";

fn folders() -> Vec<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default())
        .filter(|folder| !folder.as_os_str().is_empty())
        .collect()
}

fn is_program(file: &Path) -> bool {
    std::fs::metadata(file).is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

/// Where any program is: what has a slash is a path, and `PATH` has the others.
pub(crate) fn program(name: &str) -> Option<PathBuf> {
    let places = if name.contains('/') { vec![PathBuf::new()] } else { folders() };
    places.iter().map(|folder| folder.join(name)).find(|file| is_program(file))
}

/// The plugin that takes the most of the first words, at least so many, and how many it takes.
fn find(args: &[String], least: usize, folders: &[PathBuf]) -> Option<(PathBuf, usize)> {
    let words: Vec<String> =
        args.iter().take_while(|arg| !arg.starts_with('-')).map(|arg| arg.replace('-', "_")).collect();
    let named = |length: usize| {
        // A word may not lead out of the folders.
        let name = Some(format!("{PREFIX}{}", words[..length].join("-"))).filter(|name| !name.contains('/'))?;
        folders.iter().map(|folder| folder.join(&name)).find(|file| is_program(file)).map(|file| (file, length))
    };
    (least..=words.len()).rev().find_map(named)
}

/// Becomes the plugin that a command line names by at least so many words, if there is one.
pub(crate) fn run(args: &[String], least: usize) -> Result<()> {
    let Some((program, taken)) = find(args, least, &folders()) else { return Ok(()) };
    let error = Command::new(&program).args(&args[taken..]).exec();
    Err(told(format!("run the plugin {}: {error}", program.display())))
}

/// Why a plugin is never run, or not by its whole name: one of the same name goes before it, or a verb.
fn doubts(file: &Path, before: &[PathBuf]) -> Vec<String> {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let verb = name.strip_prefix(PREFIX).unwrap_or_default().replace('-', " ").replace('_', "-");
    let is_other = |first: &&PathBuf| {
        // Folders may be links to each other.
        first.file_name() == file.file_name() && std::fs::canonicalize(first).ok() != std::fs::canonicalize(file).ok()
    };
    let mut doubts = Vec::new();
    if let Some(first) = before.iter().find(is_other) {
        let (file, first) = (file.display(), first.display());
        doubts.push(format!("warning: {file} is overshadowed by a similarly named plugin: {first}"));
    }
    if verbs::all().any(|known| known.name == verb) {
        doubts.push(format!("warning: {name} overwrites existing command: \"kubectl {verb}\""));
    }
    doubts
}

/// `plugin list`
pub(crate) fn list(args: &Args) -> Result<()> {
    let names = |folder: &PathBuf| -> Vec<OsString> {
        let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
        let mut names: Vec<_> = entries.map(|entry| entry.file_name()).collect();
        names.retain(|name| name.to_string_lossy().starts_with(PREFIX));
        names.sort();
        names
    };
    let mut found = Vec::new();
    for folder in folders() {
        found.extend(names(&folder).into_iter().map(|name| folder.join(name)).filter(|file| is_program(file)));
    }
    if found.is_empty() {
        return Err(told("unable to find any kubectl plugins in your PATH"));
    }
    say("The following compatible plugins are available:\n")?;
    let mut warnings = 0;
    for (at, file) in found.iter().enumerate() {
        match file.file_name().filter(|_| args.on("name-only")) {
            Some(name) => say(name.to_string_lossy())?,
            None => say(file.display().to_string())?,
        }
        for doubt in doubts(file, &found[..at]) {
            eprintln!("  - {doubt}");
            warnings += 1;
        }
    }
    match warnings {
        0 => Ok(()),
        1 => Err(told("one plugin warning was found")),
        several => Err(told(format!("{several} plugin warnings were found"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plugin_that_takes_the_most_words_is_meant() {
        let folder = tempfile::tempdir().unwrap();
        for (name, mode) in [("kubectl-foo", 0o755), ("kubectl-foo-b_r", 0o755), ("kubectl-text", 0o644)] {
            let file = folder.path().join(name);
            std::fs::write(&file, "").unwrap();
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
        }
        let found = |line: &str| {
            let args: Vec<_> = line.split(' ').map(str::to_owned).collect();
            let (file, taken) = find(&args, 1, &[folder.path().to_owned()])?;
            Some((file.file_name()?.to_string_lossy().into_owned(), taken))
        };
        assert_eq!(found("foo b-r x --y"), Some(("kubectl-foo-b_r".into(), 2)));
        assert_eq!(found("foo x"), Some(("kubectl-foo".into(), 1)));
        assert_eq!(found("foo --help"), Some(("kubectl-foo".into(), 1)));
        assert_eq!(found("text"), None, "it cannot be run");
        assert_eq!(found("x/../kubectl-foo"), None);
        let args = ["foo", "x"].map(str::to_owned);
        assert!(find(&args, 2, &[folder.path().to_owned()]).is_none(), "foo is a verb here");
    }

    #[test]
    fn what_never_runs_is_doubted() {
        let folder = tempfile::tempdir().unwrap();
        let file = |folder_name: &str, name: &str| {
            let file = folder.path().join(folder_name).join(name);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(&file, "").unwrap();
            file
        };
        let (first, second) = (file("a", "kubectl-foo"), file("b", "kubectl-foo"));
        assert!(doubts(&first, &[]).is_empty() && doubts(&first, std::slice::from_ref(&first)).is_empty());
        assert!(doubts(&second, &[first])[0].contains("b/kubectl-foo is overshadowed by a similarly named plugin"));
        let doubts = doubts(&file("a", "kubectl-version"), &[]);
        assert_eq!(doubts, ["warning: kubectl-version overwrites existing command: \"kubectl version\""]);
    }
}
