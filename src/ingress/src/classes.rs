//! Decides which Ingresses rk serves.
//!
//! 1. If the named class exists, rk serves the Ingress if the class has the controller `rk.io/ingress`.
//! 2. If it does not exist, rk serves the names `rk`, `traefik` and `nginx`, which Helm charts use. Once another
//!    controller installs such a class, its Ingresses belong to that controller.
//! 3. If no class is named, rk serves the Ingress unless the default class belongs to another controller.

use std::sync::Arc;

use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::traefik::IngressRouteSpec;

const CONTROLLER: &str = "rk.io/ingress";
const ADOPTED: [&str; 3] = ["rk", "traefik", "nginx"];
/// The annotation that preceded `ingressClassName`.
const LEGACY_CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
const DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";

/// The controller whose behavior an object gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flavor {
    /// Supports the annotations of both other controllers.
    Rk,
    Nginx,
    Traefik,
}

impl Flavor {
    /// The flavor of an Ingress that rk serves.
    pub(crate) fn of(ingress: &Ingress) -> Self {
        let name = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_ref());
        match name.or_else(|| ingress.metadata.annotations.as_ref()?.get(LEGACY_CLASS_ANNOTATION)).map(String::as_str) {
            Some("nginx") => Self::Nginx,
            Some("traefik") => Self::Traefik,
            _ => Self::Rk,
        }
    }
}

/// Whether rk is the class's controller.
pub(super) fn is_own(class: &IngressClass) -> bool {
    class.spec.as_ref().and_then(|spec| spec.controller.as_deref()) == Some(CONTROLLER)
}

fn is_default(class: &IngressClass) -> bool {
    class.metadata.annotations.as_ref().and_then(|all| all.get(DEFAULT)).is_some_and(|value| value == "true")
}

/// Whether rk serves the Ingress.
pub fn is_served(ingress: &Ingress, classes: &[Arc<IngressClass>]) -> bool {
    let name = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_ref());
    let of_none = || !classes.iter().any(|class| is_default(class) && !is_own(class));
    is_named_own(name, &ingress.metadata, classes).unwrap_or_else(of_none)
}

/// Whether rk serves an IngressRoute. One without a class belongs to Traefik, if Traefik is installed.
pub(super) fn is_route_served(spec: &IngressRouteSpec, meta: &ObjectMeta, classes: &[Arc<IngressClass>]) -> bool {
    let is_traefik = |class: &Arc<IngressClass>| {
        class.spec.as_ref().and_then(|spec| spec.controller.as_deref()) == Some("traefik.io/ingress-controller")
    };
    let is_served = is_named_own(spec.ingress_class_name.as_ref(), meta, classes);
    meta.deletion_timestamp.is_none() && is_served.unwrap_or_else(|| !classes.iter().any(is_traefik))
}

/// Whether the named class is rk's, or `None` if no class is named.
fn is_named_own(name: Option<&String>, meta: &ObjectMeta, classes: &[Arc<IngressClass>]) -> Option<bool> {
    let name =
        name.or_else(|| meta.annotations.as_ref()?.get(LEGACY_CLASS_ANNOTATION)).filter(|name| !name.is_empty())?;
    Some(match classes.iter().find(|class| class.metadata.name.as_ref() == Some(name)) {
        Some(class) => is_own(class),
        None => ADOPTED.contains(&name.as_str()),
    })
}

/// The class that an Ingress names, if it does not exist and rk does not adopt it.
pub fn missing<'a>(ingress: &'a Ingress, classes: &[Arc<IngressClass>]) -> Option<&'a str> {
    let name = ingress.spec.as_ref()?.ingress_class_name.as_deref()?;
    let is_there = classes.iter().any(|class| class.metadata.name.as_deref() == Some(name));
    (!name.is_empty() && !is_there && !ADOPTED.contains(&name)).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn serves_common_classes_until_their_controller_is_installed() {
        let class = |name: &str, controller: &str, default: &str| -> Arc<IngressClass> {
            let metadata = json!({"name": name, "annotations": {DEFAULT: default}});
            Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": {"controller": controller}})).unwrap())
        };
        let own = || class("rk", CONTROLLER, "true");
        let nginx = |default| class("nginx", "k8s.io/ingress-nginx", default);
        let spec = |name: Option<&str>| -> Ingress {
            serde_json::from_value(json!({"spec": {"ingressClassName": name}})).unwrap()
        };
        for (name, classes, served) in [
            (Some("rk"), vec![own()], true),
            (Some("nginx"), vec![own()], true),
            (Some("traefik"), vec![own(), nginx("false")], true),
            (Some("nginx"), vec![own(), nginx("false")], false),
            (Some("haproxy"), vec![own()], false),
            (Some("mine"), vec![class("mine", CONTROLLER, "false")], true),
            (None, vec![own()], true),
            (None, vec![], true),
            (None, vec![own(), nginx("false")], true),
            (None, vec![own(), nginx("true")], false),
        ] {
            assert_eq!(is_served(&spec(name), &classes), served, "{name:?} of {classes:?}");
            let waits_for = name.filter(|name| *name == "haproxy");
            assert_eq!(missing(&spec(name), &classes), waits_for, "{name:?} of {classes:?}");
        }
        let old: Ingress =
            serde_json::from_value(json!({"metadata": {"annotations": {LEGACY_CLASS_ANNOTATION: "nginx"}}})).unwrap();
        assert!(is_served(&old, &[own()]) && !is_served(&old, &[nginx("false")]));
        let is_served = |classes: &[_]| is_route_served(&IngressRouteSpec::default(), &ObjectMeta::default(), classes);
        assert!(is_served(&[own(), nginx("true")]));
        assert!(!is_served(&[own(), class("traefik", "traefik.io/ingress-controller", "false")]));
    }
}
