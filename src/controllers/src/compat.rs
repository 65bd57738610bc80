//! Deprecated names from earlier releases. The modules that had them re-export them. New code must not use them.

#[deprecated(note = "use `controllers::REQUESTED_IP_ANNOTATIONS`")]
pub use crate::REQUESTED_IP_ANNOTATIONS as ADDRESS_WISHES;
