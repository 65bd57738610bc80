//! Streaming responses, such as logs and watches.

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;

use super::{Sender, connection_error};
use crate::error::Result;

/// A streaming response body.
pub(crate) struct Stream {
    pub(super) body: Incoming,
    pub(super) _sender: Sender,
}

impl Stream {
    /// The next bytes; `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>> {
        while let Some(frame) = self.body.frame().await {
            if let Ok(data) = frame.map_err(connection_error)?.into_data()
                && !data.is_empty()
            {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    pub(crate) fn lines(self) -> Lines {
        Lines { stream: self, rest: Vec::new(), searched: 0 }
    }
}

/// A stream line by line.
pub(crate) struct Lines {
    stream: Stream,
    rest: Vec<u8>,
    /// The length of the prefix of `rest` that is known to have no newline.
    searched: usize,
}

impl Lines {
    /// Returns the next line, including its newline. The last line may have none.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<u8>>> {
        loop {
            if let Some(at) = self.rest[self.searched..].iter().position(|byte| *byte == b'\n') {
                let after = self.rest.split_off(self.searched + at + 1);
                self.searched = 0;
                return Ok(Some(std::mem::replace(&mut self.rest, after)));
            }
            self.searched = self.rest.len();
            let Some(more) = self.stream.next().await? else {
                self.searched = 0;
                return Ok(Some(std::mem::take(&mut self.rest)).filter(|line| !line.is_empty()));
            };
            self.rest.extend_from_slice(&more);
        }
    }
}
