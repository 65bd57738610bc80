//! A JSON client for webhooks that API objects configure with a `clientConfig`: either a URL, or a Service whose pods
//! may be on any node ([`crate::state::service_resolver`]). Used for admission and CRD conversion webhooks. Calls have
//! time and size limits, require TLS, and never follow redirects.

use std::{error::Error, io, time::Duration};

use bytes::Bytes;
use http::{StatusCode, Uri};
use k8s_openapi::ByteString;
use objects::status::quote;
use rustls::pki_types::ServerName;
use serde::Deserialize;

use crate::support::outbound::{CallError, CallLimits, OutboundClient, connect::Opener, tls::TrustRoots};

/// The `clientConfig` of an admission or conversion webhook.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ClientConfig {
    url: Option<String>,
    service: Option<ServiceReference>,
    ca_bundle: Option<ByteString>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct ServiceReference {
    namespace: String,
    name: String,
    path: Option<String>,
    port: Option<u16>,
}

/// The trust roots for a `caBundle`. An empty bundle selects the host's trust store.
pub(crate) fn trust(bundle: Option<&ByteString>) -> Result<TrustRoots, String> {
    match bundle.filter(|bundle| !bundle.0.is_empty()) {
        Some(bundle) => {
            let text = String::from_utf8(bundle.0.clone());
            text.map(TrustRoots::Bundle).map_err(|_| "caBundle is not PEM text".to_owned())
        }
        None => Ok(TrustRoots::System),
    }
}

/// A client for one webhook.
pub(crate) struct WebhookClient {
    outbound: OutboundClient,
    url: Uri,
}

/// Why a webhook call failed.
#[derive(Debug)]
pub(crate) struct WebhookCallError {
    /// The message, in the words of upstream's client.
    pub(crate) why: String,
    /// Whether the Service does not exist or has no ready endpoint.
    pub(crate) absent: bool,
}

impl WebhookClient {
    /// Does not connect. `opener_for` returns a connector to a Service port, given namespace and name.
    ///
    /// # Errors
    /// If the URL or CA bundle is invalid.
    pub(crate) fn new(
        config: &ClientConfig,
        opener_for: impl FnOnce((&str, &str), u16) -> Opener,
    ) -> Result<WebhookClient, String> {
        let trust = trust(config.ca_bundle.as_ref())?;
        let wrong = |error: &dyn Error| crate::support::outbound::error_chain(error);
        if let Some(service) = &config.service {
            let port = service.port.unwrap_or(443);
            let host = host_of(&service.namespace, &service.name);
            let path = service.path.as_deref().unwrap_or_default();
            let slash = if path.starts_with('/') { "" } else { "/" };
            let url = format!("https://{host}:{port}{slash}{path}").parse::<Uri>().map_err(|error| wrong(&error))?;
            let name = ServerName::try_from(host).map_err(|error| wrong(&error))?;
            let outbound =
                OutboundClient::to_service(&trust, None, name, opener_for((&service.namespace, &service.name), port))
                    .map_err(|error| wrong(&error))?;
            return Ok(WebhookClient { outbound, url });
        }
        let url = config.url.as_deref().unwrap_or_default();
        let url = url.parse::<Uri>().map_err(|error| wrong(&error))?;
        if url.scheme_str() != Some("https") {
            return Err("the webhook's url must begin with https://".to_owned());
        }
        Ok(WebhookClient { outbound: OutboundClient::new(&trust, None, None).map_err(|error| wrong(&error))?, url })
    }

    /// Sends a JSON document and returns the whole response. With `send_timeout`, the URL carries the timeout.
    pub(crate) async fn send(
        &self,
        text: Bytes,
        limits: CallLimits,
        send_timeout: bool,
    ) -> Result<Bytes, WebhookCallError> {
        let url = if send_timeout { with_timeout(&self.url, limits.timeout) } else { self.url.clone() };
        self.outbound.post(&url, text, limits).await.map_err(|error| WebhookCallError {
            why: format!("Post {}: {}", quote(&url.to_string()), reason(&error)),
            absent: is_absent(&error),
        })
    }
}

fn with_timeout(url: &Uri, time: Duration) -> Uri {
    let text = url.to_string();
    let sign = if url.query().is_some() { '&' } else { '?' };
    let seconds = time.as_millis().div_ceil(1000).max(1);
    format!("{text}{sign}timeout={seconds}s").parse().unwrap_or_else(|_| url.clone())
}

/// The root cause, which is what an administrator must fix.
pub(crate) fn reason(error: &CallError) -> String {
    match error {
        CallError::Timeout(_) => "context deadline exceeded".to_owned(),
        CallError::ErrorStatus(StatusCode::NOT_FOUND) => "the server could not find the requested resource".to_owned(),
        CallError::ErrorStatus(status) if status.is_redirection() => {
            format!("the server responded with a redirect ({status}), which is not followed")
        }
        CallError::ErrorStatus(status) if status.is_server_error() => {
            format!("an error on the server ({}) has prevented the request from succeeding", quote(&status.to_string()))
        }
        CallError::ErrorStatus(status) => format!("the server rejected our request ({status})"),
        CallError::Response { .. } => error.to_string(),
        other => causes(other).last().map_or_else(|| other.to_string(), ToString::to_string),
    }
}

fn causes<'e>(error: &'e (dyn Error + 'static)) -> impl Iterator<Item = &'e (dyn Error + 'static)> {
    std::iter::successors(error.source(), |cause: &&'e (dyn Error + 'static)| (**cause).source())
}

fn is_absent(error: &CallError) -> bool {
    let inner = |cause: &(dyn Error + 'static)| {
        cause
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref)
            .is_some_and(|inner| inner.is::<ServiceUnresolved>())
    };
    causes(error).any(inner)
}

/// The Service cannot be resolved to an endpoint.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServiceUnresolved {
    #[error("service {} not found", quote(.0))]
    Service(String),
    #[error("service {} is not listening on port {port}", quote(.name))]
    Port { name: String, port: u16 },
    #[error("no endpoints available for service {}", quote(.0))]
    Endpoints(String),
}

/// The name that a Service's certificate must be valid for.
pub(crate) fn host_of(namespace: &str, name: &str) -> String {
    format!("{name}.{namespace}.svc")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt;

    use super::*;
    use crate::support::dial::NodeStream;

    #[tokio::test(start_paused = true)]
    async fn call_times_out_if_the_webhook_never_responds() {
        let lines = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let kept = lines.clone();
        let opener: Opener = Arc::new(move || {
            let (near, far) = tokio::io::duplex(64 << 10);
            // The connection stays open without a response.
            kept.lock().push(far);
            async move { Ok(Box::new(near) as Box<dyn NodeStream>) }.boxed()
        });
        let name = ServerName::try_from("a.b.svc").unwrap();
        let outbound = OutboundClient::to_service(&TrustRoots::Insecure, None, name, opener).unwrap();
        let callout = WebhookClient { outbound, url: "https://a.b.svc:443/".parse().unwrap() };
        let begun = tokio::time::Instant::now();
        let limits = CallLimits { timeout: Duration::from_secs(3), max_response_bytes: 1024 };
        let unanswered = callout.send("1".into(), limits, true).await.unwrap_err();
        assert_eq!(unanswered.why, "Post \"https://a.b.svc:443/?timeout=3s\": context deadline exceeded");
        assert_eq!((begun.elapsed().as_secs(), unanswered.absent, lines.lock().len()), (3, false, 1));
    }

    #[test]
    fn sends_timeout_as_query_parameter() {
        let send_timeout =
            |url: &str, time| with_timeout(&url.parse().unwrap(), Duration::from_millis(time)).to_string();
        assert_eq!(send_timeout("https://a.b.svc:443/", 9_990), "https://a.b.svc:443/?timeout=10s");
        assert_eq!(send_timeout("https://a.lab/x?y=z", 1000), "https://a.lab/x?y=z&timeout=1s");
    }

    #[test]
    fn error_messages_match_upstream_client() {
        assert_eq!(reason(&CallError::Timeout(Duration::from_secs(1))), "context deadline exceeded");
        let refused = |code| reason(&CallError::ErrorStatus(StatusCode::from_u16(code).unwrap()));
        assert_eq!(refused(404), "the server could not find the requested resource");
        assert!(refused(302).contains("a redirect (302 Found)"), "{}", refused(302));
        assert!(refused(500).starts_with("an error on the server (\"500 Internal Server Error\") has prevented"));
    }
}
