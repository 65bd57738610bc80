//! The configuration file and its `.d` drop-in directory: YAML whose keys are flag names.
//!
//! Entries are inserted before the command-line arguments, so flags override them. A key whose environment variable is
//! set is skipped, so the environment overrides them too.

use super::k3s;
use anyhow::{Context, anyhow, bail};
use objects::yaml;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The Jaro-Winkler similarity to a flag name above which an unknown key counts as a typo.
const TYPO_SIMILARITY: f64 = 0.88;

/// One key of a configuration file.
#[derive(Debug)]
struct Setting {
    key: String,
    /// The file and line.
    location: String,
    items: Vec<Item>,
}

#[derive(Debug, Clone)]
struct Item {
    /// The value as written. The flag's parser interprets it.
    text: String,
    /// The value as a YAML boolean, if it is one.
    flag: Option<bool>,
}

/// Returns `args` with the configuration entries inserted after the subcommand and k3s flags translated.
pub(crate) fn merge(command: &clap::Command, args: Vec<OsString>) -> anyhow::Result<Vec<OsString>> {
    let subcommand = args.get(1).and_then(|name| name.to_str()).and_then(|name| command.find_subcommand(name));
    let Some(subcommand) = subcommand.filter(|sub| sub.get_arguments().any(|arg| arg.get_long() == Some("config")))
    else {
        return Ok(args);
    };
    let is_service = matches!(subcommand.get_name(), "server" | "agent");
    let typed = if is_service {
        k3s::translate_args(&args[2..], &|name| find(subcommand, name).is_some())?
    } else {
        args[2..].to_vec()
    };
    let (path, explicit) = config_path(&typed);
    let mut settings = read_all(&path, explicit)?;
    // Agents may share the servers' file. Other commands read it too and use only their own keys.
    let others: &[&str] = match subcommand.get_name() {
        "server" => &[],
        "agent" => &["server"],
        _ => &["server", "agent"],
    };
    let others: Vec<_> = others.iter().filter_map(|name| command.find_subcommand(name)).collect();
    // Logging is not initialized yet.
    for stray in
        settings.extract_if(.., |setting| is_ignorable(subcommand, &others, &setting.key)).filter(|_| is_service)
    {
        eprintln!("rk: {}: ignoring unknown key {:?}{}", stray.location, stray.key, suggestion(subcommand, &stray.key));
    }
    if is_service {
        for warning in settings.iter().flat_map(metrics_warnings) {
            eprintln!("rk: {warning}");
        }
    }
    let entries = arguments(subcommand, &others, &settings)?;
    Ok(args[..2].iter().cloned().chain(entries.into_iter().map(OsString::from)).chain(typed).collect())
}

/// Warnings for the values of a k3s key that only open metrics ports.
fn metrics_warnings(setting: &Setting) -> Vec<String> {
    let values = setting.items.iter().map(|item| item.word(k3s::is_switch(&setting.key)));
    let warnings = values.filter_map(|value| k3s::metrics_warning(&setting.key, value));
    warnings.map(|warning| format!("{}: {warning}", setting.location)).collect()
}

fn config_path(typed: &[OsString]) -> (PathBuf, bool) {
    let mut given = None;
    for (index, arg) in typed.iter().enumerate() {
        let Some(arg) = arg.to_str() else { continue };
        if let Some(value) = arg.strip_prefix("--config=") {
            given = Some(OsString::from(value));
        } else if arg == "--config" {
            given = typed.get(index + 1).cloned();
        }
    }
    match given.or_else(|| std::env::var_os("RK_CONFIG")) {
        Some(path) => (PathBuf::from(path), true),
        None => (PathBuf::from(super::DEFAULT_CONFIG_FILE), false),
    }
}

/// Reads the file and then its drop-ins in name order. The file may be missing unless it was set explicitly.
fn read_all(path: &Path, explicit: bool) -> anyhow::Result<Vec<Setting>> {
    let mut settings = Vec::new();
    let mut directory = path.as_os_str().to_owned();
    directory.push(".d");
    let more = drop_in_files(Path::new(&directory))
        .with_context(|| format!("cannot read directory {}", directory.display()))?;
    for (file, must) in std::iter::once((path.to_owned(), explicit)).chain(more.into_iter().map(|file| (file, true))) {
        match std::fs::read(&file) {
            Ok(bytes) => overlay(&mut settings, read(&file, &bytes)?),
            Err(error) if error.kind() == ErrorKind::NotFound && !must => {}
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read configuration file {}", file.display()));
            }
        }
    }
    Ok(settings)
}

fn drop_in_files(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(Vec::new()),
        entries => entries?,
    };
    let is_yaml = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml");
    let mut files = entries.map(|entry| entry.map(|entry| entry.path())).collect::<std::io::Result<Vec<_>>>()?;
    files.retain(is_yaml);
    files.sort();
    Ok(files)
}

/// Merges a later file. Its values replace earlier ones, or are appended if the key ends in `+`.
fn overlay(settings: &mut Vec<Setting>, more: Vec<Setting>) {
    for mut setting in more {
        let key = setting.key.trim_end_matches('+').to_owned();
        let adds = key != setting.key;
        setting.key = key;
        match settings.iter_mut().find(|known| known.key == setting.key) {
            Some(known) if adds => known.items.append(&mut setting.items),
            Some(known) => *known = setting,
            None => settings.push(setting),
        }
    }
}

/// The settings of one file, in the order of its lines.
fn read(path: &Path, bytes: &[u8]) -> anyhow::Result<Vec<Setting>> {
    let place = || format!("configuration file {}", path.display());
    let text = yaml::text(bytes).with_context(place)?;
    let Some(document) = yaml::single(&text).with_context(place)? else { return Ok(Vec::new()) };
    let members = document.members().map_err(|error| match error {
        yaml::Error::Expected { line, .. } => anyhow!("line {line}: must be a mapping of flag names to values"),
        error => error.into(),
    });
    let mut members: Vec<_> = members.with_context(place)?.into_iter().collect();
    members.sort_by_key(|(_, value)| value.line);
    let mut settings = Vec::new();
    for (key, value) in members {
        let mut items = Vec::new();
        // A key without a value is ignored.
        for item in value.items().iter().filter(|item| !item.is_null()) {
            let refused = || format!("{}: line {}: {key} must be a value or a list of values", place(), item.line);
            items.push(Item { text: item.text().with_context(refused)?.to_owned(), flag: item.flag().ok() });
        }
        settings.push(Setting { key: key.to_owned(), location: format!("{}: line {}", place(), value.line), items });
    }
    Ok(settings)
}

/// Finds a flag by name or alias.
fn find<'a>(command: &'a clap::Command, name: &str) -> Option<&'a clap::Arg> {
    let is_named = |flag: &&clap::Arg| {
        let names = flag.get_long_and_visible_aliases();
        names.is_some_and(|names| names.contains(&name))
    };
    command.get_arguments().find(is_named)
}

/// Whether an unknown key probably belongs to another version or program. A typo does not, and aborts startup, because
/// the setting would otherwise silently have no effect.
fn is_ignorable(subcommand: &clap::Command, others: &[&clap::Command], key: &str) -> bool {
    let is_far = |command: &clap::Command| {
        find(command, key).is_none()
            && most_similar_flag(command, key).is_none_or(|(likeness, _)| likeness < TYPO_SIMILARITY)
    };
    k3s::alternative(key).is_none() && others.iter().copied().chain([subcommand]).all(is_far)
}

/// Converts settings to arguments, skipping keys of `others`. Reports all unknown keys together.
fn arguments(
    subcommand: &clap::Command,
    others: &[&clap::Command],
    settings: &[Setting],
) -> anyhow::Result<Vec<String>> {
    let (mut arguments, mut unknown) = (Vec::new(), Vec::new());
    // The last value wins, so put k3s's default registry first and let an explicit image override it.
    let is_general = |setting: &&Setting| setting.key == "system-default-registry";
    for setting in settings.iter().filter(is_general).chain(settings.iter().filter(|setting| !is_general(setting))) {
        let key = setting.key.as_str();
        let known = find(subcommand, key).filter(|_| key != "config");
        if known.is_some_and(|flag| matches!(flag.get_action(), clap::ArgAction::Count)) {
            arguments.extend(counted_flag(setting)?);
        } else if let Some(flag) = known {
            let switch = is_switch(flag);
            arguments.extend(setting.items.iter().map(|item| format!("--{key}={}", item.word(switch))));
        } else if !others.iter().any(|other| find(other, key).is_some()) {
            match translate_k3s_key(subcommand, setting) {
                Ok(more) => arguments.extend(more),
                Err(why) => unknown.push(format!("{}: {why}", setting.location)),
            }
        }
    }
    if !unknown.is_empty() {
        bail!(unknown.join("\n"));
    }
    let is_set = |word: &String| {
        let flag = find(subcommand, k3s::flag_of(word));
        flag.and_then(clap::Arg::get_env).is_some_and(|name| std::env::var_os(name).is_some())
    };
    arguments.retain(|word| !is_set(word));
    Ok(arguments)
}

/// A flag such as `--verbose` takes no value, so its key states how often to repeat the flag.
fn counted_flag(setting: &Setting) -> anyhow::Result<Vec<String>> {
    let Setting { key, location, items } = setting;
    let Some(item) = items.last() else { return Ok(Vec::new()) };

    let count = item.flag.map(u8::from).or_else(|| item.text.parse().ok());
    let count = count.with_context(|| format!("{location}: {key} must be true, false or a number such as 2"))?;
    Ok(vec![format!("--{key}"); usize::from(count)])
}

/// Translates a k3s key to rk arguments, or returns the error with advice.
fn translate_k3s_key(subcommand: &clap::Command, setting: &Setting) -> Result<Vec<String>, String> {
    let key = setting.key.as_str();
    let has = |name: &str| find(subcommand, name).is_some();
    let unknown = || format!("unknown key {key:?}{}", suggestion(subcommand, key));
    let mut arguments = Vec::new();
    for item in &setting.items {
        match k3s::translate_flag(key, item.word(k3s::is_switch(key)), &has) {
            Some(Ok(more)) => arguments.extend(more),
            // The key may be supported with other values, so do not call it unknown.
            Some(Err(why)) => return Err(format!("{key}: {why}")),
            None => return Err(unknown()),
        }
    }
    if setting.items.is_empty() && k3s::alternative(key).is_none() {
        return Err(unknown());
    }
    Ok(arguments)
}

impl Item {
    fn word(&self, switch: bool) -> &str {
        match self.flag {
            Some(true) if switch => "true",
            Some(false) if switch => "false",
            _ => &self.text,
        }
    }
}

/// Whether the flag is boolean.
fn is_switch(argument: &clap::Arg) -> bool {
    argument.get_possible_values().iter().any(|value| value.matches("true", false))
}

/// A hint on what to write instead, if there is one.
fn suggestion(subcommand: &clap::Command, key: &str) -> String {
    if let Some(way_out) = k3s::alternative(key) {
        return format!("; in rk, {way_out}");
    }

    // A name that starts differently may mean the opposite, as with `enable-` and `disable-`.
    let best = most_similar_flag(subcommand, key)
        .filter(|(likeness, name)| *likeness >= TYPO_SIMILARITY && name.chars().next() == key.chars().next());
    best.map(|(_, name)| format!("; did you mean {name:?}?")).unwrap_or_default()
}

fn most_similar_flag<'c>(command: &'c clap::Command, key: &str) -> Option<(f64, &'c str)> {
    let names = command.get_arguments().filter_map(clap::Arg::get_long).filter(|name| *name != "config");
    names.map(|name| (strsim::jaro_winkler(name, key), name)).max_by(|a, b| a.0.total_cmp(&b.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::CommandFactory;

    fn read(text: &str) -> anyhow::Result<Vec<String>> {
        let command = Cli::command();
        let settings = super::read(Path::new("/etc/rk/config.yaml"), text.as_bytes())?;
        arguments(command.find_subcommand("server").unwrap(), &[], &settings)
    }

    #[test]
    fn scalars_and_lists_become_flags() {
        let got = read("https-listen-port: 7443\ntls-san: [a, b]\ndemo: true\n").unwrap();
        assert_eq!(got, ["--https-listen-port=7443", "--tls-san=a", "--tls-san=b", "--demo=true"]);
        assert!(read("").unwrap().is_empty());
    }

    #[test]
    fn values_are_passed_as_written() {
        let got = read("token: 12e4\nwrite-kubeconfig-mode: 0o644\nnode-name: 1_0\ncluster-domain: \"on\"\ndemo: on\n");
        let expected =
            ["--token=12e4", "--write-kubeconfig-mode=0o644", "--node-name=1_0", "--cluster-domain=on", "--demo=true"];
        assert_eq!(got.unwrap(), expected);
    }

    #[test]
    fn lines_may_end_in_cr() {
        assert_eq!(
            read("# A comment.\rnode-name: shed\rtls-san:\r- a\r").unwrap(),
            ["--node-name=shed", "--tls-san=a"]
        );
    }

    #[test]
    fn tolerates_editor_artifacts_and_empty_values() {
        let expected = ["--tls-san=a"];
        for text in ["\u{feff}tls-san: a\r\n", "---\ntls-san: [a]\n---\n", "tls-san:\n- a\n-\ntoken:\nnode-label: ~\n"]
        {
            assert_eq!(read(text).unwrap(), expected, "{text:?}");
        }
        assert!(read("---\n# nothing\n").unwrap().is_empty());
        for (text, words) in [("a: 1\n---\ntoken: x\n", "line 2: "), ("token: x\ntoken: y\n", "line 2: key \"token\"")]
        {
            let error = format!("{:#}", read(text).unwrap_err());
            assert!(error.contains("/etc/rk/config.yaml") && error.contains(words), "{error}");
        }
    }

    #[test]
    fn reports_tab_indentation_with_its_line() {
        let error = format!("{:#}", read("tls-san:\n\t- a\n\t- b\n").unwrap_err());
        assert!(error.contains("line 2: ") && error.ends_with("with spaces"), "{error}");
    }

    #[test]
    fn unknown_key_error_names_file_and_suggests_flag() {
        let error = read("cluster-cdir: 10.0.0.0/8").unwrap_err().to_string();
        assert!(error.contains("/etc/rk/config.yaml") && error.contains("\"cluster-cidr\""), "{error}");
    }

    #[test]
    fn ignores_foreign_keys_and_rejects_typos() {
        let command = Cli::command();
        let [server, agent] = ["server", "agent"].map(|name| command.find_subcommand(name).unwrap());
        let is_stray = |key: &str| is_ignorable(agent, &[server], key);
        for key in ["multus", "ingress-controller", "no-such-thing"] {
            assert!(is_stray(key), "{key}");
        }
        for key in ["cluster-cdir", "data_dir", "anonymous-authentication", "docker", "flannel-iface", "tls-san"] {
            assert!(!is_stray(key), "{key}");
        }
    }

    #[test]
    fn k3s_keys_are_translated_or_get_advice() {
        let text = "secrets-encryption: on\nflannel-iface: eth1\nkube-apiserver-arg: [anonymous-auth=false, profiling=false]\n\
                    kube-reserved: memory=1Gi\ndisable-helm-controller: yes\ncluster-init: true\n";
        let expected = ["--flannel-iface=eth1", "--anonymous-auth=false", "--kube-reserved=memory=1Gi"];
        let taken = read(text).unwrap();
        assert_eq!(taken[..3], expected);
        assert_eq!(taken[3..], ["--disable=helm-controller"]);
    }

    #[test]
    fn explicit_image_overrides_the_default_registry() {
        let taken = read("helm-job-image: lab/helm\nsystem-default-registry: reg.lab\n").unwrap();
        assert!(taken.len() == 2 && taken[1] == "--helm-job-image=lab/helm", "{taken:?}");
    }

    #[test]
    fn reports_all_unknown_keys_together() {
        let error = read("docker: true\ncluster-cdir: 10.0.0.0/8\ntoken: t\nrootless: yes\n").unwrap_err().to_string();
        let lines: Vec<_> = error.lines().collect();
        assert_eq!(lines.len(), 3, "{error}");
        for (line, words) in lines.iter().zip([
            ["line 1: docker: ", "built in"],
            ["line 2: unknown key \"cluster-cdir\"", "did you mean \"cluster-cidr\""],
            ["line 4: rootless: ", "remove it"],
        ]) {
            assert!(words.iter().all(|word| line.contains(word)), "{line}");
        }
    }

    #[test]
    fn unsupported_value_is_not_reported_as_unknown_key() {
        for (text, told) in [
            (
                "etcd-snapshot-schedule-cron: 61 * * * *\n",
                "line 1: etcd-snapshot-schedule-cron: snapshot-interval takes",
            ),
            ("kube-apiserver-arg: [nope=1]\n", "line 1: kube-apiserver-arg: nope: this setting is not supported"),
        ] {
            let error = read(text).unwrap_err().to_string();
            assert!(error.contains(told) && !error.contains("unknown"), "{error}");
        }
    }

    #[test]
    fn drop_ins_replace_or_append() {
        let folder = std::env::temp_dir().join(format!("rk-config-d-{}", std::process::id()));
        std::fs::create_dir_all(folder.join("config.yaml.d")).unwrap();
        for (name, text) in [
            ("config.yaml", "tls-san: [a]\nnode-label: [x=1]\ntoken: first\n"),
            ("config.yaml.d/20-b.yaml", "token: last\nnode-label+: [z=3]\n"),
            ("config.yaml.d/10-a.yaml", "token: second\nnode-label+: [y=2]\ntls-san: b\n"),
            ("config.yaml.d/notes.txt", "no: yaml: at all"),
        ] {
            std::fs::write(folder.join(name), text).unwrap();
        }
        let command = Cli::command();
        let settings = read_all(&folder.join("config.yaml"), true).unwrap();
        let got = arguments(command.find_subcommand("server").unwrap(), &[], &settings).unwrap();
        assert_eq!(got, ["--tls-san=b", "--node-label=x=1", "--node-label=y=2", "--node-label=z=3", "--token=last"]);
        assert!(read_all(&folder.join("other.yaml"), true).is_err());
        assert!(read_all(&folder.join("other.yaml"), false).unwrap().is_empty());
        std::fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn other_commands_use_only_their_own_keys() {
        let command = Cli::command();
        let [snapshot, server, agent] =
            ["snapshot", "server", "agent"].map(|name| command.find_subcommand(name).unwrap());
        let read = |text: &str| {
            let settings = super::read(Path::new("config.yaml"), text.as_bytes())?;
            arguments(snapshot, &[server, agent], &settings)
        };
        assert_eq!(
            read("no-offline-start: true\ndemo: true\ns3: true\ns3-bucket: b\n").unwrap(),
            ["--s3=true", "--s3-bucket=b"]
        );
        assert!(read("s3-buket: b").unwrap_err().to_string().contains("\"s3-bucket\""));
    }

    #[test]
    fn rejects_top_level_list_and_nested_map() {
        assert!(format!("{:#}", read("[a]").unwrap_err()).contains("mapping"));
        assert!(read("token: {a: b}").unwrap_err().to_string().contains("token"));
        let colon = format!("{:#}", read("demo: true\noidc-groups-prefix: oidc:\n").unwrap_err());
        assert!(colon.contains("line 2: ") && colon.ends_with("needs quotes"), "{colon}");
    }

    #[test]
    fn metrics_keys_give_warnings() {
        let text = "etcd-expose-metrics: true\nkube-scheduler-arg: [bind-address=0.0.0.0]\n";
        assert!(read(text).unwrap().is_empty());
        let settings = super::read(Path::new("config.yaml"), text.as_bytes()).unwrap();
        let warnings: Vec<_> = settings.iter().flat_map(metrics_warnings).collect();
        assert_eq!(warnings.len(), 2);
        assert!(warnings[1].contains("line 2: ignoring bind-address in kube-scheduler-arg"), "{warnings:?}");
    }

    #[test]
    fn does_not_suggest_the_opposite_key() {
        let rk = Cli::command();
        for key in ["enable-network-policy", "offline-start"] {
            assert_eq!(suggestion(rk.find_subcommand("server").unwrap(), key), "", "{key}");
        }
    }

    #[test]
    fn every_switch_can_be_a_key() {
        let rk = Cli::command();
        let flags = rk.find_subcommand("server").unwrap().get_arguments();
        for key in flags.filter(|flag| !flag.get_action().takes_values()).filter_map(clap::Arg::get_long) {
            let mut words = vec!["rk".to_owned(), "server".to_owned()];
            words.extend(read(&format!("{key}: true\n")).unwrap());
            assert!(rk.clone().try_get_matches_from(words).is_ok(), "{key}");
        }

        assert_eq!(read("verbose: 2\n").unwrap(), ["--verbose", "--verbose"]);
        assert!(read("verbose: false\n").unwrap().is_empty());
        assert!(read("verbose: loud\n").is_err());
    }
}
