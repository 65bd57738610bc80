//! Checks the node and the directory that a restore into a running cluster writes to.
//!
//! A node knows only its provisioned volumes, so only the command can keep static volumes apart. It compares paths as
//! they are written. The node resolves symbolic links.

use crate::volumes::Volume;
use anyhow::{bail, ensure};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use objects::local_volumes;
use objects::selector::node_selector_matches;
use std::path::Path;

/// The names and paths of the `volumes` whose directory is on `node`.
pub(super) fn volumes_on<'a>(volumes: &'a [Volume], node: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let here = volumes.iter().filter(move |volume| volume.node == node || volume.shared);
    here.map(|volume| (volume.name.as_str(), volume.path.as_str()))
}

/// The names and paths of all `local` and `hostPath` volumes that a pod on `node` can use, with or without a PVC.
pub(super) fn objects_on<'a>(
    objects: &'a [PersistentVolume],
    node: &'a Node,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    objects.iter().filter_map(move |object| {
        let required = object.spec.as_ref()?.node_affinity.as_ref().and_then(|affinity| affinity.required.as_ref());
        let is_here = required.is_none_or(|required| node_selector_matches(required, node));
        object.metadata.name.as_deref().zip(local_volumes::path(object)).filter(|_| is_here)
    })
}

/// Fails if the directory of `volume` overlaps one of `others`, which are names and paths.
pub(super) fn check_unused<'a>(
    volume: &Volume,
    mut others: impl Iterator<Item = (&'a str, &'a str)>,
) -> anyhow::Result<()> {
    let path = Path::new(&volume.path);
    let is_nested = |other: &str| path.starts_with(other) || Path::new(other).starts_with(path);
    match others.find(|(name, other)| *name != volume.name && is_nested(other)) {
        Some((name, _)) => bail!("the directory {} of volume {volume} is in use by volume {name}", volume.path),
        None => Ok(()),
    }
}

/// A node sets its own labels, so the node affinity alone must not send a static volume's data to another node.
/// `saved_on` is the node that the data came from, and `named` is `--node`.
pub(super) fn check_static_node(volume: &Volume, saved_on: &str, named: Option<&str>) -> anyhow::Result<()> {
    let Volume { name, node, .. } = volume;
    ensure!(
        !node.is_empty() && named.is_none_or(|named| named == node),
        "PersistentVolume {name} of {volume} is static, so rk can restore it only on the node that its node affinity \
         selects: join that node, bind the PVC to another PersistentVolume, or use --into with --node"
    );
    ensure!(
        named.is_some() || node == saved_on,
        "volume {volume} was saved on node {saved_on}, but PersistentVolume {name} now selects node {node}: if that is \
         correct, restore it with --volume {volume} --node {node}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn volume(name: &str, path: &str) -> Volume {
        Volume {
            name: name.to_owned(),
            claim: None,
            node: "a".to_owned(),
            path: path.to_owned(),
            capacity: 1,
            created: true,
            shared: false,
            maintenance: None,
        }
    }

    #[test]
    fn a_restored_volume_cannot_take_the_directory_of_another() {
        let others = [volume("other", "/v/shop/data")];
        for path in ["/v/shop", "/v/shop/data", "/v/shop/data/inner"] {
            assert!(check_unused(&volume("new", path), volumes_on(&others, "a")).is_err(), "{path}");
            check_unused(&volume("new", path), volumes_on(&others, "b")).unwrap();
        }
        check_unused(&volume("new", "/v/shop/data2"), volumes_on(&others, "a")).unwrap();
        check_unused(&others[0], volumes_on(&others, "a")).unwrap();
    }

    #[test]
    fn every_volume_with_a_path_on_the_node_counts() {
        let object = |name: &str, source: &str, hosts: &[&str]| {
            let term = json!({"matchExpressions": [{"key": "host", "operator": "In", "values": hosts}]});
            let affinity = (!hosts.is_empty()).then(|| json!({"required": {"nodeSelectorTerms": [term]}}));
            let spec = json!({source: {"path": "/mnt/data", "server": "nas"}, "nodeAffinity": affinity});
            serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap()
        };
        let objects = [
            object("unbound", "local", &["a"]),
            object("several", "local", &["a", "b"]),
            object("anywhere", "hostPath", &[]),
            object("elsewhere", "local", &["b"]),
            object("remote", "nfs", &[]),
        ];
        let node = serde_json::from_value(json!({"metadata": {"labels": {"host": "a"}}})).unwrap();
        let names: Vec<_> = objects_on(&objects, &node).map(|(name, _)| name).collect();
        assert_eq!(names, ["unbound", "several", "anywhere"]);
    }

    #[test]
    fn a_static_volume_goes_to_another_node_only_if_that_node_is_named() {
        let check = |saved_on, named| check_static_node(&volume("disk", "/mnt"), saved_on, named);
        check("a", None).unwrap();
        check("b", Some("a")).unwrap();
        assert!(check("b", None).unwrap_err().to_string().ends_with("--node a"));
        assert!(check("a", Some("b")).is_err() && check("b", Some("b")).is_err());
    }
}
