//! Writes stub libraries that make a program run with glibc 2.17 and later, on whichever version it is linked.
//!
//! The linker binds each symbol to the newest version in the build machine's glibc. glibc also keeps all older versions
//! of a symbol, so the stubs are derived from it: they have each symbol in the version that was current in 2.17.

use crate::{Result, run};
use object::elf::{SHT_DYNSYM, STT_OBJECT, STT_TLS};
use object::read::elf::{ElfFile64, Sym as _};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The oldest glibc that Rust's standard library supports.
const OLDEST_GLIBC: [u32; 2] = [2, 17];

/// Before glibc 2.34, threads and `dlopen` were in libraries of their own. One symbol in each stub makes the program
/// load that library, where the loader then also finds the others.
const SEPARATE_LIBRARIES: [(&str, &str); 2] = [("libpthread.so.0", "pthread_create"), ("libdl.so.2", "dlopen")];
const LIBC: &str = "libc.so.6";

struct Symbol {
    version: Vec<u32>,
    is_variable: bool,
}

type Symbols = BTreeMap<String, Symbol>;

pub(crate) fn write(directory: &Path) -> Result<()> {
    fs::create_dir_all(directory)?;
    let mut symbols = Symbols::new();
    for library in SEPARATE_LIBRARIES.map(|(library, _)| library).into_iter().chain([LIBC]) {
        let path = locate(library)?;
        let file = fs::read(&path).map_err(|error| format!("cannot read glibc's {}: {error}", path.display()))?;
        read_symbols(&file, &mut symbols)?;
    }
    for (library, symbol) in SEPARATE_LIBRARIES {
        write_stub(directory, library, &symbols.remove_entry(symbol).into_iter().collect())?;
    }
    write_stub(directory, LIBC, &symbols)
}

/// The target's C compiler, without the flag that links rk statically.
fn compiler() -> Result<Command> {
    let compiler = cc::Build::new().debug(false).opt_level(0).cargo_metadata(false).try_get_compiler()?;
    let mut command = Command::new(compiler.path());
    command.args(compiler.args().iter().filter(|argument| *argument != "-static"));
    Ok(command)
}

fn locate(library: &str) -> Result<PathBuf> {
    let output = compiler()?.arg(format!("-print-file-name={library}")).output()?;
    Ok(String::from_utf8(output.stdout)?.trim().into())
}

fn read_symbols(file: &[u8], symbols: &mut Symbols) -> Result<()> {
    let elf = ElfFile64::<object::Endianness>::parse(file)?;
    let (endian, sections) = (elf.endian(), elf.elf_section_table());
    let versions = sections.versions(endian, file)?.ok_or("glibc has no symbol versions")?;
    let table = sections.symbols(endian, file, SHT_DYNSYM)?;
    for (index, symbol) in table.enumerate() {
        if symbol.is_undefined(endian) || symbol.is_absolute(endian) || symbol.st_type() == STT_TLS {
            continue;
        }
        let version = versions.version(versions.version_index(endian, index))?;
        let Some(version) = version.and_then(|version| parse_version(version.name())) else { continue };
        let name = str::from_utf8(table.symbol_name(endian, symbol)?)?;
        if version[..] <= OLDEST_GLIBC[..] && symbols.get(name).is_none_or(|other| other.version < version) {
            symbols.insert(name.to_owned(), Symbol { version, is_variable: symbol.st_type() == STT_OBJECT });
        }
    }
    Ok(())
}

/// Parses `GLIBC_2.2.5`.
fn parse_version(name: &[u8]) -> Option<Vec<u32>> {
    str::from_utf8(name).ok()?.strip_prefix("GLIBC_")?.split('.').map(|part| part.parse().ok()).collect()
}

fn write_stub(directory: &Path, soname: &str, symbols: &Symbols) -> Result<()> {
    let mut source = String::new();
    let mut versions = BTreeMap::<&[u32], String>::new();
    for (name, symbol) in symbols {
        let definition = if symbol.is_variable { format!("long {name} = 0;") } else { format!("void {name}() {{}}") };
        writeln!(source, "{definition}")?;
        write!(versions.entry(&symbol.version).or_default(), "{name}; ")?;
    }
    let mut script = String::new();
    for (version, names) in versions {
        let version: Vec<String> = version.iter().map(u32::to_string).collect();
        writeln!(script, "GLIBC_{} {{ {names}}};", version.join("."))?;
    }
    fs::write(directory.join("stub.c"), source)?;
    fs::write(directory.join("stub.map"), script)?;
    run(compiler()?
        .current_dir(directory)
        .args(["-w", "-ffreestanding", "-fPIC", "-shared", "-nostdlib", "-Wl,--version-script=stub.map", "stub.c"])
        .args([&format!("-Wl,-soname,{soname}"), "-o", soname]))?;
    // The linker looks for `libc.so`. Like glibc's own, this script adds the functions that are linked statically.
    let link_name = soname.trim_end_matches(|character: char| character.is_ascii_digit() || character == '.');
    Ok(fs::write(directory.join(link_name), format!("GROUP({soname} -l:libc_nonshared.a)\n"))?)
}
