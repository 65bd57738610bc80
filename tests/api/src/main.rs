//! Records the public API of a release in `released/`. Usage: `cargo run -p rk-api -- CHECKOUT COMMIT`.
#![forbid(unsafe_code)]

use std::collections::HashSet;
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

    let recorded = checks_of_other_releases(&directory, &shapes_file)?;
    let checks = shapes::code(&release)?;
    let new_checks: String = checks.split_inclusive('\n').filter(|line| !recorded.contains(*line)).collect();

    fs::write(&shapes_file, header + &new_checks)?;
    fs::write(&names_file, names.text())?;
    println!("wrote {}: include it in tests/api/tests/released.rs", shapes_file.display());
    Ok(())
}

/// The records of all releases are compiled together, so each check needs to be in only one of them.
fn checks_of_other_releases(directory: &Path, own_file: &Path) -> anyhow::Result<HashSet<String>> {
    let mut checks = HashSet::new();

    for entry in fs::read_dir(directory)? {
        let file = entry?.path();
        if file != own_file && file.extension().is_some_and(|extension| extension == "in") {
            checks.extend(fs::read_to_string(file)?.split_inclusive('\n').map(str::to_owned));
        }
    }

    Ok(checks)
}
