//! The Kubernetes quantity library. Quantities such as `1.5Gi` are exact decimals.

use std::cmp::Ordering;
use std::fmt;

use super::{Function, Opaque, int, row, text};
use crate::budget::Budget;
use crate::cost::CostRule;
use crate::error::Error;
use crate::syntax::{QuantityParts, Suffix};
use crate::value::Value;

pub(super) const TABLE: &[Function] = &[
    row("quantity", "(string):Quantity", CostRule::Read(1), |_, args| Value::quantity(text(&args[0])?)),
    row("isQuantity", "(string):bool", CostRule::Read(1), |_, args| {
        Ok(text(&args[0])?.parse::<Quantity>().is_ok().into())
    }),
    row("sign", "(Quantity):int | Quantity.():int", CostRule::Fixed(1), |_, args| {
        Ok(Value::Int(match as_quantity(&args[0])?.digits.cmp(&0) {
            Ordering::Less => -1,
            Ordering::Equal => 0,
            Ordering::Greater => 1,
        }))
    }),
    row("isInteger", "Quantity.():bool", CostRule::Fixed(1), |_, args| {
        Ok(as_quantity(&args[0])?.integer().is_some().into())
    }),
    row("asInteger", "Quantity.():int", CostRule::Fixed(1), |_, args| {
        as_quantity(&args[0])?.integer().map(Value::Int).ok_or_else(|| Error::new("cannot convert value to integer"))
    }),
    row("asApproximateFloat", "Quantity.():double", CostRule::Fixed(1), |_, args| {
        let quantity = as_quantity(&args[0])?;
        let float = format!("{}e{}", quantity.digits, quantity.power).parse();
        float.map(Value::Double).map_err(|_| Error::new("cannot convert value to double"))
    }),
    row("isGreaterThan", "Quantity.(Quantity):bool", CostRule::Fixed(1), |_, args| Ok(compare(args)?.is_gt().into())),
    row("isLessThan", "Quantity.(Quantity):bool", CostRule::Fixed(1), |_, args| Ok(compare(args)?.is_lt().into())),
    row("compareTo", "Quantity.(Quantity):int", CostRule::Fixed(1), |_, args| Ok(Value::Int(compare(args)? as i64))),
    row("add", "Quantity.(Quantity):Quantity | Quantity.(int):Quantity", CostRule::Fixed(1), |_, args| {
        value(as_quantity(&args[0])?.plus(operand(&args[1])?))
    }),
    row("sub", "Quantity.(Quantity):Quantity | Quantity.(int):Quantity", CostRule::Fixed(1), |_, args| {
        let other = operand(&args[1])?;
        value(as_quantity(&args[0])?.plus(Quantity { digits: -other.digits, ..other }))
    }),
    row("mul", "Quantity.(int):Quantity", CostRule::Fixed(1), |_, args| {
        let quantity = as_quantity(&args[0])?;
        let digits = quantity.digits.checked_mul(int(&args[1])?.into());
        value(digits.and_then(|digits| Quantity::new(digits, quantity.power)))
    }),
    row("div", "Quantity.(int):Quantity | Quantity.(int,int):Quantity", CostRule::Fixed(1), divide),
    row("divInt", "Quantity.(int):Quantity", CostRule::Fixed(1), |_, args| {
        value(as_quantity(&args[0])?.divided_by(divisor(&args[1])?, 0, false))
    }),
];

/// `digits × 10^power`, without zeros at the end of the digits.
#[derive(Clone, Copy, Debug)]
pub struct Quantity {
    digits: i128,
    power: i32,
    /// Whether upstream stores the value as a scaled 64-bit integer without decimal places. Only such a value converts
    /// to an integer, so `1000m` does not.
    is_integral: bool,
}

/// The limit on the digits, above which addition is not exact.
const MAX_DIGITS: u128 = 10_u128.pow(38);

impl Value<'_> {
    /// Parses a quantity, for variables of type [`crate::Type::QUANTITY`].
    pub fn quantity(text: &str) -> Result<Self, Error> {
        text.parse().map(|quantity| Self::Opaque(Opaque::Quantity(quantity)))
    }
}

impl std::str::FromStr for Quantity {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let unread = || {
            Error::new("quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'")
        };
        let parts = QuantityParts::split(text).filter(QuantityParts::has_digits).ok_or_else(unread)?;
        let (factor, power) = match parts.suffix() {
            Some(Suffix::Binary(power)) => (1 << power, 0),
            Some(Suffix::Decimal(power) | Suffix::Exponent(power @ -999..1000)) => (1, power),
            _ => return Err(Error::new("unable to parse quantity's suffix")),
        };
        let QuantityParts { negative, whole, fraction, .. } = parts;
        let is_integral = is_integral(whole, fraction, factor, power);
        let fraction = fraction.trim_end_matches('0');
        let places = i32::try_from(fraction.len()).map_err(|_| unread())?;
        let digits = format!("{whole}{fraction}").parse::<i128>().ok().and_then(|digits| digits.checked_mul(factor));
        let quantity =
            digits.and_then(|digits| Self::new(if negative { -digits } else { digits }, power.checked_sub(places)?));
        quantity
            .map(|quantity| Self { is_integral, ..quantity })
            .ok_or_else(|| Error::new("quantity has too many digits"))
    }
}

/// Whether a number as written has no decimal places after scaling, and few enough digits for upstream's 64-bit form.
fn is_integral(whole: &str, fraction: &str, factor: i128, power: i32) -> bool {
    let digits = whole.trim_start_matches('0').len().max(1) + fraction.len();
    if factor == 1 {
        return digits <= 18 && usize::try_from(power).is_ok_and(|power| power >= fraction.len());
    }
    fraction.is_empty()
        && u32::try_from(digits).is_ok_and(|digits| digits <= 14_u32.saturating_sub(factor.ilog2() * 3 / 10))
}

impl Quantity {
    fn new(mut digits: i128, mut power: i32) -> Option<Self> {
        if digits == 0 {
            return Some(Self { digits, power: 0, is_integral: true });
        }
        while digits % 10 == 0 {
            digits /= 10;
            power = power.checked_add(1)?;
        }
        (digits.unsigned_abs() < MAX_DIGITS).then_some(Self { digits, power, is_integral: true })
    }

    /// The digits rescaled to `power`, which must not exceed the quantity's own.
    fn digits_at(self, power: i32) -> Option<i128> {
        let shift = u32::try_from(self.power.checked_sub(power)?).ok()?;
        self.digits.checked_mul(10_i128.checked_pow(shift)?)
    }

    fn plus(self, other: Self) -> Option<Self> {
        if self.digits == 0 || other.digits == 0 {
            return Some(if other.digits == 0 { self } else { other });
        }
        let power = self.power.min(other.power);
        let sum = Self::new(self.digits_at(power)?.checked_add(other.digits_at(power)?)?, power)?;
        Some(Self { is_integral: self.is_integral && other.is_integral, ..sum })
    }

    /// Divides, and rounds or truncates to `places` decimal places.
    fn divided_by(self, by: i128, places: u32, round: bool) -> Option<Self> {
        let (above, below) = if self.power >= 0 {
            (self.digits_at(0)?, by)
        } else {
            (self.digits, by.checked_mul(10_i128.checked_pow(self.power.unsigned_abs())?)?)
        };
        let (whole, rest) = (above / below, above % below);
        if rest == 0 {
            return Self::new(whole, 0);
        }
        let scale = 10_i128.pow(places);
        let rest = rest.checked_mul(scale)?;
        let up = round && (rest % below).unsigned_abs().saturating_mul(2) >= below.unsigned_abs();
        let sign = if (above < 0) == (below < 0) { 1 } else { -1 };
        let part = rest / below + if up { sign } else { 0 };
        Self::new(whole.checked_mul(scale)?.checked_add(part)?, -i32::try_from(places).ok()?)
    }

    fn integer(self) -> Option<i64> {
        i64::try_from(self.digits_at(0)?).ok().filter(|_| self.is_integral)
    }

    /// The decimal exponent of the leading digit.
    fn magnitude(self) -> i64 {
        i64::from(self.digits.unsigned_abs().checked_ilog10().unwrap_or(0)) + i64::from(self.power)
    }
}

impl Ord for Quantity {
    fn cmp(&self, other: &Self) -> Ordering {
        let signs = self.digits.signum().cmp(&other.digits.signum());
        if signs.is_ne() || self.digits == 0 {
            return signs;
        }
        let magnitudes = self.magnitude().cmp(&other.magnitude());
        if magnitudes.is_ne() {
            return if self.digits > 0 { magnitudes } else { magnitudes.reverse() };
        }
        // With equal magnitude and fewer than 38 digits, neither overflows.
        let power = self.power.min(other.power);
        self.digits_at(power).cmp(&other.digits_at(power))
    }
}

impl PartialEq for Quantity {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Quantity {}

impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.digits_at(0) {
            Some(whole) => write!(f, "{whole}"),
            None => write!(f, "{}e{}", self.digits, self.power),
        }
    }
}

fn as_quantity(value: &Value) -> Result<Quantity, Error> {
    if let Value::Opaque(Opaque::Quantity(quantity)) = value { Ok(*quantity) } else { Err(Error::no_overload()) }
}

fn operand(value: &Value) -> Result<Quantity, Error> {
    match value {
        Value::Int(value) => Quantity::new((*value).into(), 0).ok_or_else(Error::no_overload),
        value => as_quantity(value),
    }
}

fn compare(args: &[Value]) -> Result<Ordering, Error> {
    Ok(as_quantity(&args[0])?.cmp(&as_quantity(&args[1])?))
}

fn value<'a>(quantity: Option<Quantity>) -> Result<Value<'a>, Error> {
    quantity.map(|quantity| Value::Opaque(Opaque::Quantity(quantity))).ok_or_else(|| Error::new("quantity overflow"))
}

fn divisor(value: &Value) -> Result<i128, Error> {
    match int(value)? {
        0 => Err(Error::new("division by zero error")),
        by => Ok(by.into()),
    }
}

fn divide<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (quantity, by) = (as_quantity(&args[0])?, divisor(&args[1])?);
    let places = args.get(2).map_or(Ok(4), int)?;
    match u32::try_from(places) {
        Ok(places) if places <= 10 => value(quantity.divided_by(by, places, true)),
        _ => Err(Error::new(format!("the valid range for roundVal is 0 to 10 but {places} was passed"))),
    }
}
