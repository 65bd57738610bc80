//! The harnesses of this crate's fuzz targets. Each returns whether the input was accepted.

use bytes::Bytes;
use egress::websocket::Message;
use k8s_openapi::api::core::v1::Container;
use runtime::ContainerSpec;

use crate::http::streaming::channels::ChannelEncoding;
use crate::http::streaming::spdy::frame::{self, Frame, SpdyError};
use crate::http::streaming::spdy::header::{Decoder, Encoder};
use crate::pods::probes::http_response;
use crate::spec::env_file;
use crate::spec::expand::{expand, first_unknown};
use crate::spec::unexpand::unexpand;

/// Expands `$(A)` in the text to the value, and removes that value from the text as from an error. Returns whether all
/// variables of the text are known.
pub fn variables(text: &str, value: &str) -> bool {
    let lookup = |name: &str| (name == "A").then_some(value);
    assert_eq!(expand(&text.replace('$', "$$"), lookup), text);
    let unknown = first_unknown(text, lookup);
    if let Some(name) = &unknown {
        assert!(expand(text, |_| None).contains(&format!("$({name})")));
    }
    // The value has no NUL, so it cannot appear again in or around its replacement.
    let program = value.replace('\0', "");
    let spec = ContainerSpec { args: vec![program.clone()], ..ContainerSpec::default() };
    let container = Container { command: Some(vec!["\0".to_owned()]), ..Container::default() };
    let message = format!("{text}{program}: {program:?}");
    assert!(program.len() < 2 || !unexpand(&message, &container, &spec).contains(&program));
    unknown.is_none()
}

/// Looks for the variable `A` in a file that a container has written. A quoted value must survive a round trip.
pub fn environment_file(text: &str) -> bool {
    let quoted = text.replace(['\'', '\r'], "");
    assert_eq!(env_file::value(&format!("B='{quoted}'\nA='{quoted}'"), "A"), Ok(Some(quoted)));
    env_file::value(text, "A").is_ok_and(|value| value.is_some())
}

/// The response to an HTTP probe must not depend on how it is split into reads.
pub async fn probe_response(input: &[u8]) -> bool {
    let (first, second) = input.split_at(input.len() / 2);
    let whole = http_response::read(input).await.ok();

    assert_eq!(http_response::read(tokio::io::AsyncReadExt::chain(first, second)).await.ok(), whole);
    whole.is_some()
}

/// Reads the input as a WebSocket channel message and as SPDY frames. Both must survive a round trip.
pub async fn exec_streams(input: &[u8]) -> bool {
    let is_message = channel_message(input);
    spdy_frames(input).await || is_message
}

/// Returns whether the input is a Base64 message. Any bytes are a binary one.
fn channel_message(input: &[u8]) -> bool {
    let round_trip = |encoding: ChannelEncoding, message: Message| {
        // A Base64 channel is one digit.
        let Some((channel @ 0..=9, data)) = encoding.decode(&message) else { return false };
        assert_eq!(encoding.encode(channel, &data), message);
        true
    };
    let bytes = Bytes::copy_from_slice(input);
    round_trip(ChannelEncoding::Binary, Message::Binary(bytes.clone()));
    round_trip(ChannelEncoding::Base64, Message::Text(bytes))
}

async fn spdy_frames(mut input: &[u8]) -> bool {
    let (mut decoder, mut second_decoder) = (Decoder::new(), Decoder::new());
    let mut encoder = Encoder::new().expect("create an encoder");
    loop {
        let mut read = match frame::read(&mut input, &mut decoder).await {
            Ok(Some(read)) => read,
            end => return end.is_ok(),
        };
        match &mut read {
            Frame::Other(_) => continue,
            Frame::Data { length, .. } => input = input.get(*length as usize..).unwrap_or_default(),
            Frame::SynStream { headers, .. } | Frame::SynReply { headers, .. } | Frame::Headers { headers, .. } => {
                for (name, _) in &mut headers.0 {
                    name.make_ascii_lowercase();
                }
            }
            _ => {}
        }
        let mut wire = Vec::new();
        frame::encode(&mut wire, &read, &mut encoder).expect("encode a frame");
        match frame::read(&mut wire.as_slice(), &mut second_decoder).await {
            // Replacing invalid UTF-8 has made the headers longer.
            Err(SpdyError::TooBig) => return true,
            again => assert_eq!(again.expect("read an encoded frame"), Some(read)),
        }
    }
}
