//! Quantities and durations: the canonical form is a fixed point and means the same amount.

use objects::quantity::Quantity;

pub(super) fn run([text]: [&str; 1]) -> bool {
    let (quantity, duration) = (text.parse::<Quantity>(), objects::duration::parse(text));
    if let Ok(quantity) = quantity {
        let canonical = quantity.to_string();
        let again: Quantity = canonical.parse().expect("the canonical form is a quantity");
        assert_eq!((again, again.to_string()), (quantity, canonical));
    }
    if let Ok(duration) = duration {
        assert_eq!(objects::duration::parse(&objects::duration::format(duration)), Ok(duration));
    }
    quantity.is_ok() || duration.is_ok()
}
