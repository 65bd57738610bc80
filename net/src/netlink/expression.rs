//! nftables expressions, which load packet data into registers, compare it and issue verdicts. Constants are from
//! linux/netfilter/nf_tables.h.

use std::borrow::Cow;
use std::time::Duration;

use super::attributes::{self, Attributes};

/// One of the kernel's sixteen 32-bit registers. Longer values span several.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Register(u32);

impl Register {
    pub(crate) const VERDICT: Self = Self(0);
    /// The legacy 128-bit register that covers the first four, as `nft` uses it.
    pub(crate) const FIRST: Self = Self(1);

    pub(crate) const fn word(number: u32) -> Self {
        Self(8 + number)
    }
}

/// Keys of packet metadata.
pub(crate) mod meta {
    /// The EtherType.
    pub(crate) const PROTOCOL: u32 = 1;
    pub(crate) const MARK: u32 = 3;
    pub(crate) const IIF: u32 = 4;
    pub(crate) const OIF: u32 = 5;
    pub(crate) const IIFNAME: u32 = 6;
    pub(crate) const OIFNAME: u32 = 7;
    pub(crate) const SKUID: u32 = 10;
    pub(crate) const NFPROTO: u32 = 15;
    pub(crate) const L4PROTO: u32 = 16;
    pub(crate) const PKTTYPE: u32 = 19;
}

/// Keys of conntrack state.
pub(crate) mod ct {
    pub(crate) const STATE: u32 = 0;
    pub(crate) const STATUS: u32 = 2;
}

/// The header that a payload offset is relative to.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Base {
    Link = 0,
    Network = 1,
    Transport = 2,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    Equal = 0,
    Unequal = 1,
    AtMost = 3,
    AtLeast = 5,
}

impl Op {
    fn read(number: u32) -> Option<Self> {
        [Self::Equal, Self::Unequal, Self::AtMost, Self::AtLeast].into_iter().find(|op| *op as u32 == number)
    }
}

/// Which of a packet's addresses a FIB lookup uses.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fib {
    Source = 1,
    Destination = 2,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

const VALUE: u16 = 1;
const VERDICT: u16 = 2;
const CODE: u16 = 1;
const CHAIN: u16 = 2;

fn value(bytes: &[u8]) -> Attributes {
    Attributes::new().bytes(VALUE, bytes)
}

impl Verdict {
    /// Encodes the verdict for an expression or a map element.
    pub(super) fn data(&self) -> Attributes {
        let (code, chain) = match self {
            Self::Drop => (0, None),
            Self::Accept => (1, None),
            Self::Jump(chain) => (-3, Some(chain)),
            Self::Goto(chain) => (-4, Some(chain)),
            Self::Return => (-5, None),
        };
        let verdict = Attributes::new().bytes(CODE, &i32::to_be_bytes(code));
        let verdict = if let Some(chain) = chain { verdict.text(CHAIN, chain) } else { verdict };
        Attributes::new().nest(VERDICT, &verdict)
    }

    pub(crate) fn read(data: &[u8]) -> Option<Self> {
        let verdict = attributes::find(data, VERDICT)?;
        let chain = || attributes::find(verdict, CHAIN).map(attributes::text);
        Some(match attributes::number(verdict, CODE)?.cast_signed() {
            0 => Self::Drop,
            1 => Self::Accept,
            -3 => Self::Jump(chain()?),
            -4 => Self::Goto(chain()?),
            -5 => Self::Return,
            _ => return None,
        })
    }
}

/// An expression to be sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Expression {
    name: &'static str,
    data: Attributes,
}

impl Expression {
    fn new(name: &'static str, data: Attributes) -> Self {
        Self { name, data }
    }

    pub(crate) fn meta(key: u32, to: Register) -> Self {
        Self::new("meta", Attributes::new().number(2, key).number(1, to.0))
    }

    pub(crate) fn set_meta(key: u32, from: Register) -> Self {
        Self::new("meta", Attributes::new().number(2, key).number(3, from.0))
    }

    pub(crate) fn ct(key: u32, to: Register) -> Self {
        Self::new("ct", Attributes::new().number(2, key).number(1, to.0))
    }

    /// An iptables match, which needs the module `nft_compat`. `info` is its C structure.
    pub(crate) fn xtables_match(name: &str, revision: u32, info: &[u8]) -> Self {
        Self::new("match", Attributes::new().text(1, name).number(2, revision).bytes(3, info))
    }

    pub(crate) fn payload(base: Base, offset: u32, length: u32, to: Register) -> Self {
        let place = Attributes::new().number(1, to.0).number(2, base as u32);
        Self::new("payload", place.number(3, offset).number(4, length))
    }

    pub(crate) fn immediate(bytes: &[u8], to: Register) -> Self {
        Self::new("immediate", Attributes::new().number(1, to.0).nest(2, &value(bytes)))
    }

    pub(crate) fn compare(from: Register, op: Op, with: &[u8]) -> Self {
        Self::new("cmp", Attributes::new().number(1, from.0).number(2, op as u32).nest(3, &value(with)))
    }

    /// Computes `(register & mask) ^ xor`.
    pub(crate) fn bitwise(register: Register, mask: &[u8], xor: &[u8]) -> Self {
        let length = u32::try_from(mask.len()).unwrap_or(u32::MAX);
        let place = Attributes::new().number(1, register.0).number(2, register.0).number(3, length);
        Self::new("bitwise", place.nest(4, &value(mask)).nest(5, &value(xor)))
    }

    /// Loads the route type of the source or destination address.
    pub(crate) fn fib(end: Fib, to: Register) -> Self {
        const KIND: u32 = 3;
        Self::new("fib", Attributes::new().number(1, to.0).number(2, KIND).number(3, end as u32))
    }

    /// Reverse path check: loads the input interface's index if the route to the source uses it, and 0 otherwise.
    pub(crate) fn reverse_path(to: Register) -> Self {
        const INTERFACE: u32 = 1;
        const OF_SOURCE_BY_INPUT: u32 = 1 | 8;
        Self::new("fib", Attributes::new().number(1, to.0).number(2, INTERFACE).number(3, OF_SOURCE_BY_INPUT))
    }

    /// Matches if the set contains the key. For a map, loads the value into `to`.
    pub(crate) fn lookup(set: &str, key: Register, to: Option<Register>) -> Self {
        let data = Attributes::new().text(1, set).number(2, key.0);
        Self::new("lookup", if let Some(to) = to { data.number(3, to.0) } else { data })
    }

    /// Matches if the set does not contain the key.
    pub(crate) fn lookup_none(set: &str, key: Register) -> Self {
        const INVERTED: u32 = 1;
        Self::new("lookup", Attributes::new().text(1, set).number(2, key.0).number(5, INVERTED))
    }

    /// Adds the key to the set, or refreshes it, with a timeout.
    pub(crate) fn update_set(set: &str, key: Register, keep: Duration) -> Self {
        const UPDATE: u32 = 1;
        let keep = u64::try_from(keep.as_millis()).unwrap_or(u64::MAX);
        Self::new("dynset", Attributes::new().text(1, set).number(3, UPDATE).number(4, key.0).long(6, keep))
    }

    /// Loads a random number below `limit`.
    pub(crate) fn random(limit: u32, to: Register) -> Self {
        const RANDOM: u32 = 1;
        Self::new("numgen", Attributes::new().number(1, to.0).number(2, limit).number(3, RANDOM).number(4, 0))
    }

    /// Masquerades with a fully random source port.
    pub(crate) fn masquerade() -> Self {
        const FULLY_RANDOM: u32 = 1 << 4;
        Self::new("masq", Attributes::new().number(1, FULLY_RANDOM))
    }

    /// DNAT to the address and port in two registers. `family` is the netfilter protocol family.
    pub(crate) fn translate(family: u32, address: Register, port: Register) -> Self {
        const DESTINATION: u32 = 1;
        const ADDRESS_AND_PORT: u32 = 1 | 2;
        // The address and the port are each given as a min and max register.
        let values = [DESTINATION, family, address.0, address.0, port.0, port.0, ADDRESS_AND_PORT];
        Self::new("nat", (1..).zip(values).fold(Attributes::new(), |all, (kind, value)| all.number(kind, value)))
    }

    /// SNAT to the address in a register. `family` is the netfilter protocol family.
    pub(crate) fn translate_source(family: u32, address: Register) -> Self {
        const SOURCE: u32 = 0;
        Self::new("nat", Attributes::new().number(1, SOURCE).number(2, family).number(3, address.0))
    }

    /// Rejects with this ICMP destination unreachable code.
    pub(crate) fn reject(code: u8) -> Self {
        Self::new("reject", Attributes::new().number(1, 0).bytes(2, &[code]))
    }

    pub(crate) fn counter() -> Self {
        Self::new("counter", Attributes::new().long(1, 0).long(2, 0))
    }

    pub(crate) fn verdict(verdict: &Verdict) -> Self {
        Self::new("immediate", Attributes::new().number(1, Register::VERDICT.0).nest(2, &verdict.data()))
    }

    pub(super) fn list(all: &[Self]) -> Attributes {
        let one = |one: &Self| Attributes::new().text(1, one.name).nest(2, &one.data);
        all.iter().fold(Attributes::new(), |list, next| list.nest(1, &one(next)))
    }
}

/// A parsed expression. Only the kinds needed to understand a rule's matches and verdict are decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ParsedExpression<'a> {
    Meta(u32),
    Ct(u32),
    Compare { op: Option<Op>, with: &'a [u8] },
    Mask(&'a [u8]),
    Verdict(Verdict),
    Other { name: Cow<'a, str>, data: &'a [u8] },
}

/// Reads a rule's expressions, as the kernel lists them.
pub(crate) fn read(list: &[u8]) -> Vec<ParsedExpression<'_>> {
    attributes::read(list).map(|(_, one)| ParsedExpression::read(one)).collect()
}

impl<'a> ParsedExpression<'a> {
    fn read(one: &'a [u8]) -> Self {
        let name = attributes::find(one, 1).unwrap_or_default();
        let name = String::from_utf8_lossy(name.strip_suffix(&[0]).unwrap_or(name));
        let data = attributes::find(one, 2).unwrap_or_default();
        Self::known(&name, data).unwrap_or(Self::Other { name, data })
    }

    fn known(name: &str, data: &'a [u8]) -> Option<Self> {
        let number = |kind| attributes::number(data, kind);
        let nested = |kind| attributes::find(data, kind);
        match name {
            // Without a destination register, the expression sets the value.
            "meta" => number(1).and(number(2)).map(Self::Meta),
            "ct" => number(1).and(number(2)).map(Self::Ct),
            "cmp" => Some(Self::Compare { op: Op::read(number(2)?), with: attributes::find(nested(3)?, VALUE)? }),
            "bitwise" => attributes::find(nested(4)?, VALUE).map(Self::Mask),
            "immediate" => Verdict::read(nested(2)?).map(Self::Verdict),
            _ => None,
        }
    }
}
