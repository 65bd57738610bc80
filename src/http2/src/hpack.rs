//! The representation of fields in an HPACK header block (RFC 7541, sections 5 and 6). The tables are the caller's.

mod huffman;

use bytes::BufMut;

/// Why a header block is invalid. The dynamic table is then out of sync, so the connection closes with
/// `COMPRESSION_ERROR`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    #[error("a header block ends within a field")]
    Truncated,
    #[error("a header block has a number that is too large")]
    Number,
    #[error("a header block has a string with invalid Huffman coding")]
    Huffman,
}

/// One instruction of a header block.
pub enum Field<'a> {
    Indexed(usize),
    /// `is_inserted` adds the field to the dynamic table.
    Literal {
        name: Name<'a>,
        value: Literal<'a>,
        is_inserted: bool,
    },
    TableSize(usize),
}

pub enum Name<'a> {
    Indexed(usize),
    Literal(Literal<'a>),
}

impl<'a> Field<'a> {
    /// Reads the next field, and advances `input`. Returns `None` at the end of the block.
    #[inline]
    pub fn read(input: &mut &'a [u8]) -> Result<Option<Self>, Malformed> {
        let (bits, is_inserted) = match input.first() {
            None => return Ok(None),
            Some(0x80..) => return Ok(Some(Self::Indexed(read_integer(input, 7)?))),
            Some(0x40..0x80) => (6, true),
            Some(0x20..0x40) => return Ok(Some(Self::TableSize(read_integer(input, 5)?))),
            // "Without indexing" and "never indexed" differ only for intermediaries.
            Some(..0x20) => (4, false),
        };
        let name = match read_integer(input, bits)? {
            0 => Name::Literal(Literal::read(input)?),
            index => Name::Indexed(index),
        };
        Ok(Some(Self::Literal { name, value: Literal::read(input)?, is_inserted }))
    }
}

/// A string literal as it was sent.
pub struct Literal<'a> {
    is_huffman: bool,
    bytes: &'a [u8],
    /// The number of bytes in the block, including those of the length.
    pub encoded_length: usize,
}

impl<'a> Literal<'a> {
    fn read(input: &mut &'a [u8]) -> Result<Self, Malformed> {
        let (before, is_huffman) = (input.len(), input.first() >= Some(&0x80));
        let length = read_integer(input, 7)?;
        let bytes = input.split_off(..length).ok_or(Malformed::Truncated)?;
        Ok(Self { is_huffman, bytes, encoded_length: before - input.len() })
    }

    /// Appends the string, which is at most 8/5 of the literal's length.
    pub fn decode_into(&self, output: &mut Vec<u8>) -> Result<(), Malformed> {
        if self.is_huffman {
            return huffman::decode(self.bytes, output);
        }
        output.extend_from_slice(self.bytes);
        Ok(())
    }

    pub fn decode(&self) -> Result<Vec<u8>, Malformed> {
        let mut decoded = Vec::new();
        self.decode_into(&mut decoded).map(|()| decoded)
    }

    /// Whether this is the name of a pseudo-header. Huffman coding makes none of those longer.
    pub fn is(&self, name: &[u8]) -> bool {
        self.bytes.len() <= name.len() && self.decode().is_ok_and(|decoded| decoded == name)
    }
}

/// Reads an integer whose prefix is the low `bits` of the first byte. Five more bytes cover every valid value.
#[inline]
fn read_integer(input: &mut &[u8], bits: u32) -> Result<usize, Malformed> {
    let mut next = || input.split_off_first().copied().ok_or(Malformed::Truncated);
    let mask = (1_u8 << bits) - 1;
    let prefix = next()? & mask;
    if prefix < mask {
        return Ok(prefix.into());
    }
    let mut value = u64::from(prefix);
    for shift in [0, 7, 14, 21, 28] {
        let byte = next()?;
        value += u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return u32::try_from(value).map(|value| value as usize).map_err(|_| Malformed::Number);
        }
    }
    Err(Malformed::Number)
}

/// Writes an integer with a prefix of `bits` bits. `kind` has the other bits of the first byte.
fn write_integer(output: &mut impl BufMut, kind: u8, bits: u32, value: usize) {
    let low = |value: usize| value.to_le_bytes()[0];
    let mask = (1_usize << bits) - 1;
    output.put_u8(kind | low(value.min(mask)));
    let Some(mut rest) = value.checked_sub(mask) else { return };
    while rest >= 0x80 {
        output.put_u8(low(rest) | 0x80);
        rest >>= 7;
    }
    output.put_u8(low(rest));
}

/// Writes a string literal without Huffman coding.
pub fn write_literal(output: &mut impl BufMut, bytes: &[u8]) {
    write_integer(output, 0, 7, bytes.len());
    output.put_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(mut input: &[u8]) -> Result<Vec<u8>, Malformed> {
        Literal::read(&mut input)?.decode()
    }

    #[test]
    fn decodes_huffman_strings() {
        // RFC 7541 section C.4.1.
        assert_eq!(decode(b"\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff").unwrap(), b"www.example.com");
        assert_eq!(decode(b"\x8a\x63\xfc\xfe\x7f\xfe\x7f\xfd\xff\xff\xaf").unwrap(), b"/?\"<`\xe9");
        assert_eq!(decode(b"\x84\xff\xff\xff\xff"), Err(Malformed::Huffman), "the EOS symbol is invalid");
    }

    #[test]
    fn reads_the_literals_that_it_writes() {
        for length in [0, 126, 127, 128, 254, 255, 20_000] {
            let (bytes, mut output) = (vec![b'a'; length], Vec::new());
            write_literal(&mut output, &bytes);
            assert_eq!(decode(&output[..output.len() - 1]), Err(Malformed::Truncated));
            assert_eq!(decode(&output), Ok(bytes));
        }
    }
}
