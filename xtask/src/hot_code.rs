//! The list of the functions that a running cluster uses. A release has them next to each other, so that they fill few pages
//! of memory (docs/internals/design/builds-and-compatibility.md#function-order).

pub(crate) mod link;
#[cfg(target_arch = "x86_64")]
pub(crate) mod record;
#[cfg(target_arch = "x86_64")]
mod tracer;

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::PathBuf;

use anyhow::Context as _;
use object::{Object as _, ObjectSymbol as _, SymbolKind};
use sha2::{Digest as _, Sha256};

use crate::cargo;

/// A hash of a function's path and type arguments. Unlike the symbol, it does not depend on the architecture, or on the
/// versions of the compiler and the crates.
type FunctionId = u32;

/// The group of each listed function. The group that runs most often is 0.
type Groups = HashMap<FunctionId, usize>;

/// The symbols at each address. The compiler merges equal functions, so an address can have several.
type Functions<'file> = BTreeMap<u64, Vec<&'file str>>;

fn list_path() -> PathBuf {
    cargo::workspace().join("xtask/hot-code/functions.txt")
}

fn read_list() -> anyhow::Result<String> {
    fs::read_to_string(list_path()).with_context(|| format!("cannot read {}", list_path().display()))
}

/// A line is a hexadecimal ID or a comment. An empty line separates two groups.
fn parse_list(text: &str) -> anyhow::Result<Groups> {
    let mut groups = Groups::new();
    let mut group = 0;
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        if line.is_empty() {
            group += 1;
            continue;
        }

        let id = FunctionId::from_str_radix(line, 16);
        groups.insert(id.with_context(|| format!("{} has the invalid line {line:?}", list_path().display()))?, group);
    }

    Ok(groups)
}

fn short_hash(text: &str) -> u32 {
    let digest = Sha256::digest(text);
    u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]])
}

fn function_id(symbol: &str) -> FunctionId {
    // The alternate format omits the hashes of the crates.
    short_hash(&format!("{:#}", rustc_demangle::demangle(symbol)))
}

/// The C libraries are small, and most of their functions have no section of their own.
fn rust_functions<'file>(executable: &object::File<'file>) -> Functions<'file> {
    let mut functions = Functions::new();
    for symbol in executable.symbols().filter(|symbol| symbol.kind() == SymbolKind::Text && symbol.size() > 0) {
        if let Some(name) = symbol.name().ok().filter(|name| rustc_demangle::try_demangle(name).is_ok()) {
            functions.entry(symbol.address()).or_default().push(name);
        }
    }

    functions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_depends_on_the_type_arguments_but_not_on_the_hash_of_the_crate() {
        let for_u8 = function_id("_RINvCs1234_5store3gethE");

        assert_eq!(for_u8, short_hash("store::get::<u8>"));
        assert_eq!(for_u8, function_id("_RINvCs5678_5store3gethE"));
        assert_ne!(for_u8, function_id("_RINvCs1234_5store3getmE"));
    }

    #[test]
    fn parses_groups_and_rejects_other_text() {
        assert_eq!(parse_list("# idle\r\n0a\r\n\r\n# startup\r\n01\r\n").unwrap(), Groups::from([(10, 0), (1, 1)]));
        assert!(parse_list("0a\n<<<<<<< HEAD\n").is_err());
    }

    #[test]
    fn the_committed_list_has_the_main_function() {
        assert!(parse_list(&read_list().unwrap()).unwrap().contains_key(&short_hash("rk::main")));
    }
}
