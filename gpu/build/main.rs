//! Builds the GPU helper (`helper/`), which is embedded in the executable.
//!
//! rk is linked statically and the helper dynamically. One cargo invocation cannot do both, so this script runs cargo
//! again, with a target directory of its own.

mod glibc_stubs;

use std::env;
use std::error::Error;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The name of the helper's package and of its profile.
const HELPER: &str = "gpu-helper";

fn main() -> Result<()> {
    for input in ["build", "helper", "../Cargo.lock", "../Cargo.toml"] {
        println!("cargo::rerun-if-changed={input}");
    }
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let target = env::var("TARGET")?;
    let (stubs, target_directory) = (out.join("glibc"), out.join("target"));
    glibc_stubs::write(&stubs)?;

    let mut cargo = Command::new(env::var("CARGO")?);
    cargo.args(["rustc", "--locked", "--manifest-path=helper/Cargo.toml", "--profile", HELPER, "--target", &target]);
    cargo.arg("--target-dir").arg(&target_directory);
    // The build machine's libgcc_s needs symbols that the stubs do not have.
    cargo.args(["--", "-Clink-arg=-Wl,--allow-shlib-undefined", "-L"]).arg(&stubs);
    cargo.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    cargo.env("CARGO_ENCODED_RUSTFLAGS", inherited_flags(&env::var("CARGO_ENCODED_RUSTFLAGS")?));
    // A shared build directory would be locked by the outer cargo.
    cargo.env("CARGO_BUILD_BUILD_DIR", &target_directory);
    // Clippy checks the helper as a member of the workspace.
    cargo.env_remove("RUSTC_WORKSPACE_WRAPPER");
    run(&mut cargo)?;
    fs::copy(target_directory.join(target).join(HELPER).join(HELPER), out.join(HELPER))?;
    Ok(())
}

/// Of rk's flags, the helper takes only those that make a release reproducible and set its page size.
fn inherited_flags(flags: &str) -> String {
    let inherited = |flag: &&str| flag.starts_with("--remap-path-prefix=") || flag.starts_with("-Clink-arg=-Wl,-z,");
    flags.split('\x1f').filter(inherited).collect::<Vec<_>>().join("\x1f")
}

fn run(command: &mut Command) -> Result<()> {
    let status = command.status().map_err(|error| format!("cannot run {command:?}: {error}"))?;
    if status.success() { Ok(()) } else { Err(format!("{command:?} failed: {status}").into()) }
}
