//! `kubectl kuberc view` and `set`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use objects::yaml;

use super::{Alias, AllowlistEntry, Defaults, FlagDefault, Preferences, VERSIONS, kuberc_path, read};
use crate::cli::flags::Args;
use crate::commands::config::save;
use crate::configuration::credential_plugin_policy::POLICIES;
use crate::error::{Error, Result, local_error};
use crate::printers::output::{OutputFormat, print_line, print_text};

const VERSION: &str = "kubectl.config.k8s.io/v1beta1";

/// The kuberc path, and whether it was set explicitly.
fn file(args: &Args) -> Result<(PathBuf, bool)> {
    let named = args.non_empty("kuberc").map(str::to_owned);
    kuberc_path(named, |name| std::env::var(name).ok())?
        .ok_or_else(|| local_error("KUBERC is disabled via KUBERC=off environment variable"))
}

/// Returns `None` if the file does not exist.
fn content(file: &Path) -> Result<Option<String>> {
    match crate::resource::manifests::read_text(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        content => content.map(Some).map_err(|error| local_error(format!("error reading kuberc file: {error}"))),
    }
}

fn parse_error(error: impl std::fmt::Display) -> Error {
    local_error(format!("error parsing kuberc file: {error}"))
}

fn write(mut preferences: Preferences, file: &Path) -> Result<()> {
    VERSION.clone_into(&mut preferences.api_version);
    "Preference".clone_into(&mut preferences.kind);
    save(file, &yaml::emit::write(&serde_json::to_value(&preferences)?))?;
    print_line(format!("Updated {}", file.display()))
}

pub(crate) fn view(args: &Args) -> Result<()> {
    let (file, is_named) = file(args)?;
    let Some(content) = content(&file)? else {
        let missing = format!("kuberc file not found at {}", file.display());
        if is_named {
            return Err(local_error(missing));
        }
        print_text(&format!(
            "{missing}\nWould you like to generate a default kuberc file with recommended options? (y/N): "
        ))?;
        let mut response = String::new();
        std::io::stdin().read_line(&mut response)?;
        return if response.trim().eq_ignore_ascii_case("y") { write(recommended(), &file) } else { Ok(()) };
    };
    let preferences = read(&content, &file).map_err(parse_error)?.unwrap_or_default();
    let (form, shown) = (OutputFormat::from_args(args)?, serde_json::to_value(&preferences)?);
    print_text(&if form.is_table() { yaml::emit::write(&shown) } else { form.write(&shown)? })
}

fn recommended() -> Preferences {
    let on = |command: &str, name: &str| Defaults {
        command: command.to_owned(),
        options: vec![FlagDefault { name: name.to_owned(), default: "true".to_owned() }],
    };
    Preferences { defaults: vec![on("apply", "server-side"), on("delete", "interactive")], ..Preferences::default() }
}

pub(crate) fn set(args: &Args) -> Result<()> {
    check(args)?;
    let (file, _) = file(args)?;
    // Reject a second document, because rewriting the file would lose it.
    let content = content(&file)?.unwrap_or_default();
    let mut preferences: Preferences = objects::yaml::configuration(&content).map_err(parse_error)?;
    if !VERSIONS.contains(&preferences.api_version.as_str()) {
        return Err(parse_error(format!("unsupported apiVersion {}", preferences.api_version)));
    }
    change(&mut preferences, args)?;
    write(preferences, &file)
}

fn text<'a>(args: &'a Args, flag: &str) -> &'a str {
    args.text(flag).unwrap_or_default()
}

fn check(args: &Args) -> Result<()> {
    if !args.has("section") {
        return Err(local_error("required flag(s) \"section\" not set"));
    }
    let (section, name, policy) = (text(args, "section"), text(args, "name"), text(args, "policy"));
    let (aliases, defaults, programs) = match section {
        "aliases" => (true, false, false),
        "defaults" => (false, true, false),
        "credentialplugin" => (false, false, true),
        _ => {
            let why = "--section must be \"defaults\", \"aliases\", or \"credentialplugin\"";
            return Err(local_error(format!("{why}, got: {section}")));
        }
    };
    if programs && !policy.is_empty() && !POLICIES.contains(&policy) {
        let why = "--policy must be \"AllowAll\", \"DenyAll\", or \"Allowlist\"";
        return Err(local_error(format!("{why}, got: {policy}")));
    }
    let (lists, has_list) = (policy == "Allowlist", args.has("allowlist-entry"));
    let faults = [
        (aliases && name.is_empty(), "--name is required when --section=aliases"),
        (
            aliases && !name.chars().all(|letter| letter.is_ascii_alphabetic()),
            "invalid alias name, can only include alphabetical characters",
        ),
        (defaults && !name.is_empty(), "--name should not be specified when --section=defaults"),
        (
            defaults && (args.has("prependarg") || args.has("appendarg")),
            "--prependarg and --appendarg are only valid for --section=aliases",
        ),
        (
            !programs && text(args, "command").is_empty(),
            "--command is required when --section=aliases or --section=defaults",
        ),
        (programs && policy.is_empty(), "--policy is required when --section=credentialplugin"),
        (
            programs && !lists && has_list,
            "--allowlist-entry may only be used when --section=credentialplugin and --policy=Allowlist",
        ),
        (
            programs && lists && !has_list,
            "--allowlist-entry is required when --section=credentialplugin and --policy=Allowlist",
        ),
    ];
    faults.into_iter().find(|(is_so, _)| *is_so).map_or(Ok(()), |(_, why)| Err(local_error(why)))
}

fn change(preferences: &mut Preferences, args: &Args) -> Result<()> {
    let (options, command) = (options(args)?, text(args, "command"));
    let words = |flag: &str| args.all(flag).into_iter().map(str::to_owned).collect::<Vec<_>>();
    let replace = |is_there: bool, what: String| -> Result<()> {
        if is_there && !args.on("overwrite") {
            return Err(local_error(format!("{what}, use --overwrite to replace")));
        }
        Ok(())
    };
    match text(args, "section") {
        "defaults" => {
            let at = preferences.defaults.iter().position(|known| known.command == command);
            replace(at.is_some(), format!("defaults for command {command:?} already exist"))?;
            let entry = entry(&mut preferences.defaults, at);
            command.clone_into(&mut entry.command);
            fill(&mut entry.options, options);
        }
        "aliases" => {
            let name = text(args, "name");
            let at = preferences.aliases.iter().position(|known| known.name == name);
            replace(at.is_some(), format!("alias {name:?} already exists"))?;
            let entry: &mut Alias = entry(&mut preferences.aliases, at);
            name.clone_into(&mut entry.name);
            command.clone_into(&mut entry.command);
            fill(&mut entry.options, options);
            fill(&mut entry.prepend_args, words("prependarg"));
            fill(&mut entry.append_args, words("appendarg"));
        }
        _ => {
            preferences.credential_plugin_allowlist = allowed(args)?;
            text(args, "policy").clone_into(&mut preferences.credential_plugin_policy);
        }
    }
    Ok(())
}

/// The entry at `at`, or a new entry.
fn entry<T: Default>(list: &mut Vec<T>, at: Option<usize>) -> &mut T {
    let at = at.unwrap_or(list.len());
    if at == list.len() {
        list.push(T::default());
    }
    &mut list[at]
}

/// Replaces the list, unless no values were given.
fn fill<T>(list: &mut Vec<T>, given: Vec<T>) {
    if !given.is_empty() {
        *list = given;
    }
}

fn options(args: &Args) -> Result<Vec<FlagDefault>> {
    let option = |option: &str| -> Result<FlagDefault> {
        let wrong = || local_error(format!("invalid option format {option:?}, expected flag=value"));
        let (name, default) = option.split_once('=').ok_or_else(wrong)?;
        Ok(FlagDefault { name: name.trim_start_matches('-').to_owned(), default: default.to_owned() })
    };
    args.all("option").into_iter().map(option).collect()
}

fn allowed(args: &Args) -> Result<Vec<AllowlistEntry>> {
    let entry = |entry: &str| match entry.split_once('=') {
        None => Err(local_error(format!("improperly formatted allowlist entry: {entry:?}"))),
        Some(("command", program)) if program.trim().is_empty() => {
            Err(local_error("empty value in allowlist entry for field \"command\""))
        }
        Some(("command", program)) => Ok(AllowlistEntry { command: program.to_owned() }),
        Some(("name", _)) => Err(local_error("allowlist entry field \"name\" is deprecated, use \"command\" instead")),
        Some((field, _)) => Err(local_error(format!("unrecognized allowlist entry field: {field:?}"))),
    };
    args.all("allowlist-entry").into_iter().flat_map(|entries| entries.split(',')).map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{flags, verbs};
    use crate::configuration::credential_plugin_policy::PluginPolicy;

    fn run(file: &Path, words: &[&str]) -> Result<()> {
        let named = format!("--kuberc={}", file.display());
        let words: Vec<_> = words.iter().copied().chain([named.as_str()]).map(str::to_owned).collect();
        set(&flags::parse(&verbs::flags_of("kuberc set"), &words).unwrap())
    }

    #[test]
    fn adds_entries_and_replaces_only_with_overwrite() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("new/kuberc");
        let wide = ["--section=defaults", "--command=get", "--option", "--output=wide"];
        run(&file, &wide).unwrap();
        assert!(run(&file, &wide).unwrap_err().to_string().ends_with("already exist, use --overwrite to replace"));
        run(&file, &["--section=defaults", "--command=get", "--option=output=json", "--overwrite"]).unwrap();
        let alias = ["--section=aliases", "--name=runx", "--command=run", "--appendarg", "b", "--appendarg=c"];
        run(&file, &alias).unwrap();
        run(&file, &["--section=aliases", "--name=runx", "--command=run", "--prependarg=a", "--overwrite"]).unwrap();
        assert_eq!(
            std::fs::read_to_string(&file).unwrap(),
            "aliases:\n- appendArgs:\n  - b\n  - c\n  command: run\n  name: runx\n  prependArgs:\n  - a\n\
             apiVersion: kubectl.config.k8s.io/v1beta1\ndefaults:\n- command: get\n  options:\n  - default: json\n    \
             name: output\nkind: Preference\n"
        );
    }

    #[test]
    fn allowlist_follows_the_credential_plugin_policy() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("kuberc");
        let policy = |rest: &[&str]| run(&file, &[&["--section=credentialplugin"][..], rest].concat());
        policy(&["--policy=Allowlist", "--allowlist-entry=command=a,command=b"]).unwrap();
        let preferences = || read(&std::fs::read_to_string(&file).unwrap(), &file).unwrap().unwrap();
        assert_eq!(preferences().plugin_policy().unwrap(), PluginPolicy::Allowlist(vec!["a".into(), "b".into()]));
        policy(&["--policy=DenyAll"]).unwrap();
        assert_eq!(preferences().plugin_policy().unwrap(), PluginPolicy::DenyAll);
        for wrong in [&["--policy=Allowlist"][..], &["--policy=x"], &[], &["--policy=Allowlist", "--allowlist-entry=a"]]
        {
            assert!(policy(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn does_not_discard_documents_of_other_versions() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("kuberc");
        let text = "apiVersion: kubectl.config.k8s.io/v1beta1\n---\napiVersion: kubectl.config.k8s.io/v9\n";
        std::fs::write(&file, text).unwrap();
        assert!(run(&file, &["--section=defaults", "--command=get", "--option=output=wide"]).is_err());
        assert_eq!(std::fs::read_to_string(&file).unwrap(), text);
    }
}
