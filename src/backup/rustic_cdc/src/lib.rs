//! Replaces the crate `rustic_cdc` through `[patch.crates-io]`, with the items that `rustic_core` uses.
//!
//! `rustic_core` creates a [`Rabin64`] for each file, even for an empty one. rustic_cdc 0.3.1 fills its tables with 16,000
//! polynomial divisions. Both tables are linear in their index, so this crate computes 8 entries of each and adds them up.
//!
//! Invariant: the fingerprints equal those of rustic_cdc 0.3.1. Otherwise files would be split at other offsets, and
//! existing repositories would store them again. A test in `backup::repository::archive` checks the offsets.

#![forbid(unsafe_code)]

/// A polynomial over GF(2). Bit `n` is the coefficient of `x^n`, so addition is XOR.
pub type Polynom64 = u64;

pub trait Polynom {
    /// -1 for the zero polynomial.
    fn degree(&self) -> i32;

    /// The remainder of the division by `divisor`. A division by zero leaves the polynomial unchanged.
    fn modulo(&self, divisor: &Self) -> Self;
}

impl Polynom for Polynom64 {
    fn degree(&self) -> i32 {
        self.checked_ilog2().map_or(-1, u32::cast_signed)
    }

    fn modulo(&self, divisor: &Self) -> Self {
        let mut remainder = *self;
        while *divisor != 0
            && let Some(shift) = divisor.leading_zeros().checked_sub(remainder.leading_zeros())
        {
            remainder ^= divisor << shift;
        }
        remainder
    }
}

pub trait RollingHash64 {
    /// Empties the window, and then fills all but one of its bytes. Returns the number of bytes taken.
    fn reset_and_prefill_window<I: Iterator<Item = u8>>(&mut self, bytes: &mut I) -> usize;

    /// Adds a byte to the window, and removes the oldest one.
    fn slide(&mut self, byte: u8);
}

/// The Rabin fingerprint of a sliding window.
pub struct Rabin64 {
    /// The window as a polynomial, modulo the repository's polynomial.
    pub hash: Polynom64,
    /// A ring buffer whose length is a power of two.
    window: Vec<u8>,
    oldest: usize,
    /// The position of the hash's highest byte.
    top_shift: u32,
    /// For each value of the oldest byte, its share of the hash.
    removals: [Polynom64; 256],
    /// For each value of the highest byte, the multiple of the modulus that cancels it after a shift by one byte.
    reductions: [Polynom64; 256],
}

impl Rabin64 {
    /// The window has `2^window_bits` bytes. The degree of `modulus` must be from 8 to 56; restic uses 53.
    pub fn new_with_polynom(window_bits: u32, modulus: &Polynom64) -> Self {
        let window = vec![0; 1 << window_bits];
        let degree = modulus.checked_ilog2().unwrap_or(0);

        let oldest_weight = (1..window.len()).fold(1, |weight: Polynom64, _| (weight << 8).modulo(modulus));
        let removals = linear_table(|bit| (oldest_weight << bit).modulo(modulus));
        let reductions = linear_table(|bit| {
            let overflow: Polynom64 = (1 << bit) << degree;
            overflow ^ overflow.modulo(modulus)
        });

        Self { hash: 0, window, oldest: 0, top_shift: degree.saturating_sub(8), removals, reductions }
    }
}

/// The values of a linear function for all bytes, from its values for the bytes that have one bit set.
fn linear_table(of_bit: impl Fn(u32) -> Polynom64) -> [Polynom64; 256] {
    let mut table = [0; 256];
    for bit in 0..8 {
        let value = of_bit(bit);
        let (without_bit, with_bit) = table.split_at_mut(1 << bit);
        for (entry, lower_bits) in with_bit.iter_mut().zip(without_bit) {
            *entry = *lower_bits ^ value;
        }
    }
    table
}

impl RollingHash64 for Rabin64 {
    fn reset_and_prefill_window<I: Iterator<Item = u8>>(&mut self, bytes: &mut I) -> usize {
        self.hash = 0;
        self.window.fill(0);
        self.oldest = 0;

        for byte in bytes.take(self.window.len() - 1) {
            self.slide(byte);
        }
        self.oldest
    }

    #[inline]
    fn slide(&mut self, byte: u8) {
        let removed = std::mem::replace(&mut self.window[self.oldest], byte);
        self.oldest = (self.oldest + 1) & (self.window.len() - 1);

        let rest = self.hash ^ self.removals[usize::from(removed)];
        let top = (rest >> self.top_shift) as u8;
        self.hash = ((rest << 8) | Polynom64::from(byte)) ^ self.reductions[usize::from(top)];
    }
}
