//! Signs with RSA PKCS#1 v1.5 and SHA-256. These signatures are deterministic, and every OpenSSL version verifies them.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};

use super::programs;

const MINIMUM_BITS: usize = 3072;
/// The DER encoding of the OID `rsaEncryption`. An RSA-PSS key has another OID, and its signatures are randomized.
const RSA_ENCRYPTION: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01";

pub(super) struct SigningKey {
    path: PathBuf,
    public_pem: String,
}

impl SigningKey {
    pub(super) fn load(path: &Path) -> anyhow::Result<Self> {
        let openssl = |command: &str, arguments: &[&str]| {
            // The empty passphrase prevents a prompt in the middle of a build.
            programs::output(
                Command::new("openssl").args([command, "-passin", "pass:", "-in"]).arg(path).args(arguments),
            )
        };
        let load = || {
            fs::File::open(path)?;
            let public = openssl("pkey", &["-pubout", "-outform", "DER"])
                .context("the file is not a PEM private key without a passphrase")?;
            ensure!(public.windows(RSA_ENCRYPTION.len()).any(|oid| oid == RSA_ENCRYPTION), "the key is not an RSA key");
            let modulus = String::from_utf8(openssl("rsa", &["-noout", "-modulus"])?)?;
            let bits = modulus.trim().trim_start_matches("Modulus=").len() * 4;
            ensure!(bits >= MINIMUM_BITS, "the key has {bits} bits; at least {MINIMUM_BITS} are required");
            Ok(Self { path: path.to_owned(), public_pem: String::from_utf8(openssl("pkey", &["-pubout"])?)? })
        };
        load().with_context(|| format!("cannot sign with {}", path.display()))
    }

    /// The user's development key, which is created on first use.
    pub(super) fn development() -> anyhow::Result<Self> {
        let directory = programs::user_directory("XDG_CONFIG_HOME", ".config")?.join("rk");
        let path = directory.join("development-release-key.pem");
        if !path.exists() {
            create(&directory, &path).with_context(|| format!("cannot create {}", path.display()))?;
            eprintln!("created a development key");
        }
        eprintln!("warning: signing with the development key {}; pass --key for a public release", path.display());
        Self::load(&path)
    }

    pub(super) fn public_pem(&self) -> &str {
        &self.public_pem
    }

    pub(super) fn sign(&self, file: &Path) -> anyhow::Result<Vec<u8>> {
        programs::output(Command::new("openssl").args(["dgst", "-sha256", "-sign"]).arg(&self.path).arg(file))
    }
}

pub(super) fn create(directory: &Path, path: &Path) -> anyhow::Result<()> {
    let size = format!("rsa_keygen_bits:{MINIMUM_BITS}");
    let key = programs::output(Command::new("openssl").args(["genpkey", "-algorithm", "RSA", "-pkeyopt", &size]))?;
    fs::create_dir_all(directory)?;
    // A temporary file has mode 0600.
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(&key)?;
    file.as_file().sync_all()?;
    file.persist_noclobber(path)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn creates_a_private_key_with_deterministic_signatures() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        create(directory.path(), &path).unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let key = SigningKey::load(&path).unwrap();
        assert!(key.public_pem().starts_with("-----BEGIN PUBLIC KEY-----"));
        assert_eq!(key.sign(&path).unwrap(), key.sign(&path).unwrap());
    }

    #[test]
    fn rejects_unsuitable_keys() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        for (options, reason) in [
            ("ed25519", "not an RSA key"),
            ("RSA-PSS -pkeyopt rsa_keygen_bits:1024", "not an RSA key"),
            ("RSA -pkeyopt rsa_keygen_bits:1024", "has 1024 bits"),
            ("ed25519 -aes128 -pass pass:secret", "without a passphrase"),
        ] {
            let key =
                programs::output(Command::new("openssl").args(["genpkey", "-algorithm"]).args(options.split(' ')));
            fs::write(&path, key.unwrap()).unwrap();
            let error = format!("{:#}", SigningKey::load(&path).err().unwrap());
            assert!(error.contains(reason), "{error}");
        }
    }
}
