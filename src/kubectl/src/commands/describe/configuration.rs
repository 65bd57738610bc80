//! Describers for ConfigMaps, Secrets (sizes only) and PersistentVolumeClaims.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::volumes::{class, modes};
use super::{conditions, head, items, labels_and_annotations, list, phase, plain_text, str_or_empty};
use crate::error::Result;
use crate::resource::session::Session;
use crate::transport::api::JSON;

fn size(value: &Value) -> usize {
    STANDARD.decode(str_or_empty(value)).map_or(0, |bytes| bytes.len())
}

pub(super) fn config_map(map: &Value) -> String {
    let mut text = format!("{}{}\nData\n====\n", head(map), labels_and_annotations(map));
    for (name, value) in map["data"].as_object().into_iter().flatten() {
        text.push_str(&format!("{name}:\n----\n{}\n\n", str_or_empty(value).replace('\t', "    ")));
    }
    text.push_str("\nBinaryData\n====\n");
    for (name, value) in map["binaryData"].as_object().into_iter().flatten() {
        text.push_str(&format!("{name}: {} bytes\n", size(value)));
    }
    text + "\n"
}

pub(super) fn secret(secret: &Value) -> String {
    let is_account = secret["type"] == "kubernetes.io/service-account-token";
    let mut text = format!(
        "{}{}\nType:\t{}\n\nData\n====\n",
        head(secret),
        labels_and_annotations(secret),
        str_or_empty(&secret["type"])
    );
    for (name, value) in secret["data"].as_object().into_iter().flatten() {
        // Like upstream, print a service account token. Anyone who can read the Secret may use it, and users copy it
        // from here.
        let token = STANDARD.decode(str_or_empty(value)).ok().filter(|_| is_account && name == "token");
        match token {
            Some(token) => text.push_str(&format!("{name}:\t{}\n", String::from_utf8_lossy(&token))),
            None => text.push_str(&format!("{name}:\t{} bytes\n", size(value))),
        }
    }
    text
}

pub(super) async fn claim(session: &Session, claim: &Value) -> Result<String> {
    let meta = &claim["metadata"];
    let pods = session.list(&session.built_in_resource("pods")?.path(meta["namespace"].as_str()), JSON).await?;
    // A pod also uses the claims of its generic ephemeral volumes.
    let is_owner = |pod: &Value| items(&meta["ownerReferences"]).any(|owner| owner["uid"] == pod["metadata"]["uid"]);
    let uses = |pod: &&Value| {
        let mut volumes = items(&pod["spec"]["volumes"]);
        volumes.any(|volume| volume["persistentVolumeClaim"]["claimName"] == meta["name"]) || is_owner(pod)
    };
    let mut users: Vec<_> = pods.iter().filter(uses).map(|pod| str_or_empty(&pod["metadata"]["name"])).collect();
    users.sort_unstable();
    let users = if users.is_empty() { "<none>".to_owned() } else { users.join("\n\t") };
    let fields = ["type ", "status ", "lastProbeTime ", "lastTransitionTime ", "reason ", "message"];
    Ok(format!("{}Used By:\t{users}\n{}", claim_details(claim), conditions(&claim["status"], &fields)))
}

fn claim_details(claim: &Value) -> String {
    let (spec, status, volume) = (&claim["spec"], &claim["status"], str_or_empty(&claim["spec"]["volumeName"]));
    let (capacity, modes) = match volume {
        "" => (String::new(), String::new()),
        _ => (plain_text(&status["capacity"]["storage"]), modes(&status["accessModes"])),
    };
    let mut text = format!(
        "{}StorageClass:\t{}\nStatus:\t{}\nVolume:\t{volume}\n{}Finalizers:\t{}\nCapacity:\t{capacity}\nAccess Modes:\t{modes}\n\
         VolumeMode:\t{}\n",
        head(claim),
        class(claim),
        phase(claim),
        labels_and_annotations(claim),
        list(&claim["metadata"]["finalizers"]),
        str_or_empty(&spec["volumeMode"]),
    );
    let source = &spec["dataSource"];
    if source.is_object() {
        text.push_str("DataSource:\n");
        for (title, field) in [("APIGroup", "apiGroup"), ("Kind", "kind"), ("Name", "name")] {
            text.extend(source[field].as_str().map(|value| format!("  {title}:\t{value}\n")));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn secret_shows_only_value_sizes() {
        let text =
            secret(&json!({"metadata": {"name": "s"}, "type": "Opaque", "data": {"password": "b3BlbiBzZXNhbWU="}}));
        assert!(text.contains("password:\t11 bytes\n") && !text.contains("sesame") && !text.contains("b3Bl"));
        let of_account = json!({"metadata": {"name": "s"}, "type": "kubernetes.io/service-account-token", "data": {"token": "YWJj"}});
        assert!(secret(&of_account).ends_with("token:\tabc\n"), "the one that people look for here");
    }

    #[test]
    fn config_map_shows_its_data() {
        let text = config_map(&json!({"metadata": {"name": "c"}, "data": {"a": "2"}}));
        assert!(text.ends_with("\nData\n====\na:\n----\n2\n\n\nBinaryData\n====\n\n"), "{text}");
    }

    #[test]
    fn unbound_claim_has_no_capacity() {
        let spec = json!({"storageClassName": "local", "volumeMode": "Filesystem", "dataSource": {"kind": "VolumeSnapshot", "name": "s"}});
        let text = claim_details(&json!({"metadata": {"name": "c"}, "spec": spec, "status": {"phase": "Pending"}}));
        assert!(
            text.contains("Status:\tPending\nVolume:\t\n") && text.contains("Capacity:\t\nAccess Modes:\t\n"),
            "{text}"
        );
        assert!(text.ends_with("DataSource:\n  Kind:\tVolumeSnapshot\n  Name:\ts\n"), "{text}");
    }
}
