//! Builds the NVML helper program (`ask/ask.c`), which is embedded in the executable.
//!
//! The helper links against stubs instead of the build machine's libc, so that it runs with every glibc version for the
//! architecture. A test checks the symbol versions that it requires.

use std::env;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const COMMON_FLAGS: [&str; 7] =
    ["-std=gnu11", "-Os", "-ffreestanding", "-fno-stack-protector", "-nostdlib", "-s", "-fno-lto"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-changed=ask");
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    let oldest = match env::var("CARGO_CFG_TARGET_ARCH")?.as_str() {
        "x86_64" => "GLIBC_2.2.5",
        "aarch64" => "GLIBC_2.17",
        // NVIDIA has no driver for other architectures.
        _ => return Ok(fs::write(out.join("ask"), [])?),
    };
    let versions = out.join("versions");
    fs::write(&versions, format!("{oldest} {{ *; }};\n"))?;
    for (name, define) in [("libc.so.6", "-DC"), ("libdl.so.2", "-DDL")] {
        let versions = format!("-Wl,--version-script={}", versions.display());
        let soname = format!("-Wl,-soname,{name}");
        compile(
            "ask/stubs.c",
            &out.join(name),
            &["-w", "-fno-builtin", "-fPIC", "-shared", define, &soname, &versions],
        )?;
    }
    let stubs = [out.join("libc.so.6"), out.join("libdl.so.2")].map(|path| path.display().to_string());
    compile("ask/ask.c", &out.join("ask"), &["-Wall", "-fPIE", "-pie", "-Wl,-z,now", &stubs[0], &stubs[1]])
}

fn compile(source: &str, result: &Path, arguments: &[&str]) -> Result<(), Box<dyn Error>> {
    let compiler = cc::Build::new().debug(false).warnings(false).cargo_metadata(false).try_get_compiler()?;
    let mut command = Command::new(compiler.path());
    // rk is linked statically, but the helper must load shared libraries.
    command.args(compiler.args().iter().filter(|argument| *argument != "-static"));
    // The linker needs libraries after the source that uses them.
    command.args(COMMON_FLAGS).arg(source).args(arguments).arg("-o").arg(result);
    let status = command.status().map_err(|error| format!("cannot run the C compiler: {command:?}: {error}"))?;
    if status.success() { Ok(()) } else { Err(format!("the C compiler failed: {command:?}").into()) }
}
