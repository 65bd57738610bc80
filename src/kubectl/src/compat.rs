//! Deprecated names from earlier releases. The modules that had them re-export them. New code must not use them.

#[deprecated(note = "use `kubectl::format_value`")]
pub use crate::format_value as written;
#[deprecated(note = "use `kubectl::wrap_text`")]
pub use crate::wrap_text as folded;
