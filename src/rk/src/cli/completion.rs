//! Shell completion for `rk`. The scripts request candidates from `rk __complete`, and those after `rk kubectl` from the
//! built-in kubectl, which also completes the names of objects.

use clap::{Arg, Command, ValueEnum};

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

/// The subcommands, flags or values that can replace the last word, which may be empty or partial.
pub(super) fn candidates(mut command: Command, words: &[String]) -> Vec<String> {
    command.build();
    let Some((prefix, before)) = words.split_last() else { return Vec::new() };
    let mut command = &command;
    // The flag whose value is the next word.
    let mut pending: Option<&Arg> = None;
    // bash passes the `=` of `--flag=value` as a word.
    for word in before.iter().filter(|word| *word != "=") {
        if pending.take().is_some() {
            continue;
        }
        match command.find_subcommand(word) {
            Some(subcommand) => command = subcommand,
            None => pending = command.get_arguments().find(|flag| takes_next_word(flag, word)),
        }
    }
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
