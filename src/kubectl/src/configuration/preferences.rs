//! `~/.kube/kuberc`: verbs of one's own, and other defaults for flags. Both become words of the command line, and what is typed
//! goes before them.

pub(crate) mod change;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use objects::yaml;
use serde::{Deserialize, Serialize};

use crate::cli::{flags, verbs};
use crate::configuration::programs::Programs;
use crate::error::{Result, told};
use crate::transport::verbose::{self, REASONS};

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Preferences {
    api_version: String,
    kind: String,
    aliases: Vec<Alias>,
    /// The first version of the format calls them so, and options flags.
    #[serde(alias = "overrides")]
    defaults: Vec<Defaults>,
    #[serde(skip_serializing_if = "String::is_empty")]
    credential_plugin_policy: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    credential_plugin_allowlist: Vec<Allowed>,
}

/// A program that may be asked for credentials.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct Allowed {
    #[serde(alias = "name")]
    command: String,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct Alias {
    name: String,
    command: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    prepend_args: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    append_args: Vec<String>,
    #[serde(alias = "flags", skip_serializing_if = "Vec::is_empty")]
    options: Vec<Choice>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct Defaults {
    command: String,
    #[serde(alias = "flags")]
    options: Vec<Choice>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct Choice {
    name: String,
    default: String,
}

/// Versions of the file that are known; one that names none has this form, too.
const VERSIONS: [&str; 3] = ["", "kubectl.config.k8s.io/v1alpha1", "kubectl.config.k8s.io/v1beta1"];
const FIELDS: [&str; 8] = [
    "aliases",
    "apiVersion",
    "credentialPluginAllowlist",
    "credentialPluginPolicy",
    "defaults",
    "kind",
    "metadata",
    "overrides",
];

/// The first document of a known version: others are for other versions of kubectl. `None`: the file is empty.
fn read(text: &str, file: &Path) -> Result<Option<Preferences>, String> {
    let text = yaml::text(text.as_bytes()).map_err(|error| error.to_string())?;
    let mut fault = None;
    for part in yaml::documents(&text) {
        match yaml::configuration::<Preferences>(part.text) {
            Ok(own) if VERSIONS.contains(&own.api_version.as_str()) => {
                if let Some(name) = stranger(part.text) {
                    let what = format!("strict decoding error: unknown field \"{name}\"");
                    eprintln!("kuberc: ignoring strict decoding error in {}: {what}", file.display());
                }
                return Ok(Some(own));
            }
            Ok(own) => fault = fault.or_else(|| Some(format!("there is no version {}", own.api_version))),
            Err(error) => fault = fault.or_else(|| Some(error.to_string())),
        }
    }
    fault.map_or(Ok(None), Err)
}

/// A field that no version has.
fn stranger(document: &str) -> Option<String> {
    let document = yaml::single(document).ok()??;
    document.members().ok()?.into_keys().find(|name| !FIELDS.contains(name)).map(str::to_owned)
}

impl Preferences {
    pub(crate) fn load(args: &[String]) -> Result<Self> {
        let Some((file, is_named)) = place(named(args), |name| std::env::var(name).ok())? else {
            return Ok(Self::default());
        };
        let text = match std::fs::read_to_string(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound && !is_named => return Ok(Self::default()),
            text => text.map_err(|error| error.to_string()),
        };
        match text.and_then(|text| read(&text, &file)) {
            Ok(None) => {
                verbose::tell(REASONS, || format!("kuberc: no preferences found in {}", file.display()));
                Ok(Self::default())
            }
            Ok(Some(own)) => Ok(own),
            Err(error) if is_named => Err(told(format!("kuberc: {}: {error}", file.display()))),
            Err(error) => {
                eprintln!("kuberc: no preferences loaded from {}: {error}", file.display());
                Ok(Self::default())
            }
        }
    }

    pub(crate) fn programs(&self) -> Result<Programs> {
        let listed = self.credential_plugin_allowlist.iter().map(|allowed| allowed.command.clone()).collect();
        Programs::of(&self.credential_plugin_policy, listed)
    }

    /// The command line that a verb of one's own stands for.
    pub(crate) fn expanded(&self, args: Vec<String>) -> Result<Vec<String>> {
        let Some(at) = verbs::first(&args) else { return Ok(args) };
        let Some(alias) = self.aliases.iter().find(|alias| alias.name == args[at]) else { return Ok(args) };
        if verbs::begins(&args[at..]) {
            eprintln!("Warning: Setting alias {:?} to a built-in command is not supported", alias.name);
            return Ok(args);
        }
        let command = words(&alias.command);
        let missing = || told(format!("command {:?} not found to set alias {:?}", alias.command, alias.name));
        let (verb, _) = verbs::find(&command).ok_or_else(missing)?;
        let (before, after) = (&args[..at], &args[at + 1..]);
        let options = untyped(verb.name, &alias.options, &[before, after].concat())?;
        Ok([&command[..], &options[..], before, &alias.prepend_args[..], after, &alias.append_args[..]].concat())
    }

    /// The rest of a verb's command line, with the defaults for its flags.
    pub(crate) fn completed(&self, verb: &str, rest: Vec<String>) -> Result<Vec<String>> {
        let mut whole = Vec::new();
        for defaults in &self.defaults {
            match verbs::find(&words(&defaults.command)) {
                Some((meant, _)) if meant.name == verb => {
                    whole.append(&mut untyped(verb, &defaults.options, &rest)?);
                }
                Some(_) => {}
                None => eprintln!("Warning: command {:?} not found to set kuberc override", defaults.command),
            }
        }
        whole.extend(rest);
        Ok(whole)
    }
}

fn words(command: &str) -> Vec<String> {
    command.split_whitespace().map(str::to_owned).collect()
}

/// The flags that nobody has typed.
fn untyped(verb: &str, options: &[Choice], args: &[String]) -> Result<Vec<String>> {
    let known = verbs::flags_of(verb);
    // What is wrong there is told later.
    let typed = flags::parse(&known, args).unwrap_or_default();
    if let Some(option) = options.iter().find(|option| !known.iter().any(|flag| flag.name == option.name)) {
        return Err(told(format!("invalid flag {} for command {verb}", option.name)));
    }
    let left = options.iter().filter(|option| !typed.has(&option.name));
    Ok(left.map(|option| format!("--{}={}", option.name, option.default)).collect())
}

/// The file that a command line names.
fn named(args: &[String]) -> Option<String> {
    let mut flag = None;
    let mut args = args.iter().take_while(|arg| *arg != "--");
    while let Some(arg) = args.next() {
        if arg == "--kuberc" {
            flag = args.next().cloned();
        } else if let Some(file) = arg.strip_prefix("--kuberc=") {
            flag = Some(file.to_owned());
        }
    }
    flag
}

/// The file, and whether somebody has named it, by the flag or otherwise.
fn place(flag: Option<String>, variable: impl Fn(&str) -> Option<String>) -> Result<Option<(PathBuf, bool)>> {
    let named = variable("KUBERC").filter(|file| !file.is_empty());
    let is_off = named.as_deref() == Some("off") || variable("KUBECTL_KUBERC").as_deref() == Some("false");
    match flag.filter(|file| !file.is_empty()) {
        Some(_) if is_off => {
            Err(told("disabling kuberc via KUBERC=off and passing kuberc flag are mutually exclusive"))
        }
        None if is_off => Ok(None),
        flag => Ok(match flag.or(named) {
            Some(file) => Some((file.into(), true)),
            None => variable("HOME").map(|home| (Path::new(&home).join(".kube/kuberc"), false)),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "
apiVersion: kubectl.config.k8s.io/v1beta1
kind: Preference
aliases:
- name: crb
  command: create rolebinding
  appendArgs: ['--', test]
- name: pods
  command: get
  prependArgs: [pods]
  options: [{name: output, default: wide}]
- {name: get, command: describe}
defaults:
- {command: delete, options: [{name: wait, default: 'false'}]}
";

    fn line(own: &Preferences, line: &str) -> String {
        own.expanded(words(line)).unwrap().join(" ")
    }

    #[test]
    fn a_verb_of_ones_own_stands_for_others() {
        let own: Preferences = yaml::configuration(FILE).unwrap();
        assert_eq!(line(&own, "pods -n shop"), "get --output=wide pods -n shop");
        assert_eq!(line(&own, "-n shop pods web -oyaml"), "get -n shop pods web -oyaml");
        assert_eq!(line(&own, "get nodes"), "get nodes", "nothing takes the place of kubectl's own");
        assert_eq!(line(&own, "crb x"), "create rolebinding x -- test");
        let wrong: Preferences = yaml::configuration("aliases: [{name: x, command: nope}]").unwrap();
        assert!(wrong.expanded(words("x")).is_err() && wrong.expanded(words("y")).is_ok());
    }

    #[test]
    fn the_first_document_of_a_known_version_counts() {
        let read = |text: &str| read(text, Path::new("kuberc"));
        let other = "---\napiVersion: kubectl.config.k8s.io/v9\nkind: Preference\n---";
        let own = read(&format!("{other}{FILE}")).unwrap().unwrap();
        assert_eq!(line(&own, "crb x"), "create rolebinding x -- test");
        assert!(read(other).unwrap_err().contains("v9"));
        assert!(read("# nothing yet\n").unwrap().is_none());
        assert_eq!(stranger("kind: Preference\nunknown: invalid\n").as_deref(), Some("unknown"));
        assert_eq!(stranger(FILE), None);
    }

    #[test]
    fn flags_have_other_defaults_unless_they_are_typed() {
        let own: Preferences = yaml::configuration(FILE).unwrap();
        let rest = |verb: &str, rest: &str| own.completed(verb, words(rest)).unwrap().join(" ");
        assert_eq!(rest("delete", "pod a"), "--wait=false pod a");
        assert_eq!(rest("delete", "pod a --wait"), "pod a --wait");
        assert_eq!(rest("get", "pods"), "pods");
        let wrong: Preferences =
            yaml::configuration("overrides: [{command: get, flags: [{name: nope, default: x}]}]").unwrap();
        assert!(wrong.completed("get", Vec::new()).is_err());
    }

    #[test]
    fn the_file_is_named_or_at_home_or_off() {
        let place = |line: &str, own: &str| {
            let variable = |name: &str| match name {
                "HOME" => Some("/home/a".to_owned()),
                "KUBERC" => Some(own.to_owned()),
                _ => None,
            };
            super::place(named(&words(line)), variable).ok()
        };
        assert_eq!(place("get pods", ""), Some(Some(("/home/a/.kube/kuberc".into(), false))));
        assert_eq!(place("get --kuberc x pods", "/rc"), Some(Some(("x".into(), true))));
        assert_eq!(place("exec a -- sh --kuberc=x", "/rc"), Some(Some(("/rc".into(), true))));
        assert_eq!((place("get pods", "off"), place("get --kuberc=x", "off")), (Some(None), None));
    }
}
