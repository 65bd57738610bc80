//! Plugins: unless `foo` is a built-in command, `kubectl foo bar` runs `kubectl-foo-bar` or `kubectl-foo` from `PATH`.

use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cli::flags::Args;
use crate::cli::verbs;
use crate::error::{Result, local_error};
use crate::printers::output::print_line;

const PREFIX: &str = "kubectl-";

fn path_dirs() -> Vec<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default())
        .filter(|dir| !dir.as_os_str().is_empty())
        .collect()
}

fn is_program(file: &Path) -> bool {
    std::fs::metadata(file).is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

/// Finds an executable. A name with a slash is a path, and other names are looked up in `PATH`.
pub(crate) fn program(name: &str) -> Option<PathBuf> {
    let places = if name.contains('/') { vec![PathBuf::new()] } else { path_dirs() };
    places.iter().map(|dir| dir.join(name)).find(|file| is_program(file))
}

/// Finds the plugin that matches the most leading arguments, and at least `least`. Also returns how many it matches.
fn find(args: &[String], least: usize, dirs: &[PathBuf]) -> Option<(PathBuf, usize)> {
    let words: Vec<String> =
        args.iter().take_while(|arg| !arg.starts_with('-')).map(|arg| arg.replace('-', "_")).collect();
    let named = |length: usize| {
        // An argument must not escape the `PATH` directories.
        let name = Some(format!("{PREFIX}{}", words[..length].join("-"))).filter(|name| !name.contains('/'))?;
        dirs.iter().map(|dir| dir.join(&name)).find(|file| is_program(file)).map(|file| (file, length))
    };
    (least..=words.len()).rev().find_map(named)
}

/// Replaces this process with the plugin that matches at least `least` arguments, if there is one.
pub(crate) fn run(args: &[String], least: usize) -> Result<()> {
    let Some((program, taken)) = find(args, least, &path_dirs()) else { return Ok(()) };
    let error = Command::new(&program).args(&args[taken..]).exec();
    Err(local_error(format!("cannot run plugin {}: {error}", program.display())))
}

/// Warnings for a plugin that is shadowed by an earlier plugin or by a built-in command.
fn plugin_warnings(file: &Path, before: &[PathBuf]) -> Vec<String> {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let verb = name.strip_prefix(PREFIX).unwrap_or_default().replace('-', " ").replace('_', "-");
    let is_other = |first: &&PathBuf| {
        // Directories may be symlinks to each other.
        first.file_name() == file.file_name() && std::fs::canonicalize(first).ok() != std::fs::canonicalize(file).ok()
    };
    let mut warnings = Vec::new();
    if let Some(first) = before.iter().find(is_other) {
        let (file, first) = (file.display(), first.display());
        warnings.push(format!("warning: {file} is overshadowed by a similarly named plugin: {first}"));
    }
    if verbs::all().any(|known| known.name == verb) {
        warnings.push(format!("warning: {name} overwrites existing command: \"kubectl {verb}\""));
    }
    warnings
}

/// `plugin list`
pub(crate) fn list(args: &Args) -> Result<()> {
    let names = |dir: &PathBuf| -> Vec<OsString> {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        let mut names: Vec<_> = entries.map(|entry| entry.file_name()).collect();
        names.retain(|name| name.to_string_lossy().starts_with(PREFIX));
        names.sort();
        names
    };
    let mut found = Vec::new();
    for dir in path_dirs() {
        found.extend(names(&dir).into_iter().map(|name| dir.join(name)).filter(|file| is_program(file)));
    }
    if found.is_empty() {
        return Err(local_error("unable to find any kubectl plugins in your PATH"));
    }
    print_line("The following compatible plugins are available:\n")?;
    let mut warnings = 0;
    for (at, file) in found.iter().enumerate() {
        match file.file_name().filter(|_| args.on("name-only")) {
            Some(name) => print_line(name.to_string_lossy())?,
            None => print_line(file.display().to_string())?,
        }
        for warning in plugin_warnings(file, &found[..at]) {
            eprintln!("  - {warning}");
            warnings += 1;
        }
    }
    match warnings {
        0 => Ok(()),
        1 => Err(local_error("one plugin warning was found")),
        several => Err(local_error(format!("{several} plugin warnings were found"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_matching_plugin_wins() {
        let dir = tempfile::tempdir().unwrap();
        for (name, mode) in [("kubectl-foo", 0o755), ("kubectl-foo-b_r", 0o755), ("kubectl-text", 0o644)] {
            let file = dir.path().join(name);
            std::fs::write(&file, "").unwrap();
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
        }
        let found = |line: &str| {
            let args: Vec<_> = line.split(' ').map(str::to_owned).collect();
            let (file, taken) = find(&args, 1, &[dir.path().to_owned()])?;
            Some((file.file_name()?.to_string_lossy().into_owned(), taken))
        };
        assert_eq!(found("foo b-r x --y"), Some(("kubectl-foo-b_r".into(), 2)));
        assert_eq!(found("foo x"), Some(("kubectl-foo".into(), 1)));
        assert_eq!(found("foo --help"), Some(("kubectl-foo".into(), 1)));
        assert_eq!(found("text"), None, "it cannot be run");
        assert_eq!(found("x/../kubectl-foo"), None);
        let args = ["foo", "x"].map(str::to_owned);
        assert!(find(&args, 2, &[dir.path().to_owned()]).is_none(), "foo is a verb here");
    }

    #[test]
    fn warns_about_shadowed_plugins() {
        let dir = tempfile::tempdir().unwrap();
        let file = |folder_name: &str, name: &str| {
            let file = dir.path().join(folder_name).join(name);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(&file, "").unwrap();
            file
        };
        let (first, second) = (file("a", "kubectl-foo"), file("b", "kubectl-foo"));
        assert!(
            plugin_warnings(&first, &[]).is_empty() && plugin_warnings(&first, std::slice::from_ref(&first)).is_empty()
        );
        assert!(
            plugin_warnings(&second, &[first])[0].contains("b/kubectl-foo is overshadowed by a similarly named plugin")
        );
        let warnings = plugin_warnings(&file("a", "kubectl-version"), &[]);
        assert_eq!(warnings, ["warning: kubectl-version overwrites existing command: \"kubectl version\""]);
    }
}
