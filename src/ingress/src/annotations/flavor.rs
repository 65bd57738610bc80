//! Selects the annotations that apply to an Ingress of a class that stands for ingress-nginx or Traefik.
//!
//! Each controller ignores the other's annotations. Access restrictions are the exception: rk enforces them for every
//! class, so that an Ingress that looks protected is never open.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::{MIDDLEWARES, PREFIX, TLS_OPTIONS, TRAEFIK, snippet};
use crate::classes::Flavor;

type Annotations = BTreeMap<String, String>;

/// Whether the annotation belongs to the controller that the class does not stand for.
fn is_foreign(key: &str, flavor: Flavor) -> bool {
    match flavor {
        Flavor::Rk => false,
        Flavor::Nginx => key.starts_with(TRAEFIK),
        Flavor::Traefik => key.starts_with(PREFIX),
    }
}

fn may_restrict_access(key: &str, value: &str) -> bool {
    match key.strip_prefix(PREFIX) {
        Some("configuration-snippet" | "server-snippet") => snippet::restricts_access(value),
        Some(name) => name.starts_with("auth-") || name.ends_with("-source-range") || name == "enable-global-auth",
        None => key == MIDDLEWARES || key == TLS_OPTIONS,
    }
}

/// Whether the annotation is the allow list for all clients that cert-manager puts on its solvers, in every class.
fn allows_all_clients(key: &str, value: &str) -> bool {
    matches!(key.strip_prefix(PREFIX), Some("whitelist-source-range" | "allowlist-source-range"))
        && ["0.0.0.0/0", "::/0"].iter().all(|all| value.split(',').any(|cidr| cidr.trim() == *all))
}

/// Removes the annotations that the class ignores.
pub(crate) fn for_flavor(mut annotations: Cow<'_, Annotations>, flavor: Flavor) -> Cow<'_, Annotations> {
    if annotations.keys().any(|key| is_foreign(key, flavor)) {
        annotations.to_mut().retain(|key, value| !is_foreign(key, flavor) || may_restrict_access(key, value));
    }
    annotations
}

/// A message for each annotation of the other controller.
pub(crate) fn foreign_annotations(annotations: &Annotations, flavor: Flavor) -> Vec<String> {
    let class = if flavor == Flavor::Nginx { "nginx" } else { "traefik" };
    let message = |(key, value): (&String, &String)| {
        if may_restrict_access(key, value) {
            format!("{key} is not an annotation of class {class}, but rk enforces its access restrictions")
        } else {
            format!("{key} is ignored, because the Ingress has class {class}")
        }
    };
    annotations
        .iter()
        .filter(|(key, value)| is_foreign(key, flavor) && !allows_all_clients(key, value))
        .map(message)
        .collect()
}
