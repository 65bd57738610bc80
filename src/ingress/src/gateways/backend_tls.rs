//! BackendTLSPolicies, which make the proxy verify backends' certificates, and their status. If two policies have the
//! same target, the older one wins. A policy for a port takes precedence over one for the whole Service. If a policy
//! cannot be applied, its backends get no requests.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use objects::gateway::{BackendTLSPolicy, GROUP, Reference};
use proxy::{AltName, BackendTlsConfig};
use serde_json::{Value, json};

use super::rules::Problem;
use super::{CONTROLLER, Gateways, StatusUpdate, age, condition};
use crate::compile::CompileInputs;

/// The Gateway API's limit on ancestors in a policy's status.
const MAX_ANCESTORS: usize = 16;

/// Namespace and name.
pub(super) type Name = (String, String);
/// The Gateways that route to each Service.
pub(super) type GatewaysByService = BTreeMap<Name, BTreeSet<Name>>;

/// A policy's target: namespace, Service name and optional port name.
type Target<'a> = (&'a str, &'a str, Option<&'a str>);

pub(super) struct Policies<'a> {
    /// Oldest first.
    all: Vec<&'a BackendTLSPolicy>,
    /// The index in `all` of the policy that owns each target.
    owners: HashMap<Target<'a>, usize>,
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
        let mut owners = HashMap::new();
        for (at, policy) in all.iter().enumerate() {
            for target in targets(policy) {
                owners.entry(target).or_insert(at);
            }
        }
        Self { all, owners }
    }

    /// The policy for a Service port, given by name.
    pub(super) fn find(&self, namespace: &str, service: &str, port: Option<&str>) -> Option<&'a BackendTLSPolicy> {
        let of = |port| self.owners.get(&(namespace, service, port));
        let at = port.and_then(|port| of(Some(port))).or_else(|| of(None))?;
        self.all.get(*at).copied()
    }
}

/// The CAs that a policy trusts.
#[derive(Default)]
struct TrustedCas {
    /// `None` means the nodes' system CAs.
    authorities: Option<String>,
    unresolved: Option<Problem>,
    refused: Option<Problem>,
}

impl Gateways {
    /// The TLS settings for verifying a backend.
    pub(super) fn secured(
        &self,
        policy: &BackendTLSPolicy,
        backend: &str,
        inputs: &CompileInputs<'_>,
    ) -> BackendTlsConfig {
        let validation = &policy.spec.validation;
        let names = validation.subject_alt_names.iter().map(|one| match one.type_.as_str() {
            "URI" => AltName::Uri(one.uri.clone()),
            _ => AltName::Host(one.hostname.clone()),
        });
        BackendTlsConfig {
            backend: backend.to_owned(),
            host: validation.hostname.clone(),
            names: names.collect(),
            authorities: self.trusted_cas(policy, inputs).authorities,
            own: None,
        }
    }

    fn trusted_cas(&self, policy: &BackendTLSPolicy, inputs: &CompileInputs<'_>) -> TrustedCas {
        let validation = &policy.spec.validation;
        let (home, references) =
            (policy.metadata.namespace.as_deref().unwrap_or_default(), &validation.ca_certificate_refs);
        if references.is_empty() {
            if validation.well_known_authorities.as_deref() == Some("System") {
                return TrustedCas::default();
            }
            let message = "validation requires caCertificateRefs, or wellKnownCACertificates: System".to_owned();
            return TrustedCas {
                authorities: Some(String::new()),
                unresolved: None,
                refused: Some(("Invalid", message)),
            };
        }
        let bundle = self.bundle(("BackendTLSPolicy", home), references, "InvalidKind", (inputs, home));
        let message = "no valid CA certificate is available; the backends get no requests";
        let refused = bundle.pem.is_empty().then(|| ("NoValidCACertificate", message.to_owned()));
        TrustedCas { authorities: Some(bundle.pem), unresolved: bundle.problem, refused }
    }

    /// The status of each policy for the Gateways that route to its Services.
    pub(super) fn policy_statuses(
        &self,
        policies: &Policies<'_>,
        reached: &GatewaysByService,
        inputs: &CompileInputs<'_>,
    ) -> Vec<StatusUpdate> {
        let status_of = |(at, policy): (usize, &&BackendTLSPolicy)| {
            let services = targets(policy).map(|(namespace, name, _)| (namespace.to_owned(), name.to_owned()));
            let gateways: BTreeSet<&Name> = services.filter_map(|service| reached.get(&service)).flatten().collect();
            let known = policy.status["ancestors"].as_array().map(Vec::as_slice).unwrap_or_default();
            // Keep the ancestor statuses of other controllers.
            let mut all: Vec<Value> = known.iter().filter(|one| one["controllerName"] != CONTROLLER).cloned().collect();
            if gateways.is_empty() && all.len() == known.len() {
                return None;
            }
            let remaining = MAX_ANCESTORS.saturating_sub(all.len());
            let conditions = self.policy_conditions(policies, at, policy, inputs);
            all.extend(gateways.into_iter().take(remaining).map(|(namespace, name)| {
                let gateway = json!({"group": GROUP, "kind": "Gateway", "namespace": namespace, "name": name});
                json!({"ancestorRef": gateway, "controllerName": CONTROLLER, "conditions": conditions})
            }));
            Some(StatusUpdate::new("BackendTLSPolicy", &policy.metadata, json!({"ancestors": all})))
        };
        policies.all.iter().enumerate().filter_map(status_of).collect()
    }

    fn policy_conditions(
        &self,
        policies: &Policies<'_>,
        at: usize,
        policy: &BackendTLSPolicy,
        inputs: &CompileInputs<'_>,
    ) -> [Value; 2] {
        let trusted = self.trusted_cas(policy, inputs);
        let taken = targets(policy).find_map(|target| {
            let holder = policies.owners.get(&target).filter(|holder| **holder != at)?;
            let older = policies.all.get(*holder)?.metadata.name.as_deref().unwrap_or_default();
            Some((
                "Conflicted",
                format!("Service {} is already targeted by an older BackendTLSPolicy: {older}", target.1),
            ))
        });
        let to_condition = |kind: &str, problem: Option<Problem>| match problem {
            None => condition(kind, true, kind, "", &policy.metadata),
            Some((reason, message)) => condition(kind, false, reason, &message, &policy.metadata),
        };
        [to_condition("Accepted", taken.or(trusted.refused)), to_condition("ResolvedRefs", trusted.unresolved)]
    }
}

#[cfg(test)]
mod tests {
    use crate::gateways::tests::*;

    use proxy::{AltName, ClientAuthMode};

    /// A policy for a Service, created on the given day of January.
    fn policy(day: u8, target: Value, validation: Value) -> Arc<BackendTLSPolicy> {
        let made = format!("2026-01-{day:02}T00:00:00Z");
        let metadata = json!({"namespace": "shop", "name": format!("policy-{day}"), "creationTimestamp": made});
        let mut to = json!({"group": "", "kind": "Service"});
        to.as_object_mut().unwrap().extend(target.as_object().unwrap().clone());
        object(json!({"metadata": metadata, "spec": {"targetRefs": [to], "validation": validation}}))
    }

    fn by_map(kind: &str, name: &str) -> Value {
        json!({"hostname": "inner", "caCertificateRefs": [{"group": "", "kind": kind, "name": name}]})
    }

    /// The type, status and reason of each policy's conditions for its first Gateway.
    fn policy_conditions(findings: &[StatusUpdate]) -> Vec<String> {
        let policies = findings.iter().filter(|finding| finding.kind == "BackendTLSPolicy");
        let judged = policies.map(|finding| {
            let ancestor = &finding.status["ancestors"][0];
            assert_eq!(ancestor["ancestorRef"]["name"], "main", "{finding:?}");
            let conditions = ancestor["conditions"].as_array().unwrap().iter();
            let reasons: Vec<&str> = conditions.map(|one| one["reason"].as_str().unwrap()).collect();
            format!("{} {}", finding.name, reasons.join(" "))
        });
        judged.collect()
    }

    #[test]
    fn backend_tls_policy_applies_regardless_of_port_protocol() {
        let mut world = world(http("All"), json!({"rules": [{"backendRefs": [{"name": "old", "port": 80}]}]}));
        world.grpc_routes.push(object(within(
            json!({"hostnames": ["grpc.example"], "rules": [{"backendRefs": [{"name": "old", "port": 80}]}]}),
        )));
        let mut validation = by_map("ConfigMap", "ca");
        validation["subjectAltNames"] =
            json!([{"type": "URI", "uri": "spiffe://a"}, {"type": "Hostname", "hostname": "b"}]);
        world.policies =
            vec![policy(1, json!({"name": "old"}), validation), policy(2, json!({"name": "other"}), json!({}))];
        assert!(world.config_maps().contains(&("shop".to_owned(), "ca".to_owned())));
        let (pieces, findings) = compile_all(&world, &[]);
        assert_eq!(policy_conditions(&findings), ["policy-1 Accepted ResolvedRefs"], "nobody comes to the other");
        let routes: Vec<&Route> = pieces
            .values()
            .flat_map(|piece| match piece {
                TableEntry::Routes(routes) => routes.iter().collect(),
                _ => Vec::new(),
            })
            .collect();
        let mut protocols: Vec<Protocol> = routes.iter().map(|route| route.protocol).collect();
        protocols.sort_by_key(|protocol| *protocol == Protocol::H2);
        assert_eq!(protocols, [Protocol::Https, Protocol::H2]);
        let Some(TableEntry::Secured(secured)) = pieces.get(&routes[0].backend) else { panic!("{pieces:?}") };
        assert_eq!((secured.backend.as_str(), secured.host.as_str()), ("backend/shop/old/80", "inner"));
        assert_eq!(secured.names, [AltName::Uri("spiffe://a".to_owned()), AltName::Host("b".to_owned())]);
        assert!(secured.authorities.as_ref().is_some_and(|pem| pem.contains("BEGIN CERTIFICATE")));
    }

    #[test]
    fn policy_status_explains_why_backends_get_no_requests() {
        for (validation, wanted) in [
            (by_map("ConfigMap", "gone"), "NoValidCACertificate InvalidCACertificateRef"),
            (by_map("ConfigMap", "odd"), "NoValidCACertificate InvalidCACertificateRef"),
            (by_map("Secret", "ca"), "NoValidCACertificate InvalidKind"),
            (json!({"hostname": "inner", "wellKnownCACertificates": "System"}), "Accepted ResolvedRefs"),
            (json!({"hostname": "inner", "wellKnownCACertificates": "a.b/c"}), "Invalid ResolvedRefs"),
        ] {
            let mut world = world(http("All"), json!({"rules": [{"backendRefs": [{"name": "old", "port": 80}]}]}));
            world.policies = vec![policy(1, json!({"name": "old"}), validation)];
            let (pieces, findings) = compile_all(&world, &[]);
            assert_eq!(policy_conditions(&findings), [format!("policy-1 {wanted}")]);
            let authorities = pieces.values().find_map(|piece| match piece {
                TableEntry::Secured(secured) => Some(secured.authorities.clone()),
                _ => None,
            });
            let system = wanted.starts_with("Accepted");
            assert_eq!(authorities, Some((!system).then(String::new)), "it is never spoken to without TLS");
        }
    }

    #[test]
    fn older_policy_wins_and_port_policy_takes_precedence() {
        let mut world = world(http("All"), json!({"rules": [{"backendRefs": [{"name": "old", "port": 80}]}]}));
        let named = |host: &str| json!({"hostname": host, "wellKnownCACertificates": "System"});
        let port = |name: &str| json!({"name": "old", "sectionName": name});
        let host = |world: &Gateways| {
            let (pieces, findings) = compile_all(world, &[]);
            let host = pieces
                .into_values()
                .find_map(|piece| if let TableEntry::Secured(one) = piece { Some(one.host) } else { None });
            (host.unwrap(), policy_conditions(&findings))
        };
        world.policies =
            vec![policy(2, json!({"name": "old"}), named("two")), policy(1, json!({"name": "old"}), named("one"))];
        let told = vec!["policy-1 Accepted ResolvedRefs".to_owned(), "policy-2 Conflicted ResolvedRefs".to_owned()];
        assert_eq!(host(&world), ("one".to_owned(), told));
        world.policies = vec![
            policy(1, json!({"name": "old"}), named("all")),
            policy(2, port("web"), named("web")),
            policy(3, port("other"), named("other")),
        ];
        let (found, told) = host(&world);
        assert_eq!((found.as_str(), told.len()), ("web", 3));
        assert!(told.iter().all(|one| one.ends_with("Accepted ResolvedRefs")), "{told:?}");
    }

    #[test]
    fn policy_status_keeps_foreign_and_drops_stale_ancestors() {
        let mut world = world(http("All"), json!({"rules": [{}]}));
        let mut old = BackendTLSPolicy::clone(&policy(1, json!({"name": "old"}), by_map("ConfigMap", "ca")));
        let other = json!({"controllerName": "a.b/c", "ancestorRef": {"name": "mesh"}});
        old.status = json!({"ancestors": [other, {"controllerName": CONTROLLER, "ancestorRef": {"name": "main"}}]});
        world.policies = vec![Arc::new(old)];
        let (_, findings) = compile_all(&world, &[]);
        let told = findings.iter().find(|finding| finding.kind == "BackendTLSPolicy").unwrap();
        assert_eq!(told.status, json!({"ancestors": [other]}));
    }

    #[test]
    fn https_listener_requests_client_certificates() {
        let listener = json!({"name": "https", "port": 443, "protocol": "HTTPS", "allowedRoutes": {"namespaces": {"from": "All"}},
        "tls": {"certificateRefs": [{"name": "gone"}]}});
        let told = |mode: &str, name: &str| {
            let mut world = world(listener.clone(), json!({"rules": [{}]}));
            let references = json!([{"group": "", "kind": "ConfigMap", "name": name}]);
            let validation = json!({"mode": mode, "caCertificateRefs": references});
            let tls = json!({"frontend": {"default": {"validation": validation}}});
            Arc::make_mut(&mut world.gateways[0]).spec.tls = tls;
            let (pieces, findings) = compile_all(&world, &[]);
            let gateway = findings.into_iter().find(|finding| finding.kind == "Gateway").unwrap();
            let asked = pieces.values().find_map(|piece| match piece {
                TableEntry::Routes(routes) => routes.first()?.conditions.clients.clone(),
                _ => None,
            });
            let demand = asked.map(|name| match &pieces[&name] {
                TableEntry::Clients(clients) => clients.demand,
                other => panic!("{other:?}"),
            });
            (demand, gateway.status)
        };
        let (demand, status) = told("AllowValidOnly", "ca");
        assert_eq!((demand, status["conditions"].as_array().unwrap().len()), (Some(ClientAuthMode::Connection), 3));
        let (demand, status) = told("AllowInsecureFallback", "ca");
        assert_eq!(demand, Some(ClientAuthMode::Nothing));
        assert_eq!(status["conditions"][3]["type"], "InsecureFrontendValidationMode");
        let (demand, status) = told("AllowValidOnly", "gone");
        let reasons: Vec<&Value> = (0..3).map(|at| &status["listeners"][0]["conditions"][at]["reason"]).collect();
        assert_eq!(
            (demand, reasons),
            (None, vec![&json!("NoValidCACertificate"), &json!("NoConflicts"), &json!("InvalidCACertificateRef")])
        );
    }

    #[test]
    fn each_gateway_uses_its_pool_address() {
        let mut world = world(
            http("All"),
            json!({"hostnames": ["shop.example"], "rules": [{"backendRefs": [{"name": "old", "port": 80}]}]}),
        );
        let gateway = |name: &str, id: &str, addresses: Value| {
            let dns = json!({"name": "dns", "port": 8080, "protocol": "UDP"});
            let spec = json!({"gatewayClassName": "rk", "listeners": [http("All"), dns], "addresses": addresses});
            object::<Gateway>(json!({"metadata": {"namespace": "infra", "name": name, "uid": id}, "spec": spec}))
        };
        let thief = json!([{"value": "192.0.2.240"}, {"value": "192.0.2.1"}]);
        world.gateways = vec![
            gateway("main", "one", Value::Null),
            gateway("other", "two", thief),
            gateway("late", "three", Value::Null),
        ];
        let parents: Vec<Value> =
            ["main", "other", "late"].iter().map(|name| json!({"name": name, "namespace": "infra"})).collect();
        Arc::make_mut(&mut world.routes[0]).spec.parent_refs = serde_json::from_value(json!(parents)).unwrap();
        let places = |world: &Gateways| {
            let (pieces, findings) = compile_all(world, &[]);
            let routes = pieces
                .values()
                .flat_map(|piece| if let TableEntry::Routes(routes) = piece { routes.as_slice() } else { &[] });
            let places: BTreeSet<Option<Vec<String>>> = routes
                .map(|route| Some(route.conditions.addresses.as_ref()?.iter().map(ToString::to_string).collect()))
                .collect();
            (places, pieces, findings)
        };
        let (found, _, findings) = places(&world);
        assert_eq!(found.len(), 2, "without a pool they share the nodes' addresses, but for one that asks: {found:?}");
        let main = findings.iter().find(|finding| finding.name == "main").unwrap();
        assert_eq!(main.status_with_addresses(&["192.0.2.1"])["addresses"][0]["value"], "192.0.2.1");
        world.pool = true;
        let (found, pieces, findings) = places(&world);
        let some = |list: &[&str]| Some(list.iter().map(|ip| (*ip).to_owned()).collect::<Vec<_>>());
        assert_eq!(found, [some(&["192.0.2.240"]), some(&["192.0.2.1"]), some(&[])].into(), "nobody takes another's");
        let Some(TableEntry::Addresses(led)) = pieces.get("addresses") else { panic!("{pieces:?}") };
        assert_eq!(led.values().next(), Some(&BTreeSet::from([80])), "datagrams have another way");
        let told = |name: &str| {
            let status = findings
                .iter()
                .find(|finding| finding.name == name && finding.kind == "Gateway")
                .unwrap()
                .status_with_addresses(&["192.0.2.1"]);
            (status["addresses"].clone(), status["conditions"][1]["reason"].clone())
        };
        let at = |ip: &str| json!([{"type": "IPAddress", "value": ip}]);
        assert_eq!(told("main"), (at("192.0.2.240"), json!("Programmed")));
        assert_eq!(told("other"), (at("192.0.2.1"), json!("AddressNotUsable")));
        assert_eq!(told("late"), (json!([]), json!("AddressNotAssigned")));
    }

    #[test]
    fn https_listener_claims_hosts_before_routes_exist() {
        let listener = json!({"name": "https", "hostname": "*.Shop.example", "port": 443, "protocol": "HTTPS"});
        let world = world(listener, json!({"rules": [{}]}));
        let (pieces, _) = compile_all(&world, &[]);
        let Some(TableEntry::Routes(routes)) = pieces.get("listeners") else { panic!("{pieces:?}") };
        let [route] = routes.as_slice() else { panic!("{routes:?}") };
        assert_eq!((route.host.as_deref(), route.conditions.secure), (Some("**.shop.example"), Some(true)));
        assert_eq!(route.path, PathRule::Exact(String::new()), "it has no requests");
    }
}
