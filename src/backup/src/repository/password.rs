//! The repository password. A password file gives the same password as it does in restic.

use anyhow::{Context, ensure};
use std::io::Read;
use std::path::Path;

pub(super) const VARIABLE: &str = "RK_BACKUP_PASSWORD";
const MAX_FILE_BYTES: u64 = 64 << 10;

/// Reads the file, or the environment variable if there is no file.
pub(super) fn read(file: Option<&Path>) -> anyhow::Result<String> {
    let Some(path) = file else {
        let password = std::env::var_os(VARIABLE).filter(|password| !password.is_empty());
        let password = password
            .with_context(|| format!("the repository password is missing: pass --password-file, or set {VARIABLE}"))?;
        return password.into_string().ok().with_context(|| format!("{VARIABLE} is not valid UTF-8"));
    };
    let read = || {
        let mut bytes = Vec::new();
        std::fs::File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
        ensure!(bytes.len() as u64 <= MAX_FILE_BYTES, "it is larger than 64 KiB");
        decode(&bytes)
    };
    read().with_context(|| format!("cannot read the password file {}", path.display()))
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, and removes the surrounding white space.
fn decode(bytes: &[u8]) -> anyhow::Result<String> {
    let text = objects::yaml::text(bytes).ok().context("it is not a text file")?;
    let password = text.trim();
    ensure!(!password.is_empty(), "it is empty");
    Ok(password.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_line_endings_and_byte_order_marks() {
        for file in
            [&b"a b"[..], b"a b\n", b"a b\r\n", b"  a b \n\n", b"\xef\xbb\xbfa b\r\n", b"\xff\xfea\0 \0b\0\r\0\n\0"]
        {
            assert_eq!(decode(file).unwrap(), "a b", "{file:?}");
        }
    }

    #[test]
    fn keeps_all_lines() {
        assert_eq!(decode(b"one\r\ntwo\r\n").unwrap(), "one\r\ntwo");
    }

    #[test]
    fn rejects_empty_binary_and_large_files() {
        assert!(decode(b" \n").unwrap_err().to_string().contains("empty"));
        assert!(decode(b"a\xff\xfd").unwrap_err().to_string().contains("not a text file"));
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "a".repeat(70_000)).unwrap();
        assert!(format!("{:#}", read(Some(file.path())).unwrap_err()).contains("64 KiB"));
    }
}
