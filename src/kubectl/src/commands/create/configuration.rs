//! Generators for Namespaces, ConfigMaps, Secrets and other small objects. They read files but send no requests.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::path::Path;

use super::{int_or_string, key_pair, pairs};
use crate::cli::flags::Args;
use crate::error::{Result, local_error};
use crate::resource::manifests::read_text;

/// The key of a docker-registry Secret.
const DOCKER: &str = ".dockerconfigjson";

pub(super) fn from_flags(kind: &str, name: &str, args: &Args) -> Result<Value> {
    let flag = |flag: &str| args.text(flag).ok_or_else(|| local_error(format!("--{flag} is required")));
    let meta = json!({"name": name});
    Ok(match kind {
        "namespace" => json!({"apiVersion": "v1", "kind": "Namespace", "metadata": meta}),
        "serviceaccount" => json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": meta}),
        "configmap" => {
            let mut map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": meta});
            for (key, bytes) in entries(args)? {
                match String::from_utf8(bytes) {
                    Ok(text) => map["data"][key] = text.into(),
                    Err(error) => map["binaryData"][key] = STANDARD.encode(error.into_bytes()).into(),
                }
            }
            map
        }
        "quota" => {
            let mut spec = json!({"hard": pairs(&args.listed("hard"))?});
            if args.has("scopes") {
                spec["scopes"] = json!(args.listed("scopes"));
            }
            json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": meta, "spec": spec})
        }
        "priorityclass" => {
            let value = args.number("value")?.unwrap_or(0);
            let policy = args.text("preemption-policy").unwrap_or("PreemptLowerPriority");
            json!({
                "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": meta, "value": value, "preemptionPolicy": policy,
                "globalDefault": args.on("global-default"), "description": args.text("description").unwrap_or_default(),
            })
        }
        _ => {
            match ["min-available", "max-unavailable"].map(|flag| args.non_empty(flag).is_some()) {
                [false, false] => return Err(local_error("one of min-available or max-unavailable must be specified")),
                [true, true] => return Err(local_error("min-available and max-unavailable cannot be both specified")),
                _ => {}
            }
            let mut spec =
                json!({"selector": {"matchLabels": pairs(&flag("selector")?.split(',').collect::<Vec<_>>())?}});
            for (field, flag) in [("minAvailable", "min-available"), ("maxUnavailable", "max-unavailable")] {
                if let Some(value) = args.text(flag) {
                    spec[field] = int_or_string(value);
                }
            }
            json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": meta, "spec": spec})
        }
    })
}

pub(super) fn secret(kind: &str, name: &str, args: &Args) -> Result<Value> {
    let flag = |flag: &str| args.text(flag).ok_or_else(|| local_error(format!("--{flag} is required")));
    let (kind, entries) = match kind {
        "tls" => {
            let read = |name: &str| {
                let file = flag(name)?;
                std::fs::read(file).map_err(|error| local_error(format!("read {file}: {error}")))
            };
            let (cert, key) = (read("cert")?, read("key")?);
            key_pair::check(&cert, &key)?;
            ("kubernetes.io/tls", vec![("tls.crt".to_owned(), cert), ("tls.key".to_owned(), key)])
        }
        "docker-registry" => {
            let mut found = Vec::new();
            for source in args.all("from-file") {
                let (key, file) = source.split_once('=').unwrap_or((DOCKER, source));
                files(Some(key), Path::new(file), &mut found)?;
            }
            if found.is_empty() {
                let (user, password) = (flag("docker-username")?, flag("docker-password")?);
                let login = registry(args.text("docker-server"), user, password, args.text("docker-email"))?;
                found.push((DOCKER.to_owned(), login));
            }
            ("kubernetes.io/dockerconfigjson", found)
        }
        _ => (args.text("type").unwrap_or_default(), entries(args)?),
    };
    let data: Map<String, Value> =
        entries.into_iter().map(|(key, bytes)| (key, STANDARD.encode(bytes).into())).collect();
    let mut secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data});
    if !kind.is_empty() {
        secret["type"] = kind.into();
    }
    Ok(secret)
}

/// The fields are in upstream's order, so that the same flags produce the same Secret.
#[derive(Serialize)]
struct DockerConfigEntry<'l> {
    username: &'l str,
    password: &'l str,
    #[serde(skip_serializing_if = "Option::is_none")]
    email: Option<&'l str>,
    auth: String,
}

fn registry(server: Option<&str>, username: &str, password: &str, email: Option<&str>) -> Result<Vec<u8>> {
    let auth = STANDARD.encode(format!("{username}:{password}"));
    let login = DockerConfigEntry { username, password, email: email.filter(|email| !email.is_empty()), auth };
    let all = BTreeMap::from([("auths", BTreeMap::from([(server.unwrap_or("https://index.docker.io/v1/"), login)]))]);
    Ok(serde_json::to_vec(&all)?)
}

/// Collects the entries from `--from-literal`, `--from-file` and `--from-env-file`.
fn entries(args: &Args) -> Result<Vec<(String, Vec<u8>)>> {
    let mut found: Vec<(String, Vec<u8>)> = Vec::new();
    for literal in args.all("from-literal") {
        let (key, value) = literal
            .split_once('=')
            .filter(|(key, _)| !key.is_empty())
            .ok_or_else(|| local_error(format!("invalid literal source {literal}, expected key=value")))?;
        found.push((key.to_owned(), value.as_bytes().to_vec()));
    }
    for source in args.all("from-file") {
        let (key, path) = source.split_once('=').map_or((None, source), |(key, path)| (Some(key), path));
        files(key, Path::new(path), &mut found)?;
    }
    for file in args.all("from-env-file") {
        let text = read_text(file).map_err(|error| local_error(format!("read {file}: {error}")))?;
        for line in text.lines().map(str::trim_start).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            // A name without a value is read from the environment.
            let (key, value) = match line.split_once('=') {
                Some((key, value)) => (key, value.to_owned()),
                None => (line, std::env::var(line).unwrap_or_default()),
            };
            found.push((key.to_owned(), value.into_bytes()));
        }
    }
    let mut names: Vec<String> = found.iter().map(|(key, _)| key.clone()).collect();
    names.sort();
    match names.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(local_error(format!("cannot add key {}, another key by that name already exists", pair[0]))),
        None => Ok(found),
    }
}

fn files(key: Option<&str>, path: &Path, found: &mut Vec<(String, Vec<u8>)>) -> Result<()> {
    let failed = |error: std::io::Error| local_error(format!("error reading {}: {error}", path.display()));
    let own = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    if !path.is_dir() {
        found.push((key.map_or_else(|| own(path), str::to_owned), std::fs::read(path).map_err(failed)?));
        return Ok(());
    }
    if key.is_some() {
        return Err(local_error(format!("cannot give a key name for a directory path: {}", path.display())));
    }
    let mut inside: Vec<_> = std::fs::read_dir(path).map_err(failed)?.flatten().map(|entry| entry.path()).collect();
    inside.sort();
    for file in inside.iter().filter(|file| file.is_file()) {
        found.push((own(file), std::fs::read(file).map_err(failed)?));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{flags, verbs};

    fn args(verb: &str, words: &[&str]) -> Args {
        let words: Vec<_> = words.iter().map(|word| (*word).to_owned()).collect();
        flags::parse(&verbs::flags_of(verb), &words).unwrap()
    }

    #[test]
    fn config_maps_take_literals_files_and_bytes() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("text"), "a\nb").unwrap();
        std::fs::write(folder.path().join("bytes"), [0xff, 0]).unwrap();
        let from = format!("--from-file={}", folder.path().display());
        let map =
            from_flags("configmap", "c", &args("create configmap", &["c", "--from-literal=x=y=z", &from])).unwrap();
        assert_eq!(map["data"], json!({"text": "a\nb", "x": "y=z"}));
        assert_eq!(map["binaryData"], json!({"bytes": "/wA="}));
        let twice = args("create configmap", &["c", "--from-literal=a=1", "--from-literal=a=2"]);
        assert!(from_flags("configmap", "c", &twice).unwrap_err().to_string().contains("cannot add key a"));
    }

    /// The expected values come from upstream kubectl.
    #[test]
    fn literals_keep_quotes_and_need_a_key() {
        let create = |flag: &str| secret("generic", "s", &args("create secret generic", &["s", flag]));
        assert_eq!(create("--from-literal=a=\"b\"").unwrap()["data"], json!({"a": "ImIi"}));
        assert_eq!(create("--from-literal=a=b'").unwrap()["data"], json!({"a": "Yic="}));
        let error = create("--from-literal==c").unwrap_err().to_string();
        assert_eq!(error, "error: invalid literal source =c, expected key=value");
    }

    #[test]
    fn secrets_are_encoded() {
        let made = secret("generic", "s", &args("create secret generic", &["s", "--from-literal=a=b"])).unwrap();
        assert_eq!(
            made,
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}, "data": {"a": "Yg=="}})
        );
        let words = ["s", "--docker-server=r.lab", "--docker-username=u", "--docker-password=p"];
        let made = secret("docker-registry", "s", &args("create secret docker-registry", &words)).unwrap();
        let text = STANDARD.decode(made["data"][".dockerconfigjson"].as_str().unwrap()).unwrap();
        assert_eq!(
            text, br#"{"auths":{"r.lab":{"username":"u","password":"p","auth":"dTpw"}}}"#,
            "in upstream's order"
        );
        let file = tempfile::NamedTempFile::new().unwrap();
        let from = format!("--from-file=.dockerconfigjson={}", file.path().display());
        let made = secret("docker-registry", "s", &args("create secret docker-registry", &["s", &from])).unwrap();
        assert_eq!(made["data"], json!({".dockerconfigjson": ""}));
    }

    #[test]
    fn flags_optional_upstream_are_optional() {
        let made = from_flags("priorityclass", "p", &args("create priorityclass", &["p"])).unwrap();
        assert_eq!(made["value"], 0);
        let budget = |flags: &[&str]| {
            let words = [&["b", "--selector=a=b"][..], flags].concat();
            from_flags("poddisruptionbudget", "b", &args("create poddisruptionbudget", &words))
        };
        assert!(budget(&["--min-available=1"]).is_ok());
        assert!(budget(&[]).is_err() && budget(&["--min-available=1", "--max-unavailable=1"]).is_err());
    }
}
