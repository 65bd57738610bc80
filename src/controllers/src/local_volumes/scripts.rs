//! The parts of `local-path-config` that rk does not apply: the scripts of k3s's provisioner, and unknown keys.
//!
//! The stock scripts only create and delete a directory, as rk does. Any other teardown may archive the data, so rk
//! keeps that data.

use client::{Informer, Scope};
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume};
pub(super) use objects::local_volumes::RETAINED;
use objects::local_volumes::{is_local, non_empty_value};
use serde_json::{Map, Value};

use crate::context::Context;

pub(super) const CONFIG: (&str, &str) = ("kube-system", "local-path-config");

/// The keys of `config.json` that rk applies, or that make no difference without scripts.
const KNOWN_KEYS: [&str; 6] =
    ["nodePathMap", "sharedFileSystemPath", "storageClassConfigs", "minSize", "maxSize", "cmdTimeoutSeconds"];
/// The commands with which the stock scripts read their arguments.
const PREAMBLE: [&str; 12] = [
    "while getopts m:s:p: opt",
    "do",
    "case $opt in",
    "p)",
    "s)",
    "m)",
    "absolutePath=$OPTARG",
    "sizeInBytes=$OPTARG",
    "volMode=$OPTARG",
    "esac",
    "done",
    "path=$1",
];
const STOCK_SETUP: [&str; 3] = ["mkdir -m 0777 -p $VOL_DIR", "chmod 700 $VOL_DIR/..", "chmod 701 $VOL_DIR/.."];
const STOCK_TEARDOWN: [&str; 3] = ["rm -rf $VOL_DIR", "rm -fr $VOL_DIR", "rm -rf -- $VOL_DIR"];

pub(crate) fn config_informer(context: &Context) -> Informer<ConfigMap> {
    let fields = Some(format!("metadata.name={}", CONFIG.1));
    context.informers.scoped(Scope { fields, ..Scope::namespace(CONFIG.0) })
}

/// Whether the volume's reclaim policy must become `Retain` before its node can delete the data.
pub(crate) fn must_retain(config: &Informer<ConfigMap>, volume: &PersistentVolume) -> bool {
    let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());

    is_local(volume)
        && policy == Some("Delete")
        && (phase == Some("Released") || volume.metadata.deletion_timestamp.is_some())
        && non_empty_value(&volume.metadata, RETAINED).is_none()
        && config.get(CONFIG.0, CONFIG.1).is_some_and(|config| has_custom_teardown(&config))
}

fn has_custom_teardown(config: &ConfigMap) -> bool {
    ignored_keys(config).iter().any(|key| key == "teardown" || key.eq_ignore_ascii_case("teardownCommand"))
}

/// The warning for the PVC of a new volume.
pub(super) fn warning(config: &ConfigMap) -> Option<String> {
    let keys = ignored_keys(config);
    let fate = if has_custom_teardown(config) { "; the data will be kept when the PVC is deleted" } else { "" };
    let text = format!("rk ignores these keys of ConfigMap kube-system/local-path-config: {}{fate}", keys.join(", "));
    (!keys.is_empty()).then_some(text)
}

fn ignored_keys(config: &ConfigMap) -> Vec<String> {
    let mut ignored = Vec::new();
    for (key, text) in config.data.iter().flatten() {
        match key.as_str() {
            "config.json" => ignored.extend(ignored_settings(text)),
            "helperPod.yaml" => {}
            "setup" if is_stock(text, &STOCK_SETUP) => {}
            "teardown" if is_stock(text, &STOCK_TEARDOWN) => {}
            _ => ignored.push(key.clone()),
        }
    }
    ignored
}

fn ignored_settings(text: &str) -> Vec<String> {
    let Ok(mut settings) = serde_json::from_str::<Map<String, Value>>(text.trim_start_matches('\u{feff}')) else {
        // A syntax error must not lead to a deletion.
        return text.matches("teardownCommand").map(str::to_owned).collect();
    };
    settings.retain(|key, value| !KNOWN_KEYS.contains(&key.as_str()) && !value.is_null() && value.as_str() != Some(""));
    settings.keys().cloned().collect()
}

/// Whether the script runs some of the `stock` commands, and has no other effect.
fn is_stock(script: &str, stock: &[&str]) -> bool {
    let lines = script.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut commands: Vec<_> = lines.flat_map(|line| line.split(';')).map(normalize).collect();

    let sets_options =
        |command: &str| command.strip_prefix("set -").is_some_and(|all| all.chars().all(|one| "eux".contains(one)));
    commands.retain(|command| !command.is_empty() && !sets_options(command) && !PREAMBLE.contains(&command.as_str()));
    !commands.is_empty() && commands.iter().all(|command| stock.contains(&command.as_str()))
}

fn normalize(command: &str) -> String {
    let spaced = command.split_whitespace().collect::<Vec<_>>().join(" ");
    spaced.replace(['"', '{', '}'], "").replace("$absolutePath", "$VOL_DIR").replace("$path", "$VOL_DIR")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(key: &str, text: &str) -> ConfigMap {
        ConfigMap { data: Some([(key.to_owned(), text.to_owned())].into()), ..ConfigMap::default() }
    }

    #[test]
    fn accepts_the_stock_scripts() {
        let with_options = "while getopts \"m:s:p:\" opt\ndo\n case $opt in\n p)\n absolutePath=$OPTARG\n ;;\n esac\n\
                            done\n\nrm -rf ${absolutePath}";
        for (key, text) in [
            ("teardown", "#!/bin/sh\nset -eu\nrm -rf \"$VOL_DIR\""),
            ("teardown", "#!/bin/sh\r\nset -eu\r\nrm -rf \"${VOL_DIR}\"\r\n"),
            ("teardown", with_options),
            ("setup", "#!/bin/sh\nset -eu\nmkdir -m 0777 -p \"${VOL_DIR}\"\nchmod 700 \"${VOL_DIR}/..\""),
            ("helperPod.yaml", "kind: Pod"),
            ("config.json", r#"{"nodePathMap": [], "cmdTimeoutSeconds": 9, "teardownCommand": ""}"#),
        ] {
            assert_eq!(warning(&config(key, text)), None, "{text}");
        }
    }

    #[test]
    fn any_other_teardown_keeps_the_data() {
        for (key, text) in [
            ("teardown", "mv $VOL_DIR /archive"),
            ("teardown", "cp -a $VOL_DIR /archive\nrm -rf $VOL_DIR"),
            ("teardown", "#!/bin/sh\n# set -eu; rm -rf $VOL_DIR"),
            ("teardown", "rm -rf $VOL_DIR/cache"),
            ("config.json", r#"{"teardownCommand": "/archive"}"#),
            ("config.json", r#"{"teardownCommand": "/archive",}"#),
        ] {
            assert!(has_custom_teardown(&config(key, text)), "{text}");
        }
    }

    #[test]
    fn names_the_ignored_keys() {
        assert!(warning(&config("setup", "mkdir -m 0700 -p $VOL_DIR")).unwrap().ends_with(": setup"));
        assert!(warning(&config("config.json", r#"{"setupCommand": "/a"}"#)).unwrap().ends_with(": setupCommand"));
    }
}
