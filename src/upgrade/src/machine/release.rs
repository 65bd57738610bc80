//! Verifies the files of a release in the same way as `install.sh`: the signature covers the checksum file, and the
//! checksum file covers the executable.

use anyhow::{Context, anyhow, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::{digest, signature};
use rustls_pki_types::SubjectPublicKeyInfoDer;
use rustls_pki_types::pem::PemObject;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fs::File;
use std::io::Read;
use std::path::Path;
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};
use x509_parser::public_key::PublicKey;

pub const MAX_EXECUTABLE_BYTES: u64 = 512 << 20;
/// The limit for a checksum file, and for its signature.
pub const MAX_CHECKSUM_BYTES: u64 = 1 << 20;
/// The architectures for which releases are built.
pub const ARCHITECTURES: [&str; 3] = ["amd64", "arm64", "ppc64le"];
/// The `e_machine` value of the ELF header for each of [`ARCHITECTURES`].
const ELF_MACHINES: [u16; 3] = [0x3e, 0xb7, 0x15];
/// Below this share of free space, a node evicts pods by default.
const EVICTION_PERCENT: u128 = 5;
/// The space that must stay free above the eviction threshold after an executable is written.
const RESERVE_BYTES: u64 = 32 << 20;

/// This machine's architecture, as releases name it.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        other => other,
    }
}

pub fn executable_name(arch: &str) -> String {
    format!("rk-{arch}")
}

pub fn checksums_name(arch: &str) -> String {
    format!("sha256sum-{arch}.txt")
}

pub fn signature_name(arch: &str) -> String {
    format!("sha256sum-{arch}.txt.sig")
}

/// A release's checksum file for one architecture, and the signature of that file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedChecksums {
    pub checksums: String,
    #[serde(serialize_with = "to_base64", deserialize_with = "from_base64")]
    pub signature: Vec<u8>,
}

fn to_base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&STANDARD.encode(bytes))
}

fn from_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    STANDARD.decode(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

impl SignedChecksums {
    /// Reads both files from the directory of a release.
    pub fn read(directory: &Path, arch: &str) -> anyhow::Result<Self> {
        let path = directory.join(checksums_name(arch));
        let checksums =
            String::from_utf8(read_small(&path)?).map_err(|_| anyhow!("{} is not a checksum file", path.display()))?;
        let signature = read_small(&directory.join(signature_name(arch)))
            .context("the release has no usable signature, and `rk upgrade` installs only signed releases")?;
        Ok(Self { checksums, signature })
    }

    /// Checks the signature with the public key in the file `key`. Returns the SHA-256 of the executable.
    pub fn verify(&self, key: &Path, arch: &str) -> anyhow::Result<String> {
        let public = signature::UnparsedPublicKey::new(&signature::RSA_PKCS1_2048_8192_SHA256, load_key(key)?);
        ensure!(
            public.verify(self.checksums.as_bytes(), &self.signature).is_ok(),
            "the signature of {} is not valid for the release key {}: the release is damaged, was modified, or was \
             signed with another key",
            checksums_name(arch),
            key.display()
        );
        let name = executable_name(arch);
        let mut lines = self.checksums.lines().filter_map(|line| line.split_once(' '));
        let found = lines.find(|(sum, file)| sum.len() == 64 && file.strip_prefix([' ', '*']) == Some(name.as_str()));
        let (sum, _) = found.with_context(|| format!("{} has no line for {name}", checksums_name(arch)))?;
        Ok(sum.to_ascii_lowercase())
    }

    /// The version that the signature covers: that in the name of the .deb package, which `cargo xtask dist` lists
    /// beside the executable. It can be compared before the executable runs.
    pub(crate) fn version(&self) -> Option<&str> {
        self.checksums.lines().find_map(|line| {
            let file = line.split_once(' ')?.1.strip_prefix([' ', '*'])?;
            Some(file.strip_prefix("rk_")?.strip_suffix(".deb")?.rsplit_once('_')?.0)
        })
    }
}

fn read_small(path: &Path) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAX_CHECKSUM_BYTES + 1).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {}", path.display()))?;
    ensure!(bytes.len() as u64 <= MAX_CHECKSUM_BYTES, "{} is larger than the limit of 1 MiB", path.display());
    Ok(bytes)
}

/// Reads a PEM public key, and returns it as a PKCS#1 `RSAPublicKey`.
pub(super) fn load_key(path: &Path) -> anyhow::Result<Vec<u8>> {
    let pem = read_small(path).with_context(|| {
        format!(
            "no release key: copy rk-release.pub from a release that you trust to {}, or set --release-key",
            path.display()
        )
    })?;
    let parse = || {
        let der = SubjectPublicKeyInfoDer::from_pem_slice(&pem).ok()?;
        let (_, info) = SubjectPublicKeyInfo::from_der(&der).ok()?;
        let is_rsa = matches!(info.parsed(), Ok(PublicKey::RSA(_)));
        is_rsa.then(|| info.subject_public_key.data.to_vec())
    };
    parse().with_context(|| format!("the release key {} is not an RSA public key in PEM format", path.display()))
}

pub(super) fn hex(digest: digest::Digest) -> String {
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The SHA-256 of a file, in lower-case hexadecimal digits. Blocks.
pub fn sha256_of(file: &Path) -> anyhow::Result<String> {
    let hash = || -> std::io::Result<String> {
        let (mut file, mut buffer) = (File::open(file)?, vec![0; 256 << 10]);
        let mut context = digest::Context::new(&digest::SHA256);
        loop {
            match file.read(&mut buffer)? {
                0 => return Ok(hex(context.finish())),
                count => context.update(&buffer[..count]),
            }
        }
    };
    hash().with_context(|| format!("cannot read {}", file.display()))
}

pub(super) fn check_size(bytes: u64) -> anyhow::Result<()> {
    let limit = MAX_EXECUTABLE_BYTES >> 20;
    ensure!(bytes <= MAX_EXECUTABLE_BYTES, "the executable has {bytes} bytes, which is over the limit of {limit} MiB");
    Ok(())
}

/// Checks the size, the checksum and the architecture of an executable, without running it. Blocks.
pub fn verify_executable(file: &Path, sha256: &str, arch: &str) -> anyhow::Result<()> {
    let (name, cannot_read) = (executable_name(arch), || format!("cannot read {}", file.display()));
    let metadata = std::fs::metadata(file).with_context(cannot_read)?;
    ensure!(metadata.is_file(), "{} is not a regular file", file.display());
    check_size(metadata.len())?;
    let found = sha256_of(file)?;
    ensure!(found == sha256, "the SHA-256 of {name} is {found}, not {sha256}: the file is truncated or damaged");
    let mut header = Vec::new();
    File::open(file).and_then(|file| file.take(20).read_to_end(&mut header)).with_context(cannot_read)?;
    // With binfmt_misc, an executable for another architecture could run in an emulator.
    if let [0x7f, b'E', b'L', b'F', .., low, high] = header[..] {
        let expected = ARCHITECTURES.into_iter().zip(ELF_MACHINES).find(|(known, _)| *known == arch);
        if expected.is_some_and(|(_, machine)| machine != u16::from_le_bytes([low, high])) {
            bail!("{name} is built for another architecture than {arch}");
        }
    }
    Ok(())
}

/// Checks that `bytes` and a reserve fit on the file system of `directory`, which need not exist.
pub fn check_free_space(directory: &Path, bytes: u64) -> anyhow::Result<()> {
    let existing = directory.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let usage = nix::sys::statvfs::statvfs(existing)
        .with_context(|| format!("cannot read the free space of {}", directory.display()))?;
    let free = u128::from(usage.blocks_available()) * u128::from(usage.fragment_size());
    let needed = needed_space(bytes, u128::from(usage.blocks()) * u128::from(usage.fragment_size()));
    ensure!(
        free >= needed,
        "{} has {} MiB free, but the upgrade needs {} MiB, including a reserve that prevents the eviction of pods: \
         free some disk space",
        directory.display(),
        free >> 20,
        needed.div_ceil(1 << 20)
    );
    Ok(())
}

fn needed_space(bytes: u64, capacity: u128) -> u128 {
    // A rollback writes no executable, and must also work on a disk that is almost full.
    if bytes == 0 { 0 } else { u128::from(bytes) + capacity * EVICTION_PERCENT / 100 + u128::from(RESERVE_BYTES) }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use std::path::PathBuf;
    use std::process::Command;

    /// Signs releases with OpenSSL, as `cargo xtask dist` does.
    pub(crate) struct Signer(tempfile::TempDir);

    impl Signer {
        pub(crate) fn new() -> Option<Self> {
            if Command::new("openssl").arg("version").output().is_err() {
                skip::report("release signatures", "no openssl on the PATH");
                return None;
            }
            let signer = Self(tempfile::tempdir().unwrap());
            signer.openssl("genrsa -out private.pem 2048");
            signer.openssl("rsa -in private.pem -pubout -out public.pem");
            Some(signer)
        }

        fn openssl(&self, arguments: &str) {
            let output = Command::new("openssl").args(arguments.split(' ')).current_dir(self.0.path()).output();
            assert!(output.as_ref().unwrap().status.success(), "{output:?}");
        }

        pub(crate) fn key(&self) -> PathBuf {
            self.0.path().join("public.pem")
        }

        pub(crate) fn sign(&self, executable: &[u8]) -> SignedChecksums {
            self.sign_with(executable, &format!("rk-{}.cdx.json", architecture()))
        }

        /// The checksum file also lists the file `other`.
        pub(crate) fn sign_with(&self, executable: &[u8], other: &str) -> SignedChecksums {
            let (arch, sum) = (architecture(), hex(digest::digest(&digest::SHA256, executable)));
            let checksums = format!("{}  {other}\n{sum}  rk-{arch}\n", "0".repeat(64));
            std::fs::write(self.0.path().join(checksums_name(arch)), checksums).unwrap();
            self.openssl(&format!("dgst -sha256 -sign private.pem -out {0}.sig {0}", checksums_name(arch)));
            SignedChecksums::read(self.0.path(), arch).unwrap()
        }
    }

    #[test]
    fn accepts_only_the_signature_of_the_release_key() {
        let (Some(signer), Some(other)) = (Signer::new(), Signer::new()) else { return };
        let (release, arch) = (signer.sign(b""), architecture());
        let sent: SignedChecksums = serde_json::from_str(&serde_json::to_string(&release).unwrap()).unwrap();
        assert!(sent.verify(&signer.key(), arch).unwrap().starts_with("e3b0c44298fc1c14"));
        let refusal =
            |release: &SignedChecksums, key: &Path, arch| format!("{:#}", release.verify(key, arch).unwrap_err());
        assert!(refusal(&release, &other.key(), arch).contains("is not valid"));
        assert!(refusal(&release, &signer.key(), "riscv64").contains("no line for rk-riscv64"));
        assert!(refusal(&release, &signer.0.path().join("absent"), arch).contains("--release-key"));
        assert!(refusal(&release, &signer.0.path().join("private.pem"), arch).contains("not an RSA public key"));
        let modified = SignedChecksums { checksums: signer.sign(b"other").checksums, ..release.clone() };
        assert!(refusal(&modified, &signer.key(), arch).contains("is not valid"));
        let unsigned = SignedChecksums { signature: Vec::new(), ..release };
        assert!(refusal(&unsigned, &signer.key(), arch).contains("is not valid"));
    }

    #[test]
    fn refuses_a_missing_or_oversized_signature() {
        let directory = tempfile::tempdir().unwrap();
        let refusal = || format!("{:#}", SignedChecksums::read(directory.path(), "arm64").unwrap_err());
        std::fs::write(directory.path().join(checksums_name("arm64")), "").unwrap();
        assert!(refusal().contains("only signed releases"));
        File::create(directory.path().join(signature_name("arm64"))).unwrap().set_len(1 << 30).unwrap();
        assert!(refusal().contains("limit of 1 MiB"));
    }

    #[test]
    fn checks_the_size_checksum_and_architecture() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, [&b"\x7fELF"[..], &[0; 14], &[0xb7, 0], b"code"].concat()).unwrap();
        let sum = sha256_of(file.path()).unwrap();
        verify_executable(file.path(), &sum, "arm64").unwrap();
        let refusal = |sum: &str, arch| verify_executable(file.path(), sum, arch).unwrap_err().to_string();
        assert!(refusal(&sum, "amd64").contains("another architecture"));
        assert!(refusal("0", "arm64").contains("truncated or damaged"));
        file.as_file().set_len(MAX_EXECUTABLE_BYTES + 1).unwrap();
        assert!(refusal(&sum, "arm64").contains("limit of 512 MiB"));
    }

    #[test]
    fn reports_a_lack_of_disk_space() {
        let directory = std::env::temp_dir().join("not/created/yet");
        check_free_space(&directory, 0).unwrap();
        assert_eq!(needed_space(60 << 20, 16_000 << 20) >> 20, 60 + 800 + 32);
        assert!(check_free_space(&directory, u64::MAX).unwrap_err().to_string().contains("free some disk space"));
    }
}
