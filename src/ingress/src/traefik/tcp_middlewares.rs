//! MiddlewareTCPs, which restrict the source addresses of connections.

use std::sync::Arc;

use ipnet::IpNet;
use objects::gateway::ReferenceGrant;
use objects::traefik::Named;

use super::Traefik;
use super::access::listed_addresses;
use crate::reference_grants::{Referrer, TRAEFIK, permit};

impl Traefik {
    /// The source addresses that the middlewares allow. Empty means all. An unsupported middleware is an error, because
    /// it may restrict access.
    pub(crate) fn allowed_sources(
        &self,
        from: Referrer<'_>,
        names: &[Named],
        grants: &[Arc<ReferenceGrant>],
    ) -> Result<Vec<IpNet>, String> {
        let mut allowed = Vec::new();
        for Named { name, namespace } in names {
            let home = namespace.as_deref().unwrap_or(from.2);
            let found = self.tcp_middlewares.get(&format!("{home}/{name}"));
            let found = found.filter(|_| permit(grants, from, (TRAEFIK, "MiddlewareTCP", home, name)));
            let found = found.ok_or_else(|| {
                format!("MiddlewareTCP {home}/{name} does not exist, or no ReferenceGrant permits the reference")
            })?;
            for (kind, spec) in &found.spec {
                if !matches!(kind.as_str(), "ipAllowList" | "ipWhiteList") || !allowed.is_empty() {
                    return Err(format!(
                        "cannot apply {kind} of MiddlewareTCP {home}/{name}: only a single ipAllowList is \
                         supported"
                    ));
                }
                allowed = listed_addresses(spec)?;
            }
        }
        Ok(allowed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn allows_only_listed_source_addresses() {
        let names = [Named { name: "near".to_owned(), namespace: None }];
        let found = |spec: &Value, home: &str| {
            let one = json!({"metadata": {"namespace": "shop", "name": "near"}, "spec": spec});
            let all = vec![Arc::new(serde_json::from_value(one).unwrap())];
            Traefik::default().with_tcp_middlewares(all).allowed_sources(
                (TRAEFIK, "IngressRouteTCP", home),
                &names,
                &[],
            )
        };
        let near = json!({"ipAllowList": {"sourceRange": ["10.0.0.0/8"]}});
        assert_eq!(found(&near, "shop"), Ok(vec!["10.0.0.0/8".parse().unwrap()]));
        assert!(found(&near, "other").is_err());
        for spec in [json!({"ipAllowList": {"sourceRange": []}}), json!({"inFlightConn": {"amount": 1}})] {
            assert!(found(&spec, "shop").is_err(), "{spec}");
        }
    }
}
