//! The access checks of Traefik Middlewares that have no equivalent in a route's options.

use std::net::{IpAddr, SocketAddr};

use http::StatusCode;

use crate::early_response::{LocalResponse, RequestInfo, cidrs_contain, client_address};
use crate::extension::{IpAllowList, TraefikSettings};
use crate::router::CompiledRoute;

/// Combines these checks with the result of the route's other checks. Only a redirect takes precedence over them.
pub(super) fn after<T>(
    admitted: Result<T, LocalResponse>,
    entry: &CompiledRoute,
    request: &RequestInfo<'_>,
) -> Result<T, LocalResponse> {
    if admitted.as_ref().is_err_and(|refusal| refusal.status.is_redirection()) {
        return admitted;
    }
    refuse(&entry.route.options.traefik, request).map_or(admitted, Err)
}

/// The denial for this request, if any.
pub(super) fn refuse(settings: &TraefikSettings, request: &RequestInfo<'_>) -> Option<LocalResponse> {
    let is_allowed = |list: &IpAllowList| client(list, request).is_some_and(|ip| cidrs_contain(&list.ranges, ip));
    if let Some(list) = settings.ip_allow_lists.iter().find(|list| !is_allowed(list)) {
        let status = StatusCode::from_u16(list.status).unwrap_or(StatusCode::FORBIDDEN);
        return Some(LocalResponse::new(status, "access denied for this client IP\n"));
    }
    let hosts = &settings.allowed_hosts;
    if !hosts.is_empty() && !hosts.iter().any(|host| host.eq_ignore_ascii_case(request.host)) {
        return Some(LocalResponse::new(StatusCode::INTERNAL_SERVER_ERROR, "this host is not allowed\n"));
    }
    let contains =
        |code: &String| request.path.as_bytes().windows(3).any(|at| at.eq_ignore_ascii_case(code.as_bytes()));
    let is_rejected = settings.rejected_encodings.iter().any(contains);
    is_rejected.then(|| LocalResponse::new(StatusCode::BAD_REQUEST, "the path has a forbidden encoded character\n"))
}

/// The address that the list checks. As in Traefik, a strategy finds none unless the peer is a trusted proxy.
fn client(list: &IpAllowList, request: &RequestInfo<'_>) -> Option<SocketAddr> {
    if list.depth == 0 && list.excluded.is_empty() {
        return Some(client_address(request.visitor, request.headers));
    }
    request.visitor.trusted_proxies.as_ref()?;
    let lists = request.headers.get_all("x-forwarded-for").iter().rev();
    let mut addresses = lists
        .flat_map(|list| list.to_str().unwrap_or_default().rsplit(','))
        .map(|text| text.trim().parse::<IpAddr>().ok().map(|ip| SocketAddr::new(ip, 0)));
    match list.depth.checked_sub(1) {
        Some(index) => addresses.nth(index)?,
        None => addresses.find(|address| address.is_none_or(|address| !cidrs_contain(&list.excluded, address)))?,
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, Method};

    use super::*;
    use crate::early_response::ClientConnection;

    fn status(settings: &TraefikSettings, is_trusted: bool, path: &str) -> Option<u16> {
        let mut visitor = ClientConnection::at([192, 0, 2, 1]);
        visitor.trusted_proxies = is_trusted.then(|| vec!["192.0.2.1/32".parse::<ipnet::IpNet>().unwrap()].into());
        let mut headers = HeaderMap::new();
        headers.insert("x-forwarded-for", "10.0.0.1, 198.51.100.1".parse().unwrap());
        let request = RequestInfo {
            method: &Method::GET,
            headers: &headers,
            host: "shop.example",
            path,
            target: path,
            rewritten: path,
            visitor: &visitor,
        };
        refuse(settings, &request).map(|refusal| refusal.status.as_u16())
    }

    #[test]
    fn ip_strategies_read_forwarded_for_only_from_trusted_proxies() {
        let proxies = || vec!["198.51.100.0/24".parse().unwrap()];
        for (depth, excluded, is_trusted, expected) in [
            (2, Vec::new(), true, None),
            (1, Vec::new(), true, Some(404)),
            (3, Vec::new(), true, Some(404)),
            (0, proxies(), true, None),
            (2, Vec::new(), false, Some(404)),
            (0, proxies(), false, Some(404)),
        ] {
            let list = IpAllowList { ranges: vec!["10.0.0.0/8".parse().unwrap()], depth, excluded, status: 404 };
            let settings = TraefikSettings { ip_allow_lists: vec![list], ..TraefikSettings::default() };
            assert_eq!(status(&settings, is_trusted, "/"), expected, "{settings:?} {is_trusted}");
        }
    }

    #[test]
    fn rejects_other_hosts_and_encoded_characters() {
        let settings = |host: &str| TraefikSettings {
            allowed_hosts: vec![host.to_owned()],
            rejected_encodings: vec!["%2F".to_owned()],
            ..TraefikSettings::default()
        };
        assert_eq!(status(&settings("Shop.example"), false, "/a%20b"), None);
        assert_eq!(status(&settings("shop.example"), false, "/a%2fb"), Some(400));
        assert_eq!(status(&settings("other.example"), false, "/"), Some(500));
    }
}
