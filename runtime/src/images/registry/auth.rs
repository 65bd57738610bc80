//! Registry authentication: parses `WWW-Authenticate` challenges and fetches bearer tokens.

use super::retry::response_error;
use super::{Session, read_body, request};
use crate::images::connect::TransportSecurity;
use crate::images::{Auth, ImageError};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use http_body_util::Full;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use std::collections::HashMap;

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
        let realm: Uri = challenge.get("realm").parse().map_err(|_| malformed("its realm is not a valid URL"))?;
        let authority = realm.authority().ok_or_else(|| malformed("its realm has no host"))?.to_string();
        let security = match realm.scheme_str() {
            Some("http")
                if security != TransportSecurity::Plain && *auth != Auth::Anonymous && !self.endpoint.insecure =>
            {
                return Err(malformed("it requests credentials over plain HTTP, although the registry uses TLS"));
            }
            Some("http") => TransportSecurity::Plain,
            _ if security == TransportSecurity::Unverified && authority == self.endpoint.authority => security,
            _ => TransportSecurity::Verified,
        };
        let scope = match challenge.get("scope") {
            "" => format!("repository:{}:pull", self.repository),
            scope => scope.to_owned(),
        };
        let encode = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
        let query = format!("service={}&scope={}", encode(challenge.get("service")), encode(&scope));
        let response = match auth {
            Auth::IdentityToken(token) => {
                let form = format!("grant_type=refresh_token&client_id=rk&refresh_token={}&{query}", encode(token));
                let mut request = request(Method::POST, realm.path(), &HeaderMap::new())?;
                *request.body_mut() = Full::from(form);
                let kind = HeaderValue::from_static("application/x-www-form-urlencoded");
                request.headers_mut().insert(http::header::CONTENT_TYPE, kind);
                self.client.send(&self.endpoint, &authority, security, request).await?
            }
            other => {
                let own = realm.query().map_or(String::new(), |q| format!("{q}&"));
                let target = format!("{}?{own}{query}", realm.path());
                let mut request = request(Method::GET, &target, &HeaderMap::new())?;
                if let Auth::Basic { username, password } = other
                    && let Ok(value) = HeaderValue::from_str(&basic(username, password))
                {
                    request.headers_mut().insert(AUTHORIZATION, value);
                }
                self.client.send(&self.endpoint, &authority, security, request).await?
            }
        };
        let status = response.status();
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            return Err(response_error(response, &authority, realm.path()).await);
        }
        if !status.is_success() {
            return Err(ImageError::Unauthorized(format!("{}/{}", self.endpoint.authority, self.repository)));
        }
        let body = read_body(response, MAX_TOKEN).await?;
        let body = body.ok_or_else(|| malformed("the response of the token service is larger than 1 MiB"))?;

        // Do not include serde's message, which could quote the token.
        let token = serde_json::from_slice(&body);
        let token: Token = token.map_err(|_| malformed("the token service returned an invalid response"))?;
        token.token.or(token.access_token).ok_or_else(|| malformed("the token service returned no token"))
    }
}

#[derive(Deserialize)]
struct Token {
    token: Option<String>,
    access_token: Option<String>,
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
        let (scheme, mut rest) = text.trim().split_once(' ').unwrap_or((text.trim(), ""));
        let mut parameters = HashMap::new();
        while let Some((name, tail)) = rest.split_once('=') {
            let name = name.trim_start_matches([',', ' ']).to_ascii_lowercase();
            let (value, after) = match tail.strip_prefix('"') {
                Some(quoted) => quoted.split_once('"')?,
                None => tail.split_once(',').unwrap_or((tail, "")),
            };
            parameters.insert(name, value.to_owned());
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
}
