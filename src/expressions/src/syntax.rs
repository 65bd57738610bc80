//! The text forms that CEL shares with the API's own fields. They are here because `objects` depends on this crate.

mod duration;
mod quantity;

pub use duration::{DurationError, parse_nanoseconds};
pub use quantity::{QuantityParts, Suffix};
