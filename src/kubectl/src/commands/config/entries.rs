//! Commands that edit kubeconfig entries: `config set-cluster`, `set-credentials`, `delete-cluster` and others.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};

use super::{change, credential_plugins, file_to_modify};
use crate::cli::flags::{Args, boolean};
use crate::configuration::kubeconfig::Config;
use crate::error::{Result, local_error};
use crate::printers::output::print_line;

/// Each entry type: its list, its member name, and the fields that flags set.
const CLUSTER: (&str, &str, &[&str]) = ("clusters", "cluster", &["server", "tls-server-name", "proxy-url"]);
const USER: (&str, &str, &[&str]) = ("users", "user", &["token", "username", "password"]);

fn one_name(args: &Args) -> Result<&str> {
    match args.words.as_slice() {
        [name] if !name.is_empty() => Ok(name),
        _ => Err(local_error("exactly one NAME is required")),
    }
}

/// Sets a file field to an absolute path, or embeds the file with `--embed-certs`.
fn file(args: &Args, field: &str, fields: &mut Map<String, Value>) -> Result<()> {
    let Some(path) = args.text(field) else { return Ok(()) };
    let failed = |error: std::io::Error| local_error(format!("could not read {field} data from {path}: {error}"));
    let (name, other) = (field.to_owned(), format!("{field}-data"));
    if args.on("embed-certs") {
        fields.insert(other, STANDARD.encode(std::fs::read(path).map_err(failed)?).into());
        fields.insert(name, Value::Null);
    } else {
        let whole = if path.is_empty() {
            String::new()
        } else {
            std::path::absolute(path).map_err(failed)?.display().to_string()
        };
        fields.insert(name, whole.into());
        fields.insert(other, Value::Null);
    }
    Ok(())
}

/// Adds or updates an entry with `fields` and the values of its flags.
fn set(args: &Args, (list, part, flags): (&str, &str, &[&str]), mut fields: Map<String, Value>) -> Result<()> {
    for flag in flags {
        fields.extend(args.text(flag).map(|value| ((*flag).to_owned(), value.into())));
    }
    upsert(args, (list, part), one_name(args)?, &fields)
}

/// `Null` removes a field.
pub(crate) fn upsert(args: &Args, (list, part): (&str, &str), name: &str, fields: &Map<String, Value>) -> Result<()> {
    let config = Config::load_to_change(args)?;
    let has = |file: &Value| file[list].as_array().into_iter().flatten().any(|entry| entry["name"] == name);
    change(&file_to_modify(&config, has)?, |file| {
        let Some(entries) = file[list].as_array_mut() else { return };
        if !entries.iter().any(|entry| entry["name"] == name) {
            entries.push(json!({"name": name, part: {}}));
        }
        for entry in entries.iter_mut().filter(|entry| entry["name"] == name) {
            objects::patch::merge_patch(&mut entry[part], fields.clone().into());
        }
    })
}

/// Marks the fields for removal by setting them to `Null`.
fn without(fields: &mut Map<String, Value>, names: &[&str]) {
    fields.extend(names.iter().map(|name| ((*name).to_owned(), Value::Null)));
}

pub(crate) fn set_cluster(args: &Args) -> Result<()> {
    const INSECURE: &str = "insecure-skip-tls-verify";
    let (any, ca_file) = (args.on(INSECURE), args.non_empty("certificate-authority"));
    if any && ca_file.is_some() {
        return Err(local_error("you cannot specify a certificate authority and insecure mode at the same time"));
    } else if args.on("embed-certs") && ca_file.is_none() {
        return Err(local_error("you must specify a --certificate-authority to embed"));
    }
    let mut fields = Map::new();
    if args.has("server") {
        // The TLS server name belonged to the previous server.
        without(&mut fields, &["tls-server-name"]);
    }
    if any {
        without(&mut fields, &["certificate-authority", "certificate-authority-data"]);
    } else if ca_file.is_some() {
        without(&mut fields, &[INSECURE]);
    }
    file(args, "certificate-authority", &mut fields)?;
    if args.has(INSECURE) {
        fields.insert(INSECURE.to_owned(), any.into());
    }
    set(args, CLUSTER, fields)?;
    print_line(format!("Cluster \"{}\" set.", one_name(args)?))
}

pub(crate) fn set_credentials(args: &Args) -> Result<()> {
    if args.has("token") && (args.has("username") || args.has("password")) {
        return Err(local_error(
            "you cannot specify more than one authentication method at the same time: --token, or --username/--password",
        ));
    }
    let mut fields = Map::new();
    file(args, "client-certificate", &mut fields)?;
    file(args, "client-key", &mut fields)?;
    // One authentication method replaces the other.
    if args.non_empty("token").is_some() {
        without(&mut fields, &["username", "password"]);
    } else if args.non_empty("username").or_else(|| args.non_empty("password")).is_some() {
        without(&mut fields, &["token"]);
    }
    let config = Config::load_to_change(args)?;
    let known = config.named("users", one_name(args)?).map(|entry| entry["user"].clone()).unwrap_or_default();
    credential_plugins::provider(args, &known["auth-provider"], &mut fields)?;
    credential_plugins::exec_plugin(args, &known["exec"], &mut fields)?;
    set(args, USER, fields)?;
    print_line(format!("User \"{}\" set.", one_name(args)?))
}

/// `delete-cluster` and `delete-user`.
pub(crate) fn remove(args: &Args, list: &str) -> Result<()> {
    let (name, word) = (one_name(args)?, list.trim_end_matches('s'));
    let config = Config::load(args)?;
    let missing = || local_error(format!("cannot delete {word} {name}, not in {}", shown(&config)));
    config.named(list, name).ok_or_else(missing)?;
    let has = |file: &Value| file[list].as_array().into_iter().flatten().any(|entry| entry["name"] == name);
    let file = file_to_modify(&config, has)?;
    change(&file, |file| {
        if let Some(entries) = file[list].as_array_mut() {
            entries.retain(|entry| entry["name"] != name);
        }
    })?;
    print_line(format!("deleted {word} {name} from {}", file.display()))
}

pub(super) fn shown(config: &Config) -> String {
    config.files.first().map(|file| file.display().to_string()).unwrap_or_default()
}

/// Renames a context, and updates `current-context` if it refers to it.
pub(crate) fn rename_context(args: &Args) -> Result<()> {
    let [old, new] = args.words.as_slice() else { return Err(local_error("two context names are required: OLD NEW")) };
    let config = Config::load(args)?;
    let missing = || local_error(format!("cannot rename the context \"{old}\", it's not in {}", shown(&config)));
    config.named("contexts", old).ok_or_else(missing)?;
    if config.named("contexts", new).is_some() {
        return Err(local_error(format!(
            "cannot rename the context \"{old}\", the context \"{new}\" already exists in {}",
            shown(&config)
        )));
    }
    let has = |file: &Value| file["contexts"].as_array().into_iter().flatten().any(|entry| entry["name"] == *old);
    change(&file_to_modify(&config, has)?, |file| {
        for entry in file["contexts"].as_array_mut().into_iter().flatten().filter(|entry| entry["name"] == *old) {
            entry["name"] = new.as_str().into();
        }
    })?;
    if config.value["current-context"] == *old {
        change(&file_to_modify(&config, |file| file["current-context"] == *old)?, |file| {
            file["current-context"] = new.as_str().into();
        })?;
    }
    print_line(format!("Context \"{old}\" renamed to \"{new}\"."))
}

/// The type of a property.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PropertyType {
    Text,
    Bool,
    /// Base64 in the file.
    Bytes,
}

/// The type of an entry's field, or `None` for an unknown field.
fn property_type(list: &str, field: &str) -> Option<PropertyType> {
    Some(match (list, field) {
        ("clusters", "insecure-skip-tls-verify" | "disable-compression") | ("users", "exec.provideClusterInfo") => {
            PropertyType::Bool
        }
        ("clusters", "certificate-authority-data") | ("users", "client-certificate-data" | "client-key-data") => {
            PropertyType::Bytes
        }
        ("clusters", "server" | "tls-server-name" | "certificate-authority" | "proxy-url")
        | ("contexts", "cluster" | "user" | "namespace")
        | ("users", "client-certificate" | "client-key" | "token" | "tokenFile" | "username" | "password")
        | ("users", "act-as" | "act-as-uid" | "exec.command" | "exec.apiVersion" | "exec.installHint") => {
            PropertyType::Text
        }
        _ => return None,
    })
}

/// Splits a path such as `home.server` into entry name, field and type. Names may contain dots.
fn split_path<'p>(list: &str, path: &'p str) -> Option<(&'p str, &'p str, PropertyType)> {
    let mut parts = path.match_indices('.').map(|(at, _)| (&path[..at], &path[at + 1..]));
    parts.find_map(|(name, field)| Some((name, field, property_type(list, field)?)))
}

/// Converts a value to its kubeconfig form. With `is_raw`, bytes are not yet base64-encoded.
fn read(text: &str, value_type: PropertyType, is_raw: bool) -> Result<Value> {
    Ok(match value_type {
        PropertyType::Text => text.into(),
        PropertyType::Bool => boolean(text).map_err(local_error)?.into(),
        PropertyType::Bytes if is_raw => STANDARD.encode(text).into(),
        PropertyType::Bytes => {
            STANDARD.decode(text).map_err(|error| local_error(format!("error decoding input value: {error}")))?;
            text.into()
        }
    })
}

/// `set current-context home`, `set clusters.home.server https://…`
pub(crate) fn set_property(args: &Args) -> Result<()> {
    let [path, text] = args.words.as_slice() else {
        return Err(local_error("a property and its value are required: kubectl config set clusters.NAME.server URL"));
    };
    if text.is_empty() {
        return Err(local_error("you cannot use set to unset a property"));
    }
    match path.split_once('.').and_then(|(list, rest)| Some((list, split_path(list, rest)?))) {
        Some((list, (name, field, value_type))) => {
            let value = read(text, value_type, args.on("set-raw-bytes"))?;
            // The impersonation fields have shorter names in the file.
            let (field, value) = match field.split_once('.') {
                Some((field, part)) => (field, json!({part: value})),
                None => (field.trim_start_matches("act-"), value),
            };
            upsert(args, (list, list.trim_end_matches('s')), name, &Map::from_iter([(field.to_owned(), value)]))?;
        }
        None if path == "current-context" => {
            let config = Config::load_to_change(args)?;
            let file =
                file_to_modify(&config, |file| file["current-context"].as_str().is_some_and(|name| !name.is_empty()))?;
            change(&file, |file| file["current-context"] = text.as_str().into())?;
        }
        _ => return Err(local_error(format!("unknown property {path}: expected current-context or LIST.NAME.FIELD"))),
    }
    print_line(format!("Property \"{path}\" set."))
}

/// `unset current-context`, `unset users.me`, `unset contexts.shop.namespace`.
pub(crate) fn unset(args: &Args) -> Result<()> {
    let path = one_name(args)?;
    let config = Config::load(args)?;
    let file = file_to_modify(&config, |file| remove_property(&mut file.clone(), path))?;
    let mut done = false;
    change(&file, |file| done = remove_property(file, path))?;
    if !done {
        return Err(local_error(format!("cannot unset {path}: it's not in {}", file.display())));
    }
    print_line(format!("Property \"{path}\" unset."))
}

/// Removes a property from a kubeconfig. Returns whether it existed.
fn remove_property(file: &mut Value, path: &str) -> bool {
    let (list, name) = path.split_once('.').unwrap_or((path, ""));
    let Some(entries) = file.get_mut(list).and_then(Value::as_array_mut) else {
        return file.as_object_mut().and_then(|file| file.remove(path)).is_some();
    };
    let before = entries.len();
    entries.retain(|entry| !name.is_empty() && entry["name"] != name);
    if entries.len() < before {
        return true;
    }
    entries.iter_mut().any(|entry| {
        // Names may contain dots.
        let own = entry["name"].as_str().map(|own| format!("{own}."));
        let Some(field) = own.and_then(|own| name.strip_prefix(&own)) else { return false };
        let part = entry.get_mut(list.trim_end_matches('s')).and_then(Value::as_object_mut);
        part.and_then(|part| part.remove(field)).is_some()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{flags, verbs};

    #[test]
    fn builds_a_kubeconfig_from_scratch() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("new/config");
        let args = |verb: &str, line: &str| {
            let file = format!("--kubeconfig={}", path.display());
            let words: Vec<_> = line.split(' ').map(str::to_owned).chain([file]).collect();
            flags::parse(&verbs::flags_of(&format!("config {verb}")), &words).unwrap()
        };
        let ca_file = folder.path().join("ca.crt");
        std::fs::write(&ca_file, "ca").unwrap();
        let cluster = format!("c --server=https://a:6443 --embed-certs --certificate-authority={}", ca_file.display());
        set_cluster(&args("set-cluster", &cluster)).unwrap();
        set_credentials(&args("set-credentials", "u --token=t")).unwrap();
        super::super::set(&args("set-context", "x --cluster=c --user=u")).unwrap();
        super::super::use_context(&args("use-context", "x")).unwrap();
        rename_context(&args("rename-context", "x y")).unwrap();
        let config = Config::load(&args("view", "--raw")).unwrap().value;
        assert_eq!(config["current-context"], "y");
        assert_eq!(
            config["clusters"][0]["cluster"],
            json!({"server": "https://a:6443", "certificate-authority-data": "Y2E="})
        );
        assert_eq!(config["users"][0]["user"], json!({"token": "t"}));
        set_property(&args("set", "clusters.c.d.server https://b:6443")).unwrap();
        let config = Config::load(&args("view", "--raw")).unwrap().value;
        assert_eq!(config["clusters"][1], json!({"name": "c.d", "cluster": {"server": "https://b:6443"}}));
        assert!(set_property(&args("set", "nope.c.server x")).is_err());
        let refused = set_property(&args("set", "clusters.c.d.insecure-skip-tls-verify yes")).unwrap_err().to_string();
        assert_eq!(refused, "error: strconv.ParseBool: parsing \"yes\": invalid syntax");
        assert!(set_property(&args("set", "users.u.client-key-data ?")).is_err(), "that is no base64");
        set_property(&args("set", "clusters.c.d.insecure-skip-tls-verify True")).unwrap();
        set_property(&args("set", "clusters.c.d.certificate-authority-data ca --set-raw-bytes")).unwrap();
        set_property(&args("set", "users.u.exec.command login")).unwrap();
        set_property(&args("set", "users.u.act-as ann")).unwrap();
        let config = Config::load(&args("view", "--raw")).unwrap().value;
        let cluster = &config["clusters"][1]["cluster"];
        assert_eq!(
            (&cluster["insecure-skip-tls-verify"], &cluster["certificate-authority-data"]),
            (&json!(true), &json!("Y2E="))
        );
        assert_eq!(config["users"][0]["user"], json!({"token": "t", "exec": {"command": "login"}, "as": "ann"}));
        set_cluster(&args("set-cluster", "c.d --insecure-skip-tls-verify --tls-server-name=n")).unwrap();
        set_credentials(&args("set-credentials", "u --username=a --exec-arg=x --exec-env=A=b")).unwrap();
        let config = Config::load(&args("view", "--raw")).unwrap().value;
        let cluster = json!({"server": "https://b:6443", "insecure-skip-tls-verify": true, "tls-server-name": "n"});
        assert_eq!(config["clusters"][1]["cluster"], cluster, "who takes any server needs no authority");
        let exec = json!({"command": "login", "args": ["x"], "env": [{"name": "A", "value": "b"}]});
        assert_eq!(config["users"][0]["user"], json!({"exec": exec, "as": "ann", "username": "a"}));
        assert!(set_cluster(&args("set-cluster", "c --embed-certs")).is_err());
        remove(&args("delete-cluster", "c.d"), "clusters").unwrap();
        unset(&args("unset", "contexts.y.cluster")).unwrap();
        assert!(unset(&args("unset", "contexts.y.cluster")).is_err());
        remove(&args("delete-user", "u"), "users").unwrap();
        unset(&args("unset", "clusters.c")).unwrap();
        unset(&args("unset", "current-context")).unwrap();
        let config = Config::load(&args("view", "--raw")).unwrap().value;
        assert_eq!(
            (&config["users"], &config["clusters"], &config["current-context"]),
            (&json!([]), &json!([]), &json!(""))
        );
        assert!(remove(&args("delete-user", "u"), "users").is_err());
    }
}
