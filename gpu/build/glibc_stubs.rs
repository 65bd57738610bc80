//! Writes stub libraries that make a program run with glibc 2.17 and later, on whichever version it is linked.
//!
//! The linker binds each symbol to the newest version in the build machine's glibc. glibc also keeps all older versions
//! of a symbol, so the stubs are derived from it: they have each symbol in the version that was current in 2.17.

use crate::{Result, run};
use object::elf::{SHT_DYNSYM, STT_OBJECT, STT_TLS};
use object::read::elf::{ElfFile64, Sym as _};
use std::collections::BTreeMap;
use std::env;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;

/// The oldest glibc that Rust's standard library supports.
const OLDEST_GLIBC: [u32; 2] = [2, 17];

/// Before glibc 2.34, threads and `dlopen` were in libraries of their own. One symbol in each stub makes the program
/// load that library, where the loader then also finds the others.
const SEPARATE_LIBRARIES: [(&str, &str, &str); 2] =
    [("libpthread.so.0", "libpthread.so", "pthread_create"), ("libdl.so.2", "libdl.so", "dlopen")];
const LIBC: &str = "libc.so.6";

struct Symbol {
    version: Vec<u32>,
    is_variable: bool,
}

type Symbols = BTreeMap<String, Symbol>;

pub(crate) fn write(directory: &Path) -> Result<()> {
    fs::create_dir_all(directory)?;
    let loader = match env::var("CARGO_CFG_TARGET_ARCH")?.as_str() {
        "x86_64" => "ld-linux-x86-64.so.2",
        "aarch64" => "ld-linux-aarch64.so.1",
        "powerpc64" => "ld64.so.2",
        other => return Err(format!("rk does not support the architecture {other}").into()),
    };
    write_stub(directory, loader, &read_symbols(&[loader])?)?;
    let mut symbols = read_symbols(&[LIBC, SEPARATE_LIBRARIES[0].0, SEPARATE_LIBRARIES[1].0])?;
    for (library, link_name, symbol) in SEPARATE_LIBRARIES {
        write_stub(directory, library, &symbols.remove_entry(symbol).into_iter().collect())?;
        fs::write(directory.join(link_name), format!("INPUT({library})\n"))?;
    }
    write_stub(directory, LIBC, &symbols)?;
    Ok(fs::write(directory.join("libc.so"), format!("GROUP({LIBC} -l:libc_nonshared.a AS_NEEDED({loader}))\n"))?)
}

/// The target's C compiler, without the flag that links rk statically.
fn compiler() -> Result<Command> {
    let compiler = cc::Build::new().debug(false).opt_level(0).cargo_metadata(false).try_get_compiler()?;
    let mut command = Command::new(compiler.path());
    command.args(compiler.args().iter().filter(|argument| *argument != "-static"));
    Ok(command)
}

/// The symbols that glibc 2.17 has in these libraries.
fn read_symbols(libraries: &[&str]) -> Result<Symbols> {
    let mut symbols = Symbols::new();
    for library in libraries {
        let path = String::from_utf8(compiler()?.arg(format!("-print-file-name={library}")).output()?.stdout)?;
        let file = fs::read(path.trim()).map_err(|error| format!("cannot read glibc's {library}: {error}"))?;
        add_symbols(&file, &mut symbols)?;
    }
    Ok(symbols)
}

fn add_symbols(file: &[u8], symbols: &mut Symbols) -> Result<()> {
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
        .args([&format!("-Wl,-soname,{soname}"), "-o", soname]))
}
