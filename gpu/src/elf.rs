//! Reads the architecture and the dynamic loader from ELF files.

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

/// The program loader that a 64-bit program names (`PT_INTERP`).
pub(crate) fn interpreter(path: &Path) -> Option<PathBuf> {
    let file = File::open(path).ok()?;
    let mut head = [0; 64];
    file.read_exact_at(&mut head, 0).ok()?;
    if !head.starts_with(b"\x7fELF\x02") {
        return None;
    }
    let headers = u64_at(&head, 32)?;
    let count = u64::from(u16::from_le_bytes([head[56], head[57]]));
    for index in 0..count {
        let mut header = [0; 56];
        file.read_exact_at(&mut header, headers + index * 56).ok()?;
        if header[..4] == [3, 0, 0, 0] {
            let mut name = vec![0; usize::try_from(u64_at(&header, 32)?.min(4096)).ok()?];
            file.read_exact_at(&mut name, u64_at(&header, 8)?).ok()?;
            return String::from_utf8(name).ok().map(|name| name.trim_end_matches('\0').into());
        }
    }
    None
}

fn u64_at(bytes: &[u8], place: usize) -> Option<u64> {
    bytes.get(place..place + 8)?.try_into().ok().map(u64::from_le_bytes)
}
