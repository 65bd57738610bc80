//! Fuzzes image references: formatting and parsing must round-trip.

use runtime::ImageRef;

pub(super) fn run([text]: [&str; 1]) -> bool {
    let Ok(reference) = text.parse::<ImageRef>() else { return false };
    assert_eq!(reference.to_string().parse().as_ref(), Ok(&reference));
    true
}
