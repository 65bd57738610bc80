//! A name from outside the node that becomes one component of a path.

use std::fmt;
use std::ops::Deref;
use std::path::Path;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Linux's `NAME_MAX`.
const MAX_BYTES: usize = 255;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} cannot be the name of a file")]
pub(crate) struct InvalidFileName(String);

/// Joined to a directory, it always names an entry of that directory. It also has no control characters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct FileName(String);

impl TryFrom<String> for FileName {
    type Error = InvalidFileName;

    fn try_from(text: String) -> Result<Self, InvalidFileName> {
        let is_special = matches!(text.as_str(), "" | "." | "..");
        if is_special || text.len() > MAX_BYTES || text.contains('/') || text.contains(char::is_control) {
            return Err(InvalidFileName(text));
        }
        Ok(Self(text))
    }
}

impl FromStr for FileName {
    type Err = InvalidFileName;

    fn from_str(text: &str) -> Result<Self, InvalidFileName> {
        Self::try_from(text.to_owned())
    }
}

impl Deref for FileName {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl AsRef<Path> for FileName {
    fn as_ref(&self) -> &Path {
        Path::new(&self.0)
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_one_path_component() {
        for valid in ["pvc-1", "Disk.CSI.example", "iqn.2001-04.com.example:disk", "..data", &"n".repeat(255)] {
            assert_eq!(valid.parse::<FileName>().unwrap().to_string(), valid);
        }
        for invalid in ["", ".", "..", "../x", "/etc", "a/b", "a/", "a\0b", "a\nb", &"n".repeat(256)] {
            assert!(invalid.parse::<FileName>().is_err(), "{invalid:?}");
            assert!(serde_json::from_value::<FileName>(invalid.into()).is_err(), "{invalid:?}");
        }
    }
}
