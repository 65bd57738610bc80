//! Reads the architecture, the dynamic loader and the soname from ELF files.

use std::ffi::CStr;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The architecture that rk itself runs on.
    Native,
    /// 32 bits.
    Compat,
    Foreign,
}

#[cfg(target_arch = "x86_64")]
const MACHINE: u16 = nix::libc::EM_X86_64;
#[cfg(target_arch = "aarch64")]
const MACHINE: u16 = nix::libc::EM_AARCH64;
#[cfg(target_arch = "powerpc64")]
const MACHINE: u16 = nix::libc::EM_PPC64;

pub(crate) fn kind(path: &Path) -> Option<Kind> {
    let mut head = [0; 20];
    File::open(path).ok()?.read_exact(&mut head).ok()?;
    if !head.starts_with(b"\x7fELF") {
        return None;
    }
    Some(match (head[4], u16::from_le_bytes([head[18], head[19]])) {
        (1, _) => Kind::Compat,
        (2, MACHINE) => Kind::Native,
        _ => Kind::Foreign,
    })
}

const PT_LOAD: u64 = 1;
const PT_DYNAMIC: u64 = 2;
const PT_INTERP: u64 = 3;
const DT_STRTAB: u64 = 5;
const DT_SONAME: u64 = 14;
/// The most bytes that are read of a string or of the dynamic section.
const READ_LIMIT: u64 = 4096;

/// The dynamic loader of a program.
pub(crate) fn interpreter(path: &Path) -> Option<PathBuf> {
    let elf = Elf::open(path)?;
    elf.string(elf.segment(PT_INTERP)?.offset).map(PathBuf::from)
}

/// The soname of a library, if it is a valid file name.
pub(crate) fn soname(path: &Path) -> Option<String> {
    let elf = Elf::open(path)?;
    let dynamic = elf.segment(PT_DYNAMIC)?;
    let entries = elf.read(dynamic.offset, dynamic.size.min(READ_LIMIT))?;
    let value = |tag: u64| {
        let entries = entries.chunks_exact(2 * elf.word).map(|entry| entry.split_at(elf.word));
        entries.map(|(tag, value)| (number(tag), number(value))).find(|entry| entry.0 == tag).map(|entry| entry.1)
    };
    let address = value(DT_STRTAB)?.checked_add(value(DT_SONAME)?)?;
    let offset = elf.segments.iter().filter(|segment| segment.kind == PT_LOAD).find_map(|segment| {
        address.checked_sub(segment.address).filter(|offset| *offset < segment.size)?.checked_add(segment.offset)
    })?;
    elf.string(offset).filter(|name| name.contains(".so") && !name.contains('/'))
}

/// A little-endian ELF file.
struct Elf {
    file: File,
    /// The size of an address in bytes.
    word: usize,
    segments: Vec<Segment>,
}

struct Segment {
    kind: u64,
    offset: u64,
    address: u64,
    size: u64,
}

impl Elf {
    fn open(path: &Path) -> Option<Self> {
        let mut elf = Self { file: File::open(path).ok()?, word: 0, segments: Vec::new() };
        let header = elf.read(0, 64).filter(|header| header.len() == 64)?;
        let (word, table, count, entry_size) = match &header[..5] {
            b"\x7fELF\x01" => (4, &header[28..32], &header[44..46], 32_u8),
            b"\x7fELF\x02" => (8, &header[32..40], &header[56..58], 56),
            _ => return None,
        };
        let table = elf.read(number(table), number(count) * u64::from(entry_size))?;
        let segment = |entry: &[u8]| {
            let field = |index: usize| number(&entry[index * word..][..word]);
            Segment { kind: number(&entry[..4]), offset: field(1), address: field(2), size: field(4) }
        };
        elf.word = word;
        elf.segments = table.chunks_exact(entry_size.into()).map(segment).collect();
        Some(elf)
    }

    fn segment(&self, kind: u64) -> Option<&Segment> {
        self.segments.iter().find(|segment| segment.kind == kind)
    }

    /// Returns fewer bytes at the end of the file.
    fn read(&self, offset: u64, length: u64) -> Option<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(length).ok()?];
        let length = self.file.read_at(&mut bytes, offset).ok()?;
        bytes.truncate(length);
        Some(bytes)
    }

    fn string(&self, offset: u64) -> Option<String> {
        let bytes = self.read(offset, READ_LIMIT)?;
        CStr::from_bytes_until_nul(&bytes).ok()?.to_str().ok().map(str::to_owned)
    }
}

pub(crate) fn number(little_endian: &[u8]) -> u64 {
    little_endian.iter().rev().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}
