//! Fuzzes label and field selectors. An accepted selector must round-trip through its string form, and no input may be
//! slow.

use objects::selector::{FieldSelector, Selector};

pub(super) fn run([text]: [&str; 1]) -> bool {
    let (labels, fields) = (Selector::parse(text), FieldSelector::parse(text));
    if let Ok(selector) = &labels {
        assert_eq!(Selector::parse(&selector.to_string()).as_ref(), Ok(selector));
    }
    if let Ok(selector) = &fields {
        assert_eq!(FieldSelector::parse(&selector.to_string()).as_ref(), Ok(selector));
    }
    labels.is_ok() || fields.is_ok()
}
