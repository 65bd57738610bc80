//! Encodes and decodes netlink attributes: length, type and value, padded to four bytes. Attributes can be nested.

/// The 16-bit length includes the four-byte header.
const MAX_VALUE_BYTES: usize = u16::MAX as usize - HEADER;
const HEADER: usize = 4;
const NESTED: u16 = 0x8000;
/// Masks out the nested and byte-order flags.
const TYPE_MASK: u16 = 0x3fff;

/// An attribute builder. One oversized attribute invalidates the whole list ([`Attributes::encoded`]).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Attributes {
    bytes: Vec<u8>,
    is_too_long: bool,
}

impl Attributes {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    pub(crate) fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        let Some(length) = u16::try_from(value.len() + HEADER).ok().filter(|_| value.len() <= MAX_VALUE_BYTES) else {
            self.is_too_long = true;
            return self;
        };
        self.bytes.extend(length.to_ne_bytes());
        self.bytes.extend(kind.to_ne_bytes());
        self.bytes.extend(value);
        self.bytes.resize(self.bytes.len().next_multiple_of(4), 0);
        self
    }

    /// Appends a NUL-terminated string.
    pub(crate) fn text(self, kind: u16, value: &str) -> Self {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }

    /// Appends a `u32` in network byte order, as netfilter expects.
    pub(crate) fn number(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    pub(crate) fn long(self, kind: u16, value: u64) -> Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    pub(crate) fn nest(mut self, kind: u16, inner: &Self) -> Self {
        self.is_too_long |= inner.is_too_long;
        self.bytes(kind | NESTED, &inner.bytes)
    }

    /// The encoded bytes, or `None` if an attribute was too long.
    pub(crate) fn encoded(&self) -> Option<&[u8]> {
        (!self.is_too_long).then_some(&self.bytes)
    }
}

/// Iterates over received attributes and their types. Stops at a truncated attribute.
pub(crate) fn read(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(u16::from_ne_bytes(*bytes.first_chunk()?));
        let kind = u16::from_ne_bytes(*bytes.get(2..)?.first_chunk()?) & TYPE_MASK;
        let value = bytes.get(HEADER..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, value))
    })
}

pub(crate) fn find(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    read(bytes).find(|(kind, _)| *kind == wanted).map(|(_, value)| value)
}

pub(crate) fn number(bytes: &[u8], wanted: u16) -> Option<u32> {
    Some(u32::from_be_bytes(*find(bytes, wanted)?.first_chunk()?))
}

/// Decodes a NUL-terminated string.
pub(crate) fn text(value: &[u8]) -> String {
    String::from_utf8_lossy(value.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_attributes() {
        let inner = Attributes::new().text(2, "rk").number(3, 7);
        let all = Attributes::new().bytes(1, &[9]).nest(4, &inner);
        let bytes = all.encoded().unwrap();
        assert_eq!(bytes[..8], [5, 0, 1, 0, 9, 0, 0, 0], "padded, and the padding does not count");
        assert_eq!(bytes[8..12], [20, 0, 4, 0x80]);
        let nest = find(bytes, 4).unwrap();
        assert_eq!((text(find(nest, 2).unwrap()).as_str(), number(nest, 3)), ("rk", Some(7)));
    }

    #[test]
    fn rejects_oversized_attribute() {
        let long = Attributes::new().bytes(1, &[0; MAX_VALUE_BYTES]);
        assert!(long.encoded().is_some());
        assert!(Attributes::new().bytes(1, &[0; MAX_VALUE_BYTES + 1]).encoded().is_none());
        assert!(Attributes::new().nest(2, &long).number(3, 1).encoded().is_none());
    }

    #[test]
    fn stops_at_malformed_attribute() {
        for bytes in [&[][..], &[1], &[0, 0, 1, 0, 5], &[3, 0, 1, 0], &[9, 0, 1, 0, 5, 5]] {
            assert_eq!(read(bytes).count(), 0, "{bytes:?}");
        }
    }
}
