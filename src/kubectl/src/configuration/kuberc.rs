//! `~/.kube/kuberc`: command aliases and flag defaults. Both are expanded into the command line, and explicit flags
//! take precedence.

pub(crate) mod commands;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use objects::yaml;
use serde::{Deserialize, Serialize};

use crate::cli::{flags, verbs};
use crate::configuration::credential_plugin_policy::PluginPolicy;
use crate::error::{Result, local_error};
use crate::transport::verbose::{self, REASONS};

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Preferences {
    api_version: String,
    kind: String,
    aliases: Vec<Alias>,
    /// v1alpha1 calls these `overrides`, and calls options `flags`.
    #[serde(alias = "overrides")]
    defaults: Vec<Defaults>,
    #[serde(skip_serializing_if = "String::is_empty")]
    credential_plugin_policy: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    credential_plugin_allowlist: Vec<AllowlistEntry>,
}

/// An allowed credential plugin.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct AllowlistEntry {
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
    options: Vec<FlagDefault>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct Defaults {
    command: String,
    #[serde(alias = "flags")]
    options: Vec<FlagDefault>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct FlagDefault {
    name: String,
    default: String,
}

/// The supported API versions. A file without one is read the same way.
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

/// Returns the first document with a supported version, since the others are for other kubectl versions. Returns `None`
/// for an empty file.
fn read(text: &str, file: &Path) -> Result<Option<Preferences>, String> {
    let text = yaml::text(text.as_bytes()).map_err(|error| error.to_string())?;
    let mut fault = None;
    for part in yaml::documents(&text) {
        match yaml::configuration::<Preferences>(part.text) {
            Ok(preferences) if VERSIONS.contains(&preferences.api_version.as_str()) => {
                if let Some(name) = unknown_field(part.text) {
                    let what = format!("strict decoding error: unknown field \"{name}\"");
                    eprintln!("kuberc: ignoring strict decoding error in {}: {what}", file.display());
                }
                return Ok(Some(preferences));
            }
            Ok(preferences) => {
                fault = fault.or_else(|| Some(format!("unsupported apiVersion {}", preferences.api_version)))
            }
            Err(error) => fault = fault.or_else(|| Some(error.to_string())),
        }
    }
    fault.map_or(Ok(None), Err)
}

/// Finds a field that no version defines.
fn unknown_field(document: &str) -> Option<String> {
    let document = yaml::single(document).ok()??;
    document.members().ok()?.into_keys().find(|name| !FIELDS.contains(name)).map(str::to_owned)
}

impl Preferences {
    pub(crate) fn load(args: &[String]) -> Result<Self> {
        let Some((file, is_named)) = kuberc_path(named(args), |name| std::env::var(name).ok())? else {
            return Ok(Self::default());
        };
        let text = match crate::resource::manifests::read_text(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound && !is_named => return Ok(Self::default()),
            text => text.map_err(|error| error.to_string()),
        };
        match text.and_then(|text| read(&text, &file)) {
            Ok(None) => {
                verbose::log_at(REASONS, || format!("kuberc: no preferences found in {}", file.display()));
                Ok(Self::default())
            }
            Ok(Some(preferences)) => Ok(preferences),
            Err(error) if is_named => Err(local_error(format!("kuberc: {}: {error}", file.display()))),
            Err(error) => {
                eprintln!("kuberc: no preferences loaded from {}: {error}", file.display());
                Ok(Self::default())
            }
        }
    }

    pub(crate) fn plugin_policy(&self) -> Result<PluginPolicy> {
        let listed = self.credential_plugin_allowlist.iter().map(|allowed| allowed.command.clone()).collect();
        PluginPolicy::parse(&self.credential_plugin_policy, listed)
    }

    /// Expands an alias in the command line.
    pub(crate) fn expanded(&self, args: Vec<String>) -> Result<Vec<String>> {
        let Some(at) = verbs::first(&args) else { return Ok(args) };
        let Some(alias) = self.aliases.iter().find(|alias| alias.name == args[at]) else { return Ok(args) };
        if verbs::begins(&args[at..]) {
            eprintln!("Warning: Setting alias {:?} to a built-in command is not supported", alias.name);
            return Ok(args);
        }
        let command = words(&alias.command);
        let missing = || local_error(format!("command {:?} not found to set alias {:?}", alias.command, alias.name));
        let (verb, _) = verbs::find(&command).ok_or_else(missing)?;
        let (before, after) = (&args[..at], &args[at + 1..]);
        let options = unset_defaults(verb.name, &alias.options, &[before, after].concat())?;
        Ok([&command[..], &options[..], before, &alias.prepend_args[..], after, &alias.append_args[..]].concat())
    }

    /// Adds the default flags of a command to its arguments.
    pub(crate) fn with_defaults(&self, verb: &str, rest: Vec<String>) -> Result<Vec<String>> {
        let mut whole = Vec::new();
        for defaults in &self.defaults {
            match verbs::find(&words(&defaults.command)) {
                Some((meant, _)) if meant.name == verb => {
                    whole.append(&mut unset_defaults(verb, &defaults.options, &rest)?);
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

/// The default flags that the command line does not set.
fn unset_defaults(verb: &str, options: &[FlagDefault], args: &[String]) -> Result<Vec<String>> {
    let known = verbs::flags_of(verb);
    // Parse errors are reported later.
    let typed = flags::parse(&known, args).unwrap_or_default();
    if let Some(option) = options.iter().find(|option| !known.iter().any(|flag| flag.name == option.name)) {
        return Err(local_error(format!("invalid flag {} for command {verb}", option.name)));
    }
    let left = options.iter().filter(|option| !typed.has(&option.name));
    Ok(left.map(|option| format!("--{}={}", option.name, option.default)).collect())
}

/// The value of `--kuberc`.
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

/// The kuberc path, and whether a flag or variable set it explicitly.
fn kuberc_path(flag: Option<String>, variable: impl Fn(&str) -> Option<String>) -> Result<Option<(PathBuf, bool)>> {
    let named = variable("KUBERC").filter(|file| !file.is_empty());
    let is_off = named.as_deref() == Some("off") || variable("KUBECTL_KUBERC").as_deref() == Some("false");
    match flag.filter(|file| !file.is_empty()) {
        Some(_) if is_off => {
            Err(local_error("disabling kuberc via KUBERC=off and passing kuberc flag are mutually exclusive"))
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

    fn line(preferences: &Preferences, line: &str) -> String {
        preferences.expanded(words(line)).unwrap().join(" ")
    }

    #[test]
    fn expands_aliases() {
        let preferences: Preferences = yaml::configuration(FILE).unwrap();
        assert_eq!(line(&preferences, "pods -n shop"), "get --output=wide pods -n shop");
        assert_eq!(line(&preferences, "-n shop pods web -oyaml"), "get -n shop pods web -oyaml");
        assert_eq!(line(&preferences, "get nodes"), "get nodes", "nothing takes the place of kubectl's own");
        assert_eq!(line(&preferences, "crb x"), "create rolebinding x -- test");
        let wrong: Preferences = yaml::configuration("aliases: [{name: x, command: nope}]").unwrap();
        assert!(wrong.expanded(words("x")).is_err() && wrong.expanded(words("y")).is_ok());
    }

    #[test]
    fn uses_first_document_with_known_version() {
        let read = |text: &str| read(text, Path::new("kuberc"));
        let other = "---\napiVersion: kubectl.config.k8s.io/v9\nkind: Preference\n---";
        let preferences = read(&format!("{other}{FILE}")).unwrap().unwrap();
        assert_eq!(line(&preferences, "crb x"), "create rolebinding x -- test");
        assert!(read(other).unwrap_err().contains("v9"));
        assert!(read("# nothing yet\n").unwrap().is_none());
        assert_eq!(unknown_field("kind: Preference\nunknown: invalid\n").as_deref(), Some("unknown"));
        assert_eq!(unknown_field(FILE), None);
    }

    #[test]
    fn explicit_flags_override_defaults() {
        let preferences: Preferences = yaml::configuration(FILE).unwrap();
        let rest = |verb: &str, rest: &str| preferences.with_defaults(verb, words(rest)).unwrap().join(" ");
        assert_eq!(rest("delete", "pod a"), "--wait=false pod a");
        assert_eq!(rest("delete", "pod a --wait"), "pod a --wait");
        assert_eq!(rest("get", "pods"), "pods");
        let wrong: Preferences =
            yaml::configuration("overrides: [{command: get, flags: [{name: nope, default: x}]}]").unwrap();
        assert!(wrong.with_defaults("get", Vec::new()).is_err());
    }

    #[test]
    fn resolves_kuberc_path_or_off() {
        let place = |line: &str, preferences: &str| {
            let variable = |name: &str| match name {
                "HOME" => Some("/home/a".to_owned()),
                "KUBERC" => Some(preferences.to_owned()),
                _ => None,
            };
            super::kuberc_path(named(&words(line)), variable).ok()
        };
        assert_eq!(place("get pods", ""), Some(Some(("/home/a/.kube/kuberc".into(), false))));
        assert_eq!(place("get --kuberc x pods", "/rc"), Some(Some(("x".into(), true))));
        assert_eq!(place("exec a -- sh --kuberc=x", "/rc"), Some(Some(("/rc".into(), true))));
        assert_eq!((place("get pods", "off"), place("get --kuberc=x", "off")), (Some(None), None));
    }
}
