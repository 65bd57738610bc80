//! Hints for an unknown command or flag.
//!
//! clap suggests any name with similar letters, such as `remove` for `restore`. Here, a hint is either written for the
//! command in which the word was typed, or it names another spelling of that word.

use super::completion::takes_next_word;
use crate::config::k3s;
use clap::Command;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use std::ffi::OsString;

/// A command, subcommands that it does not have, and what to do instead.
const ADVICE: &[(&str, &[&str], &str)] = &[
    ("rk", &["check-config"], "use `rk check`"),
    ("rk", &["ctr"], "there is no containerd; `rk images` manages images, and `rk crictl` lists containers"),
    ("rk", &["etcd-snapshot"], "use `rk snapshot`"),
    ("rk", &["apply", "create", "delete", "describe", "exec", "get", "logs"], "this is a command of `rk kubectl`"),
    ("rk", &["init", "join"], "`rk server` creates a cluster, and `rk agent --server URL` joins one"),
    ("rk", &["nodes"], "`rk kubectl get nodes` lists the nodes, and `rk node` revokes their access"),
    ("rk", &["restart", "start", "stop"], "use the host's service manager; the service is named rk or rk-agent"),
    ("rk", &["restore"], "use `rk backup restore` for a backup, or `rk snapshot restore` for a snapshot"),
    ("rk", &["stats"], "`rk top` shows the resource usage, and `rk status` checks the cluster's health"),
    ("rk", &["uninstall"], "run rk-uninstall.sh, which also deletes the data on this host"),
    ("rk", &["update"], "to install another version of rk, use `rk upgrade --to VERSION`"),
    ("rk backup", &["save", "snapshot"], "`rk backup create` saves the cluster state and the data of volumes"),
    ("rk certificate", &["list", "ls"], "`rk certificate check` lists the certificates"),
    ("rk certificate", &["renew"], "`rk certificate rotate` renews the certificates of all servers and agents"),
    ("rk crictl", &["rm"], "rk cannot remove a single container; `rk crictl stop` stops one"),
    ("rk crictl", &["statsp"], "`rk kubectl top pod` shows the resource usage of pods"),
    ("rk images", &["load"], "use `rk images import`"),
    ("rk images", &["prune"], "`rk crictl rmi --prune` removes all unused images"),
    ("rk member", &["add", "join"], "on the new server, run `rk server --server URL --token-file FILE`"),
    ("rk migrate", &["k0s", "k3d", "k8s"], "only k3s clusters can be imported"),
    ("rk node", &["add", "join"], "on the new node, run `rk agent --server URL --token-file FILE`"),
    ("rk node", &["cordon", "drain", "uncordon"], "this is a command of `rk kubectl`"),
    ("rk node", &["list", "ls"], "use `rk kubectl get nodes`"),
    ("rk secrets-encrypt", &["prepare", "reencrypt", "rotate"], "`rk secrets-encrypt rotate-keys` runs all steps"),
    ("rk snapshot", &["create"], "use `rk snapshot save`"),
    ("rk token", &["generate"], "`rk token create` generates a token and registers it with the cluster"),
    ("rk volume", &["backup", "snapshot"], "create a VolumeSnapshot, or back up local volumes with `rk backup create`"),
    ("rk volume", &["create", "delete", "resize"], "manage the volume's PersistentVolumeClaim with `rk kubectl`"),
    ("rk volume", &["replica", "replicas", "status"], "`rk volume ls` lists the volumes and their replicas"),
    ("rk volume", &["restore"], "use `rk backup restore BACKUP --volume NAMESPACE/PVC`"),
];

const SYNONYMS: &[&[&str]] = &[&["list", "ls"], &["delete", "remove", "rm"]];

/// Replaces clap's suggestions in an error about an unknown command or flag. `args` starts with the program's name.
pub(super) fn replace(mut rk: Command, args: &[OsString], mut error: clap::Error) -> clap::Error {
    let unknown = match error.kind() {
        ErrorKind::InvalidSubcommand => error.get(ContextKind::InvalidSubcommand),
        ErrorKind::UnknownArgument => error.get(ContextKind::InvalidArg),
        _ => None,
    };
    let Some(unknown) = unknown.map(ToString::to_string) else { return error };

    rk.build();
    let (path, command) = typed_command(&rk, args, &unknown);
    let hint = match unknown.strip_prefix("--") {
        Some(name) => flag_hint(command, &path, name),
        None if error.kind() == ErrorKind::InvalidSubcommand => command_hint(command, &path, &unknown),
        None => None,
    };

    for kind in [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg, ContextKind::Suggested] {
        error.remove(kind);
    }

    // clap also puts the flag that it suggests into the usage line.
    error.insert(ContextKind::Usage, ContextValue::StyledStr(command.clone().render_usage()));
    if let Some(hint) = hint {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(hint)]));
    }
    error
}

/// The command that rejected the word `unknown`, and its path, such as `rk volume`.
fn typed_command<'c>(rk: &'c Command, args: &[OsString], unknown: &str) -> (String, &'c Command) {
    let mut path = rk.get_name().to_owned();
    let mut command = rk;

    let mut words = args.iter().skip(1).map(|word| word.to_str().unwrap_or_default());
    while let Some(word) = words.next() {
        if word == "help" {
            continue;
        }

        if let Some(subcommand) = command.find_subcommand(word) {
            path = format!("{path} {}", subcommand.get_name());
            command = subcommand;
        } else if word.split('=').next() == Some(unknown) {
            break;
        } else if command.get_arguments().any(|flag| takes_next_word(flag, word)) {
            words.next();
        }
    }
    (path, command)
}

fn command_hint(command: &Command, path: &str, word: &str) -> Option<String> {
    if let Some((_, _, advice)) = ADVICE.iter().find(|(parent, words, _)| *parent == path && words.contains(&word)) {
        return Some((*advice).to_owned());
    }

    let is_synonym = |name: &str| SYNONYMS.iter().any(|words| words.contains(&word) && words.contains(&name));
    let is_meant = |name: &str| is_synonym(name) || is_spelling_of(word, name);
    let candidates = visible_subcommands(command)
        .filter(|subcommand| subcommand.get_name_and_visible_aliases().into_iter().any(is_meant));

    let meant = only(candidates)?;
    Some(format!("did you mean `{path} {}`? {}", meant.get_name(), meant.get_about()?))
}

fn flag_hint(command: &Command, path: &str, name: &str) -> Option<String> {
    if let Some(advice) = k3s::flag_advice(path, name, &|flag| visible_flags(command).contains(&flag)) {
        return Some(format!("in rk, {advice}"));
    }

    let owners = visible_subcommands(command).filter(|subcommand| visible_flags(subcommand).contains(&name));
    let owners: Vec<_> = owners.map(|owner| format!("`{path} {}`", owner.get_name())).collect();
    if !owners.is_empty() {
        return Some(format!("--{name} goes after the subcommand; it is a flag of {}", owners.join(", ")));
    }

    let meant = only(visible_flags(command).into_iter().filter(|flag| is_spelling_of(name, flag)))?;
    Some(format!("did you mean `--{meant}`?"))
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set() && subcommand.get_name() != "help")
}

fn visible_flags(command: &Command) -> Vec<&str> {
    let flags = command.get_arguments().filter(|flag| !flag.is_hide_set());
    flags.flat_map(|flag| flag.get_long_and_visible_aliases().unwrap_or_default()).collect()
}

/// Whether `typed` is `name` with a typo, or with its last word cut short. A different first letter usually makes a
/// different word, as in `top` and `stop`.
fn is_spelling_of(typed: &str, name: &str) -> bool {
    let typed = typed.to_lowercase().replace('_', "-");
    let max_edits = if typed.len() < 10 { 1 } else { 2 };

    let is_typo = typed.chars().next() == name.chars().next() && strsim::osa_distance(&typed, name) <= max_edits;
    let is_abbreviation = typed.len() >= 3 && name.strip_prefix(typed.as_str()).is_some_and(|rest| !rest.contains('-'));
    is_typo || is_abbreviation
}

/// The item, if there is exactly one.
fn only<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    let first = items.next()?;
    items.next().is_none().then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::CommandFactory;

    fn message(line: &str) -> String {
        let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let error = Cli::command().try_get_matches_from(&args).unwrap_err();
        replace(Cli::command(), &args, error).to_string()
    }

    #[test]
    fn hints_fit_the_typed_command() {
        for (line, hint) in [
            ("rk volume snapshot data", "VolumeSnapshot"),
            ("rk help volume snapshot", "VolumeSnapshot"),
            ("rk snapshot --s3-bucket save create", "`rk snapshot save`"),
            ("rk snapshot remove", "`rk snapshot delete`"),
            ("rk images list", "`rk images ls`"),
            ("rk sevrer", "`rk server`? Run a server"),
            ("rk cert check", "`rk certificate`"),
            ("rk server --cluster-cdir=10.0.0.0/8", "`--cluster-cidr`"),
            ("rk token --ttl=1h create", "`rk token create`"),
            ("rk server --authorization-mode=Node,RBAC", "always enabled"),
            ("rk server --pod-security-admission-config-file=/psa.yaml", "admission-control-config-file"),
            ("rk snapshot --etcd-s3-bucket=b ls", "use s3-bucket"),
            ("rk snapshot save --s3-skip-ssl-verify", "s3-endpoint-ca"),
            ("rk certificate rotate --service=api-server", "all certificates"),
        ] {
            let text = message(line);
            assert!(text.contains(hint), "{line}: {text}");
        }
    }

    #[test]
    fn suggests_nothing_that_does_something_else() {
        for line in [
            "rk backup delete --dry-run",
            "rk certificate generate",
            "rk crictl top",
            "rk images export",
            "rk kill",
            "rk member demote",
            "rk node include",
            "rk rotate",
            "rk server --enable-agent",
            "rk service",
            "rk shutdown",
            "rk snapshot save --snapshot-retention=3",
            "rk status --cluster-reset",
            "rk status --debug",
            "rk volume recover",
        ] {
            let text = message(line);
            assert!(!text.contains("tip:") && !text.contains("--disable-agent"), "{line}: {text}");
        }
    }

    #[test]
    fn all_advice_is_shown_and_names_existing_commands() {
        for (path, words, advice) in ADVICE {
            for word in *words {
                assert!(message(&format!("{path} {word}")).contains(*advice), "{path} {word}");
            }

            for line in advice.split('`').skip(1).step_by(2).filter(|line| !line.starts_with("rk kubectl")) {
                let error = Cli::command().try_get_matches_from(line.split(' ').chain(["--help"])).unwrap_err();
                assert_eq!(error.kind(), ErrorKind::DisplayHelp, "{line}");
            }
        }
    }
}
