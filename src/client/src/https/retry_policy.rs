//! Decides which requests may be retried on another server after the first did not respond.

use std::error::Error;

use http::Method;
use serde::Deserialize;

#[derive(Default, Deserialize)]
struct RequestBody {
    #[serde(default)]
    metadata: Option<WritePreconditions>,
    /// Set in DeleteOptions.
    #[serde(default)]
    preconditions: Option<WritePreconditions>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct WritePreconditions {
    #[serde(default)]
    resource_version: Option<String>,
    #[serde(default)]
    uid: Option<String>,
}

/// Whether a retry is harmless if the first server already executed the request. This holds for reads, for writes with
/// a resourceVersion (a repeat gets a conflict), and for deletes with a UID or resourceVersion precondition.
pub(super) fn is_safe_to_retry(method: &Method, body: &[u8]) -> bool {
    let written = || serde_json::from_slice::<RequestBody>(body).unwrap_or_default();
    let named = |text: Option<String>| text.is_some_and(|text| !text.is_empty() && text != "0");
    match *method {
        Method::GET | Method::HEAD | Method::OPTIONS => true,
        Method::PUT | Method::PATCH => written().metadata.is_some_and(|guard| named(guard.resource_version)),
        Method::DELETE => {
            written().preconditions.is_some_and(|guard| named(guard.uid) || named(guard.resource_version))
        }
        _ => false,
    }
}

/// Whether the server reported that it did not process the request (GOAWAY or REFUSED_STREAM).
pub(super) fn was_refused(error: &hyper::Error) -> bool {
    let mut source = error.source();
    while let Some(error) = source {
        if let Some(error) = error.downcast_ref::<h2::Error>() {
            return error.is_remote() && (error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM));
        }
        source = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_writes_only_with_preconditions() {
        let may = |method: Method, body: &str| is_safe_to_retry(&method, body.as_bytes());
        let revision = r#"{"kind":"Lease","metadata":{"name":"edge","resourceVersion":"7"},"spec":{}}"#;
        assert!(may(Method::GET, ""));
        assert!(may(Method::PUT, revision) && may(Method::PATCH, revision));
        assert!(!may(Method::POST, revision));
        for body in ["", "{}", "[]", r#"{"metadata":{"resourceVersion":""}}"#, r#"{"metadata":null}"#] {
            assert!(!may(Method::PUT, body) && !may(Method::PATCH, body) && !may(Method::DELETE, body), "{body}");
        }
        assert!(may(Method::DELETE, r#"{"preconditions":{"uid":"u"}}"#));
        assert!(!may(Method::DELETE, revision));
    }
}
