//! Verification of server certificates, for every TLS client in rk. Each caller builds a [`Verifier`] with its own
//! trust rules.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    SupportedProtocolVersion,
};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

/// Offered when handshake signatures are not checked. It includes schemes that ring cannot verify.
const ALL_SCHEMES: [SignatureScheme; 12] = [
    SignatureScheme::ECDSA_NISTP256_SHA256,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::ECDSA_NISTP521_SHA512,
    SignatureScheme::ED25519,
    SignatureScheme::RSA_PSS_SHA256,
    SignatureScheme::RSA_PSS_SHA384,
    SignatureScheme::RSA_PSS_SHA512,
    SignatureScheme::RSA_PKCS1_SHA256,
    SignatureScheme::RSA_PKCS1_SHA384,
    SignatureScheme::RSA_PKCS1_SHA512,
    SignatureScheme::RSA_PKCS1_SHA1,
    SignatureScheme::ECDSA_SHA1_Legacy,
];

/// Which checks are skipped for a pinned certificate. Its validity period and its name are always checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exemption {
    /// The issuer, and the rule that a server certificate must not be a CA certificate.
    Issuer,
    /// All other checks, including the extended key usage.
    IssuerAndUsage,
}

/// A subject alternative name that a certificate must contain.
#[derive(Clone, Debug)]
pub enum SubjectAltName {
    /// A host name or an IP address. A wildcard matches only the same wildcard.
    Host(String),
    Uri(String),
}

#[derive(Debug)]
pub struct Verifier {
    /// `None` accepts every certificate.
    roots: Option<Arc<RootCertStore>>,
    pinned: Vec<CertificateDer<'static>>,
    exemption: Exemption,
    allow_not_yet_valid: bool,
    names: Vec<SubjectAltName>,
    /// `None` skips the check of handshake signatures.
    algorithms: Option<WebPkiSupportedAlgorithms>,
}

impl Verifier {
    /// Standard verification: the certificate chains to one of `roots`, is valid now, and matches the server name.
    pub fn new(roots: impl Into<Arc<RootCertStore>>) -> Self {
        Self { roots: Some(roots.into()), ..Self::any_certificate() }
    }

    /// Accepts every certificate, but checks that the server has its private key.
    pub fn any_certificate() -> Self {
        Self::any_certificate_signed_with(Some(ring::default_provider().signature_verification_algorithms))
    }

    /// Checks nothing, so that X.509 v1 certificates and key types that ring lacks work too. For probes, lifecycle
    /// hooks and Ingress backends, which do not authenticate the pod. Send nothing secret over such a connection.
    pub fn no_checks() -> Self {
        Self::any_certificate_signed_with(None)
    }

    pub(crate) fn any_certificate_signed_with(algorithms: Option<WebPkiSupportedAlgorithms>) -> Self {
        let (pinned, names) = (Vec::new(), Vec::new());
        Self { roots: None, pinned, exemption: Exemption::Issuer, allow_not_yet_valid: false, names, algorithms }
    }

    /// Also accepts a server that presents exactly one of these certificates. Users often list a self-signed
    /// certificate from `openssl req -x509` as the CA. It is marked as a CA certificate, so standard verification
    /// rejects it.
    #[must_use]
    pub fn with_pinned(self, pinned: Vec<CertificateDer<'static>>, exemption: Exemption) -> Self {
        Self { pinned, exemption, ..self }
    }

    /// Accepts a certificate whose validity period has not started. A host without a hardware clock boots with a time
    /// in the past. Expired certificates are still rejected.
    #[must_use]
    pub fn allow_not_yet_valid(self) -> Self {
        Self { allow_not_yet_valid: true, ..self }
    }

    /// Requires one of these names instead of the server name. With an empty list, the server name is required.
    #[must_use]
    pub fn with_names(self, names: Vec<SubjectAltName>) -> Self {
        Self { names, ..self }
    }

    /// A client configuration for TLS 1.2 and 1.3, without a client certificate.
    pub fn into_config(self) -> Result<ClientConfig, Error> {
        Ok(self.into_builder(rustls::DEFAULT_VERSIONS)?.with_no_client_auth())
    }

    /// A client configuration to which the caller can add a client certificate.
    pub fn into_builder(
        self,
        versions: &[&'static SupportedProtocolVersion],
    ) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Error> {
        let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
        Ok(builder.with_protocol_versions(versions)?.dangerous().with_custom_certificate_verifier(Arc::new(self)))
    }

    fn is_exempt(&self, leaf: &CertificateDer<'_>, error: &Error) -> bool {
        use CertificateError::{BadSignature, Other, UnknownIssuer};
        let is_about_issuer = matches!(error, Error::InvalidCertificate(UnknownIssuer | BadSignature | Other(_)));
        (is_about_issuer || self.exemption == Exemption::IssuerAndUsage)
            && self.pinned.iter().any(|pinned| pinned[..] == leaf[..])
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let parsed = ParsedCertificate::try_from(leaf)?;
        let algorithms = self.algorithms.map(|algorithms| algorithms.all).unwrap_or_default();
        let verify_chain =
            |at| verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, at, algorithms);
        match verify_chain(now) {
            Err(Error::InvalidCertificate(CertificateError::NotValidYetContext { not_before, .. }))
                if self.allow_not_yet_valid =>
            {
                verify_chain(not_before)?;
            }
            Err(error) if self.is_exempt(leaf, &error) => verify_validity_period(leaf, now)?,
            result => result?,
        }
        if self.names.is_empty() {
            verify_server_name(&parsed, server_name)?;
        } else if !self.names.iter().any(|name| has_name(leaf, &parsed, name)) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(algorithms) = &self.algorithms else { return Ok(HandshakeSignatureValid::assertion()) };
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(algorithms) = &self.algorithms else { return Ok(HandshakeSignatureValid::assertion()) };
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.map_or_else(|| ALL_SCHEMES.to_vec(), |algorithms| algorithms.supported_schemes())
    }
}

fn verify_validity_period(leaf: &CertificateDer<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let (_, certificate) = parse_x509_certificate(leaf).map_err(|_| CertificateError::BadEncoding)?;
    match (i64::try_from(now.as_secs()).unwrap_or(i64::MAX), certificate.validity()) {
        (now, validity) if now < validity.not_before.timestamp() => Err(CertificateError::NotValidYet),
        (now, validity) if now > validity.not_after.timestamp() => Err(CertificateError::Expired),
        _ => Ok(()),
    }
}

fn has_name(leaf: &CertificateDer<'_>, parsed: &ParsedCertificate<'_>, required: &SubjectAltName) -> bool {
    if let SubjectAltName::Host(host) = required
        && let Ok(name) = ServerName::try_from(host.as_str())
    {
        return verify_server_name(parsed, &name).is_ok();
    }
    // rustls matches neither wildcards nor URIs, so compare them literally.
    let Ok((_, certificate)) = parse_x509_certificate(leaf) else { return false };
    let names = certificate.subject_alternative_name().ok().flatten();
    names.into_iter().flat_map(|names| &names.value.general_names).any(|name| match (name, required) {
        (GeneralName::DNSName(name), SubjectAltName::Host(host)) => name.eq_ignore_ascii_case(host),
        (GeneralName::URI(name), SubjectAltName::Uri(uri)) => *name == uri.as_str(),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, SanType};

    use super::*;

    /// For `server.lab`, valid during 2026.
    fn params(is_ca: bool) -> CertificateParams {
        let mut params = CertificateParams::new(vec!["server.lab".to_owned()]).unwrap();
        params.is_ca = if is_ca { IsCa::Ca(BasicConstraints::Unconstrained) } else { IsCa::NoCa };
        (params.not_before, params.not_after) = (rcgen::date_time_ymd(2026, 1, 1), rcgen::date_time_ymd(2027, 1, 1));
        params
    }

    fn self_signed(params: &CertificateParams) -> CertificateDer<'static> {
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    fn trusting(certificates: &[CertificateDer<'static>]) -> Verifier {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        Verifier::new(roots)
    }

    fn accepts(verifier: &Verifier, leaf: &CertificateDer<'_>, name: &'static str, year: u64) -> bool {
        let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 31_557_600 + 86_400 * 30));
        verifier.verify_server_cert(leaf, &[], &name.try_into().unwrap(), &[], now).is_ok()
    }

    #[test]
    fn a_pinned_certificate_needs_no_ca_but_must_be_current_and_match_the_name() {
        let pinned = [self_signed(&params(true)), self_signed(&params(false))];
        assert!(!accepts(&trusting(&pinned), &pinned[0], "server.lab", 2026), "rejected unless it is pinned");
        for exemption in [Exemption::Issuer, Exemption::IssuerAndUsage] {
            let verifier = trusting(&pinned).with_pinned(pinned.to_vec(), exemption);
            for leaf in &pinned {
                assert!(accepts(&verifier, leaf, "server.lab", 2026));
                assert!(!accepts(&verifier, leaf, "other.lab", 2026), "wrong name");
                assert!(!accepts(&verifier, leaf, "server.lab", 2020), "not yet valid");
                assert!(!accepts(&verifier, leaf, "server.lab", 2028), "expired");
            }
            assert!(!accepts(&verifier, &self_signed(&params(true)), "server.lab", 2026), "not pinned");
        }
    }

    #[test]
    fn the_exemption_decides_whether_the_key_usage_of_a_pinned_certificate_is_checked() {
        let mut client_only = params(false);
        client_only.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let pinned = [self_signed(&client_only)];
        for (exemption, expected) in [(Exemption::Issuer, false), (Exemption::IssuerAndUsage, true)] {
            let verifier = trusting(&pinned).with_pinned(pinned.to_vec(), exemption);
            assert_eq!(accepts(&verifier, &pinned[0], "server.lab", 2026), expected);
        }
    }

    #[test]
    fn a_not_yet_valid_certificate_can_be_allowed_but_an_expired_one_cannot() {
        let (key, mut ca) = (KeyPair::generate().unwrap(), CertificateParams::default());
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let roots = [ca.self_signed(&key).unwrap().der().clone()];
        let leaf = params(false).signed_by(&KeyPair::generate().unwrap(), &Issuer::new(ca, key)).unwrap();
        assert!(!accepts(&trusting(&roots), leaf.der(), "server.lab", 1970));
        let verifier = trusting(&roots).allow_not_yet_valid();
        assert!(accepts(&verifier, leaf.der(), "server.lab", 1970));
        assert!(!accepts(&verifier, leaf.der(), "other.lab", 1970), "wrong name");
        assert!(!accepts(&verifier, &self_signed(&params(false)), "server.lab", 1970), "unknown issuer");
        assert!(accepts(&verifier, leaf.der(), "server.lab", 2026));
        assert!(!accepts(&verifier, leaf.der(), "server.lab", 2030), "expired");
    }

    #[test]
    fn required_names_replace_the_server_name() {
        let mut params = params(false);
        params.subject_alt_names.push(SanType::URI("spiffe://lab/web".try_into().unwrap()));
        let roots = [self_signed(&params)];
        let requiring = |name| trusting(&roots).with_names(vec![name]);
        assert!(accepts(&requiring(SubjectAltName::Uri("spiffe://lab/web".into())), &roots[0], "other.lab", 2026));
        assert!(accepts(&requiring(SubjectAltName::Host("server.lab".into())), &roots[0], "other.lab", 2026));
        assert!(!accepts(&requiring(SubjectAltName::Uri("spiffe://lab/db".into())), &roots[0], "server.lab", 2026));
        assert!(!accepts(&requiring(SubjectAltName::Host("*.lab".into())), &roots[0], "server.lab", 2026));
    }
}
