//! Annotations for custom error pages, the default backend and custom response headers.

use super::{Outcome, list, put};

/// The values of the annotations.
#[derive(Debug, Default)]
pub(crate) struct CustomResponses {
    /// The fallback backend serves responses with these status codes.
    pub(crate) codes: Vec<u16>,
    /// The fallback Service, which also replaces backends without endpoints.
    pub(crate) fallback: Option<String>,
    /// The name of a ConfigMap with response headers.
    pub(crate) headers: Option<String>,
    /// Error pages from a Traefik Middleware.
    pub(crate) errors: Option<ErrorPages>,
}

/// Traefik's error pages, which keep the original status code.
#[derive(Debug)]
pub(crate) struct ErrorPages {
    pub(crate) codes: Vec<u16>,
    /// The path to request from the error page Service.
    pub(crate) target: String,
    /// The Service's namespace and name.
    pub(crate) service: (String, String),
    pub(crate) port: u16,
    pub(crate) middleware_namespace: String,
}

impl CustomResponses {
    pub(super) fn take(&mut self, name: &str, value: &str) -> Outcome {
        let text = || Some(value.to_owned()).filter(|text| !text.is_empty()).map(Some);
        match name {
            "custom-http-errors" => put(&mut self.codes, codes(value)),
            "default-backend" => put(&mut self.fallback, text()),
            "custom-headers" => put(&mut self.headers, text()),
            _ => Outcome::Unknown,
        }
    }
}

fn codes(value: &str) -> Option<Vec<u16>> {
    list(value).map(|code| code.parse().ok().filter(|code| (300..600).contains(code))).collect()
}
