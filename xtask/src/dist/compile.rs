//! Compiles rk so that the executable does not depend on the build's directories or environment.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;

use super::commit::Commit;
use super::toolchain::{Toolchain, at_least};
use super::{elf, programs};
use crate::arch::Arch;
use crate::cargo;
use crate::hot_code::link;

/// Older versions of GNU ld need many minutes for a linker script with one rule for each function.
const OLDEST_LD: &str = "2.40";

/// Returns the path of the executable.
pub(super) fn run(
    workspace: &Path,
    target_directory: &Path,
    arch: Arch,
    toolchain: &Toolchain,
    commit: &Commit,
    pgo_flags: &[String],
) -> anyhow::Result<PathBuf> {
    eprintln!("compiling rk for {arch} with {}", toolchain.query(&["--version"])?);
    let triple = arch.triple();
    let target_directory = target_directory.canonicalize()?;
    let prefixes = prefix_map(vec![
        (workspace.to_owned(), "/rk".into()),
        (programs::user_directory("CARGO_HOME", ".cargo")?, "/cargo".into()),
        (target_directory.clone(), "/target".into()),
        // If the component rust-src is installed, rustc uses its path for the standard library's generic code.
        (
            Path::new(&toolchain.query(&["--print", "sysroot"])?).join("lib/rustlib/src/rust"),
            format!("/rustc/{}", toolchain.version_field("commit-hash")?),
        ),
    ]);
    let mut rustflags: Vec<_> = prefixes.iter().map(|prefix| format!("--remap-path-prefix={prefix}")).collect();
    rustflags.push(format!("-Clink-arg=-Wl,-z,max-page-size={}", elf::largest_page_size(arch)));
    // These symbols include type arguments, so the list of hot code can name one instance of a generic function.
    rustflags.push("-Csymbol-mangling-version=v0".to_owned());
    rustflags.extend_from_slice(pgo_flags);
    let cflags: Vec<_> =
        prefixes.iter().map(|prefix| format!("'-ffile-prefix-map={}'", prefix.replace('\'', r"'\''"))).collect();

    let mut command = cargo::command();
    for name in env::vars_os().filter_map(|(name, _)| name.into_string().ok()).filter(|name| changes_code(name)) {
        eprintln!("warning: ignoring {name}, because it would change the executable");
        command.env_remove(name);
    }
    command
        .current_dir(workspace)
        .args(["rustc", "--locked", "--release", "--package", "rk", "--bin", "rk", "--target", triple, "--target-dir"])
        .arg(&target_directory)
        // Cargo adds these flags to those in .cargo/config.toml. RUSTFLAGS would replace them.
        .args(["--config", &format!("target.{triple}.rustflags={}", serde_json::to_string(&rustflags)?)])
        .env("RUSTC", &toolchain.rustc)
        .env("CARGO_INCREMENTAL", "0")
        .env(format!("CC_{}", triple.replace('-', "_")), programs::c_compiler(arch))
        .env(format!("CFLAGS_{}", triple.replace('-', "_")), cflags.join(" "))
        .env("CC_SHELL_ESCAPED_FLAGS", "1")
        // With the commit's time, each commit would rebuild the C libraries and all crates that use them.
        .env("SOURCE_DATE_EPOCH", "0")
        .env("RK_COMMIT", &commit.id)
        .env_remove("RK_RELEASE_KEY");
    if !arch.is_native() {
        command.args(["--config", &format!("target.{triple}.linker=\"{}\"", programs::c_compiler(arch))]);
    }

    let output_directory = target_directory.join(triple).join("release");
    let is_ordered = can_order_functions(arch)?;
    if is_ordered {
        let linker = link::write_wrapper(&output_directory, &programs::c_compiler(arch))?;
        command.args(["--", &format!("-Clinker={}", linker.display())]);
    }

    programs::run(&mut command).with_context(|| format!("cannot compile rk for {arch}"))?;
    if is_ordered {
        link::report_coverage(&output_directory, !pgo_flags.is_empty())?;
    } else {
        eprintln!(
            "warning: rk will need more memory, because ordering its functions needs GNU ld {OLDEST_LD} or later"
        );
    }

    Ok(output_directory.join("rk"))
}

fn can_order_functions(arch: Arch) -> anyhow::Result<bool> {
    let banner = programs::text(Command::new(programs::c_compiler(arch)).args(["-fuse-ld=bfd", "-Wl,--version"]))?;
    let version = banner.lines().next().and_then(|line| line.rsplit(' ').next());

    Ok(version.is_some_and(|version| at_least(version, OLDEST_LD)))
}

/// Returns `FROM=TO` pairs. A directory follows its parents, because rustc and GCC use the last match.
fn prefix_map(mut directories: Vec<(PathBuf, String)>) -> Vec<String> {
    directories.sort();
    directories.iter().map(|(from, to)| format!("{}={to}", from.display())).collect()
}

fn changes_code(variable: &str) -> bool {
    variable.ends_with("RUSTFLAGS")
        || variable.split('_').any(|word| word == "CFLAGS")
        || variable.starts_with("CARGO_PROFILE_RELEASE_")
        || (variable.starts_with("CARGO_TARGET_") && variable.ends_with("_LINKER"))
        || variable.starts_with("CC_") && variable.contains("linux")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_a_subdirectory_after_its_parent() {
        let directories = vec![("/a/target".into(), "/target".into()), ("/a".into(), "/rk".into())];
        assert_eq!(prefix_map(directories), ["/a=/rk", "/a/target=/target"]);
    }

    #[test]
    fn ignores_only_variables_that_change_the_code() {
        for name in ["RUSTFLAGS", "CARGO_ENCODED_RUSTFLAGS", "TARGET_CFLAGS", "CARGO_PROFILE_RELEASE_LTO"] {
            assert!(changes_code(name), "{name}");
        }
        for name in ["CARGO_BUILD_JOBS", "CARGO_TARGET_DIR", "CARGO_HOME"] {
            assert!(!changes_code(name), "{name}");
        }
    }
}
