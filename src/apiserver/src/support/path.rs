//! Parses request paths by the Kubernetes API conventions: `/api/v1/...` for the core group, `/apis/G/V/...` for the
//! others, and `namespaces/NS/` before a namespaced resource. Borrows from the path, and allocates only for
//! percent-encoded segments. Called once per request, before authorization.
//!
//! Invariant: authorization and execution use the same parse result. A path that cannot be parsed exactly is
//! [`ResourcePath::malformed`]: it is authorized like any other path, and never resolves to an object.

use std::borrow::Cow;

use objects::names::path_segment;
use percent_encoding::percent_decode_str;

/// The target of a request path.
#[derive(Debug, PartialEq)]
pub(crate) enum Target<'p> {
    /// Anything that is not an object or a collection: `/version`, `/healthz`, `/api`, `/openapi/v3`...
    NonResource,
    /// An object, a collection or a subresource.
    Resource(ResourcePath<'p>),
}

/// The parts of a resource path.
#[derive(Debug, PartialEq, Clone)]
pub(crate) struct ResourcePath<'p> {
    /// `v1` or `apps/v1`, as written in the path.
    pub(crate) group_version: &'p str,
    /// The namespace; empty for `namespaces/NS` itself, which is cluster-scoped.
    pub(crate) namespace: Cow<'p, str>,
    pub(crate) resource: &'p str,
    /// Empty for a collection.
    pub(crate) name: Cow<'p, str>,
    pub(crate) subresource: &'p str,
    /// The deprecated `/api/v1/watch/...` form.
    pub(crate) watch_prefix: bool,
    /// A segment is empty or invalid, or there are extra segments. Such a path resolves to nothing.
    pub(crate) malformed: bool,
}

impl<'p> ResourcePath<'p> {
    /// Group of the path; empty for core.
    pub(crate) fn group(&self) -> &'p str {
        self.group_version.rsplit_once('/').map_or("", |(group, _)| group)
    }

    /// The namespace for authorization; for a Namespace, its own name.
    pub(crate) fn scope(&self) -> &str {
        if self.namespace.is_empty() && self.resource == NAMESPACES { &self.name } else { &self.namespace }
    }

    /// Version of the path.
    pub(crate) fn version(&self) -> &'p str {
        self.group_version.rsplit_once('/').map_or(self.group_version, |(_, version)| version)
    }
}

const NAMESPACES: &str = "namespaces";
/// The maximum number of meaningful segments: `namespaces/NS/pods/NAME/proxy/` and the rest.
const MAX_SEGMENTS: usize = 6;

fn decode(segment: &str) -> Cow<'_, str> {
    percent_decode_str(segment).decode_utf8_lossy()
}

/// Parses a path.
pub(crate) fn parse(path: &str) -> Target<'_> {
    resource_path(path).map_or(Target::NonResource, Target::Resource)
}

/// Whether any other server would interpret the path as [`parse`] does. One that decodes, cleans or splits it
/// differently could serve something that was never authorized. Keywords must not be percent-encoded and names must be
/// valid; one trailing slash is allowed.
pub(crate) fn is_unambiguous(path: &str) -> bool {
    let is_spelled_out = match parse(path) {
        Target::NonResource => !path.contains('%'),
        Target::Resource(at) => ![at.group_version, at.resource, at.subresource].iter().any(|word| word.contains('%')),
    };
    let segments = path.strip_prefix('/').unwrap_or(path);
    let mut segments = segments.strip_suffix('/').unwrap_or(segments).split('/');
    let is_name = |segment: &str| {
        let name = decode(segment);
        let is_ambiguous =
            |letter: char| matches!(letter, ';' | '\\' | char::REPLACEMENT_CHARACTER) || letter.is_control();
        !name.is_empty() && path_segment(&name, false).is_empty() && !name.contains(is_ambiguous)
    };
    is_spelled_out && segments.all(is_name)
}

fn resource_path(path: &str) -> Option<ResourcePath<'_>> {
    let (group_version, rest) = if let Some(rest) = path.strip_prefix("/api/") {
        split(rest)
    } else {
        let rest = path.strip_prefix("/apis/")?;
        let version = rest.find('/')? + 1;
        let end = rest[version..].find('/').map_or(rest.len(), |length| version + length);
        (&rest[..end], rest.get(end + 1..).unwrap_or_default())
    };
    let (watch_prefix, rest) = match rest.strip_prefix("watch/") {
        Some(rest) => (true, rest),
        None => (false, rest),
    };
    let rest = rest.trim_end_matches('/');
    if rest.is_empty() {
        return None;
    }
    let mut segments = rest.splitn(MAX_SEGMENTS, '/');
    let segments: [Option<&str>; MAX_SEGMENTS] = std::array::from_fn(|_| segments.next());
    let (namespace, [resource, name, subresource, more]) = match segments {
        // The path of a Namespace's subresource has the same shape as that of a namespaced resource.
        [Some(NAMESPACES), Some(namespace), Some(inner), name, subresource, more]
            if !matches!(inner, "status" | "finalize") =>
        {
            (Some(namespace), [Some(inner), name, subresource, more])
        }
        [resource, name, subresource, more, ..] => (None, [resource, name, subresource, more]),
    };
    let named = [namespace, name].map(|segment| segment.map(decode));
    let no_name = |name: &Cow<'_, str>| name.is_empty() || !path_segment(name, false).is_empty();
    let malformed = [resource, subresource].contains(&Some(""))
        || named.iter().flatten().any(no_name)
        || more.is_some() && subresource != Some("proxy")
        || watch_prefix && subresource.is_some();
    let [namespace, name] = named.map(Option::unwrap_or_default);
    let (resource, subresource) = (resource.unwrap_or_default(), subresource.unwrap_or_default());
    Some(ResourcePath { group_version, namespace, resource, name, subresource, watch_prefix, malformed })
}

/// Splits a path into its first segment and the rest.
fn split(path: &str) -> (&str, &str) {
    path.split_once('/').unwrap_or((path, ""))
}

/// Splits a proxy request's path after `/proxy`, by position: the sixth part of `/api/v1/nodes/NAME/proxy`, or the
/// eighth of `/api/v1/namespaces/NS/pods/NAME/proxy`. An earlier name may also begin with `proxy`.
pub(crate) fn proxy_path(path: &str) -> (&str, &str) {
    let before = if path.starts_with("/api/v1/nodes/") { 5 } else { 7 };
    let end = path.match_indices('/').nth(before).map_or(path.len(), |(at, _)| at);
    path.split_at(end)
}

/// Whether the path is a health endpoint.
pub(crate) fn is_health(path: &str) -> bool {
    let is_at = |root: &str| path.strip_prefix(root).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    ["/healthz", "/livez", "/readyz"].into_iter().any(is_at)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resource(path: &str) -> ResourcePath<'_> {
        match parse(path) {
            Target::Resource(resource) => resource,
            Target::NonResource => panic!("{path} is not a resource path"),
        }
    }

    #[test]
    fn core_namespaced_object() {
        let r = resource("/api/v1/namespaces/default/pods/web");
        assert_eq!((r.group(), r.version(), &*r.namespace, r.resource, &*r.name), ("", "v1", "default", "pods", "web"));
    }

    #[test]
    fn group_collection_and_subresource() {
        let r = resource("/apis/apps/v1/deployments");
        assert_eq!((r.group(), r.version(), r.resource, &*r.name), ("apps", "v1", "deployments", ""));
        let r = resource("/apis/apps/v1/namespaces/a/deployments/b/scale");
        assert_eq!((&*r.namespace, r.resource, &*r.name, r.subresource), ("a", "deployments", "b", "scale"));
    }

    #[test]
    fn namespace_is_cluster_scoped_but_authorized_in_itself() {
        let r = resource("/api/v1/namespaces/x/finalize");
        assert_eq!(
            (r.resource, &*r.name, r.subresource, &*r.namespace, r.scope()),
            ("namespaces", "x", "finalize", "", "x")
        );
        let r = resource("/api/v1/namespaces");
        assert_eq!((r.resource, &*r.name, &*r.namespace, r.scope()), ("namespaces", "", "", ""));
        let r = resource("/api/v1/namespaces/a/namespaces/b");
        assert_eq!((r.resource, &*r.name, &*r.namespace, r.scope()), ("namespaces", "b", "a", "a"));
    }

    #[test]
    fn decodes_names_and_allows_proxy_path_suffix() {
        let r = resource("/api/v1/namespaces/d/services/https:web:443/proxy/a//b/");
        assert_eq!((&*r.name, r.subresource, r.malformed), ("https:web:443", "proxy", false));
        let r = resource("/apis/rbac.authorization.k8s.io/v1/clusterroles/system%3Anode");
        assert_eq!((&*r.name, r.malformed), ("system:node", false));
    }

    #[test]
    fn marks_inexact_paths_as_malformed() {
        for path in [
            "/api/v1//pods",
            "/apis/apps/v1//deployments",
            "/api/v1/namespaces//pods",
            "/api/v1/namespaces/a//pods",
            "/api/v1/namespaces/a/pods//log",
            "/api/v1/namespaces/a/pods/p//x",
            "/api/v1/namespaces/a/pods/p/status/x",
            "/api/v1/namespaces/a/status/x",
            "/api/v1/namespaces/a%2Fpods/pods/p",
            "/api/v1/nodes/a%2Fb",
            "/api/v1/nodes/%2E%2E",
            "/api/v1/nodes/a%25",
            "/api/v1/watch/nodes/a/proxy",
        ] {
            assert!(resource(path).malformed, "{path}");
        }
        for path in
            ["/api/v1/pods/", "/api/v1/namespaces/a/pods/p/log", "/api/v1/watch/nodes/a", "/api/v1/nodes/a/proxy"]
        {
            assert!(!resource(path).malformed, "{path}");
        }
    }

    #[test]
    fn detects_ambiguous_paths() {
        for path in [
            "/apis/lab.example/v1",
            "/apis/lab.example/v1/",
            "/apis/lab.example/v1/namespaces/a/gauges/system%3Ab/status",
            "/apis/custom.metrics.k8s.io/v1beta1/namespaces/a/pods/%2A/packets",
            "/apis/subresources.kubevirt.io/v1/namespaces/a/virtualmachineinstances/b/portforward/22/tcp",
        ] {
            assert!(is_unambiguous(path), "{path}");
        }
        for rest in [
            "gauges/a%2Fstatus",
            "gauges/a%2fstatus",
            "gauges/a%252Fstatus",
            "gauges/a/../b",
            "gauges/%2e%2e/secrets",
            "gauges/./b",
            "gauges//b",
            "gauges/a;b/status",
            "gauges/a%3Bb",
            "gauges/a%5Cstatus",
            "gauges/a%00",
            "gauges/a%FF",
            "gauges/a/stat%75s",
            "gaug%65s/a",
            "gauges/a/portforward/../exec",
            "gauges//",
        ] {
            assert!(!is_unambiguous(&format!("/apis/lab.example/v1/namespaces/a/{rest}")), "{rest}");
        }
        assert!(!is_unambiguous("/apis/lab.example/v1/names%70aces/a/gauges/b"));
        assert!(!is_unambiguous("/apis/lab.example/v1//"));
    }

    #[test]
    fn discovery_paths_are_not_resources() {
        for path in ["/", "/api", "/api/v1", "/apis", "/apis/apps", "/apis/apps/v1", "/apis/apps/v1/", "/version"] {
            assert_eq!(parse(path), Target::NonResource, "{path}");
        }
    }

    #[test]
    fn recognizes_health_endpoints_and_their_checks() {
        assert!(["/healthz", "/livez/", "/readyz/etcd"].into_iter().all(is_health));
        assert!(!["/", "/health", "/healthzz", "/api/v1/healthz"].into_iter().any(is_health));
    }

    #[test]
    fn watch_prefix_is_stripped() {
        let r = resource("/api/v1/watch/namespaces/d/pods");
        assert!(r.watch_prefix);
        assert_eq!((&*r.namespace, r.resource), ("d", "pods"));
    }

    #[test]
    fn name_with_subresource_prefix_does_not_end_path() {
        let base = "/api/v1/namespaces/proxy-1/pods/proxy/proxy";
        assert_eq!(proxy_path("/api/v1/namespaces/proxy-1/pods/proxy/proxy/proxy/x"), (base, "/proxy/x"));
        assert_eq!(proxy_path(base), (base, ""));
        assert_eq!(proxy_path("/api/v1/nodes/proxy/proxy/logs/"), ("/api/v1/nodes/proxy/proxy", "/logs/"));
        assert_eq!(proxy_path("/api/v1/namespaces/d/pods/p/proxy/a/"), ("/api/v1/namespaces/d/pods/p/proxy", "/a/"));
    }
}
