//! Ingresses and ingress classes.

use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::TypedLocalObjectReference;
use k8s_openapi::api::networking::v1::{
    HTTPIngressPath, Ingress, IngressBackend, IngressClass, IngressClassParametersReference,
    IngressLoadBalancerIngress, IngressRule, IngressSpec,
};
use serde_json::Value;

use crate::columns::{self, Column};
use crate::defaults::fill;
use crate::field::{Errors, Path};
use crate::names;
use crate::strategy::Part;
use crate::strategy::typed::{Generation, Rules, StatusPolicy};
use crate::validation::workloads::domain_prefixed_path;
use crate::validation::{check, immutable, one_of, shown, text};

const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

pub struct IngressRules;

impl Rules for IngressRules {
    type Object = Ingress;
    const STATUS: StatusPolicy = StatusPolicy::Own;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = columns::network::INGRESS;

    fn default(ingress: &mut Ingress) {
        ingress.status.get_or_insert_default().load_balancer.get_or_insert_default();
    }

    fn validate(ingress: &Ingress, errors: &mut Errors) {
        let default = IngressSpec::default();
        spec(errors, &Path::root("spec"), ingress.spec.as_ref().unwrap_or(&default));
    }

    fn validate_create(ingress: &Ingress, errors: &mut Errors) {
        let class = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_ref());
        let annotated = ingress.metadata.annotations.as_ref().and_then(|all| all.get(CLASS_ANNOTATION));
        if let (Some(class), Some(annotated)) = (class, annotated)
            && class != annotated
        {
            let path = Path::root("annotations");
            let detail = "must match `ingressClassName` when both are specified";
            errors.invalid(&path.child(CLASS_ANNOTATION), annotated, detail);
        }
        Self::validate(ingress, errors);
    }

    fn validate_part(_part: Part, new: &Ingress, _old: &Ingress, errors: &mut Errors) {
        let balancer = new.status.as_ref().and_then(|status| status.load_balancer.as_ref());
        let points = balancer.and_then(|balancer| balancer.ingress.as_deref()).unwrap_or_default();
        let path = Path::root("status.loadBalancer.ingress");
        for (n, point) in points.iter().enumerate() {
            load_balancer_ingress(errors, &path.index(n), point);
        }
    }

    fn warnings(ingress: &Ingress, old: Option<&Self::Object>) -> Vec<String> {
        let has_class = ingress.spec.as_ref().is_some_and(|spec| spec.ingress_class_name.is_some());
        let is_annotated = ingress.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(CLASS_ANNOTATION));
        let instead = "is deprecated, please use 'spec.ingressClassName' instead";
        let message =
            (old.is_none() && is_annotated && !has_class).then(|| format!("annotation {CLASS_ANNOTATION:?} {instead}"));
        message.into_iter().collect()
    }

    fn cells(ingress: &Ingress, now: Timestamp) -> Vec<Value> {
        columns::network::ingress(ingress, now)
    }
}

/// Validates an address in the load balancer status.
fn load_balancer_ingress(errors: &mut Errors, path: &Path<'_>, point: &IngressLoadBalancerIngress) {
    let (ip, host) = (text(point.ip.as_ref()), text(point.hostname.as_ref()));
    if !ip.is_empty() {
        check(errors, &path.child("ip"), ip, names::ip(ip));
    }
    if !host.is_empty() {
        check(errors, &path.child("hostname"), host, names::dns1123_subdomain(host));
        if host.parse::<IpAddr>().is_ok() {
            errors.invalid(&path.child("hostname"), host, "must be a DNS name, not an IP address");
        }
    }
}

fn spec(errors: &mut Errors, path: &Path<'_>, spec: &IngressSpec) {
    let rules = spec.rules.as_deref().unwrap_or_default();
    match &spec.default_backend {
        Some(backend) => self::backend(errors, &path.child("defaultBackend"), backend),
        None if rules.is_empty() => {
            errors.invalid(path, shown(&rules), "either `defaultBackend` or `rules` must be specified");
        }
        None => {}
    }
    let rules_path = path.child("rules");
    for (n, item) in rules.iter().enumerate() {
        rule(errors, &rules_path.index(n), item);
    }
    let tls_path = path.child("tls");
    for (n, tls) in spec.tls.iter().flatten().enumerate() {
        let path = tls_path.index(n);
        let hosts = path.child("hosts");
        for (n, host) in tls.hosts.iter().flatten().enumerate() {
            host_name(errors, &hosts.index(n), host);
        }
        let secret = text(tls.secret_name.as_ref());
        if !secret.is_empty() {
            check(errors, &path.child("secretName"), secret, names::dns1123_subdomain(secret));
        }
    }
    if let Some(class) = &spec.ingress_class_name {
        check(errors, &path.child("ingressClassName"), class, names::dns1123_subdomain(class));
    }
}

fn host_name(errors: &mut Errors, path: &Path<'_>, host: &str) {
    if host.contains('*') {
        check(errors, path, host, names::wildcard_subdomain(host));
    } else {
        check(errors, path, host, names::dns1123_subdomain(host));
    }
}

fn rule(errors: &mut Errors, path: &Path<'_>, rule: &IngressRule) {
    let host = text(rule.host.as_ref());
    if !host.is_empty() {
        if host.parse::<IpAddr>().is_ok() {
            errors.invalid(&path.child("host"), host, "must be a DNS name, not an IP address");
        }
        host_name(errors, &path.child("host"), host);
    }
    let Some(http) = &rule.http else { return };
    let path = &path.child("http.paths");
    if http.paths.is_empty() {
        errors.required(path, "");
    }
    for (n, item) in http.paths.iter().enumerate() {
        http_path(errors, &path.index(n), item);
    }
}

fn http_path(errors: &mut Errors, path: &Path<'_>, item: &HTTPIngressPath) {
    let target = text(item.path.as_ref());
    let target_path = &path.child("path");
    match item.path_type.as_str() {
        "" => return errors.required(&path.child("pathType"), "pathType must be specified"),
        "Exact" | "Prefix" => {
            if !target.starts_with('/') {
                errors.invalid(target_path, target, "must be an absolute path");
            }
            for part in ["//", "/./", "/../", "%2f", "%2F"].iter().filter(|part| target.contains(**part)) {
                errors.invalid(target_path, target, &format!("must not contain '{part}'"));
            }
            for end in ["/..", "/."].iter().filter(|end| target.ends_with(**end)) {
                errors.invalid(target_path, target, &format!("cannot end with '{end}'"));
            }
        }
        "ImplementationSpecific" if !target.is_empty() && !target.starts_with('/') => {
            errors.invalid(target_path, target, "must be an absolute path");
        }
        kind => one_of(errors, &path.child("pathType"), kind, &["Exact", "ImplementationSpecific", "Prefix"]),
    }
    backend(errors, &path.child("backend"), &item.backend);
}

fn backend(errors: &mut Errors, path: &Path<'_>, backend: &IngressBackend) {
    match (&backend.service, &backend.resource) {
        (Some(_), Some(_)) => errors.invalid(path, "", "cannot set both resource and service backends"),
        (None, None) => errors.invalid(path, "", "resource or service backend is required"),
        (None, Some(TypedLocalObjectReference { api_group, kind, name })) => {
            reference(errors, &path.child("resource"), api_group.as_deref(), kind, name);
        }
        (Some(service), None) => {
            match service.name.as_str() {
                "" => errors.required(&path.child("service.name"), ""),
                name => check(errors, &path.child("service.name"), name, names::dns1123_label(name)),
            }
            let port = service.port.clone().unwrap_or_default();
            let (name, number) = (text(port.name.as_ref()), port.number.unwrap_or(0));
            match (name, number) {
                ("", 0) => errors.required(path, "port name or number is required"),
                ("", number) => {
                    for message in names::port_number(number) {
                        errors.invalid(&path.child("service.port.number"), number, &message);
                    }
                }
                (_, 0) => check(errors, &path.child("service.port.name"), name, names::port_name(name)),
                _ => errors.invalid(path, "", "cannot set both port name & port number"),
            }
        }
    }
}

/// Validates a typed object reference.
fn reference(errors: &mut Errors, path: &Path<'_>, group: Option<&str>, kind: &str, name: &str) {
    if let Some(group) = group {
        check(errors, &path.child("apiGroup"), group, names::dns1123_subdomain(group));
    }
    for (field, value) in [("kind", kind), ("name", name)] {
        match value {
            "" => errors.required(&path.child(field), ""),
            value => check(errors, &path.child(field), value, names::path_segment(value, false)),
        }
    }
}

fn parameters(errors: &mut Errors, path: &Path<'_>, parameters: &IngressClassParametersReference) {
    reference(errors, path, parameters.api_group.as_deref(), &parameters.kind, &parameters.name);
    let scope = text(parameters.scope.as_ref());
    one_of(errors, &path.child("scope"), scope, &["Cluster", "Namespace"]);
    let path = path.child("namespace");
    match (scope, &parameters.namespace) {
        ("Namespace", None) => errors.required(&path, "`parameters.scope` is set to 'Namespace'"),
        ("Namespace", Some(namespace)) => check(errors, &path, namespace, names::dns1123_label(namespace)),
        ("Cluster", Some(_)) => errors.forbidden(&path, "`parameters.scope` is set to 'Cluster'"),
        _ => {}
    }
}

pub struct IngressClassRules;

impl Rules for IngressClassRules {
    type Object = IngressClass;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = columns::network::INGRESS_CLASS;

    fn default(class: &mut IngressClass) {
        if let Some(parameters) = class.spec.as_mut().and_then(|spec| spec.parameters.as_mut()) {
            fill(&mut parameters.scope, "Cluster");
        }
    }

    fn validate(class: &IngressClass, errors: &mut Errors) {
        let spec = class.spec.clone().unwrap_or_default();
        let path = Path::root("spec");
        let controller = text(spec.controller.as_ref());
        if controller.len() > 250 {
            errors.too_long(&path.child("controller"), 250);
        }
        domain_prefixed_path(errors, &path.child("controller"), controller);
        if let Some(parameters) = &spec.parameters {
            self::parameters(errors, &path.child("parameters"), parameters);
        }
    }

    fn validate_update(new: &IngressClass, old: &IngressClass, errors: &mut Errors) {
        Self::validate(new, errors);
        let controller = |class: &IngressClass| class.spec.as_ref().and_then(|spec| spec.controller.clone());
        immutable(errors, &Path::root("spec").child("controller"), &controller(new), &controller(old));
    }

    fn cells(class: &IngressClass, now: Timestamp) -> Vec<Value> {
        columns::network::ingress_class(class, now)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::strategy::{Context, Part, strategy_for};

    #[test]
    fn validates_class_controller_and_parameters() {
        let strategy = strategy_for("networking.k8s.io", "v1", "IngressClass").unwrap();
        let refused = |controller: &str, parameters: Value| {
            let spec = json!({"controller": controller, "parameters": parameters});
            let told = strategy.create(json!({"metadata": {"name": "c"}, "spec": spec}), &Context::sample(None)).err();
            told.map(|status| status.message().replace("IngressClass.networking.k8s.io \"c\" is invalid: ", ""))
                .unwrap_or_default()
        };
        for (controller, why) in [
            ("foo.co/bar", ""),
            ("", "spec.controller: Required value"),
            ("foo.co/", "must be a domain-prefixed path (such as \"acme.io/foo\")"),
            ("foo.co/a b", "spec.controller: Invalid value: \"a b\": Invalid path (regex used for validation is"),
        ] {
            let told = refused(controller, Value::Null);
            assert!(told.contains(why) && told.is_empty() == why.is_empty(), "{told}");
        }
        let at = "spec.parameters";
        for (parameters, why) in [
            (json!({"kind": "a", "name": "b", "apiGroup": "example.com"}), String::new()),
            (json!({"name": "b"}), format!("{at}.kind: Required value")),
            (json!({"kind": "a"}), format!("{at}.name: Required value")),
            (json!({"kind": "foo/", "name": "b"}), format!("{at}.kind: Invalid value: \"foo/\": may not contain '/'")),
            (
                json!({"kind": "a", "name": "b", "namespace": "c"}),
                format!("{at}.namespace: Forbidden: `parameters.scope` is set to 'Cluster'"),
            ),
        ] {
            assert_eq!(refused("foo.co/bar", parameters), why);
        }
        let told =
            refused("foo.co/bar", json!({"kind": "a", "name": "b", "scope": "Namespace", "namespace": "foo_ns"}));
        assert!(told.starts_with("spec.parameters.namespace: Invalid value: \"foo_ns\""), "{told}");
    }

    #[test]
    fn validates_load_balancer_status() {
        let strategy = strategy_for("networking.k8s.io", "v1", "Ingress").unwrap();
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let object = json!({"metadata": {"name": "i"}, "spec": {"defaultBackend": backend}});
        let context = Context::sample(Some("n"));
        let mut plain = strategy.create(object, &context).unwrap();
        plain["metadata"]["resourceVersion"] = json!("1");
        let with = |point: Value| {
            let mut ingress = plain.clone();
            ingress["status"]["loadBalancer"]["ingress"] = json!([point]);
            ingress
        };
        let update = |old: &Value, point: Value| strategy.update(Part::Status, with(point), old, &context).is_ok();
        let odd = json!({"ip": "::ffff:1.2.3.4"});
        assert!(update(&plain, json!({"ip": "10.0.0.1"})) && update(&plain, json!({"hostname": "a.example"})));
        assert!(!update(&plain, json!({"hostname": "10.0.0.1"})) && !update(&plain, odd.clone()));
        assert!(update(&with(odd.clone()), odd), "an older version took it");
    }

    #[test]
    fn validates_class_annotation_and_backends() {
        let refused = |class: &str, backend: Value| {
            let metadata = json!({"name": "i", "annotations": {"kubernetes.io/ingress.class": class}});
            let spec = json!({"ingressClassName": "rk", "defaultBackend": backend});
            let strategy = strategy_for("networking.k8s.io", "v1", "Ingress").unwrap();
            let refused = strategy.create(json!({"metadata": metadata, "spec": spec}), &Context::sample(Some("ns")));
            refused.err().map(|status| status.message().replace("Ingress.networking.k8s.io \"i\" is invalid: ", ""))
        };
        let backend = || json!({"service": {"name": "web", "port": {"number": 80}}});
        assert_eq!(refused("rk", backend()), None);
        let why = "annotations.kubernetes.io/ingress.class: Invalid value: \"nginx\": must match `ingressClassName` when both are specified";
        assert_eq!(refused("nginx", backend()).as_deref(), Some(why));
        for (backend, why) in [
            (json!({}), "spec.defaultBackend: Invalid value: \"\": resource or service backend is required"),
            (json!({"service": {"name": "a"}}), "spec.defaultBackend: Required value: port name or number is required"),
            (json!({"service": {"port": {"number": 1}}}), "spec.defaultBackend.service.name: Required value"),
        ] {
            assert_eq!(refused("rk", backend).as_deref(), Some(why));
        }
    }
}
