//! Deprecated names from earlier releases. The modules that had them re-export them. New code must not use them.

#[deprecated(note = "use `scheduler::node_rejection`")]
pub use crate::node_rejection as closed;
