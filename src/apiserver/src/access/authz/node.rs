//! The Node authorizer, by upstream's rules. A node may read the Secrets, ConfigMaps, PVCs, PVs and ServiceAccounts
//! that its pods use, and its own pods, Node, Lease, CSINode and ResourceSlices, but no other objects of these kinds.
//! References are read from the cached pods on each request; a node has at most a few hundred. Request bodies are
//! checked by [`crate::admission::node_restriction`].

pub(crate) mod volumes;

use std::sync::Arc;

use k8s_openapi::api::{
    certificates::v1::PodCertificateRequest,
    core::v1::{PersistentVolume, PersistentVolumeClaim},
    resource::v1::ResourceSlice,
    storage::v1::VolumeAttachment,
};
use objects::status::Status;

use super::{Attributes, Decision};
use crate::persistence::cache::{CacheEntry, WatchCache, pod_refs};

/// The namespace of node heartbeat Leases.
pub(crate) const NODE_LEASE_NAMESPACE: &str = "kube-node-lease";

/// Authorizes requests from nodes.
pub(crate) struct NodeAuthorizer {
    hub: Arc<WatchCache>,
}

/// `None` if the request is allowed, otherwise the reason.
type DenialReason = Option<String>;

fn refuse(reason: impl Into<String>) -> Result<DenialReason, Status> {
    Ok(Some(reason.into()))
}

fn allow_if(allowed: bool, reason: &str) -> Result<DenialReason, Status> {
    Ok((!allowed).then(|| reason.to_owned()))
}

impl NodeAuthorizer {
    pub(crate) fn new(watch_cache: Arc<WatchCache>) -> NodeAuthorizer {
        NodeAuthorizer { hub: watch_cache }
    }

    /// Authorizes a request from the node named `node`.
    pub(crate) fn authorize(&self, node: &str, attributes: &Attributes<'_>) -> Result<Decision, Status> {
        let refusal =
            if attributes.is_resource() { self.denial_reason(node, attributes)? } else { Some(String::new()) };
        Ok(refusal.map_or_else(|| Decision::Allow(String::new()), Decision::NoOpinion))
    }

    fn denial_reason(&self, node: &str, attributes: &Attributes<'_>) -> Result<DenialReason, Status> {
        if volumes::is_managed_by_node(&self.hub, node, attributes)? {
            return Ok(None);
        }
        let reading = matches!(attributes.verb, "get" | "list" | "watch");
        let writing = matches!(attributes.verb, "update" | "patch");
        match (attributes.group, attributes.resource, attributes.subresource) {
            ("", "secrets" | "configmaps", subresource) => match attributes.verb {
                _ if !reading => refuse("can only read resources of this type"),
                _ if !subresource.is_empty() => refuse("cannot read subresource"),
                _ if attributes.namespace.is_empty() => refuse("can only read namespaced object of this type"),
                _ => self.related(node, attributes),
            },
            ("", "persistentvolumeclaims", "status") if writing => self.related(node, attributes),
            ("", "persistentvolumeclaims", "status") => refuse("can only get/update/patch this type"),
            // Upstream allows only get, so kubelets poll. A watch of the same object reveals nothing more.
            ("", "persistentvolumeclaims" | "persistentvolumes", "") if reading && !attributes.name.is_empty() => {
                self.related(node, attributes)
            }
            ("", "persistentvolumeclaims" | "persistentvolumes", subresource)
            | ("resource.k8s.io", "resourceclaims", subresource)
            | ("storage.k8s.io", "volumeattachments", subresource) => match attributes.verb {
                "get" if subresource.is_empty() => self.related(node, attributes),
                "get" => refuse("cannot get subresource"),
                _ => refuse("can only get individual resources of this type"),
            },
            ("", "serviceaccounts", subresource) => match (attributes.verb, subresource) {
                ("get", "") | ("create", "token") => self.related(node, attributes),
                ("create", _) => refuse("can only create token subresource of serviceaccount"),
                _ => refuse("can only create tokens for individual service accounts"),
            },
            ("coordination.k8s.io", "leases", _) => lease(node, attributes),
            ("storage.k8s.io", "csinodes", subresource) => match attributes.verb {
                "get" | "create" | "update" | "patch" | "delete" if !subresource.is_empty() => {
                    refuse("cannot authorize CSINode subresources")
                }
                "create" => Ok(None),
                "get" | "update" | "patch" | "delete" => allow_if(
                    attributes.name == node,
                    "can only access CSINode with the same name as the requesting node",
                ),
                _ => refuse("can only get, create, update, patch, or delete a CSINode"),
            },
            ("resource.k8s.io", "resourceslices", _) => self.slice(node, attributes),
            ("", "nodes", "") if reading => match attributes.name {
                name if name == node => Ok(None),
                "" => refuse(format!("node '{node}' cannot read all nodes, only its own Node object")),
                name => refuse(format!("node '{node}' cannot read '{name}', only its own Node object")),
            },
            ("", "nodes", "") => allow_if(writing || attributes.verb == "create", ""),
            ("", "nodes", "status") => allow_if(writing, ""),
            ("", "pods", "") => self.pods(node, attributes),
            ("", "pods", "status") => allow_if(writing, ""),
            ("", "pods", "eviction") => allow_if(attributes.verb == "create", ""),
            ("certificates.k8s.io", "certificatesigningrequests", "") => {
                allow_if(reading || attributes.verb == "create", "")
            }
            ("certificates.k8s.io", "podcertificaterequests", "") => match attributes.verb {
                "create" => Ok(None),
                "get" => self.related(node, attributes),
                "list" | "watch" => allow_if(
                    attributes.selected_node == node,
                    "can only list/watch podcertificaterequests with nodeName field selector",
                ),
                verb => refuse(format!("nodes may not {verb} podcertificaterequests")),
            },
            ("" | "events.k8s.io", "events", "") => allow_if(writing || attributes.verb == "create", ""),
            ("authentication.k8s.io", "tokenreviews", "")
            | ("authorization.k8s.io", "subjectaccessreviews" | "localsubjectaccessreviews", "") => {
                allow_if(attributes.verb == "create", "")
            }
            ("", "endpoints", "") => allow_if(attributes.verb == "get", ""),
            ("", "services", "")
            | ("storage.k8s.io", "csidrivers", "")
            | ("node.k8s.io", "runtimeclasses", "")
            | ("certificates.k8s.io", "clustertrustbundles", "") => allow_if(reading, ""),
            _ => refuse(""),
        }
    }

    fn pods(&self, node: &str, attributes: &Attributes<'_>) -> Result<DenialReason, Status> {
        match attributes.verb {
            "list" | "watch" if attributes.selected_node == node => Ok(None),
            "list" | "watch" if attributes.name.is_empty() => {
                refuse("can only list/watch pods with spec.nodeName field selector")
            }
            "get" | "list" | "watch" => self.related(node, attributes),
            // NodeRestriction checks the details.
            "create" | "delete" => Ok(None),
            _ => refuse(""),
        }
    }

    /// Allows a node's own ResourceSlices. NodeRestriction prevents it from creating slices for other nodes.
    fn slice(&self, node: &str, attributes: &Attributes<'_>) -> Result<DenialReason, Status> {
        match attributes.verb {
            _ if !attributes.subresource.is_empty() => refuse("cannot authorize ResourceSlice subresources"),
            "create" => Ok(None),
            "get" | "update" | "patch" | "delete" => self.related(node, attributes),
            "list" | "watch" | "deletecollection" => allow_if(
                attributes.selected_node == node,
                "can only list/watch/deletecollection resourceslices with nodeName field selector",
            ),
            _ => refuse(
                "only the following verbs are allowed for a ResourceSlice: get, watch, list, create, update, patch, \
                 delete, deletecollection",
            ),
        }
    }

    /// Allows access to an object that is related to the node. An unknown object is not related.
    fn related(&self, node: &str, attributes: &Attributes<'_>) -> Result<DenialReason, Status> {
        if attributes.name.is_empty() {
            return refuse("No Object name found");
        }
        let related = self.is_related(node, attributes)?;
        Ok((!related).then(|| format!("no relationship found between node '{node}' and this object")))
    }

    fn is_related(&self, node: &str, attributes: &Attributes<'_>) -> Result<bool, Status> {
        let (namespace, name) = (attributes.namespace, attributes.name);
        let cluster_wide = matches!(attributes.resource, "persistentvolumes" | "volumeattachments" | "resourceslices");
        if !cluster_wide && namespace.is_empty() {
            return Ok(false);
        }
        match attributes.resource {
            "pods" => pod_refs::is_on_node(&self.hub, node, namespace, name),
            "volumeattachments" => {
                let found = self.hub.kind("storage.k8s.io/volumeattachments")?.get(name);
                let found = found.map(|entry| entry.typed::<VolumeAttachment>()).transpose()?;
                Ok(found.is_some_and(|attachment| attachment.spec.node_name == node))
            }
            "resourceslices" => {
                let found = self.hub.kind("resource.k8s.io/resourceslices")?.get(name);
                let found = found.map(|entry| entry.typed::<ResourceSlice>()).transpose()?;
                Ok(found.is_some_and(|slice| slice.spec.node_name.as_deref() == Some(node)))
            }
            "podcertificaterequests" => {
                let found = self.hub.kind("certificates.k8s.io/podcertificaterequests")?.get_in(namespace, name);
                let found = found.map(|entry| entry.typed::<PodCertificateRequest>()).transpose()?;
                Ok(found.is_some_and(|request| request.spec.node_name == node))
            }
            "persistentvolumes" => Ok(self.claims_volume(&pod_refs::on_node(&self.hub, node, "")?, name, |_| true)?
                || volumes::is_on_node(&self.hub, node, name)?),
            resource => {
                let pods = pod_refs::on_node(&self.hub, node, namespace)?;
                let used = pods.iter().any(|pod| pod_refs::uses(pod, resource, name));
                Ok(used || (resource == "secrets" && self.is_mount_secret(node, namespace, name)?))
            }
        }
    }

    /// Whether a PV that one of the node's pods uses needs this Secret for mounting.
    fn is_mount_secret(&self, node: &str, namespace: &str, secret: &str) -> Result<bool, Status> {
        let claims = self.hub.kind("persistentvolumeclaims")?;
        let attributes = (namespace.to_owned(), secret.to_owned());
        let pods = pod_refs::on_node(&self.hub, node, "")?;
        for pod in &pods {
            let names = pod.pod().map(|pod| pod.names("persistentvolumeclaims")).unwrap_or_default();
            let bound = names.iter().filter_map(|name| claims.get_in(pod.namespace(), name));
            let bound = bound.filter_map(|claim| claim.typed::<PersistentVolumeClaim>().ok()?.spec?.volume_name);
            for volume in bound {
                if self.claims_volume(&pods, &volume, |volume| volume_secrets(volume).contains(&attributes))? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Whether the named PV exists, passes the filter, and is bound to a PVC that one of the pods uses.
    fn claims_volume(
        &self,
        pods: &[Arc<CacheEntry>],
        name: &str,
        is_wanted: impl Fn(&PersistentVolume) -> bool,
    ) -> Result<bool, Status> {
        let Some(volume) = self.hub.kind("persistentvolumes")?.get(name) else { return Ok(false) };
        let volume: PersistentVolume = volume.typed()?;
        if !is_wanted(&volume) {
            return Ok(false);
        }
        let Some(claim) = volume.spec.and_then(|spec| spec.claim_ref) else { return Ok(false) };
        let (namespace, name) = (claim.namespace.unwrap_or_default(), claim.name.unwrap_or_default());
        let bound = self
            .hub
            .kind("persistentvolumeclaims")?
            .get_in(&namespace, &name)
            .and_then(|entry| entry.typed::<PersistentVolumeClaim>().ok())
            .is_some_and(|found| claim.uid.is_none() || found.metadata.uid == claim.uid);
        let mut pods = pods.iter().filter(|pod| pod.namespace() == namespace);
        Ok(bound && pods.any(|pod| pod_refs::uses(pod, "persistentvolumeclaims", &name)))
    }
}

/// The name is not known on create; NodeRestriction checks it.
fn lease(node: &str, attributes: &Attributes<'_>) -> Result<DenialReason, Status> {
    match attributes.verb {
        "get" | "create" | "update" | "patch" | "delete" if attributes.namespace != NODE_LEASE_NAMESPACE => {
            refuse(format!("can only access leases in the {NODE_LEASE_NAMESPACE:?} system namespace"))
        }
        "create" => Ok(None),
        "get" | "update" | "patch" | "delete" => {
            allow_if(attributes.name == node, "can only access node lease with the same name as the requesting node")
        }
        _ => refuse("can only get, create, update, patch, or delete a node lease"),
    }
}

/// Namespace and name of each secret that a node needs to mount a volume.
fn volume_secrets(volume: &PersistentVolume) -> Vec<(String, String)> {
    let Some(spec) = &volume.spec else { return Vec::new() };
    let home = spec.claim_ref.as_ref().and_then(|claim| claim.namespace.clone()).unwrap_or_default();
    let csi = spec.csi.as_ref().map(|csi| {
        [&csi.node_publish_secret_ref, &csi.node_stage_secret_ref, &csi.node_expand_secret_ref].into_iter().flatten()
    });
    let others = [
        spec.iscsi.as_ref().and_then(|source| source.secret_ref.as_ref()),
        spec.rbd.as_ref().and_then(|source| source.secret_ref.as_ref()),
        spec.cephfs.as_ref().and_then(|source| source.secret_ref.as_ref()),
        spec.flex_volume.as_ref().and_then(|source| source.secret_ref.as_ref()),
        spec.cinder.as_ref().and_then(|source| source.secret_ref.as_ref()),
        spec.scale_io.as_ref().map(|source| &source.secret_ref),
    ];
    let references = csi.into_iter().flatten().chain(others.into_iter().flatten());
    let named = references.filter_map(|reference| {
        Some((reference.namespace.clone().unwrap_or_else(|| home.clone()), reference.name.clone()?))
    });
    let azure = spec
        .azure_file
        .iter()
        .map(|source| (source.secret_namespace.clone().unwrap_or_else(|| home.clone()), source.secret_name.clone()));
    let storageos = spec.storageos.iter().filter_map(|source| source.secret_ref.as_ref());
    let storageos = storageos.filter_map(|reference| {
        Some((reference.namespace.clone().unwrap_or_else(|| home.clone()), reference.name.clone()?))
    });
    named.chain(azure).chain(storageos).collect()
}
