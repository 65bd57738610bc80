//! The user-facing roles' permissions on the CRDs that rk bundles. HelmCharts are excluded because their Jobs can do
//! anything. NetworkAttachmentDefinitions are read-only because writing one gives access to the nodes' networks.

pub(super) const VIEW: &[&str] = &[
    "get,list,watch gateway.networking.k8s.io backendtlspolicies,backendtlspolicies/status,gateways,gateways/status,grpcroutes,grpcroutes/status,httproutes,httproutes/status,listenersets,listenersets/status,referencegrants,tcproutes,tcproutes/status,tlsroutes,tlsroutes/status,udproutes,udproutes/status",
    "get,list,watch traefik.io ingressroutes,ingressroutetcps,ingressrouteudps,middlewares,middlewaretcps,serverstransports,serverstransporttcps,tlsoptions,tlsstores,traefikservices",
    "get,list,watch snapshot.storage.k8s.io volumesnapshots,volumesnapshots/status",
    "get,list,watch k8s.cni.cncf.io network-attachment-definitions",
];

/// Editors manage routes, as they manage Ingresses.
pub(super) const EDIT: &[&str] = &[
    "create,delete,deletecollection,patch,update gateway.networking.k8s.io backendtlspolicies,grpcroutes,httproutes,tcproutes,tlsroutes,udproutes",
    "create,delete,deletecollection,patch,update traefik.io ingressroutes,ingressroutetcps,ingressrouteudps,middlewares,middlewaretcps,serverstransports,serverstransporttcps,tlsoptions,tlsstores,traefikservices",
    "create,delete,deletecollection,patch,update snapshot.storage.k8s.io volumesnapshots",
];

/// Admins manage Gateways and listeners, and grant other namespaces access to their objects.
pub(super) const ADMIN: &[&str] =
    &["create,delete,deletecollection,patch,update gateway.networking.k8s.io gateways,listenersets,referencegrants"];
