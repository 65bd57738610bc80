//! Imports a custom CA that was placed in `server/tls` before the first start.
//!
//! The file names are k3s's. k3s has several CAs; in rk the server CA signs everything.
//! - `server-ca.crt` (signing CA first, then its issuers) and `server-ca.key` become `ca.crt` and `ca.key`.
//! - `client-ca.crt` is added to `ca.crt` as trusted.
//! - `service.key` becomes `service-account.key`.

use anyhow::{Context, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use pki::{Ca, KeyCert, files};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use std::path::Path;

const SEQUENCE: u8 = 0x30;
const OCTET_STRING: u8 = 0x04;
/// The version field (0) at the start of a PKCS#8 key.
const VERSION: &[u8] = &[0x02, 1, 0];
/// `rsaEncryption` without parameters.
const RSA: &[u8] = &[0x06, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1, 0x05, 0];
/// `id-ecPublicKey`, with the curves P-256 and P-384.
const P256: &[u8] = &[0x06, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1, 0x06, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7];
const P384: &[u8] = &[0x06, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1, 0x06, 5, 0x2b, 0x81, 0x04, 0, 0x22];
/// The start of a SEC 1 key: its version and the tag of the private scalar, whose length follows.
const SEC1_PREFIX: &[u8] = &[0x02, 1, 1, OCTET_STRING];

/// Imports the files if the cluster has no CA yet. Call before loading the CA.
pub fn import(tls: &Path) -> anyhow::Result<()> {
    let read = |name: &str| files::read_if_present(&tls.join(name));
    if !tls.join("ca.crt").exists()
        && let Some(certificates) = read("server-ca.crt")?
    {
        let key = read("server-ca.key")?
            .context("server-ca.crt exists without server-ca.key: add the key, or remove the certificate")?;
        let clients = read("client-ca.crt")?.unwrap_or_default();
        let pair = build_ca(&certificates, &clients, &key)
            .with_context(|| format!("cannot import the custom CA {}", tls.join("server-ca.crt").display()))?;
        // The key is written first. A key without a certificate means an interrupted start.
        files::write_private(&tls.join("ca.key"), pair.key_pem.as_bytes())?;
        files::write_private(&tls.join("ca.crt"), pair.cert_pem.as_bytes())?;
        tracing::info!("using the custom CA from server-ca.crt");
    }
    let own = tls.join("service-account.key");
    if !own.exists()
        && let Some(key) = read("service.key")?
    {
        files::write_private(&own, pkcs8(&key).context("cannot import service.key")?.as_bytes())?;
    }
    Ok(())
}

/// Builds the trust bundle, and the key file with the intermediates for clients that trust only the root.
fn build_ca(servers: &str, clients: &str, key: &str) -> anyhow::Result<KeyCert> {
    let mut trusted: Vec<CertificateDer<'static>> = Vec::new();
    for text in [servers, clients] {
        for certificate in CertificateDer::pem_slice_iter(text.as_bytes()) {
            let certificate = certificate.context("cannot read a certificate")?;
            if !trusted.contains(&certificate) {
                trusted.push(certificate);
            }
        }
    }
    let cert_pem = trusted.iter().map(|certificate| pki::leaf::pem(certificate)).collect();
    let mut pair = KeyCert { cert_pem, key_pem: pkcs8(key)? };
    let ca = Ca::from_pem(&pair)?;
    ensure!(*trusted[0] == *ca.signer(), "the first certificate in server-ca.crt must match server-ca.key");
    let mut shown = trusted[0].clone();
    for _ in &trusted {
        let pem = pki::leaf::pem(&shown);
        let above = ca.signer_of(&pem);
        if above.as_ref() == Some(&shown) {
            break;
        }
        pair.key_pem.push_str(&pem);
        let Some(above) = above else { break };
        shown = above;
    }
    Ok(pair)
}

/// Converts the first key in `pem` to PKCS#8. OpenSSL also writes PKCS#1 and SEC 1.
fn pkcs8(pem: &str) -> anyhow::Result<String> {
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())
        .context("cannot read the key: it must be in PEM, without a password")?;
    let der = match &key {
        PrivateKeyDer::Pkcs8(key) => key.secret_pkcs8_der().to_vec(),
        PrivateKeyDer::Pkcs1(key) => wrapped(RSA, key.secret_pkcs1_der()),
        PrivateKeyDer::Sec1(key) => {
            let key = key.secret_sec1_der();
            let length =
                key.windows(SEC1_PREFIX.len() + 1).find_map(|part| part.strip_prefix(SEC1_PREFIX)).map(|rest| rest[0]);
            let curve =
                length.and_then(|length| [(32, P256), (48, P384)].into_iter().find(|(long, _)| *long == length));
            wrapped(curve.context("the key's curve is neither P-256 nor P-384")?.1, key)
        }
        _ => anyhow::bail!("unsupported private key type"),
    };
    let text = STANDARD.encode(der);
    let lines = text.as_bytes().chunks(64).map(String::from_utf8_lossy).collect::<Vec<_>>().join("\n");
    Ok(format!("-----BEGIN PRIVATE KEY-----\n{lines}\n-----END PRIVATE KEY-----\n"))
}

fn wrapped(algorithm: &[u8], key: &[u8]) -> Vec<u8> {
    element(SEQUENCE, &[VERSION, &element(SEQUENCE, &[algorithm]), &element(OCTET_STRING, &[key])])
}

fn element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let digits = content.len().to_be_bytes();
    let digits = &digits[digits.iter().position(|digit| *digit != 0).unwrap_or(digits.len() - 1)..];
    // The length has at most eight bytes.
    let long = (content.len() >= 0x80).then(|| 0x80 | digits.len().to_le_bytes()[0]);
    [tag].into_iter().chain(long).chain(digits.iter().copied()).chain(content.iter().copied()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::Timestamp;

    fn armored(label: &str, der: &[u8]) -> String {
        format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(der))
    }

    fn der(pem: &str) -> Vec<u8> {
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).unwrap();
        key.secret_der().to_vec()
    }

    /// An intermediate CA: its certificate, the root's, and its key.
    fn given() -> [String; 3] {
        let root = Ca::generate("root", Timestamp::now()).unwrap();
        let next = Ca::from_pem(&root).unwrap().successor("lab", Timestamp::now()).unwrap().key_pem;
        let at = next.find("-----BEGIN CERTIFICATE").unwrap();
        [next[at..].to_owned(), root.cert_pem, next[..at].to_owned()]
    }

    #[test]
    fn reads_openssl_key_formats() {
        let own = der(&Ca::generate("a", Timestamp::now()).unwrap().key_pem);
        let at = own.windows(SEC1_PREFIX.len()).position(|part| part == SEC1_PREFIX).unwrap();
        let elliptic = armored("EC PRIVATE KEY", &own[at - 2..]);
        assert_eq!(der(&pkcs8(&elliptic).unwrap()), own, "what is around it is the same");
        let long = vec![7; 300];
        let rsa = der(&pkcs8(&armored("RSA PRIVATE KEY", &long)).unwrap());
        let head =
            [&[SEQUENCE, 0x82, 1, 0x42][..], VERSION, &[SEQUENCE, 13], RSA, &[OCTET_STRING, 0x82, 1, 0x2c]].concat();
        assert_eq!(rsa, [head, long].concat());
        assert!(pkcs8("nothing").is_err());
    }

    #[test]
    fn custom_ca_is_imported_at_first_start() {
        let tls = std::env::temp_dir().join(format!("rk-given-{}", std::process::id()));
        std::fs::create_dir_all(&tls).unwrap();
        let [certificate, root, key] = given();
        let other = Ca::generate("clients", Timestamp::now()).unwrap();
        std::fs::write(tls.join("server-ca.crt"), format!("{certificate}{root}")).unwrap();
        assert!(import(&tls).unwrap_err().to_string().contains("without server-ca.key"));
        let service = Ca::generate("any", Timestamp::now()).unwrap().key_pem;
        let clients = format!("{}{root}", other.cert_pem);
        for (name, text) in [("server-ca.key", &key), ("client-ca.crt", &clients), ("service.key", &service)] {
            std::fs::write(tls.join(name), text).unwrap();
        }
        import(&tls).unwrap();
        let ca = Ca::load_or_create(&tls, "ca", "unused", Timestamp::now()).unwrap();
        assert_eq!(ca.trusted().len(), 3, "the root is named twice");
        assert_eq!(pki::leaf::pem(ca.signer()), pki::leaf::pem(ca.cert_der()));
        assert_eq!(ca.key_pem().matches("BEGIN CERTIFICATE").count(), 1, "the root itself is not shown");
        assert_eq!(der(&files::read(&tls.join("service-account.key")).unwrap()), der(&service));
        // Files added later are ignored.
        std::fs::write(tls.join("server-ca.crt"), other.cert_pem).unwrap();
        import(&tls).unwrap();
        assert_eq!(files::read(&tls.join("ca.crt")).unwrap(), ca.cert_pem());
        std::fs::remove_dir_all(&tls).unwrap();
    }
}
