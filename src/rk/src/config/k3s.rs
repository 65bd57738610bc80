//! What k3s's users write, and rk has by another name, does anyway or does not have: [`flags`] says it of every flag. Asked
//! where a flag or a key of the configuration file is not rk's own. Pure but for [`warn_of_variables`].

mod flags;

use crate::addons::helm_charts;
use anyhow::bail;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use flags::{API, Fate, ROWS, Row};
use objects::cron::Schedule;
use std::ffi::OsString;

/// Short flags that k3s has and rk has not.
const SHORT: [(&str, &str); 7] = [
    ("-c", "--config"),
    ("-d", "--data-dir"),
    ("-i", "--node-ip"),
    ("-l", "--log"),
    ("-o", "--write-kubeconfig"),
    ("-s", "--server"),
    ("-t", "--token"),
];

/// Commands that k3s has and rk has not, and what to type instead.
const COMMANDS: [(&str, &str); 8] = [
    ("check-config", "the command is `rk check`"),
    ("completion", "`rk kubectl completion bash` writes the script, and so for zsh and fish"),
    (
        "ctr",
        "`rk images` imports, lists, pulls and removes images, and `rk crictl` lists containers: there is no containerd",
    ),
    ("etcd-snapshot", "the command is `rk snapshot`"),
    ("generate", "`rk token create` makes a token, and tells the cluster of it"),
    ("prepare", ENCRYPTION),
    ("reencrypt", ENCRYPTION),
    ("rotate", ENCRYPTION),
];
/// The same of flags that such commands have.
const OPTIONS: [(&str, &str); 2] = [
    ("path", "the cluster makes its authorities itself: leave it out"),
    ("service", "all certificates are renewed at once: leave it out"),
];
const ENCRYPTION: &str = "`rk secrets-encrypt rotate-keys` does all steps";

fn row(name: &str) -> Option<&'static Row> {
    ROWS.iter().find(|row| row.name == name)
}

/// Whether a flag of k3s's is on or off.
pub(super) fn is_switch(name: &str) -> bool {
    row(name).is_some_and(|row| row.is_switch)
}

/// The arguments by which rk does what a flag of k3s's with this value asks for, or why that cannot be had; nothing where k3s
/// does not know the flag either. `has`: whether the command has a flag.
pub(super) fn taken(name: &str, value: &str, has: &dyn Fn(&str) -> bool) -> Option<Result<Vec<String>, String>> {
    let row = row(name)?;
    if row.is_switch && value == "false" && !matches!(row.fate, Fate::Only(..)) {
        return Some(Ok(Vec::new()));
    }
    let given = match row.fate {
        Fate::Api => api(value, has),
        fate @ (Fate::Controllers | Fate::Component) => component(value, fate),
        fate => by(fate, value),
    };
    Some(given.map(|words| words.into_iter().filter(|word| has(flag_of(word))).collect()))
}

/// The name of the flag of an argument.
pub(super) fn flag_of(word: &str) -> &str {
    let word = word.trim_start_matches('-');
    word.split_once('=').map_or(word, |(flag, _)| flag)
}

fn by(fate: Fate, value: &str) -> Result<Vec<String>, String> {
    Ok(match fate {
        Fate::Is(flag) => vec![format!("--{flag}={value}")],
        Fate::Means(word) => vec![word.to_owned()],
        Fate::Words(words, _) => {
            let (_, word) = words.iter().find(|(known, _)| *known == value).ok_or_else(|| advice(fate))?;
            Some((*word).to_owned()).filter(|word| !word.is_empty()).into_iter().collect()
        }
        Fate::Kubelet(setting) => vec![format!("--kubelet-arg={setting}={value}")],
        Fate::Registry if value.is_empty() => Vec::new(),
        Fate::Registry => {
            let image = helm_charts::IMAGE.trim_start_matches("docker.io/");
            vec![format!("--helm-job-image={}/{image}", value.trim_end_matches('/'))]
        }
        Fate::Schedule => {
            Schedule::parse(value).map_err(|error| format!("{}: {error}", advice(fate)))?;
            vec![format!("--snapshot-interval={value}")]
        }
        Fate::Only(values, _) if value.split(',').all(|one| values.contains(&one.trim())) => Vec::new(),
        Fate::Needless => Vec::new(),
        Fate::Only(..) | Fate::Refused(_) | Fate::Api | Fate::Controllers | Fate::Component => {
            return Err(advice(fate));
        }
    })
}

/// A setting of the API server, `name=value`.
fn api(setting: &str, has: &dyn Fn(&str) -> bool) -> Result<Vec<String>, String> {
    let (name, value) = setting.trim_start_matches('-').split_once('=').unwrap_or((setting, "true"));
    if has(name) {
        return Ok(vec![format!("--{name}={value}")]);
    }
    let fate = API.iter().find(|(known, _)| *known == name).map(|(_, fate)| *fate);
    let given = fate.map_or_else(|| Err("there is no such setting: remove it".to_owned()), |fate| by(fate, value));
    given.map_err(|why| format!("{name}: {why}"))
}

/// A setting of a component that has hardly any here.
fn component(setting: &str, fate: Fate) -> Result<Vec<String>, String> {
    let (name, value) = setting.trim_start_matches('-').split_once('=').unwrap_or((flag_of(setting), ""));
    match name {
        "node-monitor-grace-period" if fate == Fate::Controllers => Ok(vec![format!("--{name}={value}")]),
        "profiling" => Ok(Vec::new()),
        "bind-address" | "address" | "metrics-bind-address" | "secure-port" | "listen-metrics-urls" => {
            Err(format!("{name}: /metrics of the API has all figures: remove it"))
        }
        _ => Err(format!("{name}: {}", advice(fate))),
    }
}

/// What to do instead.
fn advice(fate: Fate) -> String {
    match fate {
        Fate::Is(flag) => format!("the flag is {flag}"),
        Fate::Means(word) => format!("it is {word}"),
        Fate::Kubelet(setting) => format!("it is --kubelet-arg={setting}=…"),
        Fate::Registry => "registries.yaml leads docker.io to another registry, by mirrors".to_owned(),
        Fate::Schedule => "snapshot-interval takes a time such as 12h, or a cron expression".to_owned(),
        Fate::Api => "every flag that there is stands by itself, such as oidc-issuer-url".to_owned(),
        Fate::Controllers => "of the controllers' settings there is node-monitor-grace-period: remove it".to_owned(),
        Fate::Component => "that component has no flags: remove it".to_owned(),
        Fate::Needless => "nothing depends on it: remove it".to_owned(),
        Fate::Only(_, advice) | Fate::Words(_, advice) | Fate::Refused(advice) => advice.to_owned(),
    }
}

/// What to do in rk instead; nothing where k3s does not know the name either.
pub(super) fn way_out(name: &str) -> Option<String> {
    if let Some((_, way_out)) = COMMANDS.iter().find(|(command, _)| *command == name) {
        return Some((*way_out).to_owned());
    }
    let of_api = || API.iter().find(|(known, _)| *known == name).map(|(_, fate)| *fate);
    row(name).map(|row| row.fate).or_else(of_api).map(advice)
}

/// The arguments of `rk server` or `rk agent` with those of k3s's in rk's words. All that cannot be had are named at once.
pub(super) fn typed(words: &[OsString], has: &dyn Fn(&str) -> bool) -> anyhow::Result<Vec<OsString>> {
    let (mut kept, mut refused) = (Vec::new(), Vec::new());
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let text = word.to_str().unwrap_or_default();
        let text = SHORT.iter().find(|(short, _)| *short == text).map_or(text, |(_, long)| *long);
        let (name, value) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
        let Some(row) = name.strip_prefix("--").filter(|&name| !has(name)).and_then(row) else {
            kept.push(if text.is_empty() { word.clone() } else { text.into() });
            continue;
        };
        let value = match value {
            None if row.is_switch => Some("true"),
            None => words.next().and_then(|next| next.to_str()),
            given => given,
        };
        match taken(row.name, value.unwrap_or_default(), has) {
            Some(Ok(more)) => kept.extend(more.into_iter().map(OsString::from)),
            Some(Err(why)) => refused.push(format!("{name}: {why}")),
            None => {}
        }
    }
    if !refused.is_empty() {
        bail!(refused.join("\n"));
    }
    Ok(kept)
}

/// What to say of k3s's variables among `names`: rk does not read them.
fn foreign(names: &[String]) -> Vec<String> {
    let own = |name: &str| {
        let rest = name.strip_prefix("K3S_")?;
        Some(match rest {
            "CONFIG_FILE" => "RK_CONFIG".to_owned(),
            "CLUSTER_SECRET" => "RK_TOKEN".to_owned(),
            "KUBECONFIG_OUTPUT" => "RK_WRITE_KUBECONFIG".to_owned(),
            "KUBECONFIG_MODE" | "KUBECONFIG_GROUP" => format!("RK_WRITE_{rest}"),
            "URL" | "TOKEN" | "TOKEN_FILE" | "AGENT_TOKEN" | "AGENT_TOKEN_FILE" | "NODE_NAME" | "DATA_DIR" => {
                format!("RK_{rest}")
            }
            _ => return None,
        })
    };
    let pairs = names.iter().filter_map(|name| Some((name, own(name)?)));
    let missing = pairs.filter(|(_, own)| !names.contains(own));
    missing.map(|(name, own)| format!("{name} means nothing to rk: here it is {own}")).collect()
}

/// A server that was given its token by such a variable would come up with another.
pub(crate) fn warn_of_variables() {
    let names: Vec<String> = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()).collect();
    for told in foreign(&names) {
        tracing::warn!("{told}");
    }
}

/// What to say of a command line that was refused, if it is k3s's.
pub(crate) fn refused(error: &clap::Error) -> Option<String> {
    let given = match error.kind() {
        ErrorKind::UnknownArgument => error.get(ContextKind::InvalidArg),
        ErrorKind::InvalidSubcommand => error.get(ContextKind::InvalidSubcommand),
        _ => None,
    };
    let Some(ContextValue::String(given)) = given else { return None };
    let name = given.trim_start_matches('-');
    // Flags of `etcd-snapshot` are the server's without that word.
    let option = OPTIONS.iter().find(|(option, _)| *option == name).map(|(_, way_out)| (*way_out).to_owned());
    let way_out = option.or_else(|| way_out(name)).or_else(|| way_out(&format!("etcd-{name}")))?;
    Some(format!("there is no {given} here; in rk, {way_out}"))
}

#[cfg(test)]
mod tests;
