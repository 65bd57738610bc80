//! Which backends have to prove who they are (BackendTLSPolicy), and what the policies' status says. Of two for the same the older
//! counts; one for a port goes before one for the whole Service. A policy that cannot be followed leaves its backends without requests.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use objects::gateway::{BackendTLSPolicy, GROUP, Reference};
use proxy::{AltName, Secured};
use serde_json::{Value, json};

use super::rules::Problem;
use super::{CONTROLLER, Finding, Gateways, age, condition};
use crate::compile::Around;

/// As the Gateway API has it.
const MOST_ANCESTORS: usize = 16;

/// Namespace and name.
pub(super) type Name = (String, String);
/// Gateways by the Services that are reached through them.
pub(super) type Reached = BTreeMap<Name, BTreeSet<Name>>;

/// A Service of a namespace, or one port of it.
type Target<'a> = (&'a str, &'a str, Option<&'a str>);

pub(super) struct Policies<'a> {
    /// The oldest first.
    all: Vec<&'a BackendTLSPolicy>,
    /// Whose a target is, by the place in `all`.
    holders: HashMap<Target<'a>, usize>,
}

fn targets(policy: &BackendTLSPolicy) -> impl Iterator<Item = Target<'_>> {
    let namespace = policy.metadata.namespace.as_deref().unwrap_or_default();
    let is_service =
        |to: &&Reference| to.kind.as_deref() == Some("Service") && to.group.as_deref().is_none_or(str::is_empty);
    policy.spec.target_refs.iter().filter(is_service).map(move |to| {
        let port = to.section_name.as_deref().filter(|port| !port.is_empty());
        (namespace, to.name.as_str(), port)
    })
}

impl<'a> Policies<'a> {
    pub(super) fn new(policies: &'a [Arc<BackendTLSPolicy>]) -> Self {
        let mut all: Vec<&BackendTLSPolicy> = policies.iter().map(|policy| &**policy).collect();
        all.sort_by_cached_key(|policy| age(&policy.metadata));
        let mut holders = HashMap::new();
        for (at, policy) in all.iter().enumerate() {
            for target in targets(policy) {
                holders.entry(target).or_insert(at);
            }
        }
        Self { all, holders }
    }

    /// The one for a port of a Service, by the port's name.
    pub(super) fn find(&self, namespace: &str, service: &str, port: Option<&str>) -> Option<&'a BackendTLSPolicy> {
        let of = |port| self.holders.get(&(namespace, service, port));
        let at = port.and_then(|port| of(Some(port))).or_else(|| of(None))?;
        self.all.get(*at).copied()
    }
}

/// Whom a policy believes.
#[derive(Default)]
struct Believed {
    /// None: whom the nodes' systems trust.
    authorities: Option<String>,
    unresolved: Option<Problem>,
    refused: Option<Problem>,
}

impl Gateways {
    /// How a backend proves who it is.
    pub(super) fn secured(&self, policy: &BackendTLSPolicy, backend: &str, around: &Around<'_>) -> Secured {
        let validation = &policy.spec.validation;
        let names = validation.subject_alt_names.iter().map(|one| match one.type_.as_str() {
            "URI" => AltName::Uri(one.uri.clone()),
            _ => AltName::Host(one.hostname.clone()),
        });
        Secured {
            backend: backend.to_owned(),
            host: validation.hostname.clone(),
            names: names.collect(),
            authorities: self.believed(policy, around).authorities,
            own: None,
        }
    }

    fn believed(&self, policy: &BackendTLSPolicy, around: &Around<'_>) -> Believed {
        let validation = &policy.spec.validation;
        let (home, references) =
            (policy.metadata.namespace.as_deref().unwrap_or_default(), &validation.ca_certificate_refs);
        if references.is_empty() {
            if validation.well_known_authorities.as_deref() == Some("System") {
                return Believed::default();
            }
            let message = "this takes caCertificateRefs, or wellKnownCACertificates: System".to_owned();
            return Believed {
                authorities: Some(String::new()),
                unresolved: None,
                refused: Some(("Invalid", message)),
            };
        }
        let bundle = self.bundle(("BackendTLSPolicy", home), references, "InvalidKind", (around, home));
        let message = "no certificate of an authority is to be had: backends get no requests";
        let refused = bundle.pem.is_empty().then(|| ("NoValidCACertificate", message.to_owned()));
        Believed { authorities: Some(bundle.pem), unresolved: bundle.problem, refused }
    }

    /// What the policies' status says at the Gateways through which their Services are reached.
    pub(super) fn judge(&self, policies: &Policies<'_>, reached: &Reached, around: &Around<'_>) -> Vec<Finding> {
        let judge = |(at, policy): (usize, &&BackendTLSPolicy)| {
            let services = targets(policy).map(|(namespace, name, _)| (namespace.to_owned(), name.to_owned()));
            let gateways: BTreeSet<&Name> = services.filter_map(|service| reached.get(&service)).flatten().collect();
            let known = policy.status["ancestors"].as_array().map(Vec::as_slice).unwrap_or_default();
            // What others say of their Gateways stays.
            let mut all: Vec<Value> = known.iter().filter(|one| one["controllerName"] != CONTROLLER).cloned().collect();
            if gateways.is_empty() && all.len() == known.len() {
                return None;
            }
            let room = MOST_ANCESTORS.saturating_sub(all.len());
            let conditions = self.verdict(policies, at, policy, around);
            all.extend(gateways.into_iter().take(room).map(|(namespace, name)| {
                let gateway = json!({"group": GROUP, "kind": "Gateway", "namespace": namespace, "name": name});
                json!({"ancestorRef": gateway, "controllerName": CONTROLLER, "conditions": conditions})
            }));
            Some(Finding::new("BackendTLSPolicy", &policy.metadata, json!({"ancestors": all})))
        };
        policies.all.iter().enumerate().filter_map(judge).collect()
    }

    fn verdict(
        &self,
        policies: &Policies<'_>,
        at: usize,
        policy: &BackendTLSPolicy,
        around: &Around<'_>,
    ) -> [Value; 2] {
        let believed = self.believed(policy, around);
        let taken = targets(policy).find_map(|target| {
            let holder = policies.holders.get(&target).filter(|holder| **holder != at)?;
            let older = policies.all.get(*holder)?.metadata.name.as_deref().unwrap_or_default();
            Some(("Conflicted", format!("Service {} belongs to an older BackendTLSPolicy: {older}", target.1)))
        });
        let told = |kind: &str, problem: Option<Problem>| match problem {
            None => condition(kind, true, kind, "", &policy.metadata),
            Some((reason, message)) => condition(kind, false, reason, &message, &policy.metadata),
        };
        [told("Accepted", taken.or(believed.refused)), told("ResolvedRefs", believed.unresolved)]
    }
}
