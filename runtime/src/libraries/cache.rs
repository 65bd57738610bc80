//! Reads and writes glibc's loader cache (`glibc-ld.so.cache1.1`): a header, entries in the loader's order, and a
//! string table.
//!
//! CPU-specific entries (`glibc-hwcaps`) point into an extension section and are dropped; each such library also has a
//! generic entry.

use std::cmp::Ordering;
use std::collections::HashMap;

const MAGIC: &[u8] = b"glibc-ld.so.cache1.1";
/// Older `ldconfig` versions write this format before the new one.
const OLD_MAGIC: &[u8] = b"ld.so-1.7.0";
const HEAD: usize = 48;
const ENTRY: usize = 24;
/// With [`MAX_NAME_BYTES`], this bounds the time for sorting an image's cache. A large distribution has a few thousand.
const MAX_ENTRIES: usize = 32_768;
/// The kernel's limits for a file name and a path.
const MAX_NAME_BYTES: usize = 255;
const MAX_PATH_BYTES: usize = 4095;
const LITTLE_ENDIAN: u8 = 2;
/// Marks `hwcap` as an index into the `glibc-hwcaps` section.
const HWCAP_EXTENSION: u64 = 1 << 62;
/// The flags of a native glibc library.
#[cfg(target_arch = "aarch64")]
const NATIVE: u32 = 0x0a03;
#[cfg(target_arch = "powerpc64")]
const NATIVE: u32 = 0x0503;
#[cfg(target_arch = "x86_64")]
const NATIVE: u32 = 0x0303;
/// The flags of a 32-bit glibc library.
const FLAGS_32_BIT: u32 = 0x0003;

/// A library and the name by which programs load it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Library {
    pub name: String,
    pub path: String,
    pub is_32_bit: bool,
}

struct Entry {
    flags: u32,
    hwcap: u64,
    name: Vec<u8>,
    path: Vec<u8>,
}

/// Builds a cache in which `libraries` take precedence over the existing entries. An unreadable cache is ignored.
pub(super) fn merge(former: &[u8], libraries: Vec<Library>) -> Vec<u8> {
    let new = libraries.into_iter().map(|library| {
        let (name, path) = (library.name.into_bytes(), library.path.into_bytes());
        Entry { flags: if library.is_32_bit { FLAGS_32_BIT } else { NATIVE }, hwcap: 0, name, path }
    });
    let mut entries: Vec<_> = new.chain(parse(former).unwrap_or_default()).collect();
    // The loader uses the first entry with a name, and the sort is stable.
    entries.sort_by(|a, b| order(&b.name, &a.name));
    render(&entries)
}

fn number(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at.checked_add(4)?)?.try_into().ok()?))
}

fn offset_at(bytes: &[u8], at: usize) -> Option<usize> {
    usize::try_from(number(bytes, at)?).ok()
}

fn parse(bytes: &[u8]) -> Option<Vec<Entry>> {
    let start = match bytes.starts_with(OLD_MAGIC) {
        true => offset_at(bytes, 12)?.checked_mul(12)?.checked_add(16)?.checked_next_multiple_of(8)?,
        false => 0,
    };
    let bytes = bytes.get(start..)?;
    if !bytes.starts_with(MAGIC) {
        return None;
    }
    let count = offset_at(bytes, 20).filter(|count| *count <= MAX_ENTRIES)?.min(bytes.len() / ENTRY);
    let text = |field: usize, limit: usize| {
        let text = bytes.get(offset_at(bytes, field)?..)?.split(|byte| *byte == 0).next()?;
        (text.len() <= limit).then(|| text.to_vec())
    };
    // Bound the total size: many entries that point to one long string would exhaust memory.
    let mut remaining = bytes.len().saturating_mul(4);
    let mut entries = Vec::with_capacity(count);
    for at in (0..count).map(|index| HEAD + index * ENTRY) {
        let hwcap = u64::from(number(bytes, at + 16)?) | u64::from(number(bytes, at + 20)?) << 32;
        if hwcap & HWCAP_EXTENSION == 0 {
            let (name, path) = (text(at + 4, MAX_NAME_BYTES)?, text(at + 8, MAX_PATH_BYTES)?);
            remaining = remaining.checked_sub(name.len() + path.len())?;
            entries.push(Entry { flags: number(bytes, at)?, hwcap, name, path });
        }
    }
    Some(entries)
}

fn render(entries: &[Entry]) -> Vec<u8> {
    let strings_at = HEAD + entries.len() * ENTRY;
    let mut strings: Vec<u8> = Vec::new();
    let mut known: HashMap<&[u8], u32> = HashMap::new();
    let mut table = Vec::with_capacity(entries.len() * ENTRY);
    let short = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    for entry in entries {
        let mut intern = |text| {
            *known.entry(text).or_insert_with(|| {
                let at = short(strings_at + strings.len());
                strings.extend_from_slice(text);
                strings.push(0);
                at
            })
        };
        for field in [entry.flags, intern(&entry.name), intern(&entry.path), 0] {
            table.extend(field.to_le_bytes());
        }
        table.extend(entry.hwcap.to_le_bytes());
    }
    let mut file = MAGIC.to_vec();
    file.extend(short(entries.len()).to_le_bytes());
    file.extend(short(strings.len()).to_le_bytes());
    file.push(LITTLE_ENDIAN);
    file.resize(HEAD, 0);
    file.extend(table);
    file.extend(strings);
    file
}

/// The loader's name order, which compares runs of digits as numbers. The table is sorted in reverse.
fn order(mut a: &[u8], mut b: &[u8]) -> Ordering {
    loop {
        let (left, right) = (digits(a), digits(b));
        let step = match (left, right, a.first(), b.first()) {
            (0, 0, None, None) => return Ordering::Equal,
            (0, 0, x, y) if x == y => (1, 1),
            (0, 0, x, y) => return x.cmp(&y),
            // A number sorts after any other character, and the end of the name before it.
            (0, ..) => return Ordering::Less,
            (_, 0, ..) => return Ordering::Greater,
            _ => match value(&a[..left]).cmp(&value(&b[..right])) {
                Ordering::Equal => (left, right),
                other => return other,
            },
        };
        (a, b) = (&a[step.0..], &b[step.1..]);
    }
}

fn digits(text: &[u8]) -> usize {
    text.iter().take_while(|byte| byte.is_ascii_digit()).count()
}

fn value(digits: &[u8]) -> u64 {
    digits.iter().fold(0, |sum: u64, digit| sum.saturating_mul(10).saturating_add(u64::from(digit - b'0')))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    fn library(name: &str) -> Library {
        Library { name: name.into(), path: format!("/drivers/{name}"), is_32_bit: false }
    }

    fn paths(cache: &[u8]) -> Vec<String> {
        let entries = parse(cache).unwrap();
        entries.into_iter().map(|entry| String::from_utf8(entry.path).unwrap()).collect()
    }

    #[test]
    fn orders_digits_numerically() {
        for (less, greater) in
            [("libc.so.6", "libc.so.10"), ("liba.so", "liba1.so"), ("lib", "liba"), ("liba.so.1", "libb.so.1")]
        {
            assert_eq!(order(less.as_bytes(), greater.as_bytes()), Ordering::Less, "{less} {greater}");
            assert_eq!(order(greater.as_bytes(), less.as_bytes()), Ordering::Greater, "{greater} {less}");
        }
        assert_eq!(order(b"libx.so.1", b"libx.so.1"), Ordering::Equal);
    }

    #[test]
    fn keeps_existing_entries_after_new_ones() {
        let first = merge(b"no cache", vec![library("libcuda.so.1"), library("libz.so.1")]);
        let own = Library { path: "/new/libcuda.so.1".into(), ..library("libcuda.so.1") };
        let second = merge(&first, vec![own]);
        assert_eq!(paths(&second), ["/drivers/libz.so.1", "/new/libcuda.so.1", "/drivers/libcuda.so.1"]);
    }

    #[test]
    fn ignores_corrupt_cache() {
        let whole = merge(&[], vec![library("liba.so"), library("libb.so")]);
        for end in 0..whole.len() {
            merge(&whole[..end], Vec::new());
        }
        let mut wild = whole;
        wild[HEAD + 4..HEAD + 12].fill(0xff);
        assert_eq!(paths(&merge(&wild, vec![library("libc.so")])), ["/drivers/libc.so"]);
    }

    #[test]
    fn rejects_entries_that_repeat_one_long_string() {
        let mut crafted = merge(&[], (0..100).map(|number| library(&format!("lib{number}.so"))).collect());
        let end = u32::try_from(crafted.len()).unwrap().to_le_bytes();
        for entry in crafted[HEAD..HEAD + 100 * ENTRY].chunks_exact_mut(ENTRY) {
            entry[4..8].copy_from_slice(&end);
            entry[8..12].copy_from_slice(&end);
        }
        crafted.resize(crafted.len() + MAX_NAME_BYTES, b'x');
        assert_eq!(paths(&merge(&crafted, vec![library("libc.so")])), ["/drivers/libc.so"]);
    }

    #[test]
    fn ignores_a_cache_that_is_expensive_to_sort() {
        let count = |name: &str, copies: usize| {
            let former = merge(&[], vec![Library { path: String::new(), ..library(name) }; copies]);
            paths(&merge(&former, Vec::new())).len()
        };
        assert_eq!([255, 256].map(|length| count(&"1".repeat(length), 1)), [1, 0]);
        assert_eq!([MAX_ENTRIES, MAX_ENTRIES + 1].map(|copies| count("a", copies)), [MAX_ENTRIES, 0]);
    }

    /// Checks the result with glibc's own reader, starting from the host's cache.
    #[test]
    fn ldconfig_reads_generated_cache() {
        let (Ok(former), Ok(_)) =
            (std::fs::read("/etc/ld.so.cache"), Command::new("/sbin/ldconfig").arg("-V").output())
        else {
            skip::because!("this machine has no ldconfig and cache");
            return;
        };
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), merge(&former, vec![library("libcuda.so.1")])).unwrap();
        let output = Command::new("/sbin/ldconfig").arg("-p").arg("-C").arg(file.path()).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.contains("libcuda.so.1 (libc6") && text.contains("=> /drivers/libcuda.so.1"), "{text}");
        assert!(text.contains("libc.so.6 "), "{text}");
    }
}
