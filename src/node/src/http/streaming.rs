//! Exec, attach and port-forward sessions, in every protocol that API server clients use.
//!
//! There are two transports: WebSocket ([`egress::websocket`], RFC 6455) with one channel byte per message, and
//! SPDY/3.1 ([`spdy`]), either bare or tunnelled in a WebSocket. The transport-independent parts are [`command`] (a
//! process and its client's streams) and [`port_forward`] (connections into a pod's network namespace). [`crate::http`]
//! negotiates the protocol and hands over the upgraded connection.
//!
//! All input is bounded: frames, headers, streams and unread data. Idle connections time out ([`idle`]).

pub(crate) mod channels;
pub(crate) mod command;
pub(crate) mod exit_status;
pub(crate) mod idle;
pub(crate) mod netns;
pub(crate) mod port_forward;
pub(crate) mod protocol;
pub(crate) mod resize;
pub(crate) mod spdy;
pub(crate) mod spdy_command;
pub(crate) mod tunnel;

/// The size limit for a WebSocket message from a client, in bytes.
const MAX_WEBSOCKET_MESSAGE: usize = 4 << 20;
