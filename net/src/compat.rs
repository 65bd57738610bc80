//! Deprecated aliases that keep the public paths of earlier releases working. Do not use them in this workspace.

#[deprecated(note = "use `egress::is_special`")]
pub use egress::is_special;

#[deprecated(note = "use the `proxy` crate")]
pub mod ingress {
    pub use proxy::*;
}
