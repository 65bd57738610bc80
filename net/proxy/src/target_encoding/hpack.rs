//! The integers and strings of HPACK (RFC 7541 section 5). The `h2` library does not export its own.

use std::borrow::Cow;

/// The symbols whose Huffman codes have 1, 2, 3 ... bits (RFC 7541 appendix B). The code is canonical: within one length,
/// the codes are consecutive.
const SYMBOLS_BY_LENGTH: [&[u8]; 30] = [
    b"",
    b"",
    b"",
    b"",
    b"012aceiost",
    b" %-./3456789=A_bdfghlmnpru",
    b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ",
    b"",
    b"!\"()?",
    b"'+|",
    b"#>",
    b"\x00$@[]~",
    b"^}",
    b"<`{",
    b"",
    b"",
    b"",
    b"\\\xc3\xd0",
    b"\x80\x82\x83\xa2\xb8\xc2\xe0\xe2",
    b"\x99\xa1\xa7\xac\xb0\xb1\xb3\xd1\xd8\xd9\xe3\xe5\xe6",
    b"\x81\x84\x85\x86\x88\x92\x9a\x9c\xa0\xa3\xa4\xa9\xaa\xad\xb2\xb5\xb9\xba\xbb\xbd\xbe\xc4\xc6\xe4\xe8\xe9",
    b"\x01\x87\x89\x8a\x8b\x8c\x8d\x8f\x93\x95\x96\x97\x98\x9b\x9d\x9e\xa5\xa6\xa8\xae\
      \xaf\xb4\xb6\xb7\xbc\xbf\xc5\xe7\xef",
    b"\x09\x8e\x90\x91\x94\x9f\xab\xce\xd7\xe1\xec\xed",
    b"\xc7\xcf\xea\xeb",
    b"\xc0\xc1\xc8\xc9\xca\xcd\xd2\xd5\xda\xdb\xee\xf0\xf2\xf3\xff",
    b"\xcb\xcc\xd3\xd4\xd6\xdd\xde\xdf\xf1\xf4\xf5\xf6\xf7\xf8\xfa\xfb\xfc\xfd\xfe",
    b"\x02\x03\x04\x05\x06\x07\x08\x0b\x0c\x0e\x0f\x10\x11\x12\x13\x14\x15\x17\x18\x19\
      \x1a\x1b\x1c\x1d\x1e\x1f\x7f\xdc\xf9",
    b"",
    b"\x0a\x0d\x16",
];

/// A string literal as it was sent.
pub(super) struct Literal<'a> {
    is_huffman: bool,
    pub(super) bytes: &'a [u8],
}

impl<'a> Literal<'a> {
    pub(super) fn read(input: &mut &'a [u8]) -> Option<Self> {
        let is_huffman = *input.first()? >= 0x80;
        let length = read_integer(input, 0x7f)?;
        Some(Self { is_huffman, bytes: input.split_off(..length)? })
    }

    pub(super) fn decode(&self) -> Option<Cow<'a, [u8]>> {
        if !self.is_huffman {
            return Some(Cow::Borrowed(self.bytes));
        }
        let mut decoded = Vec::with_capacity(2 * self.bytes.len());
        // `offset` is the distance of the bits so far from the first code of their length.
        let (mut length, mut offset) = (0_usize, 0_usize);
        for &byte in self.bytes {
            for shift in (0..8_u8).rev() {
                let symbols = *SYMBOLS_BY_LENGTH.get(length)?;
                offset = 2 * offset + usize::from((byte >> shift) & 1);
                (length, offset) = match symbols.get(offset) {
                    Some(&symbol) => {
                        decoded.push(symbol);
                        (0, 0)
                    }
                    None => (length + 1, offset - symbols.len()),
                };
            }
        }
        Some(Cow::Owned(decoded))
    }
}

/// Reads an integer whose prefix is the bits of `mask` in the first byte.
pub(super) fn read_integer(input: &mut &[u8], mask: u8) -> Option<usize> {
    let mut value = usize::from(*input.split_off_first()? & mask);
    if value < usize::from(mask) {
        return Some(value);
    }
    for shift in [0_u8, 7, 14, 21] {
        let byte = *input.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Appends a string literal without Huffman coding.
pub(super) fn write_literal(output: &mut Vec<u8>, bytes: &[u8]) {
    let mut length = bytes.len();
    if length >= 0x7f {
        output.push(0x7f);
        length -= 0x7f;
        while length >= 0x80 {
            output.push(length.to_le_bytes()[0] | 0x80);
            length >>= 7;
        }
    }
    output.push(length.to_le_bytes()[0]);
    output.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(mut input: &[u8]) -> Option<Vec<u8>> {
        Literal::read(&mut input)?.decode().map(Cow::into_owned)
    }

    #[test]
    fn decodes_huffman_strings() {
        // RFC 7541 section C.4.1.
        assert_eq!(decode(b"\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff").unwrap(), b"www.example.com");
        assert_eq!(decode(b"\x8a\x63\xfc\xfe\x7f\xfe\x7f\xfd\xff\xff\xaf").unwrap(), b"/?\"<`\xe9");
        assert_eq!(decode(b"\x84\xff\xff\xff\xff"), None, "the EOS symbol is invalid");
        let mut symbols = SYMBOLS_BY_LENGTH.concat();
        symbols.sort_unstable();
        assert!(symbols.into_iter().eq(0..=u8::MAX));
    }

    #[test]
    fn reads_the_literals_that_it_writes() {
        for length in [0, 126, 127, 128, 254, 255, 20_000] {
            let (bytes, mut output) = (vec![b'a'; length], Vec::new());
            write_literal(&mut output, &bytes);
            assert_eq!(decode(&output[..output.len() - 1]), None);
            assert_eq!(decode(&output), Some(bytes));
        }
    }
}
