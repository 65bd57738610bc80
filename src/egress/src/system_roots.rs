//! The host's trusted CA certificates.

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::path::{Path, PathBuf};

const CA_BUNDLE_PATHS: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Loads the host's CA bundle, on every call so that changes apply without a restart. Empty if there is no bundle.
/// `SSL_CERT_FILE` overrides the path, as in OpenSSL and Go.
pub fn system_roots() -> RootCertStore {
    let pem = bundle(std::env::var_os("SSL_CERT_FILE").map(PathBuf::from).as_deref());
    let mut roots = RootCertStore::empty();
    // Skip certificates that rustls does not support.
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).flatten());
    roots
}

fn bundle(named: Option<&Path>) -> Vec<u8> {
    let read = |path: &Path| std::fs::read(path).ok();
    named.into_iter().chain(CA_BUNDLE_PATHS.iter().map(Path::new)).find_map(read).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ssl_cert_file_overrides_the_system_bundle() {
        let named = std::env::temp_dir().join(format!("rk-authorities-{}.pem", std::process::id()));
        std::fs::write(&named, "own").unwrap();
        let read = bundle(Some(&named));
        std::fs::remove_file(&named).unwrap();
        assert_eq!(read, b"own");
        assert_eq!(bundle(Some(&named)), bundle(None), "one that is not there is passed over");
    }
}
