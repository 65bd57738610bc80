//! Reads the ELF note in which a compatibility `libcuda` lists the drivers and GPUs that it supports.
//!
//! The file comes from an image, so every offset is checked and every read is bounded.

use serde::Deserialize;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

const SECTION: &[u8] = b".note.cuda.fwd_compatibility\0";
const OWNER: &[u8] = b"NVIDIA Corporation\0";
const SHT_NOTE: u64 = 7;
const SECTION_HEADER: u64 = 64;
const NOTE_HEADER: usize = 12;
/// The longest section table, name table or note that is read.
const MAX_READ: u64 = 64 << 10;

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct Note {
    #[serde(rename = "CUDA version", alias = "CUDA Version")]
    pub(super) cuda: String,
    /// The major versions of the supported kernel drivers.
    #[serde(rename = "driver", alias = "Driver")]
    pub(super) branches: Vec<u32>,
    /// The supported GPUs, as values of `nvmlBrandType_t`.
    #[serde(rename = "device", alias = "Device")]
    pub(super) brands: Vec<u32>,
}

/// `None` if the library has no note, as in older CUDA releases.
pub(super) fn read(file: &File) -> io::Result<Option<Note>> {
    let header = read_at(file, 0, 64)?;
    if !header.starts_with(b"\x7fELF\x02\x01") {
        return Err(invalid("not a 64-bit little-endian ELF file"));
    }
    let table = read_at(file, number(&header, 40, 8)?, number(&header, 60, 2)? * SECTION_HEADER)?;
    let sections: Vec<_> = table.chunks_exact(index(SECTION_HEADER)).collect();
    let content = |section: &[u8]| read_at(file, number(section, 24, 8)?, number(section, 32, 8)?);
    let Some(names) = sections.get(index(number(&header, 62, 2)?)) else { return Ok(None) };
    let names = content(names)?;
    for section in sections {
        let name = names.get(index(number(section, 0, 4)?)..).unwrap_or_default();
        if number(section, 4, 4)? == SHT_NOTE && name.starts_with(SECTION) {
            return parse(&content(section)?);
        }
    }
    Ok(None)
}

fn parse(note: &[u8]) -> io::Result<Option<Note>> {
    let (owner_length, length) = (index(number(note, 0, 4)?), index(number(note, 4, 4)?));
    if length == 0 || !note.get(NOTE_HEADER..).is_some_and(|owner| owner.starts_with(OWNER)) {
        return Ok(None);
    }
    let rest = note.get(NOTE_HEADER + owner_length.next_multiple_of(4)..).unwrap_or_default();
    let json = rest.get(..length).unwrap_or(rest).split(|byte| *byte == 0).next().unwrap_or_default();
    serde_json::from_slice(json).map(Some).map_err(|_| invalid("the note is not valid JSON"))
}

fn read_at(file: &File, offset: u64, length: u64) -> io::Result<Vec<u8>> {
    if length > MAX_READ {
        return Err(invalid("an ELF section is too large"));
    }
    let mut bytes = vec![0; index(length)];
    file.read_exact_at(&mut bytes, offset).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => invalid("the file is truncated"),
        _ => error,
    })?;
    Ok(bytes)
}

/// A little-endian number of `width` bytes.
fn number(bytes: &[u8], at: usize, width: usize) -> io::Result<u64> {
    let bytes = bytes.get(at..at + width).ok_or_else(|| invalid("the note is truncated"))?;
    Ok(crate::elf::number(bytes))
}

fn index(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// An ELF file that has only a name table and a note with this text.
    pub(in crate::cuda_compat) fn library(json: &str) -> Vec<u8> {
        let word = |number: usize| u32::try_from(number).unwrap().to_le_bytes();
        let note =
            [&word(OWNER.len())[..], &word(json.len() + 1), &[0; 4], OWNER, &[0], json.as_bytes(), &[0]].concat();
        let mut file = vec![0; 192];
        file[..6].copy_from_slice(b"\x7fELF\x02\x01");
        let (names_at, note_at) = (192, 192 + SECTION.len());
        let fields =
            [(40, 64), (60, 2), (88, names_at), (96, SECTION.len()), (132, 7), (152, note_at), (160, note.len())];
        for (at, value) in fields {
            file[at..at + 4].copy_from_slice(&word(value));
        }
        [&file, SECTION, &note].concat()
    }

    fn read_bytes(bytes: &[u8]) -> io::Result<Option<Note>> {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(bytes, 0).unwrap();
        read(&file)
    }

    #[test]
    fn reads_versions_branches_and_brands() {
        let json = r#"{"format":1,"CUDA version":"13.1","driver":[535,550],"device":[1,2]}"#;
        let expected = Note { cuda: "13.1".into(), branches: vec![535, 550], brands: vec![1, 2] };
        assert_eq!(read_bytes(&library(json)).unwrap(), Some(expected));
        assert!(read_bytes(&library(r#"{"format":1,}"#)).is_err());
    }

    #[test]
    fn survives_truncated_and_corrupt_files() {
        let whole = library("{}");
        for at in 0..whole.len() {
            assert!(read_bytes(&whole[..at]).is_err(), "{at}");
            let mut corrupt = whole.clone();
            corrupt[at] = 0xff;
            assert!(read_bytes(&corrupt).ok().flatten().is_none_or(|note| note == Note::default()), "{at}");
        }
    }
}
