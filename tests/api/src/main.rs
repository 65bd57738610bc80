//! Records the public API of a release in `released/`. Usage: `cargo run -p rk-api -- CHECKOUT COMMIT`.
#![forbid(unsafe_code)]

use std::fs;
use std::path::Path;

use anyhow::{Context as _, bail};
use rk_api::names::{Hidden, Names};
use rk_api::{Workspace, shapes};

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [checkout, commit] = arguments.as_slice() else { bail!("usage: cargo run -p rk-api -- CHECKOUT COMMIT") };
    let release = Workspace::load(Path::new(checkout))?;
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("released");
    let (names_file, shapes_file) = (directory.join("names.txt"), directory.join(format!("{commit}.in")));
    let mut names = Names::parse(&fs::read_to_string(&names_file).context("cannot read names.txt")?);
    names.add(Names::of(&release, Hidden::Exclude));
    let header = format!("// Generated from the release {commit}; see docs/internals/releasing.md. Do not edit.\n");
    fs::write(&shapes_file, header + &shapes::code(&release)?)?;
    fs::write(&names_file, names.text())?;
    println!("wrote {}: include it in tests/api/tests/released.rs", shapes_file.display());
    Ok(())
}
