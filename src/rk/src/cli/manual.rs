//! Tests the manual against the command line: every `rk` command in it parses, rk can read every configuration file in
//! it, and the tables of `docs/reference/configuration.md` are generated from the flags.

use super::Cli;
use crate::config::file;
use anyhow::ensure;
use apiserver::external_auth::AuthenticationConfiguration;
use apiserver::{AuditPolicy, EncryptionConfiguration};
use clap::{Arg, Command, CommandFactory};
use host::registries;
use objects::yaml;
use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};

/// If this variable is set, the configuration page is regenerated instead of compared.
const WRITE: &str = "WRITE_MANUAL";
/// Flags of other programs that the manual mentions.
const OTHERS: &[&str] = &[
    "cgroupns",
    "datastore-endpoint",
    "default-volumes-to-fs-backup",
    "disable-cloud-controller",
    "feature-gates",
    "flannel-backend",
    "flannel-external-ip",
    "force-conflicts",
    "help",
    "kube-apiserver-arg",
    "kube-controller-manager-arg",
    "kubelet-insecure-tls",
    "match-server-version",
    "overwrite",
    "privileged",
    "profile",
    "server-side",
    "set",
    "stop-timeout",
    "take-ownership",
    "version",
];
/// The first line of a block that shows settings.
const CONFIG_HEADER: &str = "# /etc/rk/config.yaml";
/// Keys in the guides' inline code that look like settings of rk, but are not.
const OTHER_KEYS: &[&str] = &["default-runtime", "k8s-app"];
/// Pages and directories about building and measuring rk. They show the flags of other programs.
const NOT_FOR_USERS: &[&str] = &["docs/internals", "docs/reference/benchmarks.md", "docs/reference/conformance.md"];
/// Replaces the placeholder for a secret: 32 bytes in Base64.
const SECRET: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The path (relative to the repository) and the text of each page for users.
fn pages() -> Vec<(String, String)> {
    let mut pending = vec!["README.md".to_owned(), "docs".to_owned()];
    let mut pages = Vec::new();
    while let Some(name) = pending.pop() {
        let path = root().join(&name);
        if NOT_FOR_USERS.contains(&name.as_str()) {
            continue;
        }
        if path.is_dir() {
            let entries = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name());
            pending.extend(entries.map(|entry| format!("{name}/{}", entry.to_string_lossy())));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            pages.push((name, fs::read_to_string(path).unwrap()));
        }
    }
    pages
}

/// A page's fenced blocks with their languages, and the text around them.
fn parts(page: &str) -> (Vec<(&str, String)>, String) {
    let (mut blocks, mut around) = (Vec::new(), String::new());
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        let Some(language) = line.trim_start().strip_prefix("```") else {
            around.push_str(line);
            around.push('\n');
            continue;
        };
        // In a list, the whole block is indented.
        let indent = line.len() - line.trim_start().len();
        let inside = lines.by_ref().take_while(|line| line.trim() != "```");
        let inside: Vec<_> = inside.map(|line| line.get(indent..).unwrap_or_default()).collect();
        blocks.push((language, inside.join("\n")));
    }
    (blocks, around)
}

/// The `rk` commands of a script, split into words. Quoting is ignored. An installer line that names a role counts as
/// the command of the service that it installs.
fn commands(script: &str) -> Vec<Vec<String>> {
    let script = script.replace("\\\n", " ");
    let script = script.replace("sh -s - server", "rk server").replace("sh -s - agent", "rk agent --server=URL");
    let lines = script.lines().map(|line| line.split(" #").next().unwrap_or_default());
    let commands = lines.flat_map(|line| line.split(['|', ';', '&', '>']));
    let words = commands.map(|command| {
        let words = command.split_whitespace().skip_while(|word| *word == "sudo" || word.contains('='));
        words.map(|word| word.trim_matches(['\'', '"']).to_owned()).collect::<Vec<_>>()
    });
    words.filter(|words| words.first().is_some_and(|word| word == "rk")).collect()
}

/// Reports a command or flag in inline `code` that rk does not have.
fn unknown(rk: &Command, code: &str) -> Option<String> {
    let (mut path, mut words) = (vec![rk], code.split_whitespace().peekable());
    if words.next_if_eq(&"rk").is_some() {
        while let Some(next) = words.peek().and_then(|word| path.last().copied()?.find_subcommand(word)) {
            path.push(next);
            words.next();
        }
        let is_word = |word: &&str| {
            !word.starts_with('-') && word.chars().all(|letter| letter.is_ascii_lowercase() || letter == '-')
        };
        if path.len() == 1 && words.peek().is_some_and(is_word) {
            return Some(format!("rk has no such command: {code}"));
        }
    } else if code.starts_with("--") {
        // A bare flag may belong to any command.
        path.extend(rk.get_subcommands().flat_map(|command| std::iter::once(command).chain(command.get_subcommands())));
    } else {
        return None;
    }
    let flags = words.filter_map(|word| word.trim_start_matches('[').strip_prefix("--"));
    let mut names = flags.map(|flag| flag.split(|sign: char| !sign.is_ascii_alphanumeric() && sign != '-').next());
    let is_known = |name: &str| {
        let of = |command: &&Command| command.get_arguments().any(|flag| is_called(flag, name));
        name.is_empty() || OTHERS.contains(&name) || path.iter().any(of)
    };
    names.find_map(|name| name.filter(|name| !is_known(name)).map(|name| format!("no flag --{name}: {code}")))
}

fn is_called(flag: &Arg, name: &str) -> bool {
    flag.get_long_and_visible_aliases().is_some_and(|names| names.contains(&name))
}

/// Whether `key` is a key of `config.yaml`. A server has all keys of an agent.
fn is_setting(rk: &Command, key: &str) -> bool {
    is_setting_of(rk, "server", key) || is_setting_of(rk, "agent", key)
}

fn is_setting_of(rk: &Command, role: &str, key: &str) -> bool {
    rk.find_subcommand(role).unwrap().get_arguments().any(|flag| is_called(flag, key))
}

/// Turns inline code such as `max-pods: 50` into a configuration file. Kubernetes fields have no hyphens.
fn inline_setting(rk: &Command, code: &str) -> Option<String> {
    let (key, _) = code.split_once(": ")?;
    let is_hyphenated = key.contains('-') && key.chars().all(|sign| matches!(sign, 'a'..='z' | '0'..='9' | '-'));
    let is_ours = is_setting(rk, key) || (is_hyphenated && !OTHER_KEYS.contains(&key));

    is_ours.then(|| format!("{CONFIG_HEADER}\n{code}"))
}

/// The top-level keys of a YAML document, if it is a mapping.
fn keys(text: &str) -> anyhow::Result<Vec<String>> {
    let Some(document) = yaml::single(text)? else { return Ok(Vec::new()) };
    let members = document.members().unwrap_or_default();

    Ok(members.into_keys().map(str::to_owned).collect())
}

/// Parses a YAML block as rk parses that file. The black-box suite validates API objects.
fn read(rk: &Command, block: &str, path: &Path) -> anyhow::Result<()> {
    let text = block.replace('…', SECRET);
    fs::write(path, &text)?;
    if text.starts_with(CONFIG_HEADER) {
        // rk itself only warns about a key that resembles no flag.
        for key in keys(&text)? {
            ensure!(is_setting(rk, key.trim_end_matches('+')), "rk has no setting {key:?}");
        }

        let is_for_servers = keys(&text)?.iter().all(|key| is_setting_of(rk, "server", key.trim_end_matches('+')));
        let role: &[&str] = if is_for_servers { &["server"] } else { &["agent", "--server=https://server:6443"] };
        let config = format!("--config={}", path.display());
        let typed = [&["rk"], role, &[config.as_str()]].concat().into_iter().map(Into::into).collect();
        rk.clone().try_get_matches_from(file::merge(rk, typed)?)?;
        return Ok(());
    }
    if text.starts_with("# /etc/rk/registries.yaml") {
        registries::load(path)?;
        return Ok(());
    }
    match text.lines().find_map(|line| line.strip_prefix("kind: ")) {
        Some("Policy") => drop(AuditPolicy::parse(&text)?),
        Some("AuthenticationConfiguration") => drop(AuthenticationConfiguration::read(&text)?),
        Some("EncryptionConfiguration") => drop(EncryptionConfiguration::parse(&text)?),
        Some(_) => {}
        None => {
            let has_settings = keys(&text)?.iter().any(|key| is_setting(rk, key));
            ensure!(!has_settings, "start a block of settings with {CONFIG_HEADER:?}");
        }
    }
    Ok(())
}

/// The sections of the configuration page.
fn configuration() -> String {
    let rk = Cli::command();
    let flags = |name: &str| {
        let flags = rk.find_subcommand(name).unwrap().get_arguments();
        flags.filter(|flag| flag.get_long().is_some() && !flag.is_hide_set()).collect::<Vec<_>>()
    };
    let is_among = |flag: &Arg, others: &[&Arg]| {
        others.iter().any(|other| other.get_id() == flag.get_id() && other.get_help() == flag.get_help())
    };
    let (server, agent) = (flags("server"), flags("agent"));
    let role = |flag: &Arg| if is_among(flag, &agent) { "both" } else { "server" };
    let agent_only = agent.iter().filter(|flag| !is_among(flag, &server)).map(|flag| (flag, "agent"));
    let mut sections: Vec<(&str, String)> = Vec::new();
    for (flag, role) in server.iter().map(|flag| (flag, role(flag))).chain(agent_only) {
        let heading = flag.get_help_heading().unwrap_or_else(|| panic!("{flag:?} has no help_heading"));
        match sections.iter_mut().find(|(title, _)| *title == heading) {
            Some((_, rows)) => rows.push_str(&row(flag, role)),
            None => sections.push((heading, row(flag, role))),
        }
    }
    let section = |(title, rows): (&str, String)| {
        format!("\n## {title}\n\n| Flag | Role | Default | Description |\n|---|---|---|---|\n{rows}")
    };
    sections.into_iter().map(section).collect()
}

fn row(flag: &Arg, role: &str) -> String {
    let names = flag.get_long_and_visible_aliases().unwrap_or_default();
    let mut shown = quoted(names.iter().map(|name| format!("--{name}")));
    let usual = names.first().map(|name| format!("RK_{}", name.to_uppercase().replace('-', "_")));
    let variable = flag.get_env().map(|name| name.to_string_lossy().into_owned());
    if let Some(variable) = variable.filter(|variable| Some(variable) != usual.as_ref()) {
        shown.push_str(&format!(" (`{variable}`)"));
    }
    let help = flag.get_help().map(ToString::to_string).unwrap_or_default();
    let (help, default) = match help.strip_suffix(']').and_then(|help| help.rsplit_once(" [default: ")) {
        Some((help, default)) => (help, default.to_owned()),
        None => (help.as_str(), quoted(flag.get_default_values().iter().map(|value| value.to_string_lossy()))),
    };
    let values = flag.get_possible_values();
    let values: Vec<_> = values.iter().filter(|value| !value.is_hide_set()).map(|value| value.get_name()).collect();
    // Do not list the values of boolean flags.
    let is_choice = !values.is_empty() && !values.contains(&"true");
    let values = if is_choice { format!(" ({})", quoted(values)) } else { String::new() };
    format!("| {shown} | {role} | {default} | {}{values} |\n", help.replace('|', "\\|"))
}

fn quoted(texts: impl IntoIterator<Item = impl Display>) -> String {
    texts.into_iter().map(|text| format!("`{text}`")).collect::<Vec<_>>().join(", ")
}

#[test]
fn commands_and_flags_of_the_manual_exist() {
    let rk = Cli::command();
    let mut problems = Vec::new();
    for (name, page) in pages() {
        let (blocks, around) = parts(&page);
        for words in blocks.iter().filter(|(language, _)| *language == "sh").flat_map(|(_, text)| commands(text)) {
            if let Err(error) = rk.clone().try_get_matches_from(&words) {
                problems.push(format!("{name}: {}: {error}", words.join(" ")));
            }
        }
        let code = around.lines().flat_map(|line| line.split('`').skip(1).step_by(2));
        problems.extend(code.filter_map(|code| unknown(&rk, code)).map(|problem| format!("{name}: {problem}")));
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn configuration_files_of_the_manual_parse() {
    let rk = Cli::command();
    let file = std::env::temp_dir().join(format!("rk-manual-{}.yaml", std::process::id()));
    let mut problems = Vec::new();
    for (name, page) in pages() {
        let (blocks, around) = parts(&page);
        let blocks = blocks.into_iter().filter(|(language, _)| *language == "yaml").map(|(_, text)| text);

        // Only the guides' inline code is checked, because the reference quotes many keys of other programs.
        let prose = if name.starts_with("docs/guides/") { around.as_str() } else { "" };
        let code = prose.lines().flat_map(|line| line.split('`').skip(1).step_by(2));

        for block in blocks.chain(code.filter_map(|code| inline_setting(&rk, code))) {
            problems.extend(read(&rk, &block, &file).err().map(|error| format!("{name}: {error:#}\n{block}\n")));
        }
    }
    fs::remove_file(&file).unwrap();
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn wrong_settings_are_detected() {
    let rk = Cli::command();
    let file = std::env::temp_dir().join(format!("rk-manual-wrong-{}.yaml", std::process::id()));

    for (code, is_valid) in [("network: cni", true), ("network: other", false), ("no-such-thing: true", false)] {
        let block = inline_setting(&rk, code).unwrap();
        assert_eq!(read(&rk, &block, &file).is_ok(), is_valid, "{code}");
    }
    assert!(read(&rk, "network: cni", &file).is_err(), "the block lacks its first line");

    fs::remove_file(&file).unwrap();
}

#[test]
fn configuration_page_matches_the_flags() {
    let path = root().join("docs/reference/configuration.md");
    let page = fs::read_to_string(&path).unwrap();
    let (head, _) = page.split_once("\n## ").expect("the page has sections");
    let generated = format!("{head}{}", configuration());
    if std::env::var_os(WRITE).is_some() {
        fs::write(&path, generated).unwrap();
        return;
    }
    let difference = generated.lines().zip(page.lines()).find(|(expected, found)| expected != found);
    assert!(
        generated == page,
        "docs/reference/configuration.md does not match the flags: {difference:#?}\n\
         regenerate it with: {WRITE}=1 cargo test -p rk configuration_page"
    );
}

/// The anchors of a page's headings.
fn anchors(page: &str) -> impl Iterator<Item = String> {
    let headings = page.lines().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    headings.map(|heading| {
        let kept = heading.chars().filter(|sign| sign.is_alphanumeric() || matches!(sign, '-' | '_' | ' '));
        kept.collect::<String>().to_lowercase().replace(' ', "-")
    })
}

#[test]
fn links_of_the_manual_lead_somewhere() {
    let mut problems = Vec::new();
    for (name, page) in pages() {
        let path = root().join(&name);
        let (_, around) = parts(&page);
        let links = around.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
        for link in links.filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { path.clone() } else { path.with_file_name(file) };
            let is_there = || anchors(&fs::read_to_string(&target).unwrap()).any(|there| there == anchor);
            if !target.exists() || !(anchor.is_empty() || is_there()) {
                problems.push(format!("{name}: {link}"));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}
