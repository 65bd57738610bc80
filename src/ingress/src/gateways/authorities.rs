//! Certificates of authorities that Gateways and policies name. They are in ConfigMaps, under `ca.crt`.

use std::collections::BTreeSet;

use objects::gateway::Reference;
use proxy::has_authority;

use super::rules::Problem;
use super::{Gateways, demands};
use crate::compile::Around;

pub(super) const MISSING: &str = "InvalidCACertificateRef";

/// What can be had of a list of references.
#[derive(Default)]
pub(super) struct Bundle {
    /// Empty where there is nothing.
    pub(super) pem: String,
    /// The first that cannot be had.
    pub(super) problem: Option<Problem>,
}

impl Gateways {
    /// References of an object of a kind and namespace; `strange` is the reason for one that is to something else than a ConfigMap.
    /// Reading them is work for the namespace `payer`.
    pub(super) fn bundle(
        &self,
        (kind, home): (&str, &str),
        references: &[Reference],
        strange: &'static str,
        (around, payer): (&Around<'_>, &str),
    ) -> Bundle {
        let mut bundle = Bundle::default();
        for to in references {
            let namespace = to.namespace.as_deref().unwrap_or(home);
            let is_map = to.kind.as_deref() == Some("ConfigMap") && to.group.as_deref().is_none_or(str::is_empty);
            let found = if !is_map {
                Err((strange, format!("{:?}: certificates of authorities are in ConfigMaps", to.name)))
            } else if !self.permits(kind, home, "ConfigMap", to) {
                Err(("RefNotPermitted", format!("no ReferenceGrant lets ConfigMap {namespace}/{} be used", to.name)))
            } else {
                let map = (around.config_map)(namespace, &to.name);
                let pem = map.and_then(|map| map.data.as_ref()?.get("ca.crt").cloned());
                pem.filter(|pem| around.budgets.of(payer).read(pem).is_ok() && has_authority(pem)).ok_or_else(|| {
                    let what = "does not exist, or has no certificate under ca.crt";
                    (MISSING, format!("ConfigMap {namespace}/{} {what}", to.name))
                })
            };
            match found {
                Ok(pem) => bundle.pem.extend([pem.as_str(), "\n"]),
                Err(problem) => bundle.problem = bundle.problem.or(Some(problem)),
            }
        }
        bundle
    }

    /// The ConfigMaps that have such certificates, by namespace and name.
    pub fn config_maps(&self) -> BTreeSet<(String, String)> {
        let own = self.own();
        let sets = self.sets(&own);
        let mut names = BTreeSet::new();
        let added = sets.iter().map(|set| (set.root, &set.gateway));
        for (gateway, whose) in own.iter().map(|gateway| (&***gateway, &***gateway)).chain(added) {
            let home = gateway.metadata.namespace.as_deref().unwrap_or_default();
            let wanted = whose.spec.listeners.iter().filter_map(|one| demands::frontend(gateway, one)?.ok());
            let all = wanted.flat_map(|wanted| wanted.ca_certificate_refs);
            let allowed = all.filter(|to| self.permits("Gateway", home, "ConfigMap", to));
            names.extend(allowed.map(|to| (to.namespace.unwrap_or_else(|| home.to_owned()), to.name)));
        }
        for policy in self.policies.iter().filter(|_| !own.is_empty()) {
            let home = policy.metadata.namespace.clone().unwrap_or_default();
            let all = &policy.spec.validation.ca_certificate_refs;
            names.extend(all.iter().map(|to| (home.clone(), to.name.clone())));
        }
        names
    }
}
