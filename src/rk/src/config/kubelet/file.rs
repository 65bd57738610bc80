//! Converts KubeletConfiguration files to the equivalent kubelet arguments. As in the kubelet, later files override
//! earlier ones, and arguments override all files.

use anyhow::{Context, anyhow, ensure};
use objects::yaml;
use serde_json::Value;
use std::path::{Path, PathBuf};

/// Fields whose flag name does not follow from the field name.
const IRREGULAR_FIELDS: &[(&str, &str)] = &[
    ("eventRecordQPS", "event-qps"),
    ("imageGCHighThresholdPercent", "image-gc-high-threshold"),
    ("imageGCLowThresholdPercent", "image-gc-low-threshold"),
    ("imageMinimumGCAge", "minimum-image-ttl-duration"),
    ("kubeAPIQPS", "kube-api-qps"),
    ("makeIPTablesUtilChains", "make-iptables-util-chains"),
    ("podPidsLimit", "pod-max-pids"),
    ("staticPodPath", "pod-manifest-path"),
    ("staticPodURL", "manifest-url"),
    ("staticPodURLHeader", "manifest-url-header"),
];
/// Nested fields and their flags.
const NESTED_FIELDS: &[(&str, &str)] = &[
    ("/authentication/anonymous/enabled", "anonymous-auth"),
    ("/authentication/webhook/enabled", "authentication-token-webhook"),
    ("/authorization/mode", "authorization-mode"),
];

/// The file that k3s generates in the drop-in directory on every start. It is skipped.
const K3S_DEFAULTS_FILE: &str = "00-k3s-defaults.conf";

/// Replaces `config=FILE` and `config-dir=DIR` with the settings in those files.
pub(crate) fn expanded(arguments: Vec<String>) -> anyhow::Result<Vec<String>> {
    let is_place = |one: &String| ["config", "config-dir"].contains(&name_of(one));
    let (places, typed): (Vec<_>, Vec<_>) = arguments.into_iter().partition(is_place);
    let mut files = Vec::new();
    for place in &places {
        let path = Path::new(place.split_once('=').map_or("", |(_, path)| path.trim()));
        match name_of(place) {
            "config" => files.insert(0, path.to_owned()),
            _ => files.append(&mut drop_ins(path).with_context(|| format!("--kubelet-arg {place:?}"))?),
        }
    }
    let mut all = Vec::new();
    for file in files {
        let read = || arguments_of(&value(&std::fs::read(&file)?)?);
        put(&mut all, read().with_context(|| format!("cannot read the kubelet's configuration {}", file.display()))?);
    }
    put(&mut all, typed);
    Ok(all)
}

fn name_of(argument: &str) -> &str {
    argument.trim_start_matches('-').split('=').next().unwrap_or_default().trim()
}

/// Adds arguments, replacing those of the same name.
fn put(all: &mut Vec<String>, more: Vec<String>) {
    all.retain(|one| !more.iter().any(|other| name_of(other) == name_of(one)));
    all.extend(more);
}

/// Returns the drop-in files, sorted by name.
fn drop_ins(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.path()));
    let mut files = entries.collect::<Result<Vec<_>, _>>()?;
    files.retain(|file| {
        file.extension().is_some_and(|extension| extension == "conf") && !file.ends_with(K3S_DEFAULTS_FILE)
    });
    files.sort();
    Ok(files)
}

fn value(file: &[u8]) -> anyhow::Result<Value> {
    let text = yaml::text(file)?;
    let document = yaml::single(&text)?;
    Ok(document.map(|document| document.value(None)).transpose()?.unwrap_or_default())
}

fn arguments_of(file: &Value) -> anyhow::Result<Vec<String>> {
    ensure!(file.is_null() || file["kind"] == "KubeletConfiguration", "the file is not a KubeletConfiguration");
    let within =
        NESTED_FIELDS.iter().filter_map(|(place, flag)| Some(format!("{flag}={}", plain(file.pointer(place)?))));
    let mut arguments: Vec<String> = within.collect();
    for (field, value) in file.as_object().into_iter().flatten() {
        if ["apiVersion", "kind", "authentication", "authorization"].contains(&field.as_str()) || is_unset(value) {
            continue;
        }
        let spelled = IRREGULAR_FIELDS.iter().find(|(known, _)| known == field).map(|(_, flag)| (*flag).to_owned());
        let text = text(field, value).ok_or_else(|| anyhow!("{field}: this setting is not supported"))?;
        arguments.push(format!("{}={text}", spelled.unwrap_or_else(|| flag_of(field))));
    }
    Ok(arguments)
}

/// Generated files list every field. The kubelet treats a zero duration as unset.
fn is_unset(value: &Value) -> bool {
    value.is_null() || value == "0s"
}

/// Formats a field as a flag value. Lists and maps of scalars are joined with commas.
fn text(field: &str, value: &Value) -> Option<String> {
    let is_plain = |value: &Value| !value.is_object() && !value.is_array();
    let sign = if matches!(field, "evictionHard" | "evictionSoft") { "<" } else { "=" };
    let parts: Vec<String> = match value {
        Value::Array(items) if items.iter().all(is_plain) => items.iter().map(plain).collect(),
        Value::Object(members) if members.values().all(is_plain) => members
            .iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(name, value)| format!("{name}{sign}{}", plain(value)))
            .collect(),
        Value::Array(_) | Value::Object(_) => return None,
        single => vec![plain(single)],
    };
    Some(parts.join(","))
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Converts a field name to its flag: `containerLogMaxSize` to `container-log-max-size`, `providerID` to `provider-id`.
fn flag_of(field: &str) -> String {
    let letters: Vec<char> = field.chars().collect();
    let mut flag = String::new();
    for (at, letter) in letters.iter().enumerate().filter(|(_, letter)| letter.is_alphanumeric()) {
        let after_small = at > 0 && letters[at - 1].is_lowercase();
        let before_small = at > 0 && letters.get(at + 1).is_some_and(|next| next.is_lowercase());
        if letter.is_uppercase() && (after_small || before_small) {
            flag.push('-');
        }
        flag.extend(letter.to_lowercase());
    }
    flag
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn converts_fields_to_flags() {
        let names = ["maxPods", "containerLogMaxSize", "providerID", "clusterDNS", "imageMinimumGCAge"].map(flag_of);
        let flags = ["max-pods", "container-log-max-size", "provider-id", "cluster-dns", "image-minimum-gc-age"];
        assert_eq!(names, flags);
        let file = json!({"kind": "KubeletConfiguration", "podPidsLimit": 100, "staticPodPath": "/etc/pods", "tlsCipherSuites": ["A", "B"],
            "evictionHard": {"memory.available": "100Mi"}, "kubeReserved": {"cpu": "1"}, "authorization": {"mode": "Webhook"}});
        let mut arguments = arguments_of(&file).unwrap();
        arguments.sort();
        let expected = [
            "authorization-mode=Webhook",
            "eviction-hard=memory.available<100Mi",
            "kube-reserved=cpu=1",
            "pod-manifest-path=/etc/pods",
            "pod-max-pids=100",
            "tls-cipher-suites=A,B",
        ];
        assert_eq!(arguments, expected);
        assert!(arguments_of(&json!({"kind": "Pod"})).is_err());
        let nested = json!({"kind": "KubeletConfiguration", "logging": {"options": {"json": {}}}});
        assert!(arguments_of(&nested).unwrap_err().to_string().starts_with("logging: "));
    }

    #[test]
    fn accepts_eviction_and_swap_fields() {
        for swap in [json!({}), json!({"swapBehavior": null}), json!({"swapBehavior": "NoSwap"})] {
            let file = json!({"kind": "KubeletConfiguration", "memorySwap": swap, "imageMinimumGCAge": "1h0m0s",
                "evictionHard": {"nodefs.available": "1Gi"}, "mergeDefaultEvictionSettings": false,
                "evictionSoft": {"memory.available": "10%"}, "evictionSoftGracePeriod": {"memory.available": "1m"},
                "evictionMaxPodGracePeriod": 0, "evictionPressureTransitionPeriod": "1m30s"});
            let mut config = node::NodeConfig::default();

            let eviction = crate::config::kubelet::apply(&arguments_of(&file).unwrap(), &mut config).unwrap();

            assert_eq!(eviction.warnings().len(), 2);
            assert_eq!(config.eviction.settle.as_secs(), 90);
            assert_eq!(config.image_gc.minimum_age.as_secs(), 3600);
        }
    }

    #[test]
    fn arguments_override_files_and_later_files_win() {
        let folder = std::env::temp_dir().join(format!("rk-kubelet-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        for (name, fields) in [
            ("kubelet.yaml", "maxPods: 1\nport: 1\npodPidsLimit: 1"),
            ("20.conf", "maxPods: 3"),
            ("10.conf", "maxPods: 2\nport: 2\nimageMinimumGCAge: 0s"),
            ("00-k3s-defaults.conf", "address: 0.0.0.0\npodPidsLimit: 7"),
        ] {
            let file = format!("apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n{fields}\n");
            std::fs::write(folder.join(name), file).unwrap();
        }
        let place = folder.display();
        let typed = [format!("config-dir={place}"), "port=9".to_owned(), format!("--config={place}/kubelet.yaml")];
        let all = expanded(typed.to_vec());
        let missing = expanded(vec![format!("config={place}/none")]);
        std::fs::remove_dir_all(&folder).unwrap();
        assert_eq!(all.unwrap(), ["pod-max-pids=1", "max-pods=3", "port=9"]);
        assert!(missing.unwrap_err().to_string().contains("/none"));
    }
}
