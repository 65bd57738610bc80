//! Converts GRPCRoute rules to HTTPRoute rules. A gRPC call is a request for the path `/SERVICE/METHOD`.

use objects::gateway::{GRPCRouteMatch, GRPCRouteRule, HTTPRouteMatch, HTTPRouteRule, MethodMatch, TypedValue};

pub(super) fn as_http(rule: &GRPCRouteRule) -> HTTPRouteRule {
    HTTPRouteRule {
        matches: rule.matches.iter().map(matching).collect(),
        filters: rule.filters.clone(),
        backend_refs: rule.backend_refs.clone(),
        session_persistence: rule.session_persistence.clone(),
        ..HTTPRouteRule::default()
    }
}

fn matching(one: &GRPCRouteMatch) -> HTTPRouteMatch {
    let path = one.method.as_ref().and_then(path);
    HTTPRouteMatch { path, headers: one.headers.clone(), ..HTTPRouteMatch::default() }
}

/// Returns `None` to match all calls.
fn path(called: &MethodMatch) -> Option<TypedValue> {
    let given = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
    let is_pattern = called.type_.as_deref() == Some("RegularExpression");
    let (kind, value) = match (given(&called.service), given(&called.method)) {
        (None, None) => return None,
        (Some(service), Some(method)) if !is_pattern => ("Exact", format!("/{service}/{method}")),
        (Some(service), None) if !is_pattern => ("PathPrefix", format!("/{service}")),
        (service, method) => {
            let any = || "[^/]+".to_owned();
            // Service and method names contain no other special characters.
            let method = method.map(|method| if is_pattern { method } else { method.replace('.', "\\.") });
            let (service, method) = (service.unwrap_or_else(any), method.unwrap_or_else(any));
            ("RegularExpression", format!("(?-i)/(?:{service})/(?:{method})"))
        }
    };
    Some(TypedValue { type_: Some(kind.to_owned()), value: Some(value) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_calls_by_service_and_method() {
        for (kind, service, method, wanted) in [
            ("Exact", "shop.Cart", "Add", Some(("Exact", "/shop.Cart/Add"))),
            ("Exact", "shop.Cart", "", Some(("PathPrefix", "/shop.Cart"))),
            ("Exact", "", "Add", Some(("RegularExpression", "(?-i)/(?:[^/]+)/(?:Add)"))),
            ("RegularExpression", "shop\\..*", "", Some(("RegularExpression", "(?-i)/(?:shop\\..*)/(?:[^/]+)"))),
            ("Exact", "", "", None),
        ] {
            let called = MethodMatch {
                type_: Some(kind.to_owned()),
                service: Some(service.to_owned()),
                method: Some(method.to_owned()),
            };
            let found = path(&called);
            let found = found.as_ref().map(|path| (path.type_.as_deref().unwrap(), path.value.as_deref().unwrap()));
            assert_eq!(found, wanted);
        }
    }
}
