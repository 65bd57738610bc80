//! `--help`.

use std::collections::BTreeSet;

use super::table::GLOBAL;
use super::{Verb, all, find, first_word};
use crate::cli::flags::{Flag, Takes};
use crate::error::Result;
use crate::printers::output::put;
use crate::printers::table::aligned;

/// What other programs call verbs, as far as upstream knows it.
static OTHERS: [(&str, &[&str]); 4] =
    [("delete", &["rm", "remove"]), ("describe", &["inspect"]), ("get", &["list", "ls"]), ("top", &["stats"])];
/// So many letters may be wrong.
const SLIP: usize = 2;

/// What is said of a word that is no verb.
pub(super) fn unknown(word: &str) -> String {
    let lower = word.to_lowercase();
    let names: BTreeSet<&str> = all().filter_map(|verb| verb.name.split(' ').next()).collect();
    let is_meant = |name: &&str| {
        let mut others = OTHERS.iter().filter(|(verb, _)| verb == name).flat_map(|(_, others)| others.iter());
        others.any(|other| *other == lower) || name.starts_with(&lower) || strsim::levenshtein(&lower, name) <= SLIP
    };
    let meant: String = names.into_iter().filter(is_meant).map(|name| format!("\n\t{name}")).collect();
    match meant.as_str() {
        "" => format!("unknown command \"{word}\" for \"kubectl\": `rk kubectl help` lists those there are"),
        meant => format!("unknown command \"{word}\" for \"kubectl\"\n\nDid you mean this?{meant}"),
    }
}

/// Whether it is the beginning of verbs, such as `rollout`.
fn is_group(args: &[String]) -> bool {
    let word = first_word(args, GLOBAL).map(|at| format!("{} ", args[at]));
    word.is_some_and(|word| all().any(|verb| verb.name.starts_with(&word)))
}

pub(super) fn show(args: &[String]) -> Result<()> {
    if let Some((verb, _)) = find(args) {
        return of(verb);
    }
    let begun =
        first_word(args, GLOBAL).map(|at| format!("{} ", args[at])).filter(|_| is_group(args)).unwrap_or_default();
    let rows: Vec<_> = all()
        .filter(|verb| verb.name.starts_with(&begun))
        .map(|verb| vec![format!("  {}", verb.name), verb.about.to_owned()])
        .collect();
    put(&format!(
        "kubectl, as rk has it.\n\n{}\nkubectl VERB --help says more, kubectl explain TYPE what objects hold.\n",
        aligned(&rows)
    ))
}

pub(super) fn of(verb: &Verb) -> Result<()> {
    let own: Vec<&Flag> = verb.flags.iter().copied().flatten().collect();
    let names: BTreeSet<_> = own.iter().map(|flag| flag.name).collect();
    let others = GLOBAL.iter().filter(|flag| !names.contains(flag.name));
    let mut text = format!("{}\n\nUsage:\n  kubectl {} {}\n", verb.about, verb.name, verb.usage);
    if !own.is_empty() {
        text.push_str(&format!("\nFlags:\n{}", listed(own.into_iter())));
    }
    put(&format!("{text}\nFlags of all verbs:\n{}", listed(others)))
}

/// `kubectl options`, to which upstream's help sends people.
pub(super) fn options() -> Result<()> {
    put(&format!("The following options can be passed to any command:\n\n{}", listed(GLOBAL.iter())))
}

fn listed<'f>(flags: impl Iterator<Item = &'f Flag>) -> String {
    let row = |flag: &Flag| {
        let short = flag.short.map_or_else(|| "    ".to_owned(), |short| format!("-{short}, "));
        let takes = match flag.takes {
            Takes::Nothing => "",
            Takes::Value => " VALUE",
            Takes::Perhaps(_) => "[=VALUE]",
        };
        vec![format!("  {short}--{}{takes}", flag.name), flag.about.to_owned()]
    };
    aligned(&flags.map(row).collect::<Vec<_>>())
}
