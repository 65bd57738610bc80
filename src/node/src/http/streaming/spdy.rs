//! The server side of SPDY/3.1, which multiplexes streams over one connection.
//!
//! [`frame`] is the wire format, [`header`] the compressed name/value blocks, [`session`] reads and writes frames,
//! and [`stream`] is the interface for the rest of the node. See the SPDY protocol drafts 3 and 3.1.

pub(crate) mod frame;
pub(crate) mod header;
pub(crate) mod session;
pub(crate) mod stream;
#[cfg(test)]
pub(crate) mod testing;
mod window;

pub(crate) use session::{SpdySession, open};
pub(crate) use stream::{Stream, StreamReader, StreamWriter};

/// Tests of SPDY sessions with well-behaved and misbehaving clients.
#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::frame::{Frame, INITIAL_WINDOW, Reset};
    use super::testing::Client;
    use super::{SpdySession, Stream, open};

    fn pair() -> (Client, SpdySession) {
        let (ours, theirs) = tokio::io::duplex(16 << 10);
        (Client::new(theirs), open(ours).unwrap())
    }

    async fn accept(session: &mut SpdySession) -> Stream {
        tokio::time::timeout(Duration::from_secs(10), session.incoming.recv()).await.unwrap().unwrap()
    }

    fn is_reset(frame: &Frame, stream: u32, why: Reset) -> bool {
        *frame == Frame::RstStream { id: stream, status: why as u32 }
    }

    #[tokio::test]
    async fn a_stream_carries_data_both_ways_and_ends() {
        let (mut client, mut session) = pair();
        let id = client.open(&[("StreamType", "data"), ("port", "80")], false).await;
        client.data(id, b"hello", true).await;
        let mut stream = accept(&mut session).await;
        assert_eq!(stream.headers.get("streamtype"), Some("data"));
        let mut text = String::new();
        stream.reader.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "hello");
        stream.writer.write_all(b"good-bye").await.unwrap();
        stream.writer.shutdown().await.unwrap();
        assert_eq!(client.read_to_end(id).await, "good-bye");
        assert!(matches!(client.frames[0], Frame::SynReply { id: 1, .. }));
    }

    #[tokio::test]
    async fn client_without_flow_control_receives_more_than_a_window() {
        let (mut client, mut session) = pair();
        let id = client.open(&[], true).await;
        let Stream { mut writer, .. } = accept(&mut session).await;
        let sent = tokio::spawn(async move {
            writer.write_all(&vec![b'x'; 300 << 10]).await.unwrap();
            writer.shutdown().await.unwrap();
        });
        assert_eq!(client.read_to_end(id).await.len(), 300 << 10);
        sent.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn little_data_is_queued_for_a_client_that_does_not_read() {
        let (mut client, mut session) = pair();
        client.open(&[], true).await;
        let Stream { mut writer, .. } = accept(&mut session).await;
        let data = vec![b'x'; 512 << 10];

        assert!(tokio::time::timeout(Duration::from_secs(1), writer.write_all(&data)).await.is_err());
    }

    #[tokio::test]
    async fn a_client_with_flow_control_is_not_overrun() {
        let (mut client, mut session) = pair();
        client.send(&Frame::Settings(vec![(INITIAL_WINDOW, 10)])).await;
        let id = client.open(&[], true).await;
        let Stream { mut writer, .. } = accept(&mut session).await;
        let sent = tokio::spawn(async move {
            writer.write_all(b"0123456789abcdef").await.unwrap();
            writer.shutdown().await.unwrap();
        });
        client.until(|c| c.text(id).len() >= 10).await;
        assert_eq!(client.text(id), "0123456789");
        client.send(&Frame::WindowUpdate { id, delta: 100 }).await;
        assert_eq!(client.read_to_end(id).await, "0123456789abcdef");
        sent.await.unwrap();
    }

    #[tokio::test]
    async fn reading_sends_window_updates() {
        let (mut client, mut session) = pair();
        let id = client.open(&[], false).await;
        let mut stream = accept(&mut session).await;
        client.data(id, &[0; 8 << 10], false).await;
        let reading = tokio::spawn(async move {
            let mut read = 0;
            while read < 32 << 10 {
                read += stream.reader.read(&mut [0; 4 << 10]).await.unwrap();
            }
            stream
        });
        for _ in 0..3 {
            client.data(id, &[0; 8 << 10], false).await;
        }
        client.until(|c| c.frames.contains(&Frame::WindowUpdate { id, delta: 32 << 10 })).await;
        drop(reading.await.unwrap());
    }

    #[tokio::test]
    async fn pings_are_answered() {
        let (mut client, _session) = pair();
        client.send(&Frame::Ping(7)).await;
        client.until(|c| c.frames.contains(&Frame::Ping(7))).await;
    }

    #[tokio::test]
    async fn a_reset_breaks_both_halves() {
        let (mut client, mut session) = pair();
        let id = client.open(&[], false).await;
        let mut stream = accept(&mut session).await;
        client.send(&Frame::RstStream { id, status: Reset::Cancel as u32 }).await;
        assert!(stream.reader.read(&mut [0; 8]).await.is_err());
        assert!(stream.writer.write_all(b"x").await.is_err());
    }

    #[tokio::test]
    async fn data_for_unknown_stream_is_reset_and_session_continues() {
        let (mut client, mut session) = pair();
        client.data(99, b"lost", false).await;
        client.until(|c| c.frames.iter().any(|f| is_reset(f, 99, Reset::InvalidStream))).await;
        client.open(&[], false).await;
        accept(&mut session).await;
    }

    #[tokio::test]
    async fn even_stream_id_from_client_ends_the_connection() {
        let (mut client, session) = pair();
        client.send(&Frame::SynStream { id: 4, fin: false, headers: super::header::Headers::default() }).await;
        tokio::time::timeout(Duration::from_secs(10), session.closed.cancelled()).await.unwrap();
        while client.step().await {}
        assert!(client.frames.iter().any(|f| matches!(f, Frame::GoAway { status: 1, .. })), "{:?}", client.frames);
    }

    #[tokio::test]
    async fn a_lost_connection_breaks_its_streams() {
        let (mut client, mut session) = pair();
        client.open(&[], false).await;
        let mut stream = accept(&mut session).await;
        drop(client);
        assert!(stream.reader.read(&mut [0; 8]).await.is_err());
        session.closed.cancelled().await;
    }

    #[tokio::test]
    async fn closing_session_flushes_and_sends_goaway() {
        let (mut client, mut session) = pair();
        let id = client.open(&[], true).await;
        let mut stream = accept(&mut session).await;
        stream.writer.write_all(b"last words").await.unwrap();
        drop(stream);
        let closing = tokio::spawn(session.close());
        assert_eq!(client.read_to_end(id).await, "last words");
        client.until(|c| c.frames.iter().any(|f| matches!(f, Frame::GoAway { status: 0, .. }))).await;
        drop(client);
        closing.await.unwrap();
    }

    #[tokio::test]
    async fn unread_stream_blocks_its_sender_only_at_the_limit() {
        let (ours, theirs): (DuplexStream, DuplexStream) = tokio::io::duplex(16 << 10);
        let (mut client, mut session) = (Client::new(theirs), open(ours).unwrap());
        let idle = client.open(&[], false).await;
        let busy = client.open(&[], false).await;
        let _idle = accept(&mut session).await;
        let mut stream = accept(&mut session).await;
        client.data(idle, &[0; 512 << 10], false).await;
        client.data(busy, b"through", true).await;
        let mut text = String::new();
        stream.reader.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "through");
    }
}
