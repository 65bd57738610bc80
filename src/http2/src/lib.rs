//! The parts of HTTP/2 that the `h2` library does not export: the fields of a header block, and gRPC's message framing.
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod grpc;
#[doc(hidden)]
pub mod hpack;
