//! `kubectl config`: views the kubeconfig and manages contexts, without contacting a server.

mod credential_plugins;
pub(crate) mod entries;

use std::io::Write;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use objects::yaml;
use serde_json::{Value, json};

use crate::cli::flags::Args;
use crate::configuration::kubeconfig::{Config, LISTS};
use crate::error::{Result, aggregate, local_error};
use crate::printers::output::{OutputFormat, print_line, print_text};
use crate::printers::table::aligned;

const SECRETS: [&str; 7] = [
    "certificate-authority-data",
    "client-certificate-data",
    "client-key-data",
    "token",
    "password",
    // Long-lived auth-provider secrets. Its other tokens stay visible, because scripts read them from this output.
    "refresh-token",
    "client-secret",
];

pub(crate) fn view(args: &Args) -> Result<()> {
    let config = Config::load(args)?;
    let mut shown = config.value.clone();
    if args.on("minify") {
        let name = config.current(args).to_owned();
        let context =
            config.named("contexts", &name).ok_or_else(|| local_error("cannot locate context"))?["context"].clone();
        keep(&mut shown, "contexts", &json!(name));
        keep(&mut shown, "clusters", &context["cluster"]);
        keep(&mut shown, "users", &context["user"]);
        shown["current-context"] = name.into();
    }
    if args.on("flatten") {
        flatten(&mut shown)?;
    } else if !args.on("raw") {
        redact(&mut shown);
    }
    let form = OutputFormat::from_args(args)?;
    print_text(&if form.is_table() { yaml::emit::write(&shown) } else { form.write(&shown)? })
}

fn keep(config: &mut Value, list: &str, name: &Value) {
    if let Some(entries) = config[list].as_array_mut() {
        entries.retain(|entry| entry["name"] == *name);
    }
}

/// Embeds the referenced files, so that the kubeconfig is portable.
fn flatten(config: &mut Value) -> Result<()> {
    let parts = [
        ("clusters", "cluster", &["certificate-authority"][..]),
        ("users", "user", &["client-certificate", "client-key"]),
    ];
    for (list, part, keys) in parts {
        for entry in config.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            let Some(part) = entry.get_mut(part).and_then(Value::as_object_mut) else { continue };
            for key in keys {
                let Some(Value::String(file)) = part.remove(*key) else { continue };
                let data = format!("{key}-data");
                if !file.is_empty() && !part.contains_key(&data) {
                    let content = std::fs::read(&file).map_err(|error| local_error(format!("read {file}: {error}")))?;
                    part.insert(data, STANDARD.encode(content).into());
                }
            }
        }
    }
    Ok(())
}

fn redact(value: &mut Value) {
    match value {
        Value::Object(members) => {
            for (name, member) in members {
                if SECRETS.contains(&name.as_str()) {
                    *member = if name.ends_with("-data") { "DATA+OMITTED".into() } else { "REDACTED".into() };
                } else {
                    redact(member);
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(redact),
        _ => {}
    }
}

pub(crate) fn contexts(args: &Args) -> Result<()> {
    let config = Config::load(args)?;
    let current = config.current(args);
    let names = OutputFormat::from_args(args)? == OutputFormat::Name;
    let mut rows = vec![["CURRENT", "NAME", "CLUSTER", "AUTHINFO", "NAMESPACE"].map(str::to_owned).to_vec()];
    // Like upstream, still print the contexts that exist.
    let missing = args.words.iter().filter(|name| config.named("contexts", name).is_none());
    let missing = missing.map(|name| local_error(format!("context {name} not found"))).collect();
    let mut entries: Vec<&Value> = config.value["contexts"].as_array().into_iter().flatten().collect();
    entries.sort_by_key(|entry| entry["name"].as_str());
    for entry in entries {
        let name = entry["name"].as_str().unwrap_or_default();
        if !args.words.is_empty() && !args.words.iter().any(|wanted| wanted == name) {
            continue;
        }
        let part = |part: &str| entry["context"][part].as_str().unwrap_or_default().to_owned();
        let mark = if name == current { "*" } else { "" };
        rows.push(vec![mark.to_owned(), name.to_owned(), part("cluster"), part("user"), part("namespace")]);
    }
    if names {
        print_text(&rows[1..].iter().map(|row| format!("{}\n", row[1])).collect::<String>())?;
    } else {
        print_text(&aligned(&rows[usize::from(args.on("no-headers"))..]))?;
    }
    aggregate(missing)
}

/// `get-clusters` and `get-users`.
pub(crate) fn names(args: &Args, list: &str) -> Result<()> {
    let config = Config::load(args)?;
    let entries = config.value[list].as_array().into_iter().flatten();
    let mut names: Vec<_> = entries.filter_map(|entry| entry["name"].as_str()).collect();
    names.sort_unstable();
    print_text(&std::iter::once("NAME").chain(names).map(|name| format!("{name}\n")).collect::<String>())
}

pub(crate) fn current(args: &Args) -> Result<()> {
    match Config::load(args)?.current(args) {
        "" => Err(local_error("current-context is not set")),
        name => print_line(name),
    }
}

pub(crate) fn use_context(args: &Args) -> Result<()> {
    let [name] = args.words.as_slice() else { return Err(local_error("accepts 1 arg: the name of a context")) };
    let config = Config::load(args)?;
    config
        .named("contexts", name)
        .ok_or_else(|| local_error(format!("no context exists with the name: \"{name}\"")))?;
    let file = file_to_modify(&config, |file| file["current-context"].as_str().is_some_and(|name| !name.is_empty()))?;
    change(&file, |file| file["current-context"] = name.as_str().into())?;
    print_line(format!("Switched to context \"{name}\"."))
}

/// `set-context NAME|--current --namespace=…`
pub(crate) fn set(args: &Args) -> Result<()> {
    let config = Config::load_to_change(args)?;
    let name = match args.words.as_slice() {
        [] if args.on("current") && config.current(args).is_empty() => {
            return Err(local_error("no current context is set"));
        }
        [] if args.on("current") => config.current(args).to_owned(),
        [name] if !args.on("current") => name.clone(),
        _ => return Err(local_error("you must specify a non-empty context name or --current")),
    };
    let named = |file: &Value| file["contexts"].as_array().into_iter().flatten().any(|entry| entry["name"] == name);
    let file = file_to_modify(&config, named)?;
    let done = if config.named("contexts", &name).is_some() { "modified" } else { "created" };
    change(&file, |file| {
        if !file["contexts"].is_array() {
            file["contexts"] = json!([]);
        }
        let Some(entries) = file["contexts"].as_array_mut() else { return };
        if !entries.iter().any(|entry| entry["name"] == name) {
            entries.push(json!({"name": name, "context": {}}));
        }
        for entry in entries.iter_mut().filter(|entry| entry["name"] == name) {
            for part in ["cluster", "user", "namespace"] {
                if let Some(value) = args.text(part) {
                    entry["context"][part] = value.into();
                }
            }
        }
    })?;
    print_line(format!("Context \"{name}\" {done}."))
}

pub(crate) fn delete(args: &Args) -> Result<()> {
    let [name] = args.words.as_slice() else { return Err(local_error("accepts 1 arg: the name of a context")) };
    let config = Config::load(args)?;
    let missing = || local_error(format!("cannot delete context {name}, not in {}", entries::shown(&config)));
    config.named("contexts", name).ok_or_else(missing)?;
    let file = file_to_modify(&config, |file| {
        file["contexts"].as_array().into_iter().flatten().any(|entry| entry["name"] == *name)
    })?;
    if config.value["current-context"] == *name {
        eprintln!(
            "warning: this removed your active context, use \"kubectl config use-context\" to select a different one"
        );
    }
    change(&file, |file| {
        if let Some(entries) = file["contexts"].as_array_mut() {
            entries.retain(|entry| entry["name"] != *name);
        }
    })?;
    print_line(format!("deleted context {name} from {}", file.display()))
}

/// Reads one kubeconfig file, without resolving relative paths.
fn read(file: &Path) -> Result<Value> {
    let wrong = |error| local_error(format!("error loading config file \"{}\": {error}", file.display()));
    let text = match std::fs::read(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        text => text.map_err(|error| local_error(format!("read {}: {error}", file.display())))?,
    };
    let text = objects::yaml::text(&text).map_err(wrong)?;
    let document = objects::yaml::single(&text).map_err(wrong)?;
    let value = document.map(|document| document.value(None)).transpose().map_err(wrong)?;
    Ok(value.filter(Value::is_object).unwrap_or_else(|| json!({"apiVersion": "v1", "kind": "Config"})))
}

/// The file to modify: the first that has the entry, or else the first file.
fn file_to_modify(config: &Config, has: impl Fn(&Value) -> bool) -> Result<PathBuf> {
    for file in &config.files {
        if has(&read(file)?) {
            return Ok(file.clone());
        }
    }
    config.files.first().cloned().ok_or_else(|| local_error("no kubeconfig file to write to"))
}

fn change(file: &Path, change: impl FnOnce(&mut Value)) -> Result<()> {
    let mut value = read(file)?;
    for list in LISTS {
        if value[list].is_null() {
            value[list] = json!([]);
        }
    }
    change(&mut value);
    save(file, &yaml::emit::write(&value))
}

/// Writes the file atomically. An existing file keeps its owner and mode where permitted. A new file is readable only
/// by its owner.
pub(crate) fn save(file: &Path, text: &str) -> Result<()> {
    // Write to a symlink's target and keep the link.
    let file = std::fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let failed = |error: std::io::Error| local_error(format!("write {}: {error}", file.display()));
    std::fs::create_dir_all(dir).map_err(failed)?;
    let mut new = tempfile::NamedTempFile::new_in(dir).map_err(failed)?;
    new.write_all(text.as_bytes()).map_err(failed)?;
    if let Ok(before) = std::fs::metadata(&file)
        && fchown(new.as_file(), Some(before.uid()), Some(before.gid())).is_ok()
    {
        new.as_file().set_permissions(before.permissions()).map_err(failed)?;
    }
    new.as_file().sync_all().map_err(failed)?;
    new.persist(&file).map_err(|error| failed(error.error))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{flags, verbs};
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    fn args(verb: &str, line: &str, file: &Path) -> Args {
        let words: Vec<_> =
            line.split_whitespace().map(str::to_owned).chain([format!("--kubeconfig={}", file.display())]).collect();
        flags::parse(&verbs::flags_of(verb), &words).unwrap()
    }

    #[test]
    fn context_is_updated_in_its_own_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("config");
        std::fs::write(&file, "contexts:\n- {name: a, context: {cluster: c, user: u}}\n- {name: b, context: {}}\ncurrent-context: a\nusers: [{name: u, user: {client-key: k.pem}}]\n").unwrap();
        std::fs::set_permissions(&file, Permissions::from_mode(0o640)).unwrap();
        use_context(&args("config use-context", "b", &file)).unwrap();
        set(&args("config set-context", "--current --namespace=shop", &file)).unwrap();
        assert_eq!(std::fs::metadata(&file).unwrap().mode() & 0o777, 0o640, "for whom it was");
        let value = read(&file).unwrap();
        assert_eq!(value["current-context"], "b");
        assert_eq!(value["contexts"][1]["context"], json!({"namespace": "shop"}));
        assert_eq!(value["users"][0]["user"]["client-key"], "k.pem", "paths stay relative");
        assert!(use_context(&args("config use-context", "z", &file)).is_err());
        delete(&args("config delete-context", "a", &file)).unwrap();
        assert_eq!(read(&file).unwrap()["contexts"].as_array().unwrap().len(), 1);
    }

    #[test]
    fn flatten_embeds_referenced_files() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("k.pem"), "key").unwrap();
        let user = json!({"client-key": dir.path().join("k.pem"), "client-certificate": "c.pem", "client-certificate-data": "Yw=="});
        let mut config = json!({"users": [{"name": "u", "user": user}], "clusters": [{"cluster": {"server": "s"}}]});
        flatten(&mut config).unwrap();
        assert_eq!(config["users"][0]["user"], json!({"client-key-data": "a2V5", "client-certificate-data": "Yw=="}));
        assert_eq!(config["clusters"][0]["cluster"], json!({"server": "s"}));
        let mut broken = json!({"users": [{"user": {"client-key": dir.path().join("none")}}]});
        assert!(flatten(&mut broken).is_err());
    }

    #[test]
    fn secrets_are_redacted() {
        let mut value = json!({"users": [{"user": {"token": "t", "client-key-data": "k", "client-key": "f"}}]});
        redact(&mut value);
        assert_eq!(
            value["users"][0]["user"],
            json!({"token": "REDACTED", "client-key-data": "DATA+OMITTED", "client-key": "f"})
        );
        let mut provider = json!({"config": {"id-token": "i", "refresh-token": "r", "client-secret": "s"}});
        redact(&mut provider);
        let shown = json!({"id-token": "i", "refresh-token": "REDACTED", "client-secret": "REDACTED"});
        assert_eq!(provider["config"], shown);
    }
}
