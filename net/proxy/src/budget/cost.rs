//! What the parts of the proxy are charged, in bytes. The values are estimates of the libraries' buffers.

/// An accepted connection. Every client socket costs at least this much, so the budget also limits file descriptors.
pub(crate) const CONNECTION: usize = 16 << 10;
/// In addition, for a TLS session with a client or a backend.
pub(crate) const TLS: usize = 16 << 10;
/// In addition, for the protocol's buffers.
pub(crate) const HTTP1: usize = 8 << 10;
pub(crate) const HTTP2: usize = 48 << 10;

/// A request with its backend connection, and [`INCLUDED`] for buffers.
pub(crate) const REQUEST: usize = 32 << 10;
pub(crate) const INCLUDED: usize = 16 << 10;
/// Headers are parsed into maps, and copied for retries and authentication.
pub(crate) const HEADER_FACTOR: usize = 3;
/// The slot of a response header beyond the first [`USUAL_HEADER_COUNT`].
const HEADER_SLOT: usize = 192;
pub(crate) const USUAL_HEADER_COUNT: usize = 100;
/// The buffer of a connection to a backend, in each direction. Over HTTP/2, it is the flow-control window of a stream,
/// which the backend can fill at any time.
pub(crate) const BACKEND_BUFFER: usize = 64 << 10;
/// A backend connection whose response is not read: its buffer, and the previous one that a chunk keeps alive.
pub(crate) const BLOCKED_BACKEND: usize = 2 * BACKEND_BUFFER;
/// The most of a request body that waits in a backend connection.
pub(crate) const UPLOAD: usize = BACKEND_BUFFER + (32 << 10);
/// The buffers of an idle backend connection may have grown.
pub(crate) const POOLED_CONNECTION: usize = BACKEND_BUFFER + (16 << 10);

/// The slot of a buffered HTTP/2 DATA frame, and the read buffer that the frame can keep alive.
pub(crate) const FRAME_SLOT: usize = 256;
pub(crate) const FRAME_BUFFER: usize = 16 << 10;

/// The two copy buffers of a TCP or TLS tunnel, or of a WebSocket.
pub(crate) const TUNNEL: usize = 16 << 10;
pub(crate) const UDP_SESSION: usize = 16 << 10;

/// Buffers that grow are charged in steps of this size.
pub(crate) const STEP: usize = 16 << 10;

/// What a response's header map costs beyond its names and values, and beyond [`REQUEST`].
pub(crate) fn header_slots(count: usize) -> usize {
    count.saturating_sub(USUAL_HEADER_COUNT) * HEADER_SLOT
}
