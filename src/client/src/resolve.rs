//! Re-exports the DNS resolution error of [`egress`].

pub use egress::ResolveError;
