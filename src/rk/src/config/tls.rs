//! Applies `tls-min-version` and `tls-cipher-suites` to a list of cipher suites. As upstream, TLS 1.3 suites are always
//! enabled.

use anyhow::{bail, ensure};
use rustls::SupportedCipherSuite;

/// Removes the suites of older TLS versions.
pub(crate) fn at_least(version: &str, suites: &mut Vec<SupportedCipherSuite>) -> anyhow::Result<()> {
    match version {
        // Versions before 1.2 are never supported.
        "" | "VersionTLS10" | "VersionTLS11" | "VersionTLS12" => {}
        "VersionTLS13" => suites.retain(is_tls13),
        _ => bail!("unknown TLS version {version:?}: use VersionTLS12 or VersionTLS13"),
    }
    Ok(())
}

/// Keeps only the suites in the comma-separated `names`. An empty list keeps all.
pub(crate) fn only(names: &str, suites: &mut Vec<SupportedCipherSuite>) -> anyhow::Result<()> {
    let names: Vec<&str> = listed(names).collect();
    for name in &names {
        let is_there = rustls::crypto::ring::ALL_CIPHER_SUITES.iter().any(|suite| is_called(suite, name));
        ensure!(is_there || is_weak(name), "cipher suite {name} not supported or doesn't exist");
    }
    if !names.is_empty() {
        suites.retain(|suite| is_tls13(suite) || names.iter().any(|name| is_called(suite, name)));
    }
    Ok(())
}

/// Warns about listed suites that upstream supports and rk does not.
pub(crate) fn warn_of_weak(names: &str) {
    let weak: Vec<&str> = listed(names).filter(|name| is_weak(name)).collect();
    if !weak.is_empty() {
        tracing::warn!(suites = weak.join(","), "ignoring weak TLS cipher suites, which are not supported");
    }
}

fn listed(names: &str) -> impl Iterator<Item = &str> {
    names.split(',').map(str::trim).filter(|name| !name.is_empty())
}

fn is_tls13(suite: &SupportedCipherSuite) -> bool {
    matches!(suite, SupportedCipherSuite::Tls13(_))
}

/// Go also accepts some names without the `_SHA256` suffix.
fn is_called(suite: &SupportedCipherSuite, name: &str) -> bool {
    let own = suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_");
    own == name || own.strip_suffix("_SHA256") == Some(name)
}

/// Whether a suite lacks forward secrecy or uses a broken cipher or mode. Hardening guides list some of these.
fn is_weak(name: &str) -> bool {
    name.starts_with("TLS_RSA_WITH_")
        || name.starts_with("TLS_ECDHE_") && ["_CBC_", "_RC4_", "_3DES_"].iter().any(|part| name.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::crypto::ring::DEFAULT_CIPHER_SUITES;

    #[test]
    fn restricts_tls_1_2_suites_to_the_list() {
        let left = |names: &str| {
            let mut suites = DEFAULT_CIPHER_SUITES.to_vec();
            only(names, &mut suites).map(|()| suites.iter().filter(|suite| !is_tls13(suite)).count())
        };
        assert_eq!(left("").unwrap(), 6);
        let listed = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305,TLS_RSA_WITH_AES_256_GCM_SHA384";
        assert_eq!(left(listed).unwrap(), 2);
        assert_eq!(left("TLS_AES_128_GCM_SHA256").unwrap(), 0);
        assert!(left("TLS_ECDHE_ECDSA_WITH_AES_129_GCM_SHA256").unwrap_err().to_string().contains("doesn't exist"));
    }

    #[test]
    fn minimum_version_can_be_tls_1_3() {
        let mut suites = DEFAULT_CIPHER_SUITES.to_vec();
        at_least("VersionTLS12", &mut suites).unwrap();
        assert_eq!(suites.len(), DEFAULT_CIPHER_SUITES.len());
        at_least("VersionTLS13", &mut suites).unwrap();
        assert!(suites.len() == 3 && suites.iter().all(is_tls13));
        assert!(at_least("1.3", &mut suites).is_err());
    }
}
