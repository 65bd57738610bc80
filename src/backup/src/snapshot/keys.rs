//! The cluster secrets outside the datastore: the CA, the ServiceAccount signing key, the join tokens and the
//! encryption keys. A snapshot includes them, encrypted with the server token, so that the file alone does not expose
//! them.
//!
//! The cipher is AES-256-GCM, with a key from PBKDF2-HMAC-SHA256 and a random salt. The CA hash is the associated data.

use anyhow::{Context, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use membership::join::previous_cas;
use membership::members::encryption::key_file;
use membership::members::tokens::{node_token_path, server_token_path};
use pki::{JoinToken, files, token};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::pbkdf2;
use ring::rand::{SecureRandom, SystemRandom};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

const CA: &str = "tls/ca.crt";
/// Paths under `server/` in the data directory. Missing files are skipped.
const FILES: [&str; 6] = ["tls/ca.key", "tls/service-account.key", "token", "node-token", key_file::FILE, CA];
/// Slows down guessing of a user-chosen token.
const ITERATIONS: u32 = 600_000;
/// Stops a malicious file from consuming CPU time.
const MAX_ITERATIONS: u32 = 20_000_000;
const SALT_BYTES: usize = 16;

/// The encrypted files, as stored in a snapshot's header.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SealedKeys {
    iterations: u32,
    salt: String,
    nonce: String,
    content: String,
}

type Content = BTreeMap<String, String>;

fn server(data_dir: &Path) -> PathBuf {
    data_dir.join("server")
}

/// The join token whose secret protects the keys.
fn join_token(data_dir: &Path) -> anyhow::Result<JoinToken> {
    // Versions without a server token have only the node token.
    for path in [server_token_path(data_dir), node_token_path(data_dir)] {
        if let Some(text) = files::read_if_present(&path)? {
            return text.parse().with_context(|| format!("cannot read {}", path.display()));
        }
    }
    bail!("there is no join token in {}", server(data_dir).display())
}

/// The hash of this host's CA certificate, if it has one.
pub(super) fn ca_hash(data_dir: &Path) -> anyhow::Result<Option<String>> {
    let path = server(data_dir).join(CA);
    let Some(pem) = files::read_if_present(&path)? else { return Ok(None) };
    let der =
        CertificateDer::from_pem_slice(pem.as_bytes()).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(Some(token::ca_hash(&der)))
}

/// Whether this is the hash of a previous CA of the local cluster.
pub(super) fn is_previous_ca(data_dir: &Path, ca_hash: &str) -> anyhow::Result<bool> {
    Ok(previous_cas::is_previous_ca(ca_hash, &server(data_dir).join("tls"))?)
}

/// Reads and encrypts the server's key files. Blocking, and deliberately slow.
pub(super) fn seal(data_dir: &Path, ca_hash: &str) -> anyhow::Result<SealedKeys> {
    let token = join_token(data_dir)?;
    let mut content = Content::new();
    for name in FILES {
        if let Some(text) = files::read_if_present(&server(data_dir).join(name))? {
            content.insert(name.to_owned(), text);
        }
    }
    encrypt(&content, token.secret(), ca_hash, ITERATIONS)
}

/// Decrypts the files with a full token or a bare secret.
pub(super) fn unseal(sealed: &SealedKeys, given: &str, ca_hash: &str) -> anyhow::Result<KeyFiles> {
    let given = given.trim();
    let secret = if given.starts_with("K10") {
        let token: JoinToken = given.parse().context("--token")?;
        ensure!(
            token.ca_hash() == ca_hash,
            "the token belongs to another cluster: it is for CA {}, but the snapshot is from CA {}",
            short(token.ca_hash()),
            short(ca_hash)
        );
        token.secret().to_owned()
    } else {
        given.to_owned()
    };
    Ok(KeyFiles { content: decrypt(sealed, &secret, ca_hash)? })
}

/// Returns a prefix of the hash that is long enough to distinguish clusters.
pub(super) fn short(hash: &str) -> &str {
    hash.get(..12).unwrap_or(hash)
}

/// Decrypted files.
pub(super) struct KeyFiles {
    content: Content,
}

impl KeyFiles {
    /// Writes the missing files, the CA certificate last because its presence marks the set as complete. Encryption
    /// keys are merged with the existing ones.
    pub(super) fn write_missing(&self, data_dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
        let mut written = Vec::new();
        for name in FILES {
            let path = server(data_dir).join(name);
            if let Some(text) = self.content.get(name).filter(|_| !path.exists()) {
                files::write_private(&path, text.as_bytes())?;
                written.push(path);
            }
        }
        if let Some(text) = self.content.get(key_file::FILE) {
            key_file::merge(data_dir, text)?;
        }
        Ok(written)
    }
}

/// Whether a file that defines the cluster's identity is missing.
pub(super) fn any_missing(data_dir: &Path) -> bool {
    ["tls/ca.key", "tls/service-account.key", CA].iter().any(|name| !server(data_dir).join(name).exists())
}

fn key(secret: &str, salt: &[u8], iterations: u32) -> anyhow::Result<LessSafeKey> {
    let iterations = NonZeroU32::new(iterations).context("the number of PBKDF2 iterations is zero")?;
    let mut key = [0; 32];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, salt, secret.as_bytes(), &mut key);
    let key = UnboundKey::new(&AES_256_GCM, &key).ok().context("cannot initialize the cipher")?;
    Ok(LessSafeKey::new(key))
}

fn encrypt(content: &Content, secret: &str, ca_hash: &str, iterations: u32) -> anyhow::Result<SealedKeys> {
    let random = SystemRandom::new();
    let (mut salt, mut nonce) = ([0; SALT_BYTES], [0; NONCE_LEN]);
    random
        .fill(&mut salt)
        .and_then(|()| random.fill(&mut nonce))
        .ok()
        .context("the system random number generator failed")?;
    let mut bytes = serde_json::to_vec(content)?;
    let sealed = key(secret, &salt, iterations)?.seal_in_place_append_tag(
        Nonce::assume_unique_for_key(nonce),
        Aad::from(ca_hash.as_bytes()),
        &mut bytes,
    );
    sealed.ok().context("cannot encrypt the keys")?;
    let [salt, nonce] = [&salt[..], &nonce].map(|bytes| STANDARD.encode(bytes));
    Ok(SealedKeys { iterations, salt, nonce, content: STANDARD.encode(bytes) })
}

fn decrypt(sealed: &SealedKeys, secret: &str, ca_hash: &str) -> anyhow::Result<Content> {
    let malformed = "the snapshot's encrypted keys are malformed";
    ensure!(sealed.iterations <= MAX_ITERATIONS, "{malformed}: {} iterations", sealed.iterations);
    let [salt, nonce, mut bytes] =
        match [&sealed.salt, &sealed.nonce, &sealed.content].map(|text| STANDARD.decode(text)) {
            [Ok(salt), Ok(nonce), Ok(bytes)] => [salt, nonce, bytes],
            _ => bail!(malformed),
        };
    let nonce = Nonce::try_assume_unique_for_key(&nonce).ok().context(malformed)?;
    let key = key(secret, &salt, sealed.iterations)?;
    let opened = key.open_in_place(nonce, Aad::from(ca_hash.as_bytes()), &mut bytes);
    let opened = opened.ok().context(
        "the token cannot decrypt the snapshot's keys: pass the join token that the cluster had when the \
         snapshot was taken (server/token or server/node-token in its data directory)",
    )?;
    serde_json::from_slice(opened).context(malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content() -> Content {
        [("tls/ca.key", "the key"), (CA, "the certificate")].map(|(a, b)| (a.to_owned(), b.to_owned())).into()
    }

    #[test]
    fn decrypts_only_with_the_right_token_and_ca() {
        let sealed = encrypt(&content(), "secret", "hash", 10).unwrap();
        assert!(!serde_json::to_string(&sealed).unwrap().contains("the key"));
        assert_eq!(decrypt(&sealed, "secret", "hash").unwrap(), content());
        let wrong = decrypt(&sealed, "Secret", "hash").unwrap_err().to_string();
        assert!(wrong.contains("cannot decrypt"), "{wrong}");
        assert!(decrypt(&sealed, "secret", "another").is_err());
        let again = encrypt(&content(), "secret", "hash", 10).unwrap();
        assert_ne!((&sealed.salt, &sealed.content), (&again.salt, &again.content));
    }

    #[test]
    fn rejects_malicious_headers_cheaply() {
        let sealed = encrypt(&content(), "secret", "hash", 10).unwrap();
        let changed = |change: &dyn Fn(&mut SealedKeys)| {
            let mut bad = sealed.clone();
            change(&mut bad);
            decrypt(&bad, "secret", "hash").unwrap_err().to_string()
        };
        assert!(changed(&|bad| bad.iterations = u32::MAX).contains("iterations"));
        assert!(changed(&|bad| bad.iterations = 0).contains("iterations"));
        assert!(changed(&|bad| bad.nonce = "AAAA".into()).contains("malformed"));
        assert!(changed(&|bad| bad.content = "!".into()).contains("malformed"));
        assert!(changed(&|bad| bad.content = "AAAA".into()).contains("cannot decrypt"));
    }

    #[test]
    fn writes_only_missing_key_files() {
        let folder = std::env::temp_dir().join(format!("rk-snapshot-keys-{}", std::process::id()));
        let keys = KeyFiles { content: content() };
        assert!(any_missing(&folder));
        files::write_private(&folder.join("server/tls/ca.key"), b"own").unwrap();
        let written = keys.write_missing(&folder).unwrap();
        assert_eq!(written, [folder.join("server/tls/ca.crt")]);
        assert_eq!(files::read(&folder.join("server/tls/ca.key")).unwrap(), "own");
        std::fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn rejects_a_token_of_another_ca() {
        let sealed = encrypt(&content(), "secret", &"a".repeat(64), 10).unwrap();
        let token = JoinToken::new(b"another", "node", "secret").to_string();
        let error = unseal(&sealed, &token, &"a".repeat(64)).err().unwrap().to_string();
        assert!(error.contains("belongs to another cluster") && error.contains("aaaaaaaaaaaa"), "{error}");
    }
}
