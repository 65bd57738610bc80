//! Generates pods and their images from `choices.yaml`.

use crate::compat::Random;
use rk_tests::image::Image;
use serde_json::{Map, Value, json};
use std::path::Path;

const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nweb:x:33:34::/srv/www:/bin/sh\n";
const GROUP: &str = "root:x:0:\ndisk:x:6:\nwww:x:34:\nextra:x:77:web,root\n";

pub(super) struct Case {
    pub(super) name: String,
    /// The choices, as `DIMENSION=NAME`.
    pub(super) choices: Vec<String>,
    pub(super) spec: Value,
    pub(super) image: Image,
    /// For a container that cannot start, a part of rk's message.
    pub(super) error: Option<String>,
}

impl Case {
    pub(super) fn image_name(&self) -> String {
        format!("rk.local/{}:test", self.name)
    }
}

fn read(name: &str) -> String {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/compat/containers");
    std::fs::read_to_string(directory.join(name)).expect("read a file of the test")
}

fn members(value: &Value) -> Vec<(&String, &Value)> {
    value.as_object().expect("a mapping").iter().collect()
}

/// Returns at least `count` pods, which use each choice at least once, and one pod for each error. It omits the
/// choices whose names are in `unsupported`.
pub(super) fn cases(seed: u64, count: usize, unsupported: &[&str], host_directory: &Path) -> Vec<Case> {
    let text = read("choices.yaml").replace("HOST/", &format!("{}/", host_directory.display()));
    let table: serde_yaml_ng::Value = serde_yaml_ng::from_str(&text).expect("parse choices.yaml");
    let json = |value: &serde_yaml_ng::Value| serde_json::to_value(value).expect("convert YAML to JSON");
    // Unlike JSON objects, YAML mappings keep their order.
    let dimensions = table["dimensions"].as_mapping().expect("a mapping of dimensions");
    let mut dimensions: Vec<_> =
        dimensions.iter().map(|(name, choices)| (name.as_str().expect("a string"), json(choices))).collect();
    for (_, choices) in &mut dimensions {
        choices.as_object_mut().expect("a mapping").retain(|name, _| !unsupported.contains(&name.as_str()));
    }
    let mut unused: Vec<_> = dimensions.iter().map(|(_, choices)| members(choices)).collect();
    let (mut random, mut cases) = (Random(seed), Vec::new());
    while cases.len() < count || unused.iter().any(|choices| !choices.is_empty()) {
        let (mut chosen, mut names) = (Vec::<&Value>::new(), Vec::new());
        for ((dimension, all), unused) in dimensions.iter().zip(&mut unused) {
            let &(name, choice) = random.pick(&if unused.is_empty() { members(all) } else { unused.clone() });
            let excluded =
                choice["excludes"].as_array().map_or(std::slice::from_ref(&choice["excludes"]), Vec::as_slice);
            if chosen.iter().all(|other| other["tag"].is_null() || !excluded.contains(&other["tag"])) {
                unused.retain(|(other, _)| *other != name);
                chosen.push(choice);
                names.push(format!("{dimension}={name}"));
            }
        }
        cases.push(build(format!("pod{}", cases.len()), names, &chosen));
    }
    let errors = json(&table["errors"]);
    cases.extend(members(&errors).into_iter().map(|(name, choice)| build(name.clone(), Vec::new(), &[choice])));
    cases
}

fn build(name: String, choices: Vec<String>, chosen: &[&Value]) -> Case {
    let paths: Vec<_> = chosen.iter().filter_map(|choice| choice["paths"].as_str()).collect();
    let mut all = json!({
        "pod": {"restartPolicy": "Never", "terminationGracePeriodSeconds": 30, "volumes": [{"name": "out", "emptyDir": {}}]},
        "container": {
            "name": "main", "image": format!("rk.local/{name}:test"), "imagePullPolicy": "Never",
            "env": [{"name": "PATHS", "value": paths.join(" ")}],
            "volumeMounts": [{"name": "out", "mountPath": "/out"}],
            "lifecycle": {"postStart": {"exec": {"command": ["/probe", "exec"]}}},
        },
        "config": {},
        "layers": [],
    });
    chosen.iter().for_each(|choice| merge(&mut all, choice));
    let files = [
        ("probe", read("probe.sh")),
        ("accounts", PASSWD.into()),
        ("etc/passwd", PASSWD.into()),
        ("etc/group", GROUP.into()),
    ];
    let mut base = tar::Builder::new(Vec::new());
    for (path, text) in files {
        append(&mut base, path, text.as_bytes());
    }
    let mut image = Image::busybox().with_layer(base.into_inner().expect("finish a tar in memory"));
    for entries in all["layers"].as_array().expect("a list") {
        let mut layer = tar::Builder::new(Vec::new());
        entries
            .as_array()
            .expect("a list")
            .iter()
            .for_each(|entry| append(&mut layer, entry.as_str().expect("a string"), b""));
        image = image.with_layer(layer.into_inner().expect("finish a tar in memory"));
    }
    all["pod"]["containers"] = json!([all["container"]]);
    let error = all["message"].as_str().map(str::to_owned);
    Case { name, choices, spec: all["pod"].take(), image: image.with_config(all["config"].take()), error }
}

fn merge(into: &mut Value, more: &Value) {
    match (into, more) {
        (Value::Array(items), Value::Array(more)) => items.extend(more.iter().cloned()),
        (Value::Object(members), Value::Object(more)) => merge_members(members, more),
        (into, more) => into.clone_from(more),
    }
}

fn merge_members(members: &mut Map<String, Value>, more: &Map<String, Value>) {
    for (key, value) in more {
        merge(members.entry(key).or_insert(Value::Null), value);
    }
}

/// Appends an entry in the notation of `choices.yaml`. The prefix `old:` selects the type flag of old tar programs.
fn append(layer: &mut tar::Builder<Vec<u8>>, entry: &str, contents: &[u8]) {
    let mut words = entry.trim_start_matches("old:").split(' ');
    let (path, mode, owner) =
        (words.next().unwrap_or_default(), words.next().unwrap_or("755"), words.next().unwrap_or("0"));
    let (path, target) = path.split_once("->").map_or((path, None), |(path, target)| (path, Some(target)));
    let mut header = tar::Header::new_gnu();
    header.set_size(contents.len() as u64);
    header.set_mode(u32::from_str_radix(mode, 8).expect("an octal mode"));
    header.set_uid(owner.parse().expect("a numeric owner"));
    header.set_gid(owner.parse().expect("a numeric owner"));
    header.set_entry_type(match target {
        Some(_) => tar::EntryType::Symlink,
        None if path.ends_with('/') => tar::EntryType::Directory,
        None => tar::EntryType::Regular,
    });
    if entry.starts_with("old:") {
        header.as_old_mut().linkflag = [0];
    }
    match target {
        Some(target) => layer.append_link(&mut header, path, target).expect("append to a tar in memory"),
        None => layer.append_data(&mut header, path, contents).expect("append to a tar in memory"),
    }
}
