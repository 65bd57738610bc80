//! `--help`.

use std::collections::BTreeSet;

use super::table::GLOBAL;
use super::{Verb, all, find, first_word};
use crate::cli::flags::{Flag, FlagArity};
use crate::error::Result;
use crate::printers::output::print_text;
use crate::printers::table::aligned;

/// Names that other tools use for these commands, for suggestions as upstream makes them.
static SUGGEST_FOR: [(&str, &[&str]); 4] =
    [("delete", &["rm", "remove"]), ("describe", &["inspect"]), ("get", &["list", "ls"]), ("top", &["stats"])];
/// The maximum edit distance for suggestions.
const MAX_SUGGESTION_DISTANCE: usize = 2;

/// The error for an unknown command.
pub(super) fn unknown(word: &str) -> String {
    let lower = word.to_lowercase();
    let names: BTreeSet<&str> = all().filter_map(|verb| verb.name.split(' ').next()).collect();
    let is_meant = |name: &&str| {
        let mut others = SUGGEST_FOR.iter().filter(|(verb, _)| verb == name).flat_map(|(_, others)| others.iter());
        others.any(|other| *other == lower)
            || name.starts_with(&lower)
            || strsim::levenshtein(&lower, name) <= MAX_SUGGESTION_DISTANCE
    };
    let meant: String = names.into_iter().filter(is_meant).map(|name| format!("\n\t{name}")).collect();
    match meant.as_str() {
        "" => format!("unknown command \"{word}\" for \"kubectl\": run `rk kubectl help` to list the commands"),
        meant => format!("unknown command \"{word}\" for \"kubectl\"\n\nDid you mean this?{meant}"),
    }
}

/// Whether the arguments name a command group, such as `rollout`.
fn is_group(args: &[String]) -> bool {
    let word = first_word(args, GLOBAL).map(|at| format!("{} ", args[at]));
    word.is_some_and(|word| all().any(|verb| verb.name.starts_with(&word)))
}

pub(super) fn show(args: &[String]) -> Result<()> {
    if let Some((verb, _)) = find(args) {
        return print_command_help(verb);
    }
    let begun =
        first_word(args, GLOBAL).map(|at| format!("{} ", args[at])).filter(|_| is_group(args)).unwrap_or_default();
    let rows: Vec<_> = all()
        .filter(|verb| verb.name.starts_with(&begun))
        .map(|verb| vec![format!("  {}", verb.name), verb.about.to_owned()])
        .collect();
    print_text(&format!(
        "rk kubectl controls a Kubernetes cluster.\n\n{}\nUse \"kubectl COMMAND --help\" for more information \
         about a command, and \"kubectl explain TYPE\" for the fields of a resource.\n",
        aligned(&rows)
    ))
}

pub(super) fn print_command_help(verb: &Verb) -> Result<()> {
    let own: Vec<&Flag> = verb.flags.iter().copied().flatten().collect();
    let names: BTreeSet<_> = own.iter().map(|flag| flag.name).collect();
    let others = GLOBAL.iter().filter(|flag| !names.contains(flag.name));
    let mut text = format!("{}\n\nUsage:\n  kubectl {} {}\n", verb.about, verb.name, verb.usage);
    if !own.is_empty() {
        text.push_str(&format!("\nFlags:\n{}", listed(own.into_iter())));
    }
    print_text(&format!("{text}\nGlobal Flags:\n{}", listed(others)))
}

/// `kubectl options`, which upstream's help refers to.
pub(super) fn options() -> Result<()> {
    print_text(&format!("The following options can be passed to any command:\n\n{}", listed(GLOBAL.iter())))
}

fn listed<'f>(flags: impl Iterator<Item = &'f Flag>) -> String {
    let row = |flag: &Flag| {
        let short = flag.short.map_or_else(|| "    ".to_owned(), |short| format!("-{short}, "));
        let takes = match flag.takes {
            FlagArity::Nothing => "",
            FlagArity::Value => " VALUE",
            FlagArity::Optional(_) => "[=VALUE]",
        };
        vec![format!("  {short}--{}{takes}", flag.name), flag.about.to_owned()]
    };
    aligned(&flags.map(row).collect::<Vec<_>>())
}
