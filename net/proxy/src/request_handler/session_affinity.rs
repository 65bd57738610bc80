//! Cookie-based session affinity.

use http::Request;
use http::header::HeaderValue;

use crate::headers::{self, value};
use crate::table::Affinity;

pub(super) struct Session {
    pub(super) id: String,
    /// The `Set-Cookie` value for a new session.
    pub(super) cookie: Option<HeaderValue>,
}

impl Session {
    pub(super) fn from_request<B>(affinity: &Affinity, request: &Request<B>) -> Self {
        if let Some(id) = headers::cookie(request.headers(), &affinity.cookie) {
            return Self { id: id.to_owned(), cookie: None };
        }
        let id = format!("{:032x}", rand::random::<u128>());
        let age = affinity.max_age.map(|age| format!("; Max-Age={age}")).unwrap_or_default();
        let cookie = value(&format!("{}={id}; Path={}{age}; HttpOnly", affinity.cookie, affinity.path));
        Self { id, cookie: Some(cookie) }
    }
}
