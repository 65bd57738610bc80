//! Describers for pod volumes, PersistentVolumes, StorageClasses, VolumeAttributesClasses and CSINodes.

use serde_json::Value;

use super::{
    bool_text, head, items, labels_and_annotations, list, phase, plain_text, readable, str_or_empty, text_or, time,
};
use crate::printers::table::labels;

/// A volume source: its field name, its description, and the fields to print as title, name and default.
type Source = (&'static str, &'static str, &'static [(&'static str, &'static str, &'static str)]);

const READ_ONLY: (&str, &str, &str) = ("ReadOnly", "readOnly", "false");
const OPTIONAL: (&str, &str, &str) = ("Optional", "optional", "false");
const FILE_SYSTEM: (&str, &str, &str) = ("FSType", "fsType", "");
const DRIVER: (&str, &str, &str) = ("Driver", "driver", "");
const CSI: &str = "CSI (a Container Storage Interface (CSI) volume source)";

const SOURCES: &[Source] = &[
    (
        "emptyDir",
        "EmptyDir (a temporary directory that shares a pod's lifetime)",
        &[("Medium", "medium", ""), ("SizeLimit", "sizeLimit", "<unset>")],
    ),
    ("hostPath", "HostPath (bare host directory volume)", &[("Path", "path", ""), ("HostPathType", "type", "<none>")]),
    ("secret", "Secret (a volume populated by a Secret)", &[("SecretName", "secretName", ""), OPTIONAL]),
    ("configMap", "ConfigMap (a volume populated by a ConfigMap)", &[("Name", "name", ""), OPTIONAL]),
    (
        "persistentVolumeClaim",
        "PersistentVolumeClaim (a reference to a PersistentVolumeClaim in the same namespace)",
        &[("ClaimName", "claimName", ""), READ_ONLY],
    ),
    ("projected", "Projected (a volume that contains injected data from multiple sources)", &[]),
    ("downwardAPI", "DownwardAPI (a volume populated by information about the pod)", &[]),
    (
        "ephemeral",
        "EphemeralVolume (an inline specification for a volume that gets created and deleted with the pod)",
        &[],
    ),
    (
        "nfs",
        "NFS (an NFS mount that lasts the lifetime of a pod)",
        &[("Server", "server", ""), ("Path", "path", ""), READ_ONLY],
    ),
    (
        "iscsi",
        "ISCSI (an ISCSI Disk resource that is attached to a kubelet's host machine and then exposed to the pod)",
        &[
            ("TargetPortal", "targetPortal", ""),
            ("IQN", "iqn", ""),
            ("Lun", "lun", "0"),
            ("ISCSIInterface", "iscsiInterface", ""),
            FILE_SYSTEM,
            READ_ONLY,
            ("DiscoveryCHAPAuth", "chapAuthDiscovery", "false"),
            ("SessionCHAPAuth", "chapAuthSession", "false"),
            ("InitiatorName", "initiatorName", "<none>"),
        ],
    ),
    ("fc", "FC (a Fibre Channel disk)", &[("LUN", "lun", "<none>"), FILE_SYSTEM, READ_ONLY]),
    (
        "image",
        "Image (a container image or OCI artifact)",
        &[("Reference", "reference", ""), ("PullPolicy", "pullPolicy", "")],
    ),
    ("local", "LocalVolume (a persistent volume backed by local storage on a node)", &[("Path", "path", "")]),
    ("csi", CSI, &[DRIVER, FILE_SYSTEM, READ_ONLY]),
    ("persistent csi", CSI, &[DRIVER, FILE_SYSTEM, ("VolumeHandle", "volumeHandle", ""), READ_ONLY]),
];

/// Formats the volumes of a pod or pod template.
pub(super) fn pod_volumes(spec: &Value, indent: &str) -> String {
    if items(&spec["volumes"]).next().is_none() {
        return format!("{indent}Volumes:\t<none>\n");
    }
    let mut text = format!("{indent}Volumes:\n");
    let before = if indent.is_empty() { "  " } else { "   " };
    for volume in items(&spec["volumes"]) {
        text.push_str(&format!("{before}{}:\n", str_or_empty(&volume["name"])));
        let source = volume.as_object().into_iter().flatten().find(|(name, _)| *name != "name");
        text.push_str(&source.map_or_else(|| "  <unknown>\n".to_owned(), |(kind, source)| format_source(kind, source)));
    }
    text
}

fn field_line(title: &str, value: &str) -> String {
    format!("    {title}:\t{value}\n")
}

/// Formats a volume source.
fn format_source(kind: &str, source: &Value) -> String {
    let Some((_, about, fields)) = SOURCES.iter().find(|(known, ..)| *known == kind) else {
        let single = |(_, value): &(&String, &Value)| !value.is_object() && !value.is_array();
        let fields = source.as_object().into_iter().flatten().filter(single);
        let fields = fields.map(|(name, value)| field_line(&readable(name).replace(' ', ""), &plain_text(value)));
        return field_line("Type", &readable(kind).replace(' ', "")) + &fields.collect::<String>();
    };
    let mut text = field_line("Type", about);
    for (title, field, otherwise) in *fields {
        text.push_str(&field_line(title, &text_or(&source[*field], otherwise)));
    }
    match kind {
        "csi" | "persistent csi" => {
            text.push_str(&field_line("VolumeAttributes", &attributes(&source["volumeAttributes"])))
        }
        "projected" => text.extend(items(&source["sources"]).map(projected)),
        "ephemeral" => text.push_str(&template(&source["volumeClaimTemplate"])),
        "downwardAPI" => {
            text.push_str("    Items:\n");
            for item in items(&source["items"]) {
                let from = item["fieldRef"]["fieldPath"].as_str().or(item["resourceFieldRef"]["resource"].as_str());
                text.push_str(&format!("      {} -> {}\n", from.unwrap_or_default(), str_or_empty(&item["path"])));
            }
        }
        _ => {}
    }
    text
}

/// One line per entry, indented as upstream does.
fn attributes(pairs: &Value) -> String {
    let line = |(name, value): (&String, &Value)| format!("    {name}={}", plain_text(value));
    let lines: Vec<_> = pairs.as_object().into_iter().flatten().map(line).collect();
    if lines.is_empty() { "<none>".to_owned() } else { lines.join("\n        \t") }
}

fn projected(source: &Value) -> String {
    let named = |title: &str, part: &Value| {
        field_line(title, str_or_empty(&part["name"]))
            + &field_line("Optional", &(part["optional"] == true).to_string())
    };
    if source["secret"].is_object() {
        named("SecretName", &source["secret"])
    } else if source["downwardAPI"].is_object() {
        field_line("DownwardAPI", "true")
    } else if source["configMap"].is_object() {
        named("ConfigMapName", &source["configMap"])
    } else if source["serviceAccountToken"].is_object() {
        field_line("TokenExpirationSeconds", &plain_text(&source["serviceAccountToken"]["expirationSeconds"]))
    } else {
        String::new()
    }
}

/// Formats the claim template of a generic ephemeral volume.
fn template(claim: &Value) -> String {
    let (meta, spec) = (&claim["metadata"], &claim["spec"]);
    let rows = [
        ("StorageClass", class(claim).to_owned()),
        ("Volume", String::new()),
        ("Labels", attributes(&meta["labels"])),
        ("Annotations", attributes(&meta["annotations"])),
        ("Capacity", String::new()),
        ("Access Modes", String::new()),
        ("VolumeMode", plain_text(&spec["volumeMode"])),
    ];
    rows.iter().map(|(title, value)| field_line(title, value)).collect()
}

/// The StorageClass of a volume or claim. Old objects use an annotation.
pub(super) fn class(object: &Value) -> &str {
    let noted = object["metadata"]["annotations"]["volume.beta.kubernetes.io/storage-class"].as_str();
    noted.unwrap_or_else(|| str_or_empty(&object["spec"]["storageClassName"]))
}

/// Abbreviates access modes: `RWO,ROX`.
pub(super) fn modes(modes: &Value) -> String {
    let known =
        [("ReadWriteOnce", "RWO"), ("ReadOnlyMany", "ROX"), ("ReadWriteMany", "RWX"), ("ReadWriteOncePod", "RWOP")];
    let there = known.iter().filter(|(name, _)| items(modes).any(|mode| mode == name)).map(|(_, short)| *short);
    there.collect::<Vec<_>>().join(",")
}

pub(super) fn persistent(volume: &Value) -> String {
    let spec = &volume["spec"];
    let claim = match &spec["claimRef"] {
        Value::Null => String::new(),
        claim => format!("{}/{}", str_or_empty(&claim["namespace"]), str_or_empty(&claim["name"])),
    };
    let mut text = head(volume) + &labels_and_annotations(volume);
    let mut add = |title: &str, value: &str| text.push_str(&format!("{title}:\t{value}\n"));
    add("Finalizers", &list(&volume["metadata"]["finalizers"]));
    add("StorageClass", class(volume));
    add("Status", &phase(volume));
    add("Claim", &claim);
    add("Reclaim Policy", str_or_empty(&spec["persistentVolumeReclaimPolicy"]));
    add("Access Modes", &modes(&spec["accessModes"]));
    spec["volumeMode"].as_str().into_iter().for_each(|mode| add("VolumeMode", mode));
    add("Capacity", &text_or(&spec["capacity"]["storage"], "0"));
    match &spec["nodeAffinity"]["required"] {
        Value::Null => add("Node Affinity", "<none>"),
        required => {
            let formatted = terms(&required["nodeSelectorTerms"], "matchExpressions", "    ");
            let none = if formatted.is_empty() { "<none>" } else { "" };
            text.push_str(&format!("Node Affinity:\t\n  Required Terms:\t{none}\n{formatted}"));
        }
    }
    text.push_str(&format!("Message:\t{}\nSource:\n", str_or_empty(&volume["status"]["message"])));
    let is_source = |(name, value): &(&String, &Value)| {
        value.is_object() && !["capacity", "claimRef", "nodeAffinity"].contains(&name.as_str())
    };
    match spec.as_object().into_iter().flatten().find(is_source) {
        Some((kind, source)) => {
            text + &format_source(if kind == "csi" { "persistent csi" } else { kind.as_str() }, source)
        }
        None => text + "  <unknown>\n",
    }
}

/// Formats node selector terms, each with all of its expressions.
fn terms(terms: &Value, field: &str, indent: &str) -> String {
    let expression = |one: &Value| {
        let operator = one["operator"].as_str().unwrap_or("In").to_lowercase();
        let values: Vec<_> = items(&one["values"]).map(str_or_empty).collect();
        let values = if values.is_empty() { String::new() } else { format!(" [{}]", values.join(", ")) };
        format!("{} {operator}{values}", str_or_empty(&one["key"]))
    };
    let term = |(at, term): (usize, &Value)| {
        let formatted: Vec<_> = items(&term[field]).map(expression).collect();
        let formatted =
            if formatted.is_empty() { "<none>".to_owned() } else { formatted.join(&format!("\n{indent}\t")) };
        format!("{indent}Term {at}:\t{formatted}\n")
    };
    items(terms).enumerate().map(term).collect()
}

pub(super) fn storage_class(object: &Value) -> String {
    let annotations = &object["metadata"]["annotations"];
    let marks = ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];
    let is_default = if marks.iter().any(|mark| annotations[*mark] == "true") { "Yes" } else { "No" };
    let options: String =
        items(&object["mountOptions"]).map(|option| format!("\n  {}", str_or_empty(option))).collect();
    let options = if options.is_empty() { "\t<none>".to_owned() } else { options };
    let mut text = format!(
        "{}IsDefaultClass:\t{is_default}\nAnnotations:\t{}\nProvisioner:\t{}\nParameters:\t{}\nAllowVolumeExpansion:\t{}\nMountOptions:{options}\n",
        head(object),
        labels(annotations),
        str_or_empty(&object["provisioner"]),
        labels(&object["parameters"]),
        bool_text(&object["allowVolumeExpansion"]),
    );
    for (title, field) in [("ReclaimPolicy", "reclaimPolicy"), ("VolumeBindingMode", "volumeBindingMode")] {
        text.extend(object[field].as_str().map(|value| format!("{title}:\t{value}\n")));
    }
    if object["allowedTopologies"].is_array() {
        let formatted = terms(&object["allowedTopologies"], "matchLabelExpressions", "  ");
        let none = if formatted.is_empty() { "<none>" } else { "" };
        text.push_str(&format!("AllowedTopologies:\t{none}\n{formatted}"));
    }
    text
}

pub(super) fn attributes_class(object: &Value) -> String {
    let [annotations, parameters] = [&object["metadata"]["annotations"], &object["parameters"]].map(labels);
    let driver = str_or_empty(&object["driverName"]);
    format!("{}Annotations:\t{annotations}\nDriverName:\t{driver}\nParameters:\t{parameters}\n", head(object))
}

/// Describes a CSINode.
pub(super) fn drivers(node: &Value) -> String {
    let created = time(&node["metadata"]["creationTimestamp"]);
    let mut text = format!("{}{}CreationTimestamp:\t{created}\nSpec:\n", head(node), labels_and_annotations(node));
    for (at, driver) in items(&node["spec"]["drivers"]).enumerate() {
        text.push_str(if at == 0 { "  Drivers:\n" } else { "" });
        text.push_str(&format!(
            "    {}:\n      Node ID:\t{}\n",
            str_or_empty(&driver["name"]),
            str_or_empty(&driver["nodeID"])
        ));
        if let Some(count) = driver["allocatable"]["count"].as_i64() {
            text.push_str(&format!("      Allocatables:\n        Count:\t{count}\n"));
        }
        if driver["topologyKeys"].is_array() {
            text.push_str(&format!("      Topology Keys:\t{}\n", list(&driver["topologyKeys"])));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn persistent_volume_shows_claim_and_affinity() {
        let formatted = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["n1", "n2"]});
        let volume = json!({"metadata": {"name": "v", "finalizers": ["a", "b"]}, "status": {"phase": "Bound"}, "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "claimRef": {"namespace": "shop", "name": "db"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [formatted]}]}}, "local": {"path": "/data"}}});
        let text = persistent(&volume);
        for line in [
            "Finalizers:\t[a b]",
            "Status:\tBound",
            "Claim:\tshop/db",
            "Access Modes:\tRWO",
            "    Term 0:\tkubernetes.io/hostname in [n1, n2]",
            "    Type:\tLocalVolume (a persistent volume backed by local storage on a node)",
            "    Path:\t/data",
        ] {
            assert!(text.lines().any(|it| it == line), "{line}\n{text}");
        }
    }

    #[test]
    fn volume_sources_match_upstream() {
        let driver = json!({"driver": "d", "volumeHandle": "h", "volumeAttributes": {"a": "1", "b": "2"}});
        let text = format_source("persistent csi", &driver);
        assert!(
            text.contains("VolumeHandle:\th\n") && text.ends_with("VolumeAttributes:\t    a=1\n        \t    b=2\n")
        );
        let sources =
            json!({"sources": [{"secret": {"name": "s"}}, {"serviceAccountToken": {"expirationSeconds": 3607}}]});
        let text = format_source("projected", &sources);
        assert!(
            text.ends_with("    SecretName:\ts\n    Optional:\tfalse\n    TokenExpirationSeconds:\t3607\n"),
            "{text}"
        );
        assert_eq!(format_source("flocker", &json!({"datasetName": "x"})), "    Type:\tFlocker\n    DatasetName:\tx\n");
    }

    #[test]
    fn storage_class_shows_whether_it_is_default() {
        let annotations = json!({"storageclass.kubernetes.io/is-default-class": "true"});
        let class = json!({"metadata": {"name": "local", "annotations": annotations}, "provisioner": "p", "reclaimPolicy": "Delete"});
        let text = storage_class(&class);
        assert!(text.starts_with("Name:\tlocal\nIsDefaultClass:\tYes\n"), "{text}");
        assert!(
            text.ends_with("AllowVolumeExpansion:\t<unset>\nMountOptions:\t<none>\nReclaimPolicy:\tDelete\n"),
            "{text}"
        );
    }
}
