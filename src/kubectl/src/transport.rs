//! Network connections: API requests, downloads, streaming protocols, local listeners and request logging.

pub(crate) mod api;
pub(crate) mod fetch;
pub(crate) mod listen;
pub(crate) mod spdy;
pub(crate) mod verbose;
pub(crate) mod websocket;
