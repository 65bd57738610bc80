//! The libFuzzer executable. The variable `RK_FUZZ_TARGET` selects the target.
#![no_main]

use std::sync::LazyLock;

static TARGET: LazyLock<rk_fuzz::Harness> = LazyLock::new(|| {
    let name = std::env::var("RK_FUZZ_TARGET").unwrap_or_default();
    rk_fuzz::find(&name).expect("RK_FUZZ_TARGET must name a target")
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    rk_fuzz::run(*TARGET, input);
});
