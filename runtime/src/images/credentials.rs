//! Parses credentials in Docker's config format, as used by image pull secrets and the registries file.

use super::Auth;
use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};

/// Padding is optional, because Docker Desktop omits it.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

impl Auth {
    /// Parses the `auth` field: `user:password` in base64, possibly over several lines.
    pub fn from_docker(field: &str) -> Option<Self> {
        let packed: String = field.split_whitespace().collect();
        let pair = String::from_utf8(BASE64.decode(packed).ok()?).ok()?;
        let (username, password) = pair.split_once(':')?;
        Some(Self::Basic { username: username.to_owned(), password: password.trim_end_matches('\0').to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_missing_padding_and_line_breaks() {
        let pair = Some(Auth::Basic { username: "me".into(), password: "secret".into() });
        for field in ["bWU6c2VjcmV0", "bWU6c2VjcmV0AA==", "bWU6c2VjcmV0AA", "bWU6\r\nc2Vj\ncmV0\n"] {
            assert_eq!(Auth::from_docker(field), pair, "{field:?}");
        }
        for field in ["", "me:secret", "bWU=", "/w"] {
            assert_eq!(Auth::from_docker(field), None, "{field:?}");
        }
    }
}
