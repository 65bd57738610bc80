//! References to Services and TraefikServices, and their sticky cookies.

use objects::traefik::{IngressRoute, Target};
use proxy::Affinity;
use proxy::extension::StickyCookie;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::middlewares::read;
use super::{Traefik, key};

/// The limit on nested TraefikServices. It also ends cycles.
const MAX_DEPTH: usize = 8;
/// The limit on the references in all TraefikServices of one rule.
const MAX_REFERENCES: usize = 256;
/// The limit on the mirrors of a Service, because each gets a copy of the request.
const MAX_MIRRORS: usize = 16;
/// The sum of the weights of a rule that uses a TraefikService.
const TOTAL_WEIGHT: u64 = 1_000_000;
/// The limit on the size of the TraefikServices of one rule, with all copies of their mirrors.
const MAX_EXPANDED_BYTES: usize = 1 << 20;
const MAX_COOKIE_FIELD_BYTES: usize = 255;

/// An entry of `services`, or the equivalent annotations of a Service.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ServiceRef {
    #[serde(flatten)]
    pub(crate) target: Target,
    pub(crate) servers_transport: Option<String>,
    pub(crate) middlewares: Vec<Value>,
    pub(crate) health_check: Value,
    /// The share of requests that a mirror gets.
    pub(crate) percent: u32,
}

impl ServiceRef {
    fn is_traefik_service(&self) -> bool {
        self.target.kind.as_deref() == Some("TraefikService")
    }

    fn weight(&self) -> u64 {
        u64::from(self.target.weight.unwrap_or(1))
    }
}

/// A Service that gets a share of a rule's requests.
#[derive(Debug)]
pub(crate) struct WeightedService {
    pub(crate) service: ServiceRef,
    pub(crate) weight: u32,
    pub(crate) mirrors: Vec<ServiceRef>,
}

/// A rule's Services, with TraefikServices expanded.
#[derive(Debug, Default)]
pub(crate) struct RuleServices {
    pub(crate) services: Vec<WeightedService>,
    /// The cookie of the first sticky TraefikService.
    pub(crate) cookie: Option<StickyCookie>,
    /// The settings that have no effect.
    pub(crate) ignored: Vec<String>,
}

struct Expander<'a> {
    traefik: &'a Traefik,
    namespace: &'a str,
    has_endpoints: &'a mut dyn FnMut(&Target) -> bool,
    references: usize,
    /// The size of the TraefikServices that were read.
    bytes: usize,
    output: RuleServices,
}

impl Traefik {
    /// The `services` of the rule at `index`.
    pub(crate) fn rule_services(&self, route: &IngressRoute, index: usize) -> Result<Vec<ServiceRef>, String> {
        match self.raw_routes.get(&key(&route.metadata)) {
            Some(raw) => list(&raw.spec["routes"][index]["services"]),
            None => {
                let targets = route.spec.routes.get(index).into_iter().flat_map(|rule| &rule.services);
                Ok(targets.map(|target| ServiceRef { target: target.clone(), ..ServiceRef::default() }).collect())
            }
        }
    }

    /// Replaces TraefikServices with their Services. Also returns the number of bytes that were read.
    pub(crate) fn expand_services(
        &self,
        namespace: &str,
        services: &[ServiceRef],
        has_endpoints: &mut dyn FnMut(&Target) -> bool,
    ) -> (Result<RuleServices, String>, usize) {
        let output = RuleServices::default();
        let mut expander = Expander { traefik: self, namespace, has_endpoints, references: 0, bytes: 0, output };
        let is_nested = services.iter().any(ServiceRef::is_traefik_service);
        let total: u64 = if is_nested { TOTAL_WEIGHT } else { services.iter().map(ServiceRef::weight).sum() };
        let result = expander.divide(services, total, &[], 0);
        (result.map(|()| expander.output), expander.bytes)
    }
}

fn list(services: &Value) -> Result<Vec<ServiceRef>, String> {
    services.as_array().into_iter().flatten().map(read).collect()
}

impl Expander<'_> {
    /// Divides `share` among the services by their weights.
    fn divide(
        &mut self,
        services: &[ServiceRef],
        share: u64,
        mirrors: &[ServiceRef],
        depth: usize,
    ) -> Result<(), String> {
        let total: u64 = services.iter().map(ServiceRef::weight).sum();
        for service in services.iter().filter(|service| service.weight() > 0) {
            let own = u128::from(share) * u128::from(service.weight()) / u128::from(total);
            self.add(service, u64::try_from(own).unwrap_or(share).max(1), mirrors, depth)?;
        }
        Ok(())
    }

    fn add(&mut self, service: &ServiceRef, share: u64, mirrors: &[ServiceRef], depth: usize) -> Result<(), String> {
        let (name, namespace) = (&service.target.name, self.namespace);
        self.references += usize::from(depth > 0);
        if depth > MAX_DEPTH || self.references > MAX_REFERENCES || mirrors.len() > MAX_MIRRORS {
            return Err(format!(
                "TraefikServices are limited to {MAX_DEPTH} levels, {MAX_REFERENCES} references and \
                 {MAX_MIRRORS} mirrors"
            ));
        }
        if !mirrors.is_empty() {
            // Mirrors are copied for each reference below them.
            self.charge(name, serde_json::to_vec(mirrors).map_err(|error| error.to_string())?.len())?;
        }
        if !service.is_traefik_service() {
            let weight = u32::try_from(share).unwrap_or(u32::MAX);
            self.output.services.push(WeightedService { service: service.clone(), weight, mirrors: mirrors.to_vec() });
            return Ok(());
        }
        if !service.middlewares.is_empty() {
            return Err(format!(
                "the middlewares of TraefikService {name:.99} are not supported; move them to the route"
            ));
        }
        let traefik = self.traefik;
        let is_local = service.target.namespace.as_deref().is_none_or(|given| given == namespace);
        let found = traefik.traefik_services.get(&format!("{namespace}/{name}")).filter(|_| is_local);
        let spec = &found.ok_or_else(|| format!("TraefikService {name:.99} does not exist in this namespace"))?.spec;
        self.charge(name, spec.to_string().len())?;
        self.add_spec(name, spec, share, mirrors, depth + 1)
    }

    fn charge(&mut self, name: &str, bytes: usize) -> Result<(), String> {
        self.bytes += bytes;
        if self.bytes > MAX_EXPANDED_BYTES {
            return Err(format!("the rule's TraefikServices are too large at the reference to {name:.99}"));
        }
        Ok(())
    }

    fn add_spec(
        &mut self,
        name: &str,
        spec: &Value,
        share: u64,
        mirrors: &[ServiceRef],
        depth: usize,
    ) -> Result<(), String> {
        let mut ignore = |field: &str| self.output.ignored.push(format!("{field} of TraefikService {name}"));
        let (mirroring, failover) = (&spec["mirroring"], &spec["failover"]);
        if mirroring.is_object() {
            if mirroring["mirrorBody"] == false {
                ignore("mirrorBody");
            }
            let mirrors = [mirrors.to_vec(), list(&mirroring["mirrors"])?].concat();
            return self.add(&read(mirroring)?, share, &mirrors, depth);
        }
        if failover.is_object() {
            if !failover["errors"].is_null() {
                ignore("failover.errors");
            }
            let main: ServiceRef = read(&failover["service"])?;
            let is_available = main.is_traefik_service() || (self.has_endpoints)(&main.target);
            let selected = if is_available { main } else { read(&failover["fallback"])? };
            return self.add(&selected, share, mirrors, depth);
        }
        let (weighted, hashed) = (&spec["weighted"], &spec["highestRandomWeight"]);
        if hashed.is_object() {
            ignore("the selection by client address");
        }
        let services = list(&(if hashed.is_object() { hashed } else { weighted })["services"])?;
        if services.is_empty() {
            return Err(format!("TraefikService {name} has no services"));
        }
        if self.output.cookie.is_none() {
            let cookie = sticky_cookie(&weighted["sticky"], &format!("{}/{name}", self.namespace));
            self.output.cookie =
                cookie.map(|(affinity, attributes)| StickyCookie { name: affinity.cookie, attributes });
        }
        self.divide(&services, share, mirrors, depth)
    }
}

/// The affinity and the cookie's attributes, if `sticky` has a cookie. The default name is derived from `owner`, so
/// that two Services on one host do not share a cookie.
pub(crate) fn sticky_cookie(sticky: &Value, owner: &str) -> Option<(Affinity, String)> {
    let cookie = sticky.get("cookie").filter(|cookie| cookie.is_object())?;
    let is_valid = |text: &&str| {
        (1..=MAX_COOKIE_FIELD_BYTES).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b';')
    };
    let text = |key: &str| cookie[key].as_str().filter(is_valid);
    let name = match text("name") {
        Some(name) => name.replace(|char: char| !char.is_ascii_alphanumeric() && !"!#$%&'*+-.^`|~".contains(char), "_"),
        None => {
            let digest = ring::digest::digest(&ring::digest::SHA256, owner.as_bytes());
            let hash = digest.as_ref().iter().take(3).fold(0_u32, |hash, byte| (hash << 8) | u32::from(*byte));
            format!("_{:05x}", hash >> 4)
        }
    };
    let (path, max_age) = (text("path").unwrap_or("/"), cookie["maxAge"].as_i64().filter(|age| *age != 0));
    let same_site = ["None", "Lax", "Strict"]
        .into_iter()
        .find(|mode| text("sameSite").is_some_and(|given| given.eq_ignore_ascii_case(mode)));
    let attributes = [
        Some(format!("; Path={path}")),
        text("domain").map(|domain| format!("; Domain={}", domain.trim_start_matches('.'))),
        max_age.map(|age| format!("; Max-Age={}", age.max(0))),
        (cookie["httpOnly"] == true).then(|| "; HttpOnly".to_owned()),
        (cookie["secure"] == true).then(|| "; Secure".to_owned()),
        same_site.map(|mode| format!("; SameSite={mode}")),
    ];
    let max_age = max_age.and_then(|age| u64::try_from(age).ok());
    Some((Affinity { cookie: name, path: path.to_owned(), max_age }, attributes.into_iter().flatten().collect()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;

    fn nested(name: &str, weight: u32) -> Value {
        json!({"name": name, "kind": "TraefikService", "weight": weight})
    }

    /// The name, weight and number of mirrors of each Service of the first TraefikService.
    fn expand(specs: &[(&str, Value)]) -> Result<Vec<String>, String> {
        let object =
            |(name, spec): &(&str, Value)| json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec});
        let all = specs.iter().map(|one| Arc::new(serde_json::from_value(object(one)).unwrap())).collect();
        let traefik = Traefik::default().with_services(Vec::new(), all, Vec::new());
        let root = list(&json!([nested(specs[0].0, 1)])).unwrap();
        let services = traefik.expand_services("shop", &root, &mut |target| target.name != "down").0?.services;
        Ok(services
            .iter()
            .map(|one| format!("{} {} {}", one.service.target.name, one.weight, one.mirrors.len()))
            .collect())
    }

    #[test]
    fn nested_weights_are_multiplied() {
        let found = expand(&[
            (
                "top",
                json!({"weighted": {"services": [{"name": "a", "weight": 3}, nested("copied", 1), nested("gone", 0)]}}),
            ),
            ("copied", json!({"mirroring": {"name": "pair", "kind": "TraefikService", "mirrors": [{"name": "m"}]}})),
            ("pair", json!({"weighted": {"services": [{"name": "b"}, nested("spare", 1)]}})),
            ("spare", json!({"failover": {"service": {"name": "down"}, "fallback": {"name": "c"}}})),
        ]);
        assert_eq!(found.unwrap(), ["a 750000 0", "b 125000 1", "c 125000 1"]);
    }

    #[test]
    fn cycles_and_missing_services_are_errors() {
        for (name, expected) in [("top", "limited to"), ("gone", "does not exist")] {
            let error = expand(&[("top", json!({"weighted": {"services": [nested(name, 1)]}}))]).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn cookie_has_only_the_requested_attributes() {
        let cookie = |settings: Value, owner: &str| sticky_cookie(&json!({"cookie": settings}), owner).unwrap();
        let (first, second) = (cookie(json!({}), "a"), cookie(json!({}), "b"));
        assert!(first.0.cookie.len() == 6 && first.0.cookie != second.0.cookie, "{first:?}");
        assert_eq!(first.1, "; Path=/");
        let all = json!({"name": "a=b", "path": "/;x", "domain": "a", "maxAge": -1, "secure": true, "sameSite": "lax"});
        let (affinity, attributes) = cookie(all, "a");
        assert_eq!(
            format!("{}{attributes}", affinity.cookie),
            "a_b; Path=/; Domain=a; Max-Age=0; Secure; SameSite=Lax"
        );
    }

    #[test]
    fn every_copy_of_a_mirror_counts_toward_the_size_limit() {
        let mirrors = json!([{"name": "m", "healthCheck": {"path": "a".repeat(10_000)}}]);
        let expand_for = |count: usize| {
            let services = vec![json!({"name": "a"}); count];
            expand(&[
                ("top", json!({"mirroring": {"name": "many", "kind": "TraefikService", "mirrors": mirrors}})),
                ("many", json!({"weighted": {"services": services}})),
            ])
        };
        assert_eq!(expand_for(20).unwrap().len(), 20);
        assert!(expand_for(200).unwrap_err().contains("too large"));
    }
}
