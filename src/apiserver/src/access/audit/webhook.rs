//! The audit webhook backend, configured by a kubeconfig file. As upstream, it sends batches of events one after
//! another. While the webhook is unavailable, the current batch is retried and new events wait until the queue is full.

use std::{fmt, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use egress::backoff::Backoff;

use super::sink::Sink;
use crate::support::outbound::{CallError, CallLimits, KubeconfigWebhook, kubeconfig::KubeconfigError};

/// Maximum time that an event waits for its batch to fill.
const BATCH_MAX_WAIT: Duration = Duration::from_secs(5);
/// Maximum number of events in a batch.
const BATCH_MAX_SIZE: usize = 400;
/// The response body is ignored, so its limit is small.
const CALL_LIMITS: CallLimits = CallLimits { timeout: Duration::from_secs(30), max_response_bytes: 64 << 10 };
/// The delay between retries, which doubles each time.
const RETRY_BACKOFF: std::ops::RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(60);

/// A webhook that receives audit events.
#[derive(Clone)]
pub struct AuditWebhook(Arc<KubeconfigWebhook>);

impl AuditWebhook {
    /// Reads the webhook's kubeconfig file. Does not connect.
    ///
    /// # Errors
    /// If the file names no server or uses an unsupported feature.
    pub fn read(file: &Path) -> Result<AuditWebhook, KubeconfigError> {
        Ok(AuditWebhook(Arc::new(KubeconfigWebhook::read(file)?)))
    }
}

impl fmt::Debug for AuditWebhook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("AuditWebhook").field(&self.0.host()).finish()
    }
}

/// An EventList with these encoded events.
fn event_list(events: &[&[u8]]) -> Bytes {
    const START: &[u8] = br#"{"kind":"EventList","apiVersion":"audit.k8s.io/v1","metadata":{},"items":["#;
    [START, &events.join(&b','), b"]}"].concat().into()
}

/// Sends queued events until the queue is closed.
pub(super) async fn send_all(sink: Arc<Sink>, webhook: AuditWebhook) {
    while let Some(lines) = sink.queue.take(BATCH_MAX_WAIT).await {
        let events: Vec<&[u8]> = lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).collect();
        for items in events.chunks(BATCH_MAX_SIZE) {
            match send(&webhook.0, event_list(items)).await {
                Ok(()) => sink.record_delivered(),
                Err(error) => sink.record_dropped(items.len(), &error),
            }
        }
    }
}

/// Retries until the webhook accepts the batch or rejects it permanently.
async fn send(webhook: &KubeconfigWebhook, list: Bytes) -> Result<(), CallError> {
    let mut backoff = Backoff::without_jitter(*RETRY_BACKOFF.start(), *RETRY_BACKOFF.end());
    loop {
        match webhook.post(list.clone(), CALL_LIMITS).await {
            // Some webhooks echo the whole batch. An oversized response still means that it was delivered.
            Ok(_) | Err(CallError::Response { .. }) => return Ok(()),
            Err(error) if error.is_retryable() || matches!(error, CallError::Timeout(_)) => {
                if backoff.peek() == *RETRY_BACKOFF.start() {
                    tracing::warn!(host = webhook.host(), %error, "cannot send events to the audit webhook; retrying");
                }
            }
            Err(error) => return Err(error),
        }
        backoff.sleep().await;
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
    async fn oversized_response_counts_as_delivered() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let config = format!(
            "current-context: a\ncontexts: [{{name: a, context: {{cluster: a}}}}]\n\
             clusters: [{{name: a, cluster: {{server: \"http://{address}\"}}}}]\n"
        );
        std::fs::write(file.path(), config).unwrap();
        let webhook = KubeconfigWebhook::read(file.path()).unwrap();
        let answering = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            let echo = "x".repeat(CALL_LIMITS.max_response_bytes + 1);
            let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{echo}", echo.len());
            // The client may close the connection before it has read everything.
            stream.write_all(answer.as_bytes()).await.unwrap_or_default();
        };
        let (sent, ()) = tokio::join!(send(&webhook, event_list(&[])), answering);
        assert!(sent.is_ok(), "{sent:?}");
    }
}
