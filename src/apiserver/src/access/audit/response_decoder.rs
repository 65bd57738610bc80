//! Decodes response objects for the audit log. Small responses are decoded inline. Larger ones are decoded one at a
//! time on a blocking thread and charged to the request memory budget ([`crate::support::memory_budget`]). An object
//! that does not fit the budget is omitted.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, header::CONTENT_ENCODING};
use serde_json::Value;
use tokio::{runtime::Handle, sync::Semaphore};
use tokio_util::task::TaskTracker;

use super::body_decoder;
use crate::support::{
    memory_budget::{MemoryBudget, tree_of},
    negotiate::body_kind,
};

/// The user name to which the audit log's memory is charged.
const OWNER: &str = "system:rk:audit";
/// Responses up to this size are cheap enough to decode inline.
const MAX_INLINE_BYTES: usize = 16 << 10;

/// The result of decoding a response.
pub(super) enum DecodedBody {
    /// The object, if the body is one.
    Whole(Option<Value>),
    TooLarge,
}

pub(super) struct ResponseDecoder {
    memory: Arc<MemoryBudget>,
    permit: Arc<Semaphore>,
    tasks: TaskTracker,
}

impl ResponseDecoder {
    pub(super) fn new(memory: Arc<MemoryBudget>) -> ResponseDecoder {
        ResponseDecoder { memory, permit: Arc::new(Semaphore::new(1)), tasks: TaskTracker::new() }
    }

    /// Calls `then` with the result, either inline or from a background task.
    pub(super) fn read(&self, headers: HeaderMap, bytes: Bytes, then: impl FnOnce(DecodedBody) + Send + 'static) {
        let is_short = bytes.len() <= MAX_INLINE_BYTES && !headers.contains_key(CONTENT_ENCODING);
        let runtime = match Handle::try_current() {
            Ok(runtime) if !is_short => runtime,
            _ => return then(DecodedBody::Whole(body_decoder::document(&headers, &bytes))),
        };
        let reservation =
            self.memory.reserve(OWNER).and_then(|reservation| reservation.grow(bytes.len()).map(|()| reservation));
        let (Ok(reservation), true) = (reservation, bytes.len() <= body_decoder::MAX_BODY_BYTES) else {
            return then(DecodedBody::TooLarge);
        };
        let turn = self.permit.clone();
        let reading = async move {
            // The semaphore is never closed. If it were, decoding would proceed without a permit.
            let _turn = turn.acquire().await;
            let read = tokio::task::spawn_blocking(move || {
                let plain = body_decoder::decompressed(&headers, &bytes);
                let weight = plain.as_ref().map_or(0, |plain| tree_of(body_kind(&headers), plain));
                let fits = reservation.grow(weight).is_ok();
                then(if fits {
                    DecodedBody::Whole(body_decoder::document(&headers, &bytes))
                } else {
                    DecodedBody::TooLarge
                });
            });
            if let Err(error) = read.await {
                tracing::error!(%error, "failed to decode a response for the audit log; dropping the event");
            }
        };
        self.tasks.spawn_on(reading, &runtime);
    }

    /// Waits up to `timeout` for pending decodes. Returns whether they all finished.
    pub(super) async fn close(&self, timeout: Duration) -> bool {
        self.tasks.close();
        tokio::time::timeout(timeout, self.tasks.wait()).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    async fn read(reader: &ResponseDecoder, text: String) -> Option<Value> {
        let (tell, told) = oneshot::channel();
        reader.read(HeaderMap::new(), text.into(), move |read| {
            let document = if let DecodedBody::Whole(document) = read { document } else { None };
            assert!(tell.send(document).is_ok());
        });
        told.await.unwrap()
    }

    #[tokio::test]
    async fn large_responses_are_charged_to_memory_budget_or_omitted() {
        let memory = MemoryBudget::new();
        let reader = ResponseDecoder::new(memory.clone());
        let long = format!("[{}0]", "0,".repeat(MAX_INLINE_BYTES));
        assert!(
            read(&reader, long.clone())
                .await
                .is_some_and(|list| list.as_array().unwrap().len() == MAX_INLINE_BYTES + 1)
        );
        let reservation = memory.reserve("u").unwrap();
        while reservation.grow(1 << 20).is_ok() {}
        let flood: Vec<_> = (0..200).map_while(|user| memory.reserve(&user.to_string()).ok()).collect();
        for reservation in &flood {
            while reservation.grow(1 << 16).is_ok() {}
        }
        assert_eq!(read(&reader, long).await, None);
        assert_eq!(read(&reader, "[1]".to_owned()).await, Some(serde_json::json!([1])));
        assert!(reader.close(Duration::from_secs(20)).await);
    }
}
