//! Decides for every PersistentVolume whether a backup can read it, and on which node.

use super::{Cluster, Volume};
use anyhow::Context;
use client::Api;
use k8s_openapi::api::core::v1::{Node, NodeSelectorTerm, PersistentVolume};
use kube::api::ListParams;
use objects::local_volumes::{self, MAINTENANCE, non_empty_value};
use objects::replicated_volumes;
use objects::selector::node_term_matches;
use std::collections::BTreeSet;

/// Why a static volume has no single node.
pub(crate) const SEVERAL_NODES: &str = "its node affinity matches several nodes";

/// A PersistentVolume, as a backup sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Listed {
    /// `node` is empty if the volume is not readable.
    pub(crate) volume: Volume,
    pub(crate) support: Support,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Support {
    /// A volume of the built-in provisioners, or a static `local` volume of one node.
    Readable,
    /// A static `local` volume whose node does not exist. Its backup fails.
    NoNode,
    /// A static `local` volume that is on one node, but several nodes match. Its backup fails.
    SeveralNodes,
    /// A replicated volume whose current replica is not known. Its backup fails.
    Undecided,
    /// Backups do not save such a volume, for this reason.
    Unsupported(&'static str),
}

impl Listed {
    pub(crate) fn new(object: &PersistentVolume, nodes: &[Node]) -> Self {
        if let Some(volume) = Volume::from_object(object) {
            return Self { volume, support: Support::Readable };
        }
        let claim = object.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let mut volume = Volume {
            name: object.metadata.name.clone().unwrap_or_default(),
            claim: claim.and_then(|claim| claim.namespace.clone().zip(claim.name.clone())),
            node: String::new(),
            path: local_volumes::path(object).unwrap_or_default().to_owned(),
            capacity: u64::try_from(objects::volumes::capacity(object).value()).unwrap_or_default(),
            created: true,
            shared: false,
            maintenance: non_empty_value(&object.metadata, MAINTENANCE).map(str::to_owned),
        };
        if let Some(record) = replicated_volumes::record(object) {
            super::replicas::serving_node(&record, nodes).clone_into(&mut volume.node);
            if record.is_undecided() {
                return Self { volume, support: Support::Undecided };
            }

            volume.created = record.formatted;
            return Self { volume, support: Support::Readable };
        }
        let support = match static_node(object, nodes) {
            Ok(node) => {
                node.clone_into(&mut volume.node);
                Support::Readable
            }
            Err(support) => support,
        };
        Self { volume, support }
    }
}

/// The node that has the directory of a volume that the built-in provisioner does not manage.
fn static_node<'n>(object: &PersistentVolume, nodes: &'n [Node]) -> Result<&'n str, Support> {
    let unsupported = |reason| Err(Support::Unsupported(reason));
    let spec = match &object.spec {
        Some(spec) if spec.local.is_some() => spec,
        Some(spec) if spec.host_path.is_some() => return unsupported("it is a hostPath volume"),
        Some(spec) if spec.csi.is_some() => return unsupported("it is a CSI volume"),
        _ if objects::shared_volumes::viewed_claim(object).is_some() => {
            return unsupported("it is a view of a shared volume");
        }
        Some(spec) if spec.nfs.is_some() => return unsupported("it is an NFS volume"),
        _ => return unsupported("it is not a local volume"),
    };
    if spec.volume_mode.as_deref() == Some("Block") {
        return unsupported("it is a block device");
    }
    if spec.local.as_ref().is_some_and(|local| local.path.starts_with("/dev/") && !local.path.starts_with("/dev/shm/"))
    {
        return unsupported("its path is a device");
    }
    if spec.claim_ref.is_none() {
        return unsupported("it has no PVC");
    }
    let required = spec.node_affinity.as_ref().and_then(|affinity| affinity.required.as_ref());
    let terms = required.map(|required| required.node_selector_terms.as_slice()).unwrap_or_default();
    let matching = nodes.iter().filter(|node| terms.iter().any(|term| node_term_matches(term, node)));
    let matching: Vec<_> = matching.filter_map(|node| node.metadata.name.as_deref()).collect();
    // A node can set its host name label to that of another node, but it cannot change its name.
    let hosts = host_names(terms);
    let named: Vec<_> = matching.iter().copied().filter(|node| hosts.contains(node)).collect();
    match (matching.as_slice(), named.as_slice()) {
        (&[node], _) | (_, &[node]) => Ok(node),
        (&[], _) => Err(Support::NoNode),
        _ if hosts.len() == 1 => Err(Support::SeveralNodes),
        _ => unsupported(SEVERAL_NODES),
    }
}

/// The host names and node names that the terms list.
fn host_names(terms: &[NodeSelectorTerm]) -> BTreeSet<&str> {
    let requirements = terms.iter().flat_map(|term| term.match_expressions.iter().chain(&term.match_fields).flatten());
    requirements
        .filter(|one| one.operator == "In" && matches!(one.key.as_str(), "kubernetes.io/hostname" | "metadata.name"))
        .flat_map(|one| one.values.iter().flatten().map(String::as_str))
        .collect()
}

/// A PersistentVolume that is deleted before its PVC stays in use.
fn is_in_use(object: &PersistentVolume) -> bool {
    let phase = object.status.as_ref().and_then(|status| status.phase.as_deref());
    object.metadata.deletion_timestamp.is_none() || phase == Some("Bound")
}

impl Cluster {
    /// All PersistentVolumes that are not being deleted.
    pub(crate) async fn inventory(&self) -> anyhow::Result<Vec<Listed>> {
        let objects = self.volumes().list(&ListParams::default()).await.context("cannot list the PersistentVolumes")?;
        let nodes = self.nodes_for(&objects).await?;
        Ok(objects.iter().filter(|object| is_in_use(object)).map(|object| Listed::new(object, &nodes)).collect())
    }

    /// `None` if the PersistentVolume does not exist, or is being deleted.
    pub(crate) async fn look_up(&self, name: &str) -> anyhow::Result<Option<Listed>> {
        let object =
            self.volumes().get_opt(name).await.with_context(|| format!("cannot get PersistentVolume {name}"))?;
        let Some(object) = object.filter(is_in_use) else { return Ok(None) };
        Ok(Some(Listed::new(&object, &self.nodes_for(std::slice::from_ref(&object)).await?)))
    }

    /// All nodes, or none if every volume names its node.
    async fn nodes_for(&self, objects: &[PersistentVolume]) -> anyhow::Result<Vec<Node>> {
        if objects.iter().all(|object| Volume::from_object(object).is_some()) {
            return Ok(Vec::new());
        }
        Api::<Node>::all(self.client.clone()).list(&ListParams::default()).await.context("cannot list the nodes")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn listed(hosts: &[&str], changes: &[(&str, Value)]) -> (String, Support) {
        let term = json!({"matchExpressions": [{"key": "host", "operator": "In", "values": hosts}]});
        let mut spec = json!({"local": {"path": "/mnt/disk"}, "claimRef": {"namespace": "shop", "name": "data"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{}, term]}}});
        for (key, value) in changes {
            spec[*key] = value.clone();
        }
        let node = |host| json!({"metadata": {"name": format!("node-{host}"), "labels": {"host": host}}});
        let nodes = ["a", "b"].map(|host| serde_json::from_value::<Node>(node(host)).unwrap());
        let object = serde_json::from_value(json!({"metadata": {"name": "disk"}, "spec": spec})).unwrap();
        let Listed { volume, support } = Listed::new(&object, &nodes);
        (volume.node, support)
    }

    #[test]
    fn a_static_volume_is_read_on_the_only_node_that_matches() {
        assert_eq!(listed(&["b", "gone"], &[]), ("node-b".to_owned(), Support::Readable));
        assert_eq!(listed(&["gone"], &[]).1, Support::NoNode);
    }

    #[test]
    fn a_node_cannot_stop_the_backup_of_a_volume_by_copying_a_host_name() {
        let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["db"]}]});
        let spec = json!({"local": {"path": "/mnt/disk"}, "claimRef": {"namespace": "shop", "name": "data"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
        let object = serde_json::from_value(json!({"spec": spec})).unwrap();
        let node = |name| json!({"metadata": {"name": name, "labels": {"kubernetes.io/hostname": "db"}}});
        let among = |names: [&'static str; 2]| {
            let listed = Listed::new(&object, &names.map(|name| serde_json::from_value::<Node>(node(name)).unwrap()));
            (listed.volume.node, listed.support)
        };
        assert_eq!(among(["agent", "db"]), ("db".to_owned(), Support::Readable));
        assert_eq!(among(["agent", "db.example.com"]), (String::new(), Support::SeveralNodes));
    }

    #[test]
    fn every_other_volume_has_a_reason() {
        let reason = |hosts: &[&str], changes: &[(&str, Value)]| match listed(hosts, changes).1 {
            Support::Unsupported(reason) => reason,
            other => panic!("{other:?}"),
        };
        assert!(reason(&["a", "b"], &[]).contains("several nodes"));
        assert!(reason(&["a"], &[("volumeMode", json!("Block"))]).contains("block device"));
        assert!(reason(&["a"], &[("local", json!({"path": "/dev/sdb"}))]).contains("device"));
        assert!(reason(&["a"], &[("claimRef", Value::Null)]).contains("no PVC"));
        assert!(reason(&["a"], &[("local", Value::Null), ("hostPath", json!({"path": "/a"}))]).contains("hostPath"));
    }
}
