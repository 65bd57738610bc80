//! The text form of a resource quantity, by the rules of `k8s.io/apimachinery/pkg/api/resource`.

/// `whole` and `fraction` have only digits, and both may be empty.
pub struct QuantityParts<'a> {
    pub negative: bool,
    pub whole: &'a str,
    pub fraction: &'a str,
    suffix: &'a str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Suffix {
    /// `m`, `k`, `M` and so on, or none: a power of ten.
    Decimal(i32),
    /// `Ki`, `Mi` and so on: a power of two.
    Binary(u32),
    /// Such as `e3`.
    Exponent(i32),
}

impl<'a> QuantityParts<'a> {
    /// `None` if the text does not match upstream's regular expression.
    pub fn split(text: &'a str) -> Option<Self> {
        let split_digits = |text: &'a str| text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
        let (whole, rest) = split_digits(text.strip_prefix(['-', '+']).unwrap_or(text));
        let (fraction, suffix) = rest.strip_prefix('.').map_or(("", rest), split_digits);
        let exponent = suffix.trim_start_matches(|letter| "eEinumkKMGTP".contains(letter));
        let (_, rest) = split_digits(exponent.strip_prefix(['-', '+']).unwrap_or(exponent));
        (!text.is_empty() && rest.is_empty()).then(|| Self { negative: text.starts_with('-'), whole, fraction, suffix })
    }

    pub fn has_digits(&self) -> bool {
        !self.whole.is_empty() || !self.fraction.is_empty()
    }

    /// `None` if the suffix is unknown.
    pub fn suffix(&self) -> Option<Suffix> {
        const DECIMAL: [&str; 10] = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"];
        const BINARY: [&str; 6] = ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
        let decimal = DECIMAL.into_iter().zip((-9..).step_by(3).map(Suffix::Decimal));
        let binary = BINARY.into_iter().zip((10..).step_by(10).map(Suffix::Binary));
        let named = decimal.chain(binary).find(|(name, _)| *name == self.suffix).map(|(_, suffix)| suffix);
        named.or_else(|| self.suffix.strip_prefix(['e', 'E'])?.parse().ok().map(Suffix::Exponent))
    }
}
