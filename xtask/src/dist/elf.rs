//! Checks that a file is a static executable that loads on every kernel of its architecture.

use anyhow::{Context as _, ensure};

use crate::arch::Arch;

const ET_EXEC: u64 = 2;
const ET_DYN: u64 = 3;
const PT_LOAD: u64 = 1;
const PT_INTERP: u64 = 3;

/// The largest page size that the architecture's kernels use. The smaller sizes divide it.
pub(super) fn largest_page_size(arch: Arch) -> u64 {
    match arch {
        Arch::Amd64 => 4096,
        Arch::Arm64 | Arch::Ppc64le => 65536,
    }
}

fn machine(arch: Arch) -> u64 {
    match arch {
        Arch::Amd64 => 62,
        Arch::Arm64 => 183,
        Arch::Ppc64le => 21,
    }
}

fn slice(file: &[u8], offset: u64, length: u64) -> anyhow::Result<&[u8]> {
    let range = usize::try_from(offset)?..usize::try_from(offset.saturating_add(length))?;
    file.get(range).context("the file is truncated")
}

fn number(bytes: &[u8], offset: u64, length: u64) -> anyhow::Result<u64> {
    Ok(slice(bytes, offset, length)?.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte)))
}

pub(super) fn check(file: &[u8], arch: Arch) -> anyhow::Result<()> {
    ensure!(file.starts_with(b"\x7fELF\x02\x01"), "the file is not a 64-bit little-endian ELF file");
    ensure!(
        [ET_EXEC, ET_DYN].contains(&number(file, 16, 2)?) && number(file, 24, 8)? != 0,
        "the file is not an executable"
    );
    let found = number(file, 18, 2)?;
    let other = Arch::ALL.into_iter().find(|other| machine(*other) == found);
    ensure!(other == Some(arch), "the file is for {}", other.map_or(format!("ELF machine {found}"), |a| a.to_string()));
    let page = largest_page_size(arch);
    for header in slice(file, number(file, 32, 8)?, number(file, 56, 2)? * 56)?.chunks(56) {
        let kind = number(header, 0, 4)?;
        ensure!(kind != PT_INTERP, "the file is dynamically linked");
        if kind == PT_LOAD {
            let (offset, address, alignment) = (number(header, 8, 8)?, number(header, 16, 8)?, number(header, 48, 8)?);
            slice(file, offset, number(header, 32, 8)?)?;
            ensure!(
                alignment >= page && offset % page == address % page,
                "a segment is not aligned for kernels with {} KiB pages",
                page / 1024
            );
        }
    }
    section_headers(file).map(drop)
}

fn section_headers(file: &[u8]) -> anyhow::Result<&[u8]> {
    slice(file, number(file, 40, 8)?, number(file, 60, 2)? * 64)
}

/// The version that rustc recorded in the section `.comment`, such as `1.95.0 (59807616e 2026-04-14)`.
pub(super) fn rustc_version(file: &[u8]) -> Option<&str> {
    let headers: Vec<_> = section_headers(file).ok()?.chunks(64).collect();
    let content = |header: &[u8]| slice(file, number(header, 24, 8).ok()?, number(header, 32, 8).ok()?).ok();
    let names = content(headers.get(usize::try_from(number(file, 62, 2).ok()?).ok()?)?)?;
    let name = |header: &[u8]| slice(names, number(header, 0, 4).ok()?, 9).ok();
    let comments = content(headers.iter().find(|header| name(header) == Some(b".comment\0"))?)?;
    comments.split(|byte| *byte == 0).find_map(|comment| str::from_utf8(comment).ok()?.strip_prefix("rustc version "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn executable(arch: Arch, segment: u64, alignment: u64) -> Vec<u8> {
        let mut file = b"\x7fELF\x02\x01".to_vec();
        file.resize(120, 0);
        let header = [(16, 2, ET_EXEC), (18, 2, machine(arch)), (24, 8, 1), (32, 8, 64), (56, 2, 1)];
        for (offset, length, value) in header.into_iter().chain([(64, 4, segment), (96, 8, 120), (112, 8, alignment)]) {
            file[offset..offset + length].copy_from_slice(&value.to_le_bytes()[..length]);
        }
        file
    }

    #[test]
    fn accepts_a_static_executable() {
        check(&executable(Arch::Amd64, PT_LOAD, 4096), Arch::Amd64).unwrap();
        check(&executable(Arch::Arm64, PT_LOAD, 65536), Arch::Arm64).unwrap();
    }

    #[test]
    fn rejects_a_file_that_would_not_run() {
        for (file, reason) in [
            (b"#!/bin/sh".to_vec(), "not a 64-bit"),
            (executable(Arch::Amd64, PT_LOAD, 65536), "is for amd64"),
            (executable(Arch::Arm64, PT_INTERP, 65536), "dynamically linked"),
            (executable(Arch::Arm64, PT_LOAD, 16384), "64 KiB pages"),
            (executable(Arch::Arm64, PT_LOAD, 65536)[..100].to_vec(), "truncated"),
        ] {
            let error = check(&file, Arch::Arm64).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn reads_the_compiler_version() {
        let test_executable = std::fs::read(std::env::current_exe().unwrap()).unwrap();
        assert!(rustc_version(&test_executable).unwrap().starts_with("1."));
    }
}
