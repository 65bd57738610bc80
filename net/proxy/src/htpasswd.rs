//! Verifies `htpasswd` password hashes: `$apr1$` (the default), bcrypt, MD5 crypt, SHA-256 and SHA-512 crypt, `{SHA}`,
//! `{SSHA}` and `{PLAIN}`.

use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bcrypt::HashParts;
use sha_crypt::{Params, PasswordVerifier, ShaCrypt};

/// The prefixes of MD5 crypt and of Apache's variant, which differs only in the prefix.
const MD5_PREFIXES: [&str; 2] = ["$apr1$", "$1$"];
/// Accepted rounds of SHA crypt. The maximum takes about as long as the highest bcrypt cost.
const SHA_ROUNDS: RangeInclusive<usize> = 1000..=700_000;
/// The limit on rounds times password length, because each round hashes the password.
const MAX_SHA_BYTES: usize = 64 * 700_000;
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
    is_quick(hash) || md5_salt(hash).is_some() || is_bcrypt(hash) || sha_rounds(hash).is_some()
}

/// The prefix and salt of an MD5 crypt hash.
fn md5_salt(hash: &str) -> Option<(&'static str, &str)> {
    let (prefix, rest) = MD5_PREFIXES.into_iter().find_map(|prefix| Some((prefix, hash.strip_prefix(prefix)?)))?;
    // The salt is hashed in most rounds.
    Some((prefix, rest.split('$').next()?)).filter(|(_, salt)| salt.len() <= MAX_PASSWORD_BYTES)
}

/// The rounds of a SHA crypt hash, if it is supported.
fn sha_rounds(hash: &str) -> Option<usize> {
    let (rest, length) =
        hash.strip_prefix("$5$").map(|rest| (rest, 43)).or(hash.strip_prefix("$6$").map(|rest| (rest, 86)))?;
    let (rounds, rest) = match rest.strip_prefix("rounds=") {
        Some(rest) => rest.split_once('$').and_then(|(rounds, rest)| Some((rounds.parse().ok()?, rest)))?,
        None => (usize::try_from(Params::RECOMMENDED_ROUNDS).ok()?, rest),
    };
    let (salt, digest) = rest.split_once('$')?;
    (SHA_ROUNDS.contains(&rounds) && salt.len() <= 16 && digest.len() == length).then_some(rounds)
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
    if let Some((prefix, salt)) = md5_salt(hash) {
        return same(hash.as_bytes(), md5_crypt(password, prefix, salt).as_bytes());
    }
    if let Some(rounds) = sha_rounds(hash) {
        // The hash selects the algorithm.
        return rounds * password.len() <= MAX_SHA_BYTES
            && PasswordVerifier::<str>::verify_password(&ShaCrypt::SHA512, password, hash).is_ok();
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

fn md5_crypt(password: &[u8], prefix: &str, salt: &str) -> String {
    let salt_text = salt;
    let salt = salt.as_bytes();
    let second = md5([password, salt, password]);
    let mut parts = vec![password, prefix.as_bytes(), salt];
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
    let mut text = format!("{prefix}{salt_text}$");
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
            "$1$abcd1234$RWr31MYlaTFkdzvf.kMLI0",
            "$5$abcd1234$NfrdK379dzl9J0.hXyUirAExDPbN5vMGZCMyfcDjwK1",
            "$6$abcd1234$rtMcIMUCTQEiS8tBBA/i/Z5u1JZHnU2k7Z3comZA7V2K3nstPe4NtfxwnBwNBUrYDT/MRIcnisFOe9fODNPds/",
            "$6$rounds=1000$a$griyRZO/dgxulVZbzwEq99yCwDEauqDvg.BiGCCPg/7VhTLzCAw6klaTmKl1m0KyySBSer/y8IgbJnkPoPrv50",
            "$2y$05$abcdefghijklmnopqrstuupx2xBUC4954936wVIjyyPHmUBFu0wCW",
        ] {
            assert!(is_supported_password_hash(hash) && verify_password(hash, b"open sesame"), "{hash}");
            assert!(!verify_password(hash, b"open sesam") && !verify_password(hash, b""), "{hash}");
        }
        assert!(verify_password("$2a$04$abcdefghijklmnopqrstuubyCG3zY1GIXMyxfivm.ClDiInHzxjiq", b""));
        assert!(verify_password("$2b$04$/////////////////////.Alc4UPeRhGkVMFSAK5wyr8edpjgI8xS", &[b'a'; 80]));
        let costing = |cost: &str| format!("$2y${cost}$abcdefghijklmnopqrstuupx2xBUC4954936wVIjyyPHmUBFu0wCW");
        assert!(is_supported_password_hash(&costing("12")));
        let rounds = |rounds: usize| is_supported_password_hash(&format!("$5$rounds={rounds}$a${}", "a".repeat(43)));
        assert_eq!([656_000, 700_001].map(rounds), [true, false]);
        for strange in [&*costing("13"), &*costing("00"), &*costing("x"), "$2y$05$short", "$6$a$b", "open sesame", ""] {
            assert!(!is_supported_password_hash(strange) && !verify_password(strange, b"open sesame"), "{strange}");
        }
        assert_eq!(md5_crypt(b"a", "$apr1$", "ab"), "$apr1$ab$MW8Wizufu9hz465GKNNrn.");
    }

    #[test]
    fn parses_authorization_header() {
        let read = |text: &str| parse_credentials(text).map(|(name, password)| format!("{name} {password}"));
        assert_eq!(read("basic YW5uYTphOmI=").as_deref(), Some("anna a:b"));
        assert_eq!([read("Basic"), read("Basic YQ=="), read("Bearer YW5uYTphOmI=")], [None, None, None]);
    }
}
