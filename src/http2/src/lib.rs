//! What the `h2` library lacks: access to the fields of a header block, gRPC's message framing, and tolerance for the
//! `:authority` headers of gRPC clients.
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod authority;
#[doc(hidden)]
pub mod grpc;
#[doc(hidden)]
pub mod hpack;
