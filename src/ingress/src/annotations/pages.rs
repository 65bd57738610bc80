//! What clients get that is not of an Ingress' own backends: pages for errors, and headers. Pure.

use super::{Outcome, list, put};

/// As the annotations have it.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    /// Answers with these codes are the fallback's to write.
    pub(crate) codes: Vec<u16>,
    /// A Service, which also stands in for backends without pods.
    pub(crate) fallback: Option<String>,
    /// A ConfigMap with headers.
    pub(crate) headers: Option<String>,
    /// Of a Middleware.
    pub(crate) errors: Option<ErrorPages>,
}

/// Pages for errors, as Traefik has them: answers keep their codes.
#[derive(Debug)]
pub(crate) struct ErrorPages {
    pub(crate) codes: Vec<u16>,
    /// What is asked for.
    pub(crate) target: String,
    /// Namespace and name.
    pub(crate) service: (String, String),
    pub(crate) port: u16,
    /// The namespace of the Middleware.
    pub(crate) home: String,
}

impl Pages {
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
