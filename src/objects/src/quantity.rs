//! Resource quantities: `500m`, `1.5Gi`, `2e3`.
//!
//! Values are exact integer counts of 10⁻⁹. That covers everything the API allows
//! (up to 2⁶³-1 in magnitude, finer fractions rounded up) and sums of billions of such values, so an addition can
//! always be undone. A quantity keeps its suffix format and prints in canonical form, capped at the maximum. The rules
//! are those of `k8s.io/apimachinery/pkg/api/resource`.

use std::cmp::Ordering;
use std::fmt;
use std::ops::{Add, AddAssign, Neg, Sub, SubAssign};
use std::str::FromStr;

use expressions::syntax::{QuantityParts, Suffix};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Wire;

const NANO: i128 = 1_000_000_000;
/// 2⁶³-1, the largest value.
const MAX: i128 = 0x7fff_ffff_ffff_ffff * NANO;

/// Family of suffixes that a quantity is written with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Format {
    /// `m`, `k`, `M` …
    #[default]
    DecimalSi,
    /// `Ki`, `Mi` …
    BinarySi,
    /// `e3`, `e6` …
    DecimalExponent,
}

/// An invalid quantity, with upstream's message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'")]
    Format,
    #[error("unable to parse numeric part of quantity")]
    Number,
    #[error("unable to parse quantity's suffix")]
    Suffix,
}

/// An exact amount. Equality and order look at the amount only, not at how it is written.
#[derive(Debug, Clone, Copy, Default)]
pub struct Quantity {
    nanos: i128,
    format: Format,
}

impl Quantity {
    pub const ZERO: Self = Self { nanos: 0, format: Format::DecimalSi };

    pub fn new(value: i64, format: Format) -> Self {
        Self { nanos: i128::from(value) * NANO, format }
    }

    pub fn from_millis(millis: i64) -> Self {
        Self { nanos: i128::from(millis) * (NANO / 1000), format: Format::DecimalSi }
    }

    /// Whole units, rounded up (away from zero), as upstream's `Value`.
    pub fn value(self) -> i64 {
        scaled(self.nanos, NANO)
    }

    /// Thousandths, rounded up, as upstream's `MilliValue`.
    pub fn millis(self) -> i64 {
        scaled(self.nanos, NANO / 1000)
    }

    /// Rounds up to a whole thousandth, the precision at which resource lists are stored.
    #[must_use]
    pub fn round_up_to_millis(self) -> Self {
        let milli = NANO / 1000;
        Self { nanos: (self.nanos / milli + (self.nanos % milli).signum()) * milli, ..self }
    }

    pub fn is_zero(self) -> bool {
        self.nanos == 0
    }

    pub fn is_negative(self) -> bool {
        self.nanos < 0
    }

    /// Whether there is no fraction of a unit.
    pub fn is_integer(self) -> bool {
        self.nanos % NANO == 0
    }

    /// Whether there is no fraction of a thousandth.
    pub fn is_milli_precise(self) -> bool {
        self.nanos % (NANO / 1000) == 0
    }

    pub fn is_multiple_of(self, step: Self) -> bool {
        step.nanos != 0 && self.nanos % step.nanos == 0
    }

    /// Rounds up to a multiple of a positive `step`.
    #[must_use]
    pub fn round_up_to(self, step: Self) -> Self {
        let rest = if step.nanos > 0 { self.nanos.rem_euclid(step.nanos) } else { 0 };
        if rest == 0 { self } else { Self { nanos: self.nanos - rest + step.nanos, ..self } }
    }

    pub fn format(self) -> Format {
        self.format
    }

    /// The number of units as a float, for ratios.
    #[expect(clippy::cast_precision_loss, reason = "ratios need no more than a float's precision")]
    pub fn as_f64(self) -> f64 {
        self.nanos as f64 / NANO as f64
    }

    /// Parses an API quantity. An invalid one counts as zero; validation prevents it from being stored.
    pub fn of(wire: &Wire) -> Self {
        wire.0.parse().unwrap_or_default()
    }

    pub fn to_wire(self) -> Wire {
        Wire(self.to_string())
    }

    fn with(self, other: Self, nanos: i128) -> Self {
        let format = if self.nanos == 0 { other.format } else { self.format };
        Self { nanos, format }
    }
}

fn scaled(nanos: i128, unit: i128) -> i64 {
    let whole = nanos / unit + (nanos % unit).signum();
    i64::try_from(whole).unwrap_or(if whole < 0 { i64::MIN } else { i64::MAX })
}

impl PartialEq for Quantity {
    fn eq(&self, other: &Self) -> bool {
        self.nanos == other.nanos
    }
}

impl Eq for Quantity {}

impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Quantity {
    fn cmp(&self, other: &Self) -> Ordering {
        self.nanos.cmp(&other.nanos)
    }
}

impl Add for Quantity {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.with(other, self.nanos.saturating_add(other.nanos))
    }
}

impl Sub for Quantity {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self.with(other, self.nanos.saturating_sub(other.nanos))
    }
}

impl AddAssign for Quantity {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl SubAssign for Quantity {
    fn sub_assign(&mut self, other: Self) {
        *self = *self - other;
    }
}

impl Neg for Quantity {
    type Output = Self;

    fn neg(self) -> Self {
        Self { nanos: self.nanos.saturating_neg(), ..self }
    }
}

impl std::iter::Sum for Quantity {
    fn sum<I: Iterator<Item = Self>>(items: I) -> Self {
        items.fold(Self::ZERO, Add::add)
    }
}

impl FromStr for Quantity {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let parts = QuantityParts::split(text).ok_or(ParseError::Format)?;
        let (format, exp10, shift) = scale(parts.suffix().ok_or(ParseError::Suffix)?);
        if !parts.has_digits() {
            return Err(ParseError::Number);
        }
        let nanos = whole_amount(&parts, exp10, shift).unwrap_or_else(|| amount(&parts, exp10, shift)).min(MAX);
        // A fraction of one byte cannot be written in binary units.
        let format = if format == Format::BinarySi && nanos > 0 && nanos < NANO { Format::DecimalSi } else { format };
        Ok(Self { nanos: if parts.negative { -nanos } else { nanos }, format })
    }
}

/// Format, power of ten and power of two of a suffix.
fn scale(suffix: Suffix) -> (Format, i32, u32) {
    match suffix {
        Suffix::Decimal(power) => (Format::DecimalSi, power, 0),
        Suffix::Binary(power) => (Format::BinarySi, 0, power),
        Suffix::Exponent(power) => (Format::DecimalExponent, power, 0),
    }
}

/// [`amount`] for the usual case of a whole number that needs no rounding.
fn whole_amount(parts: &QuantityParts<'_>, exp10: i32, shift: u32) -> Option<i128> {
    if !parts.fraction.is_empty() {
        return None;
    }
    let scale = 10_i128.checked_pow(u32::try_from(exp10.checked_add(9)?).ok()?)?;
    i128::from(parts.whole.parse::<u64>().ok()?).checked_mul(scale)?.checked_mul(1_i128 << shift)
}

/// The magnitude in nanos, rounded up, saturating above [`MAX`].
fn amount(parts: &QuantityParts<'_>, exp10: i32, shift: u32) -> i128 {
    let digits: Vec<u8> = parts.whole.bytes().chain(parts.fraction.bytes()).map(|c| c - b'0').collect();
    let Some(first) = digits.iter().position(|d| *d != 0) else { return 0 };
    let point = i64::try_from(parts.whole.len()).unwrap_or(i64::MAX).saturating_add(i64::from(exp10));
    // Where the point falls, counted from the first digit that is not zero.
    let point = point - i64::try_from(first).unwrap_or(i64::MAX);
    let digits = &digits[first..];
    if point > 20 {
        return MAX;
    }
    let digit = |at: i64| usize::try_from(at).ok().and_then(|at| digits.get(at)).copied().unwrap_or(0);
    let whole = (0..point).fold(0_i128, |sum, at| sum * 10 + i128::from(digit(at)));
    // Eighteen digits after the point; whatever lies beyond only rounds up.
    let fraction = (point..point.saturating_add(18)).fold(0_i128, |sum, at| sum * 10 + i128::from(digit(at)));
    let beyond = usize::try_from(point.saturating_add(18)).map_or(true, |at| digits.iter().skip(at).any(|d| *d != 0));

    let unit = 10_i128.pow(18);
    let shifted = fraction << shift;
    let below = (shifted % unit) * NANO;
    let rounded = i128::from(below % unit != 0 || beyond);
    let nanos = (shifted / unit) * NANO + below / unit + rounded;
    whole.saturating_mul(1 << shift).saturating_mul(NANO).saturating_add(nanos)
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nanos == 0 {
            return f.write_str("0");
        }
        let shown = Self { nanos: self.nanos.clamp(-MAX, MAX), ..*self };
        // Binary suffixes allow no fractions, so small or fractional values use decimal suffixes.
        let binary = shown.nanos.abs() >= 1024 * NANO && shown.nanos % NANO == 0;
        match self.format {
            Format::BinarySi if binary => shown.write_binary(f),
            Format::DecimalExponent => shown.write_decimal(f, |exponent| match exponent {
                0 => String::new(),
                _ => format!("e{exponent}"),
            }),
            Format::BinarySi | Format::DecimalSi => shown.write_decimal(f, |exponent| {
                let names = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"];
                usize::try_from(exponent / 3 + 3).ok().and_then(|at| names.get(at)).map_or("", |name| name).to_owned()
            }),
        }
    }
}

impl Quantity {
    fn write_decimal(self, f: &mut fmt::Formatter<'_>, name: impl Fn(i32) -> String) -> fmt::Result {
        let (mut number, mut exponent) = (self.nanos, -9);
        while number % 1000 == 0 && exponent < 18 {
            number /= 1000;
            exponent += 3;
        }
        write!(f, "{number}{}", name(exponent))
    }

    fn write_binary(self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut number = self.value();
        let mut names = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"].iter();
        let mut name = names.next();
        while number % 1024 == 0 && names.len() > 0 {
            number /= 1024;
            name = names.next();
        }
        write!(f, "{number}{}", name.unwrap_or(&""))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn canonical(text: &str) -> String {
        text.parse::<Quantity>().map_or_else(|error| error.to_string(), |q| q.to_string())
    }

    #[test]
    fn whole_amount_matches_the_general_computation() {
        let mut compared = 0;
        for whole in ["0", "007", "1", "250", "1023", "9223372036854775807", "18446744073709551615"] {
            for unit in ["", "n", "u", "m", "k", "G", "E", "Ki", "Gi", "Ei", "e-10", "e-9", "e4", "e29", "e99"] {
                let text = format!("{whole}{unit}");
                let parts = QuantityParts::split(&text).unwrap();
                let (_, exp10, shift) = scale(parts.suffix().unwrap());
                if let Some(nanos) = whole_amount(&parts, exp10, shift) {
                    assert_eq!(nanos.min(MAX), amount(&parts, exp10, shift).min(MAX), "{whole}{unit}");
                    compared += 1;
                }
            }
        }
        assert!(compared > 60, "{compared}");
    }

    #[test]
    fn canonical_forms() {
        for (text, expected) in [
            ("0", "0"),
            ("0.5", "500m"),
            ("1000m", "1"),
            ("1.5", "1500m"),
            ("1500", "1500"),
            ("1000", "1k"),
            ("123000", "123k"),
            ("1.5Gi", "1536Mi"),
            ("1024Ki", "1Mi"),
            ("1Ei", "1Ei"),
            ("100Ki", "100Ki"),
            ("512", "512"),
            ("1e3", "1e3"),
            ("12E2", "1200"),
            ("1e-3", "1e-3"),
            ("0.1m", "100u"),
            ("0.1n", "1n"),
            ("1.23456789012n", "2n"),
            (".5", "500m"),
            ("5.", "5"),
            ("-1", "-1"),
            ("+2Mi", "2Mi"),
            ("0.5Ki", "512"),
            ("1.3Gi", "1395864371200m"),
            ("1.1Pi", "1238489897526886400m"),
            ("9Ei", "9223372036854775807"),
            ("1e100", "9223372036854775807"),
            ("1e-100", "1e-9"),
            ("00012", "12"),
        ] {
            assert_eq!(canonical(text), expected, "{text}");
        }
    }

    #[test]
    fn distinguishes_parse_errors() {
        assert_eq!("".parse::<Quantity>(), Err(ParseError::Format));
        assert_eq!("abc".parse::<Quantity>(), Err(ParseError::Format));
        assert_eq!("1.2.3".parse::<Quantity>(), Err(ParseError::Format));
        assert_eq!("1mm".parse::<Quantity>(), Err(ParseError::Suffix));
        assert_eq!("m".parse::<Quantity>(), Err(ParseError::Number));
    }

    #[test]
    fn arithmetic_is_exact_and_keeps_the_format() {
        let q = |text: &str| text.parse::<Quantity>().unwrap();
        assert_eq!((q("100m") + q("0.2")).to_string(), "300m");
        assert_eq!((q("1Gi") - q("1Mi")).to_string(), "1023Mi");
        assert_eq!((Quantity::ZERO + q("1Ki")).to_string(), "1Ki");
        assert!(q("1k") < q("1Ki"));
        assert_eq!(q("1500m"), q("1.5"));
        assert_eq!(q("1500m").value(), 2);
        assert_eq!(q("0.0001").millis(), 1);
        assert_eq!(q("100u").round_up_to_millis().to_string(), "1m");
        assert_eq!(q("-1500m").value(), -2);
    }

    #[test]
    fn sums_above_the_maximum_subtract_exactly() {
        let (most, some) = ("1e999999999".parse::<Quantity>().unwrap(), Quantity::new(5, Format::DecimalSi));
        assert_eq!((most + most + some - most - most).to_string(), "5");
        assert_eq!((most + some).to_string(), "9223372036854775807");
        assert_eq!((most + most).value(), i64::MAX);
    }

    #[test]
    fn parses_thousands_of_digits() {
        let nines = "9".repeat(100_000);
        assert_eq!(canonical(&nines), "9223372036854775807");
        assert_eq!(canonical(&format!("0.{nines}")), "1");
        assert_eq!(canonical(&format!("{}1{}e-100000", "0".repeat(9), "0".repeat(100_000))), "1");
        assert_eq!(canonical("1e99999999999"), ParseError::Suffix.to_string());
    }

    #[test]
    fn printing_and_parsing_agree() {
        for nanos in [1_i128, 999, 1000, 1_000_001, 123_456_789_012_345_678, MAX] {
            for format in [Format::DecimalSi, Format::DecimalExponent] {
                let quantity = Quantity { nanos, format };
                assert_eq!(quantity.to_string().parse::<Quantity>().unwrap(), quantity);
            }
        }
    }
}
