//! The CA certificates that Gateways and BackendTLSPolicies refer to, from the `ca.crt` key of ConfigMaps.

use std::collections::BTreeSet;

use objects::gateway::Reference;
use proxy::has_ca_certificate;

use super::rules::Problem;
use super::{Gateways, gateway_spec};
use crate::compile::CompileInputs;

pub(super) const MISSING: &str = "InvalidCACertificateRef";

/// The certificates resolved from a list of references.
#[derive(Default)]
pub(super) struct CaBundle {
    /// Empty if no reference was resolved.
    pub(super) pem: String,
    /// The first reference that failed.
    pub(super) problem: Option<Problem>,
}

impl Gateways {
    /// Resolves an object's CA references. `invalid_kind` is the reason reported for a reference that is not a
    /// ConfigMap. The work is charged to namespace `payer`.
    pub(super) fn bundle(
        &self,
        (kind, home): (&str, &str),
        references: &[Reference],
        invalid_kind: &'static str,
        (inputs, payer): (&CompileInputs<'_>, &str),
    ) -> CaBundle {
        let mut bundle = CaBundle::default();
        for to in references {
            let namespace = to.namespace.as_deref().unwrap_or(home);
            let is_map = to.kind.as_deref() == Some("ConfigMap") && to.group.as_deref().is_none_or(str::is_empty);
            let found = if !is_map {
                Err((invalid_kind, format!("{:?}: CA certificate references must be ConfigMaps", to.name)))
            } else if !self.permits(kind, home, "ConfigMap", to) {
                Err((
                    "RefNotPermitted",
                    format!("no ReferenceGrant permits the reference to ConfigMap {namespace}/{}", to.name),
                ))
            } else {
                let map = (inputs.config_map)(namespace, &to.name);
                let pem = map.and_then(|map| map.data.as_ref()?.get("ca.crt").cloned());
                pem.filter(|pem| inputs.budgets.for_namespace(payer).read(pem).is_ok() && has_ca_certificate(pem))
                    .ok_or_else(|| {
                        let what = "does not exist or has no certificate in ca.crt";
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

    /// The ConfigMaps with CA certificates, by namespace and name.
    pub fn config_maps(&self) -> BTreeSet<(String, String)> {
        let own = self.own();
        let sets = self.sets(&own);
        let mut names = BTreeSet::new();
        let added = sets.iter().map(|set| (set.root, &set.gateway));
        for (gateway, whose) in own.iter().map(|gateway| (&***gateway, &***gateway)).chain(added) {
            let home = gateway.metadata.namespace.as_deref().unwrap_or_default();
            let wanted = whose.spec.listeners.iter().filter_map(|one| gateway_spec::frontend(gateway, one)?.ok());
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
