//! Shell completion: the scripts for bash, zsh and fish, and the candidates that they request, including object names
//! from the cluster.

use crate::cli::flags::{self, Args, FlagArity};
use crate::cli::verbs;
use crate::configuration::kuberc::Preferences;
use crate::error::{Result, local_error};
use crate::printers::output::print_text;
use crate::resource::resources;
use crate::resource::session::Session;
use crate::transport::api::METADATA_ONLY;

const BASH: &str = r#"# rk kubectl: . <(rk kubectl completion bash)
_rk_kubectl() {
    local skip=1 word=${COMP_WORDS[COMP_CWORD]}
    if [ "${COMP_WORDS[0]##*/}" = rk ]; then
        [ "${COMP_WORDS[1]}" = kubectl ] && [ "$COMP_CWORD" -gt 1 ] || return 0
        skip=2
    fi
    local found
    mapfile -t found < <(rk kubectl __complete "${COMP_WORDS[@]:skip:COMP_CWORD-skip}" "$word" 2>/dev/null)
    # The names of some objects may contain shell syntax.
    COMPREPLY=()
    for word in "${found[@]}"; do COMPREPLY+=("$(printf %q "$word")"); done
}
complete -o default -F _rk_kubectl rk
command -v kubectl >/dev/null && complete -o default -F _rk_kubectl kubectl
"#;

const ZSH: &str = r#"#compdef kubectl rk
_rk_kubectl() {
    local skip=1
    if [ "${words[1]:t}" = rk ]; then
        [ "${words[2]}" = kubectl ] && [ "$CURRENT" -gt 2 ] || return 0
        skip=2
    fi
    local -a found
    found=("${(@f)$(rk kubectl __complete "${(@)words[skip+1,CURRENT]}" 2>/dev/null)}")
    compadd -a found
}
compdef _rk_kubectl kubectl rk
"#;

const FISH: &str = r#"function __rk_kubectl
    set -l words (commandline -opc) (commandline -ct)
    if test (basename $words[1]) = rk
        test "$words[2]" = kubectl; or return
        set -e words[1]
    end
    rk kubectl __complete $words[2..-1] 2>/dev/null
end
complete -c kubectl -f -a '(__rk_kubectl)'
complete -c rk -f -n 'string match -q "rk kubectl*" (commandline -p)' -a '(__rk_kubectl)'
"#;

pub(crate) fn script(args: &Args) -> Result<()> {
    match args.words.first().map(String::as_str) {
        Some("bash") => print_text(BASH),
        Some("zsh") => print_text(ZSH),
        Some("fish") => print_text(FISH),
        _ => Err(local_error("completion requires a shell name: bash, zsh or fish")),
    }
}

/// Prints completions for the last argument, which may be empty or partial.
pub(crate) async fn complete(args: &[String]) -> Result<()> {
    let (prefix, before) = args.split_last().map_or(("", args), |(last, before)| (last.as_str(), before));
    let mut found = words(prefix, before).await;
    found.retain(|word| word.starts_with(prefix));
    found.sort();
    found.dedup();
    print_text(&found.iter().map(|word| format!("{word}\n")).collect::<String>())
}

async fn words(prefix: &str, before: &[String]) -> Vec<String> {
    let Some((verb, rest)) = verbs::find(before) else {
        // Complete the next word of a command such as `rollout status`.
        let so_far: String =
            before.iter().filter(|word| !word.starts_with('-')).map(|word| format!("{word} ")).collect();
        let next = verbs::all().filter_map(|verb| verb.name.strip_prefix(&so_far)?.split(' ').next());
        return next.map(str::to_owned).collect();
    };
    let flags = verbs::flags_of(verb.name);
    let waiting = rest.last().and_then(|last| {
        let of = |flag: &&flags::Flag| {
            *last == format!("--{}", flag.name) || flag.short.is_some_and(|short| *last == format!("-{short}"))
        };
        flags.iter().find(of).filter(|flag| flag.takes == FlagArity::Value)
    });
    if let Some(flag) = waiting {
        let known = &rest[..rest.len() - 1];
        return match flag.name {
            "namespace" => names("namespaces", known, verb.name).await,
            "output" => ["json", "yaml", "kyaml", "wide", "name", "jsonpath=", "custom-columns=", "go-template="]
                .map(str::to_owned)
                .to_vec(),
            _ => Vec::new(),
        };
    }
    if prefix.starts_with('-') {
        return flags.iter().map(|flag| format!("--{}", flag.name)).collect();
    }
    let Ok(parsed) = flags::parse(&flags, &rest) else { return Vec::new() };
    match (verb.name, parsed.words.first()) {
        ("logs" | "exec" | "attach" | "debug" | "port-forward" | "top pod", None) => {
            names("pods", &rest, verb.name).await
        }
        ("cordon" | "uncordon" | "drain" | "top node", _) => names("nodes", &rest, verb.name).await,
        ("config use-context" | "config delete-context" | "config rename-context", _) => contexts(&parsed),
        (_, None) => match prefix.split_once('/') {
            Some((kind, _)) => {
                names(kind, &rest, verb.name).await.into_iter().map(|name| format!("{kind}/{name}")).collect()
            }
            None => resources::built_in().into_iter().map(|resource| resource.plural).collect(),
        },
        (_, Some(kind)) => names(kind, &rest, verb.name).await,
    }
}

fn contexts(args: &Args) -> Vec<String> {
    let config = crate::configuration::kubeconfig::Config::load(args).ok();
    let entries = config.as_ref().and_then(|config| config.value["contexts"].as_array());
    entries.into_iter().flatten().filter_map(|entry| entry["name"].as_str()).map(str::to_owned).collect()
}

/// Lists object names, or nothing if the cluster is unreachable.
async fn names(kind: &str, rest: &[String], verb: &str) -> Vec<String> {
    let listed = async {
        let mut args = flags::parse(&verbs::flags_of(verb), rest).map_err(local_error)?;
        args.plugin_policy = Preferences::load(rest)?.plugin_policy()?;
        let session = Session::start(args)?;
        let resource = session.resource(kind).await?;
        session.list(&resource.path(session.scope()), METADATA_ONLY).await
    };
    let heads = listed.await.unwrap_or_default();
    heads.iter().filter_map(|head| head["metadata"]["name"].as_str()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    async fn offered(line: &str) -> Vec<String> {
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        let (prefix, before) = words.split_last().unwrap();
        super::words(prefix, before).await.into_iter().filter(|word| word.starts_with(prefix.as_str())).collect()
    }

    #[tokio::test]
    async fn completes_commands_kinds_and_flags() {
        assert_eq!(offered("cord").await, ["cordon"]);
        assert!(offered("rollout ").await.contains(&"status".to_owned()));
        assert_eq!(offered("get deploy").await, ["deployments"]);
        assert_eq!(offered("get pods --show-l").await, ["--show-labels"]);
        assert_eq!(offered("get pods -o js").await, ["json", "jsonpath="]);
    }
}
