//! `kubectl kuberc`: the file with verbs and defaults of one's own, shown and changed.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::{Alias, Allowed, Choice, Defaults, Preferences, VERSIONS, place, read};
use crate::cli::flags::Args;
use crate::commands::config::save;
use crate::configuration::programs::POLICIES;
use crate::error::{Error, Result, told};
use crate::printers::output::{Form, put, say};
use crate::printers::yaml;

const VERSION: &str = "kubectl.config.k8s.io/v1beta1";

/// Which file is meant, and whether somebody has named it.
fn file(args: &Args) -> Result<(PathBuf, bool)> {
    let named = args.filled("kuberc").map(str::to_owned);
    place(named, |name| std::env::var(name).ok())?
        .ok_or_else(|| told("KUBERC is disabled via KUBERC=off environment variable"))
}

/// `None`: there is no such file.
fn content(file: &Path) -> Result<Option<String>> {
    match std::fs::read_to_string(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        content => content.map(Some).map_err(|error| told(format!("error reading kuberc file: {error}"))),
    }
}

fn wrong(error: impl std::fmt::Display) -> Error {
    told(format!("error parsing kuberc file: {error}"))
}

fn write(mut own: Preferences, file: &Path) -> Result<()> {
    VERSION.clone_into(&mut own.api_version);
    "Preference".clone_into(&mut own.kind);
    save(file, &yaml::write(&serde_json::to_value(&own)?))?;
    say(format!("Updated {}", file.display()))
}

pub(crate) fn view(args: &Args) -> Result<()> {
    let (file, is_named) = file(args)?;
    let Some(content) = content(&file)? else {
        let missing = format!("kuberc file not found at {}", file.display());
        if is_named {
            return Err(told(missing));
        }
        put(&format!("{missing}\nWould you like to generate a default kuberc file with recommended options? (y/N): "))?;
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer)?;
        return if answer.trim().eq_ignore_ascii_case("y") { write(recommended(), &file) } else { Ok(()) };
    };
    let own = read(&content, &file).map_err(wrong)?.unwrap_or_default();
    let (form, shown) = (Form::of(args)?, serde_json::to_value(&own)?);
    put(&if form.is_table() { yaml::write(&shown) } else { form.write(&shown)? })
}

fn recommended() -> Preferences {
    let on = |command: &str, name: &str| Defaults {
        command: command.to_owned(),
        options: vec![Choice { name: name.to_owned(), default: "true".to_owned() }],
    };
    Preferences { defaults: vec![on("apply", "server-side"), on("delete", "interactive")], ..Preferences::default() }
}

pub(crate) fn set(args: &Args) -> Result<()> {
    check(args)?;
    let (file, _) = file(args)?;
    // What stands there for other versions would be lost: a second document is an error.
    let content = content(&file)?.unwrap_or_default();
    let mut own: Preferences = objects::yaml::configuration(&content).map_err(wrong)?;
    if !VERSIONS.contains(&own.api_version.as_str()) {
        return Err(wrong(format!("there is no version {}", own.api_version)));
    }
    change(&mut own, args)?;
    write(own, &file)
}

fn text<'a>(args: &'a Args, flag: &str) -> &'a str {
    args.text(flag).unwrap_or_default()
}

fn check(args: &Args) -> Result<()> {
    if !args.has("section") {
        return Err(told("required flag(s) \"section\" not set"));
    }
    let (section, name, policy) = (text(args, "section"), text(args, "name"), text(args, "policy"));
    let (aliases, defaults, programs) = match section {
        "aliases" => (true, false, false),
        "defaults" => (false, true, false),
        "credentialplugin" => (false, false, true),
        _ => {
            let why = "--section must be \"defaults\", \"aliases\", or \"credentialplugin\"";
            return Err(told(format!("{why}, got: {section}")));
        }
    };
    if programs && !policy.is_empty() && !POLICIES.contains(&policy) {
        let why = "--policy must be \"AllowAll\", \"DenyAll\", or \"Allowlist\"";
        return Err(told(format!("{why}, got: {policy}")));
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
    faults.into_iter().find(|(is_so, _)| *is_so).map_or(Ok(()), |(_, why)| Err(told(why)))
}

fn change(own: &mut Preferences, args: &Args) -> Result<()> {
    let (options, command) = (options(args)?, text(args, "command"));
    let words = |flag: &str| args.all(flag).into_iter().map(str::to_owned).collect::<Vec<_>>();
    let replace = |is_there: bool, what: String| -> Result<()> {
        if is_there && !args.on("overwrite") {
            return Err(told(format!("{what}, use --overwrite to replace")));
        }
        Ok(())
    };
    match text(args, "section") {
        "defaults" => {
            let at = own.defaults.iter().position(|known| known.command == command);
            replace(at.is_some(), format!("defaults for command {command:?} already exist"))?;
            let entry = entry(&mut own.defaults, at);
            command.clone_into(&mut entry.command);
            fill(&mut entry.options, options);
        }
        "aliases" => {
            let name = text(args, "name");
            let at = own.aliases.iter().position(|known| known.name == name);
            replace(at.is_some(), format!("alias {name:?} already exists"))?;
            let entry: &mut Alias = entry(&mut own.aliases, at);
            name.clone_into(&mut entry.name);
            command.clone_into(&mut entry.command);
            fill(&mut entry.options, options);
            fill(&mut entry.prepend_args, words("prependarg"));
            fill(&mut entry.append_args, words("appendarg"));
        }
        _ => {
            own.credential_plugin_allowlist = allowed(args)?;
            text(args, "policy").clone_into(&mut own.credential_plugin_policy);
        }
    }
    Ok(())
}

/// The entry there, or a new one.
fn entry<T: Default>(list: &mut Vec<T>, at: Option<usize>) -> &mut T {
    let at = at.unwrap_or(list.len());
    if at == list.len() {
        list.push(T::default());
    }
    &mut list[at]
}

/// What is not given stays as it was.
fn fill<T>(list: &mut Vec<T>, given: Vec<T>) {
    if !given.is_empty() {
        *list = given;
    }
}

fn options(args: &Args) -> Result<Vec<Choice>> {
    let option = |option: &str| -> Result<Choice> {
        let wrong = || told(format!("invalid option format {option:?}, expected flag=value"));
        let (name, default) = option.split_once('=').ok_or_else(wrong)?;
        Ok(Choice { name: name.trim_start_matches('-').to_owned(), default: default.to_owned() })
    };
    args.all("option").into_iter().map(option).collect()
}

fn allowed(args: &Args) -> Result<Vec<Allowed>> {
    let entry = |entry: &str| match entry.split_once('=') {
        None => Err(told(format!("improperly formatted allowlist entry: {entry:?}"))),
        Some(("command", program)) if program.trim().is_empty() => {
            Err(told("empty value in allowlist entry for field \"command\""))
        }
        Some(("command", program)) => Ok(Allowed { command: program.to_owned() }),
        Some(("name", _)) => Err(told("allowlist entry field \"name\" is deprecated, use \"command\" instead")),
        Some((field, _)) => Err(told(format!("unrecognized allowlist entry field: {field:?}"))),
    };
    args.all("allowlist-entry").into_iter().flat_map(|entries| entries.split(',')).map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{flags, verbs};
    use crate::configuration::programs::Programs;

    fn run(file: &Path, words: &[&str]) -> Result<()> {
        let named = format!("--kuberc={}", file.display());
        let words: Vec<_> = words.iter().copied().chain([named.as_str()]).map(str::to_owned).collect();
        set(&flags::parse(&verbs::flags_of("kuberc set"), &words).unwrap())
    }

    #[test]
    fn verbs_and_defaults_of_ones_own_are_added_and_replaced_when_told_so() {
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
    fn programs_for_credentials_are_listed_and_the_list_goes_with_the_policy() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("kuberc");
        let policy = |rest: &[&str]| run(&file, &[&["--section=credentialplugin"][..], rest].concat());
        policy(&["--policy=Allowlist", "--allowlist-entry=command=a,command=b"]).unwrap();
        let own = || read(&std::fs::read_to_string(&file).unwrap(), &file).unwrap().unwrap();
        assert_eq!(own().programs().unwrap(), Programs::Listed(vec!["a".into(), "b".into()]));
        policy(&["--policy=DenyAll"]).unwrap();
        assert_eq!(own().programs().unwrap(), Programs::None);
        for wrong in [&["--policy=Allowlist"][..], &["--policy=x"], &[], &["--policy=Allowlist", "--allowlist-entry=a"]]
        {
            assert!(policy(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn what_a_file_has_for_other_versions_is_not_lost() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("kuberc");
        let text = "apiVersion: kubectl.config.k8s.io/v1beta1\n---\napiVersion: kubectl.config.k8s.io/v9\n";
        std::fs::write(&file, text).unwrap();
        assert!(run(&file, &["--section=defaults", "--command=get", "--option=output=wide"]).is_err());
        assert_eq!(std::fs::read_to_string(&file).unwrap(), text);
    }
}
