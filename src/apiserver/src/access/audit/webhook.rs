//! Events for a service that a kubeconfig file names, as upstream sends them: lists of many, one after the other. While the service
//! does not answer, its list is sent again and again, and new events wait in the queue as long as there is room.

use std::{fmt, path::Path, sync::Arc, time::Duration};

use serde::Serialize;
use serde_json::value::RawValue;

use super::sink::Sink;
use crate::plain::outbound::{Bounds, CallError, Webhook, kubeconfig::KubeconfigError};

/// How long an event waits for others at most.
const GATHER: Duration = Duration::from_secs(5);
/// Most events of a list.
const TOGETHER: usize = 400;
/// The answer says nothing that matters.
const BOUNDS: Bounds = Bounds { time: Duration::from_secs(30), size: 64 << 10 };
/// Between one attempt and the next; each is twice as long as the one before.
const PAUSES: std::ops::RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(60);

/// A service that takes audit events.
#[derive(Clone)]
pub struct AuditWebhook(Arc<Webhook>);

impl AuditWebhook {
    /// Reads its kubeconfig file. Nothing is sent yet.
    ///
    /// # Errors
    /// When it names no service, or asks for what is not built.
    pub fn read(file: &Path) -> Result<AuditWebhook, KubeconfigError> {
        Ok(AuditWebhook(Arc::new(Webhook::read(file)?)))
    }
}

impl fmt::Debug for AuditWebhook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("AuditWebhook").field(&self.0.host()).finish()
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct EventList<'e> {
    kind: &'static str,
    api_version: &'static str,
    metadata: Metadata,
    items: &'e [&'e RawValue],
}

#[derive(Serialize)]
struct Metadata {}

/// Sends what comes until the end.
pub(super) async fn send_all(sink: Arc<Sink>, webhook: AuditWebhook) {
    while let Some(lines) = sink.queue.take(GATHER).await {
        let lines = lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        let events: Vec<&RawValue> = lines.filter_map(|line| serde_json::from_slice(line).ok()).collect();
        for items in events.chunks(TOGETHER) {
            let list = EventList { kind: "EventList", api_version: "audit.k8s.io/v1", metadata: Metadata {}, items };
            match send(&webhook.0, &list).await {
                Ok(()) => sink.goes_on(),
                Err(error) => sink.lose(items.len(), &error),
            }
        }
    }
}

/// Until the service has it, or refuses it for good.
async fn send(webhook: &Webhook, list: &EventList<'_>) -> Result<(), CallError> {
    let mut pause = *PAUSES.start();
    loop {
        match webhook.post(list, BOUNDS).await {
            // Some send back all that they were sent: they have it.
            Ok(_) | Err(CallError::Answer { .. }) => return Ok(()),
            Err(error) if error.may_pass() || matches!(error, CallError::Late(_)) => {
                if pause == *PAUSES.start() {
                    tracing::warn!(host = webhook.host(), %error, "the audit webhook takes no events; trying again");
                }
            }
            Err(error) => return Err(error),
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(*PAUSES.end());
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    #[tokio::test]
    async fn a_service_that_answers_at_length_has_the_events() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let config = format!(
            "current-context: a\ncontexts: [{{name: a, context: {{cluster: a}}}}]\n\
             clusters: [{{name: a, cluster: {{server: \"http://{address}\"}}}}]\n"
        );
        std::fs::write(file.path(), config).unwrap();
        let webhook = Webhook::read(file.path()).unwrap();
        let answering = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            let echo = "x".repeat(BOUNDS.size + 1);
            let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{echo}", echo.len());
            // Nobody has to hear it to the end.
            stream.write_all(answer.as_bytes()).await.unwrap_or_default();
        };
        let list = EventList { kind: "EventList", api_version: "audit.k8s.io/v1", metadata: Metadata {}, items: &[] };
        let (sent, ()) = tokio::join!(send(&webhook, &list), answering);
        assert!(sent.is_ok(), "{sent:?}");
    }
}
