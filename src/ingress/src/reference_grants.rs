//! Checks cross-namespace references against the ReferenceGrants of the target namespace.

use std::sync::Arc;

use objects::gateway::ReferenceGrant;

/// The referring object's group, kind and namespace.
pub(super) type Referrer<'a> = (&'a str, &'a str, &'a str);

pub(super) const INGRESSES: &str = "networking.k8s.io";
pub(super) const TRAEFIK: &str = "traefik.io";

/// Whether the reference is permitted. `to` is the target's group, kind, namespace and name.
pub(super) fn permit(grants: &[Arc<ReferenceGrant>], from: Referrer<'_>, to: (&str, &str, &str, &str)) -> bool {
    let (group, kind, home) = from;
    let (to_group, to_kind, namespace, name) = to;
    let is_for = |grant: &Arc<ReferenceGrant>| {
        let from = grant.spec.from.iter().any(|from| {
            from.group.as_deref() == Some(group)
                && from.kind.as_deref() == Some(kind)
                && from.namespace.as_deref() == Some(home)
        });
        let to = grant.spec.to.iter().any(|granted| {
            let only = granted.name.as_ref().filter(|only| !only.is_empty());
            granted.group == to_group && granted.kind == to_kind && only.is_none_or(|only| only == name)
        });
        from && to
    };
    let mut there = grants.iter().filter(|grant| grant.metadata.namespace.as_deref() == Some(namespace));
    namespace == home || there.any(is_for)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn grant_permits_cross_namespace_references() {
        let from = json!([{"group": "networking.k8s.io", "kind": "Ingress", "namespace": "shop"}]);
        let to = json!([{"group": "", "kind": "Service", "name": "proxy"}]);
        let grant = json!({"metadata": {"namespace": "auth"}, "spec": {"from": from, "to": to}});
        let grants = [Arc::new(serde_json::from_value(grant).unwrap())];
        let may = |kind, home, namespace, name| {
            permit(&grants, ("networking.k8s.io", kind, home), ("", "Service", namespace, name))
        };
        assert!(may("Ingress", "shop", "auth", "proxy") && may("Ingress", "shop", "shop", "web"));
        assert!(!may("Ingress", "shop", "auth", "vault") && !may("Ingress", "other", "auth", "proxy"));
        assert!(!may("HTTPRoute", "shop", "auth", "proxy") && !may("Ingress", "shop", "bank", "proxy"));
    }
}
