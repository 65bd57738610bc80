//! Additional hosts of an Ingress, from `server-alias` and `from-to-www-redirect`.

use std::collections::BTreeMap;

use k8s_openapi::api::networking::v1::Ingress;

use super::{PREFIX, list, parse_bool};
use crate::classes::Flavor;
use crate::hosts::MAX_HOST_LENGTH;

/// The limit on aliases per Ingress, because each copies all paths of the first host.
const MAX_ALIASES: usize = 64;

/// The aliases, which are served like the Ingress's first host.
pub(crate) fn aliases(annotations: Option<&BTreeMap<String, String>>) -> Vec<String> {
    let given = annotations.and_then(|all| all.get(&format!("{PREFIX}server-alias")));
    let names = given.into_iter().flat_map(|value| list(value)).filter(|name| is_alias(name));
    names.map(str::to_ascii_lowercase).take(MAX_ALIASES).collect()
}

/// Whether all aliases in the list are supported.
pub(super) fn are_served(value: &str) -> bool {
    list(value).count() <= MAX_ALIASES && list(value).all(is_alias)
}

/// nginx also allows regular expressions starting with `~`, which are not supported.
fn is_alias(name: &str) -> bool {
    let plain = name.strip_prefix("*.").unwrap_or(name);
    !plain.is_empty()
        && name.len() <= MAX_HOST_LENGTH
        && plain.chars().all(|char| char.is_ascii_alphanumeric() || "-.".contains(char))
}

/// The host with `www.` added or removed, which redirects to `host`.
pub(crate) fn counterpart(annotations: Option<&BTreeMap<String, String>>, host: &str) -> Option<String> {
    let given = annotations.and_then(|all| all.get(&format!("{PREFIX}from-to-www-redirect")))?;
    let is_wanted = parse_bool(given.trim()) == Some(true) && !host.is_empty() && !host.starts_with("*.");
    is_wanted.then(|| host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned))
}

/// All additional hosts of an Ingress.
pub(crate) fn additional_hosts(ingress: &Ingress) -> Vec<String> {
    let annotations = ingress.metadata.annotations.as_ref().filter(|_| Flavor::of(ingress) != Flavor::Traefik);
    let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
    let hosts = rules.filter_map(|rule| rule.host.as_ref()).map(|host| host.to_ascii_lowercase());
    hosts.filter_map(|host| counterpart(annotations, &host)).chain(aliases(annotations)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_aliases_and_www_redirects() {
        let annotations = |name: &str, value: &str| BTreeMap::from([(format!("{PREFIX}{name}"), value.to_owned())]);
        let given = annotations("server-alias", "A.example, ~^b\\d+$ ,*.c.example, *, d.*");
        assert_eq!(aliases(Some(&given)), ["a.example", "*.c.example"]);
        let many = (0..=MAX_ALIASES).map(|at| format!("{at}.example")).collect::<Vec<_>>().join(",");
        assert_eq!((aliases(Some(&annotations("server-alias", &many))).len(), are_served(&many)), (MAX_ALIASES, false));
        assert!(
            are_served("a.example, *.c.example") && !are_served("~^b") && !are_served(&"a.".repeat(MAX_HOST_LENGTH))
        );
        let given = annotations("from-to-www-redirect", "true");
        assert_eq!(counterpart(Some(&given), "a.example").as_deref(), Some("www.a.example"));
        assert_eq!(counterpart(Some(&given), "www.a.example").as_deref(), Some("a.example"));
        assert_eq!(counterpart(Some(&given), "*.a.example"), None);
        assert_eq!(counterpart(None, "a.example"), None);
    }
}
