//! Validates a pod's host name, DNS settings and host aliases.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::PodSpec;

use super::super::{check, text};
use crate::field::{BadValue, Errors, Path};
use crate::names;

/// Validates `hostnameOverride`.
pub(super) fn host_name(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec) {
    let Some(name) = &spec.hostname_override else { return };
    let path = &path.child("hostnameOverride");
    let instead = [("setHostnameAsFQDN", spec.set_hostname_as_fqdn), ("hostNetwork", spec.host_network)];
    for (field, _) in instead.into_iter().filter(|(_, set)| *set == Some(true)) {
        errors.forbidden(path, &format!("may not be specified when {field} is true"));
    }
    if name.len() > 64 {
        errors.too_long(path, 64);
    }
    check(errors, path, name, names::dns1123_subdomain(name));
}

pub(super) fn dns_config(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec) {
    let none = spec.dns_policy.as_deref() == Some("None");
    let Some(config) = &spec.dns_config else {
        if none {
            errors.required(path, "must provide `dnsConfig` when `dnsPolicy` is None");
        }
        return;
    };
    let servers = config.nameservers.as_deref().unwrap_or_default();
    let searches = config.searches.as_deref().unwrap_or_default();
    let path_of_servers = path.child("nameservers");
    if none && servers.is_empty() {
        errors.required(&path_of_servers, "must provide at least one DNS nameserver when `dnsPolicy` is None");
        return;
    }
    if servers.len() > 3 {
        errors.invalid(&path_of_servers, BadValue::json(&servers), "must not have more than 3 nameservers");
    }
    for (n, server) in servers.iter().enumerate() {
        address(errors, &path_of_servers.index(n), server);
    }
    let path_of_searches = path.child("searches");
    if searches.len() > 32 {
        errors.invalid(&path_of_searches, BadValue::json(&searches), "must not have more than 32 search paths");
    }
    if searches.join(" ").len() > 2048 {
        let detail = "must not have more than 2048 characters (including spaces) in the search list";
        errors.invalid(&path_of_searches, BadValue::json(&searches), detail);
    }
    for (n, search) in searches.iter().enumerate().filter(|(_, search)| *search != ".") {
        let plain = search.strip_suffix('.').unwrap_or(search);
        check(errors, &path_of_searches.index(n), plain, names::dns1123_subdomain_with_underscore(plain));
    }
    let path_of_options = path.child("options");
    for (n, option) in config.options.iter().flatten().enumerate() {
        if text(option.name.as_ref()).is_empty() {
            errors.required(&path_of_options.index(n), "must not be empty");
        }
    }
}

/// Older releases accepted IPv4-mapped IPv6 addresses.
fn address(errors: &mut Errors, path: &Path<'_>, ip: &str) {
    let messages = names::ip(ip);
    match ip.parse::<IpAddr>() {
        Ok(_) => errors.with_new_rule(|errors| check(errors, path, ip, messages)),
        Err(_) => check(errors, path, ip, messages),
    }
}

pub(super) fn host_aliases(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec) {
    for (n, alias) in spec.host_aliases.iter().flatten().enumerate() {
        let path = path.index(n);
        address(errors, &path.child("ip"), &alias.ip);
        let path = path.child("hostnames");
        for (n, name) in alias.hostnames.iter().flatten().enumerate() {
            check(errors, &path.index(n), name, names::dns1123_subdomain(name));
        }
    }
}
