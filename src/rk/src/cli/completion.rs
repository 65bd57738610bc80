//! Shell completion for `rk`. The scripts request candidates from `rk __complete`, and those after `rk kubectl` from the
//! built-in kubectl. Both also complete the names of objects.

mod object_names;

use clap::{Arg, Command, ValueEnum};
use object_names::NameQuery;
use std::collections::HashMap;

const BASH: &str = r#"# Load with: . <(rk completion bash)
_rk() {
    local word=${COMP_WORDS[COMP_CWORD]} found=()
    if [ "${COMP_WORDS[1]}" = kubectl ] && [ "$COMP_CWORD" -gt 1 ]; then
        mapfile -t found < <(rk kubectl __complete "${COMP_WORDS[@]:2:COMP_CWORD-2}" "$word" 2>/dev/null)
    else
        mapfile -t found < <(rk __complete -- "${COMP_WORDS[@]:1:COMP_CWORD-1}" "$word" 2>/dev/null)
    fi
    # The names of some objects may contain shell syntax.
    COMPREPLY=()
    for word in "${found[@]}"; do COMPREPLY+=("$(printf %q "$word")"); done
}
complete -o default -F _rk rk
"#;

const ZSH: &str = r#"#compdef rk
_rk() {
    local -a found
    if [ "${words[2]}" = kubectl ] && [ "$CURRENT" -gt 2 ]; then
        found=(${(f)"$(rk kubectl __complete "${(@)words[3,CURRENT]}" 2>/dev/null)"})
    else
        found=(${(f)"$(rk __complete -- "${(@)words[2,CURRENT]}" 2>/dev/null)"})
    fi
    compadd -a found || _files
}
# zsh runs this file as the function _rk if it finds the file in fpath.
if [ "${funcstack[1]}" = _rk ]; then _rk "$@"; else compdef _rk rk; fi
"#;

const FISH: &str = r#"function __rk_complete
    set -l words (commandline -opc)
    set -l word (commandline -ct)
    set -e words[1]
    if test "$words[1]" = kubectl
        rk kubectl __complete $words[2..] "$word" 2>/dev/null
    else
        rk __complete -- $words "$word" 2>/dev/null
    end
end
complete -c rk -a '(__rk_complete)'
"#;

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Shell {
    Bash,
    Zsh,
    Fish,
}

impl Shell {
    pub(super) fn script(self) -> &'static str {
        match self {
            Self::Bash => BASH,
            Self::Zsh => ZSH,
            Self::Fish => FISH,
        }
    }
}

/// The words before the one that is being completed.
struct CommandLine<'a> {
    /// The innermost subcommand.
    command: &'a Command,
    /// The flag whose value is the next word.
    pending: Option<&'a Arg>,
    /// The values of flags, by argument ID.
    values: HashMap<&'a str, &'a str>,
    positional_count: usize,
}

impl<'a> CommandLine<'a> {
    fn parse(command: &'a Command, words: &'a [String]) -> Self {
        let mut line = Self { command, pending: None, values: HashMap::new(), positional_count: 0 };

        // bash passes the `=` of `--flag=value` as a word.
        for word in words.iter().filter(|word| *word != "=") {
            match word.split_once('=').filter(|(name, _)| line.flag(name).is_some()) {
                Some((name, value)) => {
                    line.push(name);
                    line.push(value);
                }
                None => line.push(word),
            }
        }

        line
    }

    fn push(&mut self, word: &'a str) {
        if let Some(flag) = self.pending.take() {
            self.values.insert(flag.get_id().as_str(), word);
        } else if let Some(subcommand) = self.command.find_subcommand(word) {
            self.command = subcommand;
        } else if word.starts_with('-') {
            self.pending = self.flag(word);
        } else {
            self.positional_count += 1;
        }
    }

    /// The flag that `word` names, if it takes a value.
    fn flag(&self, word: &str) -> Option<&'a Arg> {
        self.command.get_arguments().find(|flag| takes_next_word(flag, word))
    }

    /// The value of a flag: from the command line, from its variable, or its default.
    fn value(&self, id: &str) -> Option<String> {
        if let Some(value) = self.values.get(id) {
            return Some((*value).to_owned());
        }

        let flag = self.command.get_arguments().find(|flag| flag.get_id().as_str() == id)?;
        let variable = flag.get_env().and_then(|name| std::env::var(name).ok());
        variable.or_else(|| flag.get_default_values().first().map(|value| value.to_string_lossy().into_owned()))
    }
}

/// Everything that can replace the last word, including the names of objects in the cluster.
pub(super) async fn complete(mut command: Command, words: &[String]) -> Vec<String> {
    command.build();

    match NameQuery::new(&command, words) {
        Some(query) => Box::pin(query.run()).await,
        None => candidates(command, words),
    }
}

/// The subcommands, flags or values that can replace the last word, which may be empty or partial.
fn candidates(mut command: Command, words: &[String]) -> Vec<String> {
    command.build();
    let Some((prefix, before)) = words.split_last() else { return Vec::new() };
    let CommandLine { command, pending, .. } = CommandLine::parse(&command, before);

    let mut found: Vec<String> = match pending {
        Some(flag) => values(flag).collect(),
        None if prefix.starts_with('-') => {
            let flags = command.get_arguments().filter(|flag| !flag.is_hide_set());
            flags.filter_map(Arg::get_long).map(|name| format!("--{name}")).collect()
        }
        None => {
            let subcommands = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
            let names = subcommands.map(|subcommand| subcommand.get_name().to_owned());
            names.chain(command.get_positionals().flat_map(values)).collect()
        }
    };
    found.retain(|word| word.starts_with(prefix));
    found.sort();
    found
}

pub(super) fn takes_next_word(flag: &Arg, word: &str) -> bool {
    let is_named = flag.get_long().is_some_and(|name| word.strip_prefix("--") == Some(name))
        || flag.get_short().is_some_and(|letter| word == format!("-{letter}"));
    is_named && flag.get_num_args().is_some_and(|count| count.min_values() > 0)
}

fn values(argument: &Arg) -> impl Iterator<Item = String> {
    argument.get_possible_values().into_iter().filter(|value| !value.is_hide_set()).map(|value| value.get_name().into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::CommandFactory;

    fn offered(line: &str) -> Vec<String> {
        candidates(Cli::command(), &line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn completes_subcommands_flags_and_values() {
        assert_eq!(offered("se"), ["secrets-encrypt", "server"]);
        assert_eq!(offered("snapshot --s3-bucket save re"), ["restore"]);
        assert_eq!(offered("server --demo --write-kubeconfig-m"), ["--write-kubeconfig-mode"]);
        assert_eq!(offered("server --log-format "), ["json", "text"]);
        assert_eq!(offered("server --log-format = j"), ["json"]);
        assert_eq!(offered("completion "), ["bash", "fish", "zsh"]);
    }

    #[test]
    fn offers_no_hidden_command_and_leaves_paths_to_the_shell() {
        assert_eq!(offered("hell"), [""; 0]);
        assert_eq!(offered("server --data-dir "), [""; 0]);
    }
}
