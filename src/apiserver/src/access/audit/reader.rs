//! Reads the objects of answers for the log. Short ones at once; of others a tree is made on a thread that may take its time, one
//! after the other, and in the memory that requests have together ([`crate::plain::memory`]). What finds no room there is left out.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, header::CONTENT_ENCODING};
use serde_json::Value;
use tokio::{runtime::Handle, sync::Semaphore};
use tokio_util::task::TaskTracker;

use super::content;
use crate::plain::{
    memory::{Memory, tree_of},
    negotiate::body_kind,
};

/// By this name the log holds memory.
const OWNER: &str = "system:rk:audit";
/// Takes a moment to read, whatever it is.
const SHORT: usize = 16 << 10;

/// What became of an answer.
pub(super) enum Read {
    /// Its object, if it is one.
    Whole(Option<Value>),
    TooLarge,
}

pub(super) struct Reader {
    memory: Arc<Memory>,
    turn: Arc<Semaphore>,
    readings: TaskTracker,
}

impl Reader {
    pub(super) fn new(memory: Arc<Memory>) -> Reader {
        Reader { memory, turn: Arc::new(Semaphore::new(1)), readings: TaskTracker::new() }
    }

    /// Calls `then` with what was read, now or soon.
    pub(super) fn read(&self, headers: HeaderMap, bytes: Bytes, then: impl FnOnce(Read) + Send + 'static) {
        let is_short = bytes.len() <= SHORT && !headers.contains_key(CONTENT_ENCODING);
        let runtime = match Handle::try_current() {
            Ok(runtime) if !is_short => runtime,
            _ => return then(Read::Whole(content::document(&headers, &bytes))),
        };
        let hold = self.memory.hold(OWNER).and_then(|hold| hold.grow(bytes.len()).map(|()| hold));
        let (Ok(hold), true) = (hold, bytes.len() <= content::LARGEST) else { return then(Read::TooLarge) };
        let turn = self.turn.clone();
        let reading = async move {
            // Never closed; if it were, this would go on out of turn.
            let _turn = turn.acquire().await;
            let read = tokio::task::spawn_blocking(move || {
                let plain = content::plain(&headers, &bytes);
                let weight = plain.as_ref().map_or(0, |plain| tree_of(body_kind(&headers), plain));
                let fits = hold.grow(weight).is_ok();
                then(if fits { Read::Whole(content::document(&headers, &bytes)) } else { Read::TooLarge });
            });
            if let Err(error) = read.await {
                tracing::error!(%error, "an audit event was lost");
            }
        };
        self.readings.spawn_on(reading, &runtime);
    }

    /// Waits until all is read, but no longer than so.
    pub(super) async fn close(&self, patience: Duration) -> bool {
        self.readings.close();
        tokio::time::timeout(patience, self.readings.wait()).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    async fn read(reader: &Reader, text: String) -> Option<Value> {
        let (tell, told) = oneshot::channel();
        reader.read(HeaderMap::new(), text.into(), move |read| {
            let document = if let Read::Whole(document) = read { document } else { None };
            assert!(tell.send(document).is_ok());
        });
        told.await.unwrap()
    }

    #[tokio::test]
    async fn long_answers_are_read_in_the_memory_of_requests_or_left_out() {
        let memory = Memory::new();
        let reader = Reader::new(memory.clone());
        let long = format!("[{}0]", "0,".repeat(SHORT));
        assert!(read(&reader, long.clone()).await.is_some_and(|list| list.as_array().unwrap().len() == SHORT + 1));
        let hold = memory.hold("u").unwrap();
        while hold.grow(1 << 20).is_ok() {}
        let flood: Vec<_> = (0..200).map_while(|user| memory.hold(&user.to_string()).ok()).collect();
        for hold in &flood {
            while hold.grow(1 << 16).is_ok() {}
        }
        assert_eq!(read(&reader, long).await, None);
        assert_eq!(read(&reader, "[1]".to_owned()).await, Some(serde_json::json!([1])));
        assert!(reader.close(Duration::from_secs(20)).await);
    }
}
