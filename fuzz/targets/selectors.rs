//! Fuzzes label and field selectors. An accepted selector must round-trip through its string form, and no input may be
//! slow.
#![no_main]

use libfuzzer_sys::fuzz_target;
use objects::selector::{FieldSelector, Selector};
use rk_fuzz::quickly;

fuzz_target!(|text: &str| {
    if let Ok(selector) = quickly("a label selector", || Selector::parse(text)) {
        assert_eq!(Selector::parse(&selector.to_string()).as_ref(), Ok(&selector));
    }
    if let Ok(selector) = quickly("a field selector", || FieldSelector::parse(text)) {
        assert_eq!(FieldSelector::parse(&selector.to_string()).as_ref(), Ok(&selector));
    }
});
