//! A decoder for the Huffman code of RFC 7541, appendix B.
//!
//! The code is canonical, so the code lengths define it completely. Codes of up to eight bits, which cover nearly all
//! text, use a lookup table; longer codes are searched by length.

use super::Malformed;

/// The end-of-string symbol, which must not occur in the input.
const EOS: usize = 256;
const LONGEST: usize = 30;

/// The length of each symbol's code, in bits.
const LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28, 28, 28, 28, 28, 28,
    28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12,
    10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6, 15, 5, 6,
    5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22,
    22, 23, 22, 23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22, 21, 20,
    22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28,
    27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28,
    27, 27, 27, 27, 27, 26, 30,
];

/// The range of the codes of one length.
#[derive(Clone, Copy)]
struct Codes {
    /// The first code after all codes of this length or shorter, left-aligned in 32 bits.
    end: u64,
    /// Added to a code to get its symbol's index.
    offset: u32,
}

struct Code {
    /// Symbols in the order of their codes.
    symbols: [u8; 256],
    by_length: [Codes; LONGEST + 1],
    /// Maps the next eight bits to a symbol and its code length. The length is 0 for longer codes.
    short: [(u8, u8); 256],
}

static CODE: Code = code();

#[expect(clippy::cast_possible_truncation, reason = "symbols and lengths are below 256, codes have 30 bits")]
const fn code() -> Code {
    let mut code =
        Code { symbols: [0; 256], by_length: [Codes { end: 0, offset: 0 }; LONGEST + 1], short: [(0, 0); 256] };
    let (mut length, mut next, mut place) = (1, 0_u64, 0);
    while length <= LONGEST {
        next <<= 1;
        code.by_length[length].offset = (place as u32).wrapping_sub(next as u32);
        let mut symbol = 0;
        while symbol < LENGTHS.len() {
            if LENGTHS[symbol] as usize == length {
                // The last index is EOS, which is not a byte.
                if symbol != EOS {
                    code.symbols[place] = symbol as u8;
                }
                let mut low = 0;
                while length <= 8 && low < 1 << (8 - length) {
                    code.short[((next as usize) << (8 - length)) + low] = (symbol as u8, length as u8);
                    low += 1;
                }
                next += 1;
                place += 1;
            }
            symbol += 1;
        }
        code.by_length[length].end = next << (32 - length);
        length += 1;
    }
    assert!(next == 1 << LONGEST && place == LENGTHS.len(), "every row of bits is a code or goes on");
    code
}

/// Appends the decoded string, which is at most 8/5 of the input's length.
pub(super) fn decode(mut string: &[u8], out: &mut Vec<u8>) -> Result<(), Malformed> {
    out.reserve(string.len() + string.len() / 2);
    // The next `count` bits, left-aligned and inverted, so that the bits after them read as ones, like padding.
    let (mut bits, mut count) = (0_u64, 0_u32);
    loop {
        while count <= 56
            && let Some((byte, rest)) = string.split_first()
        {
            bits |= u64::from(!byte) << (56 - count);
            count += 8;
            string = rest;
        }
        let window = !((bits >> 32) as u32);
        let (symbol, length) = match CODE.short[(window >> 24) as usize] {
            (_, 0) => long(window),
            (symbol, length) => (Some(symbol), u32::from(length)),
        };
        if length > count {
            // Padding must be a prefix of EOS and shorter than a byte (section 5.2).
            return if count < 8 && bits == 0 { Ok(()) } else { Err(Malformed::Huffman) };
        }
        out.push(symbol.ok_or(Malformed::Huffman)?);
        bits <<= length;
        count -= length;
    }
}

/// Decodes a code of more than eight bits. Returns the symbol (`None` for EOS) and the code length.
fn long(window: u32) -> (Option<u8>, u32) {
    let mut length = 9_u32;
    for codes in &CODE.by_length[9..] {
        if u64::from(window) < codes.end {
            let place = (window >> (32 - length)).wrapping_add(codes.offset);
            return (CODE.symbols.get(place as usize).copied(), length);
        }
        length += 1;
    }
    (None, length)
}

/// Writes what [`decode`] reads. It is slow, and only tests use it.
#[cfg(test)]
fn encode(bytes: &[u8]) -> Vec<u8> {
    let (mut out, mut bits, mut count) = (Vec::new(), 0_u64, 0_u32);
    for byte in bytes {
        let length = u32::from(LENGTHS[usize::from(*byte)]);
        let place = CODE.symbols.iter().take_while(|symbol| *symbol != byte).map(|_| 1_u32).sum::<u32>();
        let code = place.wrapping_sub(CODE.by_length[length as usize].offset);
        bits = bits << length | u64::from(code);
        count += length;
        while count >= 8 {
            count -= 8;
            out.push((bits >> count & 0xff) as u8);
        }
    }
    if count > 0 {
        out.push((bits << (8 - count) & 0xff) as u8 | 0xff >> count);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padding_is_less_than_a_byte_of_ones() {
        let of = |string: &str| {
            let string: Vec<u8> = string.split_whitespace().map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect();
            let mut out = Vec::new();
            decode(&string, &mut out).map(|()| out)
        };
        assert_eq!(of(""), Ok(Vec::new()));
        assert_eq!(of("1f"), Ok(b"a".to_vec()));
        // Invalid endings: zero padding, a whole byte of ones, EOS alone, and EOS after a symbol.
        for bad in
            ["18", "1e", "1f ff", "ff", "ff ff ff ff", "ff ff ff fc", "1f ff ff ff ff", "ff ff ff fb ff ff ff ff"]
        {
            assert_eq!(of(bad), Err(Malformed::Huffman), "{bad}");
        }
    }

    #[test]
    fn all_symbols_have_codes() {
        let all: Vec<u8> = (0..=255).collect();
        let mut out = Vec::new();
        decode(&encode(&all), &mut out).unwrap();
        assert_eq!(out, all);
        for byte in all {
            let mut out = Vec::new();
            decode(&encode(&[byte]), &mut out).unwrap();
            assert_eq!(out, [byte]);
        }
    }
}
