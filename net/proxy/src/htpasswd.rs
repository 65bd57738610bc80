//! Verifies `htpasswd` password hashes: `$apr1$` (the default), bcrypt, `{SHA}`, `{SSHA}` and `{PLAIN}`.

use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bcrypt::HashParts;

const APR1: &str = "$apr1$";
const ROUNDS: usize = 1000;
/// The same limit as `htpasswd`. Each byte is hashed a thousand times.
const MAX_PASSWORD_BYTES: usize = 255;
/// The order in which the hash bytes are encoded, three bytes per four characters.
const ORDER: [[usize; 3]; 5] = [[0, 6, 12], [1, 7, 13], [2, 8, 14], [3, 9, 15], [4, 10, 5]];
/// Accepted bcrypt costs. Each step doubles the time, and 12 takes a quarter of a second. Higher costs would let any
/// client exhaust the CPU.
const BCRYPT_COSTS: RangeInclusive<u32> = 4..=12;
const DIGITS: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// Whether the hash format is supported.
pub fn is_supported_password_hash(hash: &str) -> bool {
    is_quick(hash) || hash.starts_with(APR1) || is_bcrypt(hash)
}

fn is_bcrypt(hash: &str) -> bool {
    let is_of_it = ["$2y$", "$2b$", "$2a$"].iter().any(|form| hash.starts_with(form));
    is_of_it && hash.parse::<HashParts>().is_ok_and(|parts| BCRYPT_COSTS.contains(&parts.get_cost()))
}

/// Whether the hash is cheap to verify.
pub(crate) fn is_quick(hash: &str) -> bool {
    ["{SHA}", "{SSHA}", "{PLAIN}"].iter().any(|form| hash.starts_with(form))
}

/// Parses the user name and password from an `Authorization` header value.
pub(crate) fn parse_credentials(header: &str) -> Option<(String, String)> {
    let (_, text) = header.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
    let decoded = String::from_utf8(BASE64_STANDARD.decode(text.trim()).ok()?).ok()?;
    decoded.split_once(':').map(|(name, password)| (name.to_owned(), password.to_owned()))
}

pub(crate) fn verify_password(hash: &str, password: &[u8]) -> bool {
    if password.len() > MAX_PASSWORD_BYTES {
        return false;
    }
    let same = |one: &[u8], other: &[u8]| {
        one.len() == other.len() && one.iter().zip(other).fold(0, |different, (a, b)| different | (a ^ b)) == 0
    };
    if let Some(rest) = hash.strip_prefix(APR1) {
        let salt = rest.split('$').next().unwrap_or_default();
        return same(hash.as_bytes(), apr1(password, salt).as_bytes());
    }
    if is_bcrypt(hash) {
        return bcrypt::verify(password, hash).unwrap_or_default();
    }
    if let Some(plain) = hash.strip_prefix("{PLAIN}") {
        return same(plain.as_bytes(), password);
    }
    let Some(text) = hash.strip_prefix("{SHA}").or_else(|| hash.strip_prefix("{SSHA}")) else { return false };
    let bytes = BASE64_STANDARD.decode(text).unwrap_or_default();
    let Some((wanted, salt)) = bytes.split_at_checked(20) else { return false };
    same(wanted, &sha1(&[password, salt]))
}

fn sha1(parts: &[&[u8]]) -> [u8; 20] {
    use sha1::Digest as _;
    let mut hash = sha1::Sha1::new();
    for part in parts {
        hash.update(part);
    }
    hash.finalize().into()
}

fn md5<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> [u8; 16] {
    use md5::Digest as _;
    let mut hash = md5::Md5::new();
    for part in parts {
        hash.update(part);
    }
    let mut bytes = [0; 16];
    bytes.copy_from_slice(hash.finalize().as_slice());
    bytes
}

/// Apache's variant of MD5-crypt.
fn apr1(password: &[u8], salt: &str) -> String {
    let salt_text = salt;
    let salt = salt.as_bytes();
    let second = md5([password, salt, password]);
    let mut parts = vec![password, APR1.as_bytes(), salt];
    let mut left = password.len();
    while left > 0 {
        parts.push(&second[..left.min(16)]);
        left = left.saturating_sub(16);
    }
    let mut bits = password.len();
    while bits > 0 {
        parts.push(if bits & 1 == 1 { &[0][..] } else { &password[..1] });
        bits >>= 1;
    }
    let mut hash = md5(parts);
    for round in 0..ROUNDS {
        let odd = round % 2 == 1;
        let before = hash;
        let (first, last) = if odd { (password, &before[..]) } else { (&before[..], password) };
        let salt = if round % 3 == 0 { &[][..] } else { salt };
        let middle = if round % 7 == 0 { &[][..] } else { password };
        hash = md5([first, salt, middle, last]);
    }
    let mut text = format!("{APR1}{salt_text}$");
    let mut write = |mut value: u32, characters: usize| {
        for _ in 0..characters {
            text.push(char::from(DIGITS[(value & 0x3f) as usize]));
            value >>= 6;
        }
    };
    for [a, b, c] in ORDER {
        write(u32::from_be_bytes([0, hash[a], hash[b], hash[c]]), 4);
    }
    write(u32::from(hash[11]), 2);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verifies_all_htpasswd_formats() {
        for hash in [
            "$apr1$5tQk2pXw$1Q1fASTOiguWat0N3fgg..",
            "{SHA}W8r/fyL/UzygmbNAjq2HbA67qac=",
            "{PLAIN}open sesame",
            "$2y$05$abcdefghijklmnopqrstuupx2xBUC4954936wVIjyyPHmUBFu0wCW",
        ] {
            assert!(is_supported_password_hash(hash) && verify_password(hash, b"open sesame"), "{hash}");
            assert!(!verify_password(hash, b"open sesam") && !verify_password(hash, b""), "{hash}");
        }
        assert!(verify_password("$2a$04$abcdefghijklmnopqrstuubyCG3zY1GIXMyxfivm.ClDiInHzxjiq", b""));
        assert!(verify_password("$2b$04$/////////////////////.Alc4UPeRhGkVMFSAK5wyr8edpjgI8xS", &[b'a'; 80]));
        let costing = |cost: &str| format!("$2y${cost}$abcdefghijklmnopqrstuupx2xBUC4954936wVIjyyPHmUBFu0wCW");
        assert!(is_supported_password_hash(&costing("12")));
        for strange in [&*costing("13"), &*costing("00"), &*costing("x"), "$2y$05$short", "$6$a$b", "open sesame", ""] {
            assert!(!is_supported_password_hash(strange) && !verify_password(strange, b"open sesame"), "{strange}");
        }
        assert_eq!(apr1(b"a", "ab"), "$apr1$ab$MW8Wizufu9hz465GKNNrn.");
    }

    #[test]
    fn parses_authorization_header() {
        let read = |text: &str| parse_credentials(text).map(|(name, password)| format!("{name} {password}"));
        assert_eq!(read("basic YW5uYTphOmI=").as_deref(), Some("anna a:b"));
        assert_eq!([read("Basic"), read("Basic YQ=="), read("Bearer YW5uYTphOmI=")], [None, None, None]);
    }
}
