//! Differential tests: rk and the program that it stands in for get the same input, and their results are compared.
//!
//! CI runs a few seeded inputs. `cargo xtask compat` sets `RK_LONG_FORM` and runs many more.

mod api_shape;
mod cel;
mod containers;
mod dns;
mod http;
mod manifests;
mod migration;
mod nginx;
mod rbac;
mod replacements;
mod spellings;
mod traefik;

/// A linear congruential generator, so that a seed always gives the same inputs.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % limit
    }

    pub(crate) fn pick<'a, T>(&mut self, choices: &'a [T]) -> &'a T {
        let index = self.below(choices.len() as u64);
        &choices[usize::try_from(index).expect("the index is below the length")]
    }
}
