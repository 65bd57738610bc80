//! Cookie-based session affinity.

use http::header::HeaderValue;
use http::{HeaderMap, Request};

use crate::headers::{self, value};
use crate::router::CompiledRoute;

pub(super) struct Session {
    pub(super) id: String,
    /// The `Set-Cookie` value for a new session.
    pub(super) cookie: Option<HeaderValue>,
}

impl Session {
    /// `None` if the route has no session affinity.
    pub(super) fn from_request<B>(entry: &CompiledRoute, request: &Request<B>) -> Option<Self> {
        let affinity = entry.route.options.affinity.as_ref()?;
        if let Some(id) = headers::cookie(request.headers(), &affinity.cookie) {
            return Some(Self { id: id.to_owned(), cookie: None });
        }
        let id = format!("{:032x}", rand::random::<u128>());
        let attributes = entry.route.options.traefik.cookie_attributes.clone().unwrap_or_else(|| {
            let age = affinity.max_age.map(|age| format!("; Max-Age={age}")).unwrap_or_default();
            format!("; Path={}{age}; HttpOnly", affinity.path)
        });
        let cookie = value(&format!("{}={id}{attributes}", affinity.cookie));
        Some(Self { id, cookie: Some(cookie) })
    }
}

/// The random number that selects one of the route's weighted backends. If the route keeps clients on one backend, a
/// cookie stores the number, and a new client also gets the `Set-Cookie` value.
pub(super) fn weighted_choice(entry: &CompiledRoute, request: &HeaderMap) -> (u32, Option<HeaderValue>) {
    let Some(cookie) = &entry.route.options.traefik.weighted_cookie else { return (rand::random(), None) };
    if let Some(chance) = headers::cookie(request, &cookie.name).and_then(|text| text.parse().ok()) {
        return (chance, None);
    }
    let chance: u32 = rand::random();
    (chance, Some(value(&format!("{}={chance}{}", cookie.name, cookie.attributes))))
}
