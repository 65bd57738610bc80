//! Checks a path as Traefik's rules read it. There, `%2F` does not end a segment, so `/project/[^/]+/admin` protects
//! `/project/a%2Fb/admin`.

use std::sync::Arc;

use super::ProxyFailure;
use crate::match_budget::MatchBudget;
use crate::match_conditions::MatchRequest;
use crate::path;
use crate::router::{CompiledRoute, Router};

/// The Traefik route that takes the request from `entry`, because only that route restricts access. Fails if both have
/// restrictions of their own. `path` is the client's spelling.
pub(super) fn stricter_route<'a>(
    router: &'a Router,
    entry: &CompiledRoute,
    path: &str,
    request: MatchRequest<'_>,
    work: &mut MatchBudget,
) -> Result<Option<&'a Arc<CompiledRoute>>, ProxyFailure> {
    let path = path::with_encoded_delimiters(path);
    if !path.contains('%') {
        return Ok(None);
    }
    let reading = MatchRequest { path: &path::merge_slashes(&path), ..request };
    let stricter = router.find_within(&reading, work)?.filter(|other| {
        other.route.options.traefik.rule.is_some() && other.is_stricter_than(entry) && !have_same_checks(entry, other)
    });
    match stricter {
        Some(other) if entry.is_stricter_than(other) => Err(ProxyFailure::Malformed),
        None if entry.excludes(&reading, work)? => Err(ProxyFailure::Malformed),
        _ => Ok(stricter),
    }
}

/// Rules with the same Middlewares still differ in their options, which include the rule.
fn have_same_checks(one: &CompiledRoute, other: &CompiledRoute) -> bool {
    let [one, other] = [one, other].map(|entry| {
        let (options, traefik) = (&entry.route.options, &entry.route.options.traefik);
        let addresses = (&options.allow, &options.deny, &traefik.ip_allow_lists);
        let identities = (&options.basic_auth, &options.external_auth, &entry.route.conditions.clients);
        let paths = (&options.blocked_paths, options.extension_restricts_access);
        (addresses, identities, paths, &options.rate_limits, options.max_concurrent_requests)
    });
    one == other
}
