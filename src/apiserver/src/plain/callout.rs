//! Services that objects of the API name by a `clientConfig`, and that are asked by JSON documents: at a URL, or at a Service of
//! the cluster, whose pods may be on any node ([`crate::state::way`]). Called by admission webhooks and by conversions of custom
//! resources. An answer is bounded in time and size, comes over TLS alone, and leads nowhere else.

use std::{error::Error, io, time::Duration};

use bytes::Bytes;
use http::{StatusCode, Uri};
use k8s_openapi::ByteString;
use objects::status::quote;
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};

use crate::plain::outbound::{Bounds, CallError, Outbound, connect::Opener, tls::Trust};

/// `clientConfig` of a webhook, of whichever kind.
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

/// Whom to trust, from a bundle in an object: one without any leaves it to the machine.
pub(crate) fn trust(bundle: Option<&ByteString>) -> Result<Trust, String> {
    match bundle.filter(|bundle| !bundle.0.is_empty()) {
        Some(bundle) => {
            let text = String::from_utf8(bundle.0.clone());
            text.map(Trust::Only).map_err(|_| "caBundle is no PEM text".to_owned())
        }
        None => Ok(Trust::Machine),
    }
}

/// Somebody who can be asked.
pub(crate) struct Callout {
    outbound: Outbound,
    url: Uri,
}

/// Why there is no answer.
#[derive(Debug)]
pub(crate) struct Unanswered {
    /// As upstream's client words it.
    pub(crate) why: String,
    /// Nobody is there to be asked: the Service, or a pod that is ready behind it.
    pub(crate) absent: bool,
}

impl Callout {
    /// Nothing is called yet. `way` leads to a port of a Service, by namespace and name.
    ///
    /// # Errors
    /// When the address or the authorities are of no use.
    pub(crate) fn new(config: &ClientConfig, way: impl FnOnce((&str, &str), u16) -> Opener) -> Result<Callout, String> {
        let trust = trust(config.ca_bundle.as_ref())?;
        let wrong = |error: &dyn Error| crate::plain::outbound::chain(error);
        if let Some(service) = &config.service {
            let port = service.port.unwrap_or(443);
            let host = host_of(&service.namespace, &service.name);
            let path = service.path.as_deref().unwrap_or_default();
            let slash = if path.starts_with('/') { "" } else { "/" };
            let url = format!("https://{host}:{port}{slash}{path}").parse::<Uri>().map_err(|error| wrong(&error))?;
            let name = ServerName::try_from(host).map_err(|error| wrong(&error))?;
            let outbound = Outbound::to_service(&trust, None, name, way((&service.namespace, &service.name), port))
                .map_err(|error| wrong(&error))?;
            return Ok(Callout { outbound, url });
        }
        let url = config.url.as_deref().unwrap_or_default();
        let url = url.parse::<Uri>().map_err(|error| wrong(&error))?;
        if url.scheme_str() != Some("https") {
            return Err("the webhook's url must begin with https://".to_owned());
        }
        Ok(Callout { outbound: Outbound::new(&trust, None, None).map_err(|error| wrong(&error))?, url })
    }

    /// Sends a document and gives back the answer, whole. With `told`, the service learns how long it has.
    pub(crate) async fn ask(&self, document: &impl Serialize, bounds: Bounds, told: bool) -> Result<Bytes, Unanswered> {
        let text = serde_json::to_vec(document);
        let text = text.map_err(|error| Unanswered { why: error.to_string(), absent: false })?;
        self.send(text.into(), bounds, told).await
    }

    /// As [`ask`](Self::ask), for a document that is written already.
    pub(crate) async fn send(&self, text: Bytes, bounds: Bounds, told: bool) -> Result<Bytes, Unanswered> {
        let url = if told { with_timeout(&self.url, bounds.time) } else { self.url.clone() };
        self.outbound.post(&url, text, bounds).await.map_err(|error| Unanswered {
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

/// The innermost cause: what a person has to deal with.
pub(crate) fn reason(error: &CallError) -> String {
    match error {
        CallError::Late(_) => "context deadline exceeded".to_owned(),
        CallError::Refused(StatusCode::NOT_FOUND) => "the server could not find the requested resource".to_owned(),
        CallError::Refused(status) if status.is_redirection() => {
            format!("the server leads elsewhere ({status}), and is not followed")
        }
        CallError::Refused(status) if status.is_server_error() => {
            format!("an error on the server ({}) has prevented the request from succeeding", quote(&status.to_string()))
        }
        CallError::Refused(status) => format!("the server rejected our request ({status})"),
        CallError::Answer { .. } => error.to_string(),
        other => causes(other).last().map_or_else(|| other.to_string(), ToString::to_string),
    }
}

fn causes<'e>(error: &'e (dyn Error + 'static)) -> impl Iterator<Item = &'e (dyn Error + 'static)> {
    std::iter::successors(error.source(), |cause: &&'e (dyn Error + 'static)| (**cause).source())
}

fn is_absent(error: &CallError) -> bool {
    let inner = |cause: &(dyn Error + 'static)| {
        cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref).is_some_and(|inner| inner.is::<Absent>())
    };
    causes(error).any(inner)
}

/// Nobody is there to be called.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Absent {
    #[error("service {} not found", quote(.0))]
    Service(String),
    #[error("service {} is not listening on port {port}", quote(.name))]
    Port { name: String, port: u16 },
    #[error("no endpoints available for service {}", quote(.0))]
    Endpoints(String),
}

/// Whom the certificate of a Service must be for.
pub(crate) fn host_of(namespace: &str, name: &str) -> String {
    format!("{name}.{namespace}.svc")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt;

    use super::*;
    use crate::plain::dial::NodeStream;

    #[tokio::test(start_paused = true)]
    async fn who_never_answers_is_given_up_in_time() {
        let lines = Arc::new(std::sync::Mutex::new(Vec::new()));
        let kept = lines.clone();
        let opener: Opener = Arc::new(move || {
            let (near, far) = tokio::io::duplex(64 << 10);
            // The line stays open, and nothing comes.
            kept.lock().unwrap().push(far);
            async move { Ok(Box::new(near) as Box<dyn NodeStream>) }.boxed()
        });
        let name = ServerName::try_from("a.b.svc").unwrap();
        let outbound = Outbound::to_service(&Trust::Anybody, None, name, opener).unwrap();
        let callout = Callout { outbound, url: "https://a.b.svc:443/".parse().unwrap() };
        let begun = tokio::time::Instant::now();
        let bounds = Bounds { time: Duration::from_secs(3), size: 1024 };
        let unanswered = callout.ask(&1, bounds, true).await.unwrap_err();
        assert_eq!(unanswered.why, "Post \"https://a.b.svc:443/?timeout=3s\": context deadline exceeded");
        assert_eq!((begun.elapsed().as_secs(), unanswered.absent, lines.lock().unwrap().len()), (3, false, 1));
    }

    #[test]
    fn a_service_learns_how_long_it_has() {
        let told = |url: &str, time| with_timeout(&url.parse().unwrap(), Duration::from_millis(time)).to_string();
        assert_eq!(told("https://a.b.svc:443/", 9_990), "https://a.b.svc:443/?timeout=10s");
        assert_eq!(told("https://a.lab/x?y=z", 1000), "https://a.lab/x?y=z&timeout=1s");
    }

    #[test]
    fn errors_are_worded_as_upstreams_client_words_them() {
        assert_eq!(reason(&CallError::Late(Duration::from_secs(1))), "context deadline exceeded");
        let refused = |code| reason(&CallError::Refused(StatusCode::from_u16(code).unwrap()));
        assert_eq!(refused(404), "the server could not find the requested resource");
        assert!(refused(302).contains("leads elsewhere (302 Found)"), "{}", refused(302));
        assert!(refused(500).starts_with("an error on the server (\"500 Internal Server Error\") has prevented"));
    }
}
