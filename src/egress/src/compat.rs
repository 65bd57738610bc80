//! Deprecated names from earlier releases. The modules that had them re-export them. New code must not use them.
#![allow(deprecated)]

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};

use crate::tls::Verifier;

#[deprecated(note = "use `tls::Verifier::any_certificate`")]
#[derive(Debug)]
pub struct AnyServer(pub Arc<CryptoProvider>);

impl AnyServer {
    fn verifier(&self) -> Verifier {
        Verifier::any_certificate_signed_with(Some(self.0.signature_verification_algorithms))
    }
}

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verifier().verify_server_cert(leaf, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier().verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier().verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier().supported_verify_schemes()
    }
}

#[deprecated(note = "use `egress::OutboundStream`")]
pub use crate::OutboundStream as Line;
#[deprecated(note = "use `egress::connect_first`")]
pub use crate::connect_first as first;
#[deprecated(note = "use `egress::system_roots`")]
pub use crate::system_roots as authorities;
