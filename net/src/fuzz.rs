//! The harnesses of this crate's fuzz targets. Each returns whether the input was accepted.

pub use crate::dns::fuzz::upstream_response;
pub use crate::l2_announcer::fuzz::neighbor_message;
pub use crate::peer_probes::fuzz::peer_probe;
