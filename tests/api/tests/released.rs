//! Compares the library crates with the records of the releases.

use std::path::Path;

use rk_api::Workspace;
use rk_api::names::{Hidden, Names};

/// If this does not compile, a released item has changed its shape. Keep the released item in the crate's `compat` module,
/// and give the live code an internal successor (CONTRIBUTING.md).
#[expect(warnings, clippy::all, clippy::pedantic, clippy::restriction, reason = "generated, and never run")]
mod shapes {
    include!("../released/66c0c5c8.in");
    include!("../released/915d274e.in");
}

#[test]
fn the_public_names_are_the_released_ones() {
    let released = Names::parse(include_str!("../released/names.txt"));
    let current = Workspace::load(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")).unwrap();
    let missing = released.without(&Names::of(&current, Hidden::Include));
    assert!(missing.is_empty(), "add deprecated aliases to the crate's `compat` module for:\n{}", missing.join("\n"));
    let added = Names::of(&current, Hidden::Exclude).without(&released);
    assert!(
        added.is_empty(),
        "make these items `pub(crate)`, or `#[doc(hidden)]` if another crate needs them:\n{}",
        added.join("\n")
    );
}
