//! Registry authentication: parses `WWW-Authenticate` challenges and fetches bearer tokens.

use super::location::Location;
use super::retry::response_error;
use super::{MAX_REDIRECTS, Session, headers, read_body, request};
use crate::images::connect::TransportSecurity;
use crate::images::lenient_json::{self, ValueReader};
use crate::images::{Auth, ImageError};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::MapAccess;
use std::collections::HashMap;
use std::sync::atomic::Ordering;

const MAX_TOKEN: usize = 1 << 20;

impl Session<'_> {
    /// Obtains the `Authorization` header that the challenges require.
    pub(super) async fn authenticate(
        &self,
        challenges: &[Challenge],
        security: TransportSecurity,
    ) -> Result<(), ImageError> {
        let unauthorized = || ImageError::Unauthorized(format!("{}/{}", self.endpoint.authority, self.repository));
        let value = if let Some(challenge) = challenges.iter().find(|c| c.scheme == "bearer") {
            match &self.auth {
                Auth::Bearer(token) => format!("Bearer {token}"),
                _ => format!("Bearer {}", self.token(&self.auth, challenge, security).await?),
            }
        } else {
            match (&self.auth, challenges.iter().any(|c| c.scheme == "basic")) {
                (Auth::Basic { username, password }, true) => basic(username, password),
                (Auth::Bearer(token), _) => format!("Bearer {token}"),
                _ => return Err(unauthorized()),
            }
        };
        *self.authorization.lock() = Some(HeaderValue::from_str(&value).map_err(|_| unauthorized())?);
        Ok(())
    }

    /// The `Authorization` header for the target of a redirect, which must not get the registry's credentials.
    pub(super) async fn anonymous_authorization(
        &self,
        challenges: &[Challenge],
        authority: &str,
        security: TransportSecurity,
    ) -> Result<HeaderValue, ImageError> {
        let name = format!("{}/{}, which redirects to {authority}", self.endpoint.authority, self.repository);
        let unauthorized = || ImageError::Unauthorized(name.clone());
        let challenge = challenges.iter().find(|challenge| challenge.scheme == "bearer").ok_or_else(unauthorized)?;
        let token = self.token(&Auth::Anonymous, challenge, security).await.map_err(|error| match error {
            ImageError::Unauthorized(_) => unauthorized(),
            other => other,
        })?;
        HeaderValue::from_str(&format!("Bearer {token}")).map_err(|_| unauthorized())
    }

    async fn token(
        &self,
        auth: &Auth,
        challenge: &Challenge,
        security: TransportSecurity,
    ) -> Result<String, ImageError> {
        let malformed = |reason: &str| ImageError::Malformed {
            what: format!("authentication challenge of {}", self.endpoint.authority),
            reason: reason.to_owned(),
        };
        let realm = Location::parse(challenge.get("realm"), &self.endpoint);
        let realm = realm.ok_or_else(|| malformed("its realm is not a valid URL"))?;
        let is_downgrade = realm.security == TransportSecurity::Plain && security != TransportSecurity::Plain;
        if is_downgrade && *auth != Auth::Anonymous && !self.endpoint.insecure {
            return Err(malformed("it requests credentials over plain HTTP, although the registry uses TLS"));
        }

        // The box keeps this future out of the future of every request.
        let response = Box::pin(self.request_token(auth, challenge, &realm)).await?;
        let status = response.status();
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            // Some servers respond to a wrong password in these ways, and each retry would count toward a lockout.
            let may_be_refusal = matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::INTERNAL_SERVER_ERROR);
            if may_be_refusal && matches!(auth, Auth::Basic { .. }) {
                self.has_failed_login.store(true, Ordering::Relaxed);
            }
            return Err(response_error(response, &realm.authority, realm.path()).await);
        }
        if !status.is_success() {
            return Err(ImageError::Unauthorized(format!("{}/{}", self.endpoint.authority, self.repository)));
        }
        let body = read_body(response, MAX_TOKEN).await?;
        let body = body.ok_or_else(|| malformed("the response of the token service is larger than 1 MiB"))?;

        find_token(&body).map_err(malformed)
    }

    /// Uses Docker's GET request. Identity tokens, and servers that refuse that request, need OAuth's POST request.
    async fn request_token(
        &self,
        auth: &Auth,
        challenge: &Challenge,
        realm: &Location,
    ) -> Result<Response<Incoming>, ImageError> {
        let own_scope = format!("repository:{}:pull", self.repository);
        let mut scopes: Vec<&str> = challenge.get("scope").split_whitespace().collect();
        if !scopes.contains(&own_scope.as_str()) {
            scopes.push(&own_scope);
        }

        let service = challenge.get("service");
        let with_query = with_token_query(realm, service, &scopes);
        let grant = match auth {
            Auth::IdentityToken(token) => format!("refresh_token&refresh_token={}", encode(token)),
            Auth::Basic { username, password } => {
                let credentials = headers(&[(AUTHORIZATION, basic(username, password).as_str())]);
                let response = self.send_to_realm(with_query, credentials, None).await?;
                if !matches!(response.status().as_u16(), 400 | 401 | 403 | 404 | 405 | 501) {
                    return Ok(response);
                }
                format!("password&username={}&password={}", encode(username), encode(password))
            }
            Auth::Anonymous | Auth::Bearer(_) => return self.send_to_realm(with_query, HeaderMap::new(), None).await,
        };

        let scope = encode(&scopes.join(" "));
        let form = format!("grant_type={grant}&client_id=rk&service={}&scope={scope}", encode(service));
        let content_type = headers(&[(CONTENT_TYPE, "application/x-www-form-urlencoded")]);
        let response = self.send_to_realm(realm.clone(), content_type, Some(form)).await?;

        // A server without OAuth support must not turn a wrong password into an error that is retried.
        if matches!(auth, Auth::Basic { .. }) && response.status() == StatusCode::NOT_IMPLEMENTED {
            return Err(ImageError::Unauthorized(format!("{}/{}", self.endpoint.authority, self.repository)));
        }
        Ok(response)
    }

    /// Sends a token request and follows its redirects. Other hosts get neither the headers nor the form.
    async fn send_to_realm(
        &self,
        mut location: Location,
        mut headers: HeaderMap,
        mut form: Option<String>,
    ) -> Result<Response<Incoming>, ImageError> {
        for _ in 0..MAX_REDIRECTS {
            let method = if form.is_some() { Method::POST } else { Method::GET };
            let mut request = request(method, &location.target, &headers)?;
            *request.body_mut() = Full::from(form.clone().unwrap_or_default());

            let response = self.client.send(&self.endpoint, &location.authority, location.security, request).await?;
            if !response.status().is_redirection() {
                return Ok(response);
            }

            let next = location.redirected(response.headers(), &self.endpoint)?;
            if !next.may_get_credentials_of(&location) {
                headers.clear();
                form = None;
            }
            if !matches!(response.status(), StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT) {
                form = None;
            }
            location = next;
        }
        Err(ImageError::Unsupported(format!("more than {MAX_REDIRECTS} redirects from {}", location.authority)))
    }
}

fn with_token_query(realm: &Location, service: &str, scopes: &[&str]) -> Location {
    let mut parameters = Vec::new();
    if !service.is_empty() {
        parameters.push(format!("service={}", encode(service)));
    }
    parameters.extend(scopes.iter().map(|scope| format!("scope={}", encode(scope))));

    let separator = if realm.target.contains('?') { '&' } else { '?' };
    Location { target: format!("{}{separator}{}", realm.target, parameters.join("&")), ..realm.clone() }
}

/// The response of a token service. As in Go, the case of a field's name does not matter.
#[derive(Default)]
struct TokenResponse {
    access_token: String,
    token: String,
}

impl ValueReader for TokenResponse {
    fn member<'de, A: MapAccess<'de>>(&mut self, name: &str, object: &mut A) -> Result<(), A::Error> {
        match name.to_ascii_lowercase().as_str() {
            "access_token" => lenient_json::read(object, &mut self.access_token),
            "token" => lenient_json::read(object, &mut self.token),
            _ => lenient_json::skip(object),
        }
    }
}

/// As in containerd, `access_token` comes first, an empty token is absent, and what follows the object is ignored.
fn find_token(body: &[u8]) -> Result<String, &'static str> {
    let mut response = TokenResponse::default();
    if !lenient_json::read_object(&mut serde_json::Deserializer::from_slice(body), &mut response) {
        return Err("the token service returned an invalid response");
    }

    let tokens = [response.access_token, response.token];
    tokens.into_iter().find(|token| !token.is_empty()).ok_or("the token service returned no token")
}

fn encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// Splits the text after an opening quote into the unescaped value and the rest.
fn unquote(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut characters = text.chars();
    loop {
        match characters.next()? {
            '"' => return Some((value, characters.as_str())),
            '\\' => value.push(characters.next()?),
            other => value.push(other),
        }
    }
}

fn basic(username: &str, password: &str) -> String {
    format!("Basic {}", STANDARD.encode(format!("{username}:{password}")))
}

/// One `WWW-Authenticate` value: a scheme and its parameters.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Challenge {
    scheme: String,
    parameters: HashMap<String, String>,
}

impl Challenge {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (scheme, mut rest) = text.trim().split_once([' ', '\t']).unwrap_or((text.trim(), ""));
        let mut parameters = HashMap::new();
        while let Some((name, tail)) = rest.split_once('=') {
            let name = name.trim_start_matches([',', ' ', '\t']).to_ascii_lowercase();
            let (value, after) = match tail.strip_prefix('"') {
                Some(quoted) => unquote(quoted)?,
                None => {
                    let (value, after) = tail.split_once(',').unwrap_or((tail, ""));
                    (value.trim().to_owned(), after)
                }
            };
            parameters.insert(name, value);
            rest = after;
        }
        (!scheme.is_empty()).then(|| Self { scheme: scheme.to_ascii_lowercase(), parameters })
    }

    fn get(&self, name: &str) -> &str {
        self.parameters.get(name).map_or("", String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_quoted_commas_in_challenges() {
        let text = r#"Bearer realm="https://auth.io/token",service="r.io",scope="repository:a/b:pull,push""#;
        let challenge = Challenge::parse(text).unwrap();
        assert_eq!(challenge.scheme, "bearer");
        assert_eq!(challenge.get("scope"), "repository:a/b:pull,push");
        assert_eq!(challenge.get("service"), "r.io");
        assert_eq!(Challenge::parse("Basic realm=x").unwrap().get("realm"), "x");
        assert_eq!(Challenge::parse(""), None);
    }

    #[test]
    fn parses_escapes_and_white_space_in_challenges() {
        let challenge = Challenge::parse("BEARER\terror=\"a \\\"b\\\"\",\tService=s , realm=\"r\"").unwrap();

        assert_eq!(challenge.scheme, "bearer");
        assert_eq!(["error", "service", "realm"].map(|name| challenge.get(name)), ["a \"b\"", "s", "r"]);
    }

    #[test]
    fn finds_the_token_that_containerd_uses() {
        for (json, expected) in [
            (r#"{"token": "", "access_token": "a"}"#, Some("a")),
            (r#"{"token": "t", "access_token": "a"}"#, Some("a")),
            (r#"{"Token": "t", "access_token": null}"#, Some("t")),
            (r#"{"token": "t", "access_token": [{"token": "a"}], "expires_in": "60"} ignored"#, Some("t")),
            (r#"{"token": "old", "token": "t", "token": null, "token": -1.5, "token": true}"#, Some("t")),
            (r#"{"token": ""}"#, None),
            (r#"{"token": "t""#, None),
            (r#""t""#, None),
        ] {
            assert_eq!(find_token(json.as_bytes()).ok().as_deref(), expected, "{json}");
        }
    }

    #[test]
    fn each_scope_is_a_parameter_of_its_own() {
        let realm = Location { security: TransportSecurity::Plain, authority: "a".into(), target: "/t?x=1".into() };
        assert_eq!(with_token_query(&realm, "", &["a", "b"]).target, "/t?x=1&scope=a&scope=b");
    }
}
