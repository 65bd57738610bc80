//! Traefik's annotations on Ingresses and Services.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::ServiceRef;

const PREFIX: &str = "traefik.ingress.kubernetes.io/";
/// These are read together with the objects that they name, and only in lower case.
const REFERENCES: [&str; 2] = ["router.middlewares", "router.tls.options"];
const SUPPORTED: [&str; 16] = [
    "router.entrypoints",
    "router.pathmatcher",
    "router.priority",
    "router.tls",
    "service.middlewares",
    "service.passhostheader",
    "service.serversscheme",
    "service.serverstransport",
    "service.sticky.cookie",
    "service.sticky.cookie.domain",
    "service.sticky.cookie.httponly",
    "service.sticky.cookie.maxage",
    "service.sticky.cookie.name",
    "service.sticky.cookie.path",
    "service.sticky.cookie.samesite",
    "service.sticky.cookie.secure",
];

/// The names of the Traefik annotations on an Ingress or Service that rk ignores.
pub fn ignored_annotations(annotations: &BTreeMap<String, String>) -> Vec<String> {
    let is_ignored =
        |name: &str| !REFERENCES.contains(&name) && !SUPPORTED.contains(&name.to_ascii_lowercase().as_str());
    annotations.keys().filter(|key| key.strip_prefix(PREFIX).is_some_and(is_ignored)).cloned().collect()
}

/// An object's Traefik annotations, without the prefix. Traefik ignores the case of their names.
pub(crate) struct Annotations<'a>(pub(crate) BTreeMap<String, &'a str>);

impl<'a> Annotations<'a> {
    pub(crate) fn new(all: Option<&'a BTreeMap<String, String>>) -> Self {
        let from_prefix = all.into_iter().flat_map(|all| all.range(PREFIX.to_owned()..));
        Self(
            from_prefix
                .map_while(|(key, value)| Some((key.strip_prefix(PREFIX)?.to_ascii_lowercase(), value.trim())))
                .collect(),
        )
    }

    pub(crate) fn get(&self, name: &str) -> Option<&'a str> {
        self.0.get(name).copied().filter(|value| !value.is_empty())
    }

    fn flag(&self, name: &str) -> Option<bool> {
        match self.get(name)?.to_ascii_lowercase().as_str() {
            "true" | "t" | "1" => Some(true),
            "false" | "f" | "0" => Some(false),
            _ => None,
        }
    }

    /// Whether a section such as `router.tls` is enabled. Each of its settings enables it too.
    pub(crate) fn is_enabled(&self, section: &str) -> bool {
        match self.get(section) {
            Some(value) => value.eq_ignore_ascii_case("true"),
            None => self.0.keys().any(|name| name.starts_with(section)),
        }
    }

    /// Zero is the default priority.
    pub(crate) fn priority(&self) -> Option<i64> {
        self.get("router.priority")?.parse::<i64>().ok().filter(|priority| *priority != 0)
    }

    /// The settings of a Service.
    pub(crate) fn service(&self) -> ServiceRef {
        let text = |name: &str| self.get(name).map(str::to_owned);
        let mut service = ServiceRef {
            servers_transport: text("service.serverstransport"),
            middlewares: text("service.middlewares").map(Value::String).into_iter().collect(),
            ..ServiceRef::default()
        };
        service.target.scheme = text("service.serversscheme");
        service.target.pass_host_header = self.flag("service.passhostheader");
        if self.is_enabled("service.sticky.cookie") {
            let max_age = self.get("service.sticky.cookie.maxage").and_then(|age| age.parse::<i64>().ok());
            service.target.sticky = json!({"cookie": {
                "name": self.get("service.sticky.cookie.name"),
                "path": self.get("service.sticky.cookie.path"),
                "domain": self.get("service.sticky.cookie.domain"),
                "sameSite": self.get("service.sticky.cookie.samesite"),
                "secure": self.flag("service.sticky.cookie.secure"),
                "httpOnly": self.flag("service.sticky.cookie.httponly"),
                "maxAge": max_age,
            }});
        }
        service
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        let own = pairs.iter().map(|(name, value)| (format!("{PREFIX}{name}"), (*value).to_owned()));
        own.chain(["a", "z"].map(|name| (name.to_owned(), String::new()))).collect()
    }

    #[test]
    fn lists_only_unsupported_traefik_annotations() {
        let all = map(&[("router.entryPoints", "web"), ("router.middlewares", "a"), ("router.tls.certresolver", "le")]);
        assert_eq!(ignored_annotations(&all), [format!("{PREFIX}router.tls.certresolver")]);
    }

    #[test]
    fn a_setting_enables_its_section_unless_it_is_disabled() {
        let is_sticky =
            |pairs: &[(&str, &str)]| Annotations::new(Some(&map(pairs))).service().target.sticky.is_object();
        let name = ("service.sticky.cookie.name", "id");
        assert!(is_sticky(&[("service.sticky.cookie", "true")]) && is_sticky(&[name]));
        assert!(!is_sticky(&[]) && !is_sticky(&[name, ("service.sticky.cookie", "false")]));
    }
}
