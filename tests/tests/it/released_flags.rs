//! Fails when a command, flag or variable of a released version is no longer there. `released/flags.txt` has one line
//! for each command of `rk` and `rk kubectl`, taken from its `--help`, and one for the variables of `install.sh`. To
//! record a release, run this test with `RECORD_RELEASE` set at the release's commit.

use rk_tests::process::check;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

/// Commands, each with its flags, variables and the aliases of its subcommands.
type Interface = BTreeMap<String, BTreeSet<String>>;

fn help(words: &[&str]) -> String {
    check(Command::new(rk_tests::rk()).args(words).arg("--help"), None).expect("print the help")
}

/// The comma-separated values after each `label` in a text, as in `[aliases: ls, rm]` and `[env: RK_URL=]`.
fn bracketed<'a>(text: &'a str, label: &'a str) -> impl Iterator<Item = &'a str> {
    let lists = text.split(label).skip(1).filter_map(|rest| rest.split([']', '=']).next());
    lists.flat_map(|list| list.split(", "))
}

/// The flags, variables and aliases that a help text defines. Flags that its descriptions only mention do not count.
fn defined_names(help: &str) -> BTreeSet<String> {
    let definitions = help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --"));
    let flags = definitions.flat_map(|line| line.split_whitespace().take_while(|word| word.starts_with('-')).take(2));
    let flags = flags.filter_map(|flag| flag.split([',', '[', '=', '.']).next());
    let others = ["[env: ", "[aliases: ", "[alias: "].into_iter().flat_map(|label| bracketed(help, label));
    flags.chain(others).map(str::to_owned).collect()
}

/// The first column of the indented lines at the start of `text`.
fn listed_commands(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().take_while(|line| line.starts_with("  "));
    lines.filter_map(|line| line[2..].split("  ").next()).filter(|name| !name.is_empty() && *name != "help")
}

fn add_command(words: &[&str], interface: &mut Interface) {
    let text = help(words);
    interface.insert([&["rk"], words].concat().join(" "), defined_names(&text));

    let lists: Vec<&str> = match words {
        // `rk --help` has a heading for each group of commands, and one for the options.
        [] => text.split(":\n").skip(1).filter(|list| !list.starts_with("  -")).collect(),
        ["kubectl"] => text.split("\n\n").skip(1).take(1).collect(),
        _ => text.split("\nCommands:\n").skip(1).take(1).collect(),
    };
    for name in lists.into_iter().flat_map(listed_commands) {
        add_command(&words.iter().copied().chain(name.split(' ')).collect::<Vec<_>>(), interface);
    }
}

fn current_interface(repository: &Path) -> Interface {
    let mut interface = Interface::new();
    add_command(&[], &mut interface);
    let installer = fs::read_to_string(repository.join("install.sh")).expect("read the installer");
    let expansions = installer.split("${").filter_map(|rest| rest.split([':', '}']).next());
    let variables = expansions.filter(|name| name.starts_with("INSTALL_RK_") || name.starts_with("RK_"));
    interface.insert("install.sh".to_owned(), variables.map(str::to_owned).collect());
    interface
}

#[test]
fn released_commands_flags_and_variables_still_exist() {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let file = repository.join("tests/tests/it/released/flags.txt");
    let current = current_interface(&repository);
    let mut text = fs::read_to_string(&file).expect("read the released flags");
    if std::env::var_os("RECORD_RELEASE").is_some() {
        let line = |(command, names): (&String, &BTreeSet<String>)| {
            names.iter().fold(format!("{command}:"), |line, name| line + " " + name) + "\n"
        };
        let recorded: String = current.iter().map(line).collect();
        fs::write(&file, &recorded).expect("record the released flags");
        // The previous record is still checked below, so that recording cannot hide a removal.
        text += &recorded;
    }
    assert!(text.lines().count() > 100, "the list of released commands is incomplete");
    let mut missing = Vec::new();
    for (command, names) in text.lines().filter_map(|line| line.split_once(':')) {
        match current.get(command) {
            None => missing.push(command.to_owned()),
            Some(present) => {
                let removed = names.split_whitespace().filter(|name| !present.contains(*name));
                missing.extend(removed.map(|name| format!("{command} {name}")));
            }
        }
    }
    assert!(missing.is_empty(), "released and no longer there; keep an alias:\n{}", missing.join("\n"));
}
