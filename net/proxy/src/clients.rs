//! Certificates that clients show, where a route wants them ([`Clients`]). Whether a client is asked for one is decided by the host that
//! he names before there is any request. So each request is looked at as well: what was shown for another host counts for nothing here.

use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::StatusCode;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use regex_lite::Regex;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use tokio_rustls::TlsAcceptor;
use x509_parser::objects::{oid_registry, oid2abbrev};
use x509_parser::parse_x509_certificate;
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

use super::authorities::Authorities;
use super::certificates::Resolver;
use super::gate::{Refusal, Visitor};
use super::headers::value;
use super::patterns::anywhere;
use super::table::{Clients, Demand};
use super::work::Work;

/// What backends are told, as by ingress-nginx.
const TELLING: &str = "ssl-client-";
const VERIFY: &str = "ssl-client-verify";
const SUBJECT: &str = "ssl-client-subject-dn";
const ISSUER: &str = "ssl-client-issuer-dn";
const CERTIFICATE: &str = "ssl-client-cert";
/// Characters of a line of PEM.
const LINE: usize = 64;

const MISSING: &str = "No required SSL certificate was sent\n";
const WRONG: &str = "The SSL certificate error\n";
const STRANGE: &str = "client certificate unauthorized\n";
pub(crate) const ELSEWHERE: &str =
    "this connection was made for another host: this one takes a connection of its own\n";

/// Those who come to some hosts.
pub(crate) struct Guard {
    asked: Clients,
    checker: Arc<Checker>,
    /// What has to be in the subjects of certificates, with its weight.
    subject: Option<(Regex, usize)>,
    /// Without a valid certificate there is no connection.
    strict: TlsAcceptor,
    /// The same for other things than HTTP, where nobody looks at it afterwards.
    any: TlsAcceptor,
    /// Whatever is shown is looked at afterwards.
    lenient: TlsAcceptor,
}

impl Guard {
    pub(crate) fn new(asked: Clients, resolver: &Arc<Resolver>) -> Result<Self, Error> {
        let checker = Arc::new(Checker::new(&asked));
        let subject = asked.named.as_ref().map(|named| anywhere(&named.subject)).transpose();
        let subject = subject.map_err(|error| Error::General(error.to_string()))?;
        let security = asked.security.clone().unwrap_or_default();
        let accepting = |is_strict, is_mandatory| {
            let doorman = Doorman { checker: Arc::clone(&checker), is_strict, is_mandatory };
            let mut config = resolver.serving(Arc::new(doorman), &security)?;
            if asked.is_asking() {
                // Who takes up an earlier session shows nothing anew.
                config.session_storage = Arc::new(NoServerSessionStorage {});
                config.send_tls13_tickets = 0;
            }
            Ok::<_, Error>(config)
        };
        let (strict, lenient) = (accepting(true, true)?, accepting(false, false)?);
        let mut any = accepting(true, asked.demand != Demand::Optional)?;
        any.alpn_protocols.clear();
        let [strict, any, lenient] = [strict, any, lenient].map(|config| TlsAcceptor::from(Arc::new(config)));
        Ok(Self { asked, checker, subject, strict, any, lenient })
    }

    /// Whether it was made for this.
    pub(crate) fn is_for(&self, asked: &Clients) -> bool {
        self.asked == *asked
    }

    /// Whether a client without a valid certificate gets no connection, where all at his door are of this guard.
    pub(crate) fn is_strict(&self) -> bool {
        self.asked.demand == Demand::Connection
    }

    pub(crate) fn acceptor(&self, is_strict: bool) -> &TlsAcceptor {
        if is_strict { &self.strict } else { &self.lenient }
    }

    /// For what is no HTTP.
    pub(crate) fn any(&self) -> &TlsAcceptor {
        &self.any
    }

    /// Why a client may not ask here.
    pub(crate) fn refuse(&self, visitor: &Visitor) -> Option<Refusal> {
        let shown = match &visitor.client {
            Some(client) if std::ptr::eq(&*client.guard, self) || client.guard.is_for(&self.asked) => client.shown,
            _ if visitor.secure => return Some(Refusal::new(StatusCode::MISDIRECTED_REQUEST, ELSEWHERE)),
            _ => Shown::Nothing,
        };
        let text = match (self.asked.demand, shown) {
            (Demand::Nothing, _) | (_, Shown::Valid) => return self.refuse_name(visitor),
            (Demand::Optional | Demand::AnyAuthority, Shown::Nothing) => return self.refuse_name(visitor),
            (Demand::AnyAuthority, Shown::Unknown) => return self.refuse_name(visitor),
            (_, Shown::Nothing) => MISSING,
            (_, Shown::Unknown | Shown::Invalid) => WRONG,
        };
        Some(Refusal::new(StatusCode::BAD_REQUEST, text))
    }

    fn refuse_name(&self, visitor: &Visitor) -> Option<Refusal> {
        let name = visitor.client.as_ref().map(|client| client.subject.as_str()).unwrap_or_default();
        let fits = |(wanted, weight): &(Regex, usize)| {
            Work::default().take(name.len(), *weight).is_ok() && wanted.is_match(name)
        };
        let is_strange = self.subject.as_ref().is_some_and(|wanted| !fits(wanted));
        is_strange.then(|| Refusal::new(StatusCode::FORBIDDEN, STRANGE))
    }
}

/// A route wants certificates, and nobody can look at them.
pub(crate) fn shut() -> Refusal {
    Refusal::new(StatusCode::BAD_REQUEST, MISSING)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shown {
    Nothing,
    Valid,
    /// By nobody who is known.
    Unknown,
    Invalid,
}

/// What a client has shown of himself, for all requests of his connection.
pub(crate) struct Client {
    guard: Arc<Guard>,
    shown: Shown,
    /// Of the certificate.
    subject: String,
    told: Vec<(HeaderName, HeaderValue)>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("shown", &self.shown).finish_non_exhaustive()
    }
}

impl Client {
    /// `is_strict`: the guard has looked already.
    pub(crate) fn new(guard: Arc<Guard>, is_strict: bool, chain: &[CertificateDer<'static>]) -> Self {
        let (shown, word) = match chain.split_first() {
            None => (Shown::Nothing, "NONE".to_owned()),
            Some(_) if is_strict => (Shown::Valid, "SUCCESS".to_owned()),
            Some((own, others)) => match guard.checker.check(own, others, UnixTime::now()) {
                Ok(()) => (Shown::Valid, "SUCCESS".to_owned()),
                Err(error) => {
                    let (shown, why) = explain(&error, own);
                    (shown, format!("FAILED:{why}"))
                }
            },
        };
        let header = |name, text: &str| (HeaderName::from_static(name), value(text));
        let (mut told, mut subject) = (vec![header(VERIFY, &word)], String::new());
        if let Some(own) = chain.first() {
            if let Ok((_, parsed)) = parse_x509_certificate(own) {
                subject = written(parsed.subject());
                told.push(header(SUBJECT, &subject));
                told.push(header(ISSUER, &written(parsed.issuer())));
            }
            told.extend(guard.asked.passed.then(|| header(CERTIFICATE, &escaped_pem(own))));
        }
        Self { guard, shown, subject, told }
    }
}

/// Tells a backend who asks. What the client says of that himself is taken out, whatever signs it is written with.
pub(crate) fn tell(headers: &mut HeaderMap, client: Option<&Client>) {
    let is_ours = |name: &&HeaderName| {
        let mut letters = name.as_str().bytes().map(|byte| if matches!(byte, b'_' | b'.') { b'-' } else { byte });
        TELLING.bytes().all(|wanted| letters.next() == Some(wanted))
    };
    let said: Vec<HeaderName> = headers.keys().filter(is_ours).cloned().collect();
    for name in said {
        headers.remove(name);
    }
    match client {
        Some(client) => headers.extend(client.told.iter().cloned()),
        None => drop(headers.insert(VERIFY, HeaderValue::from_static("NONE"))),
    }
}

/// Judges certificates by what a [`Clients`] says.
#[derive(Debug)]
struct Checker {
    authorities: Authorities,
    /// `None`: nobody is believed.
    chains: Option<Arc<dyn ClientCertVerifier>>,
    is_asking: bool,
    depth: usize,
    hints: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Checker {
    fn new(asked: &Clients) -> Self {
        let provider = Arc::new(ring::default_provider());
        let algorithms = provider.signature_verification_algorithms;
        let authorities = Authorities::read(asked.vouching());
        let builder = WebPkiClientVerifier::builder_with_provider(Arc::clone(&authorities.roots), provider);
        let builder = match &asked.revoked {
            None => Some(builder),
            Some(pem) => {
                let lists = CertificateRevocationListDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
                // Who names a list that cannot be read wants to keep somebody out.
                lists.ok().filter(|lists| !lists.is_empty()).map(|lists| builder.with_crls(lists))
            }
        };
        let chains = builder.and_then(|builder| builder.build().ok());
        let hints = authorities.roots.subjects();
        Self { authorities, chains, is_asking: asked.is_asking(), depth: asked.depth, hints, algorithms }
    }

    fn check(&self, own: &CertificateDer<'_>, others: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        let unknown = || Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let chains = self.chains.as_ref().ok_or_else(unknown)?;
        if self.authorities.list(own, now) {
            return Ok(());
        }
        // They come in the order in which each vouches for the one before.
        let others = &others[..others.len().min(self.depth)];
        chains.verify_client_cert(own, others, now).map(drop)
    }
}

/// Asks clients for certificates in the handshake.
#[derive(Debug)]
struct Doorman {
    checker: Arc<Checker>,
    /// What is shown has to be valid.
    is_strict: bool,
    is_mandatory: bool,
}

impl ClientCertVerifier for Doorman {
    fn offer_client_auth(&self) -> bool {
        self.checker.is_asking
    }

    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.checker.hints
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if self.is_strict {
            self.checker.check(own, others, now)?;
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.checker.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.checker.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.checker.algorithms.supported_schemes()
    }
}

/// In the words of OpenSSL, which backends may look for.
fn explain(error: &Error, own: &CertificateDer<'_>) -> (Shown, &'static str) {
    use CertificateError as Why;
    let Error::InvalidCertificate(why) = error else { return (Shown::Invalid, "certificate rejected") };
    match why {
        Why::UnknownIssuer => (Shown::Unknown, "unable to verify the first certificate"),
        Why::Expired | Why::ExpiredContext { .. } => (Shown::Invalid, "certificate has expired"),
        Why::NotValidYet | Why::NotValidYetContext { .. } => (Shown::Invalid, "certificate is not yet valid"),
        Why::Revoked => (Shown::Invalid, "certificate revoked"),
        // One that could be an authority's is refused before anybody looks for who has signed it.
        Why::Other(_) if is_self_signed(own) => (Shown::Unknown, "self-signed certificate"),
        _ => (Shown::Invalid, "certificate rejected"),
    }
}

fn is_self_signed(own: &CertificateDer<'_>) -> bool {
    parse_x509_certificate(own).is_ok_and(|(_, parsed)| parsed.subject().as_raw() == parsed.issuer().as_raw())
}

/// A name as RFC 2253 writes it: the most particular part first.
fn written(name: &X509Name<'_>) -> String {
    let part = |one: &AttributeTypeAndValue<'_>| {
        let kind = match oid2abbrev(one.attr_type(), oid_registry()) {
            Ok("Email") => "emailAddress".to_owned(),
            Ok(kind) => kind.to_owned(),
            Err(_) => one.attr_type().to_id_string(),
        };
        format!("{kind}={}", escaped(one.as_slice()))
    };
    let mut parts: Vec<String> =
        name.iter_rdn().map(|parts| parts.iter().map(part).collect::<Vec<_>>().join("+")).collect();
    parts.reverse();
    parts.join(",")
}

fn escaped(text: &[u8]) -> String {
    let sign = |(at, byte): (usize, &u8)| {
        let is_edge = at == 0 || at + 1 == text.len();
        match byte {
            b',' | b'+' | b'"' | b'\\' | b'<' | b'>' | b';' => format!("\\{}", char::from(*byte)),
            b' ' if is_edge => "\\ ".to_owned(),
            b'#' if at == 0 => "\\#".to_owned(),
            b' '..=b'~' => char::from(*byte).to_string(),
            _ => format!("\\{byte:02X}"),
        }
    };
    text.iter().enumerate().map(sign).collect()
}

/// A certificate in PEM, as a part of an address has it.
fn escaped_pem(der: &[u8]) -> String {
    let text = BASE64_STANDARD.encode(der);
    let lines = text.as_bytes().chunks(LINE).map(String::from_utf8_lossy);
    let lines = lines.map(|line| line.replace('+', "%2B").replace('/', "%2F").replace('=', "%3D"));
    let lines: Vec<String> = lines.collect();
    format!("-----BEGIN%20CERTIFICATE-----%0A{}%0A-----END%20CERTIFICATE-----%0A", lines.join("%0A"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};

    #[test]
    fn names_are_written_as_openssl_does() {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = DistinguishedName::new();
        parameters.distinguished_name.push(DnType::OrganizationName, "Shop, Inc.");
        parameters.distinguished_name.push(DnType::CommonName, "Änne");
        let own = parameters.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let (_, parsed) = parse_x509_certificate(own.der()).unwrap();
        assert_eq!(written(parsed.subject()), "CN=\\C3\\84nne,O=Shop\\, Inc.");
        assert_eq!((escaped(b" #a "), escaped(b"#")), ("\\ #a\\ ".to_owned(), "\\#".to_owned()));
        let pem = escaped_pem(own.der()).replace("%0A", "\n").replace("%20", " ");
        let pem = pem.replace("%2B", "+").replace("%2F", "/").replace("%3D", "=");
        assert_eq!(CertificateDer::from_pem_slice(pem.as_bytes()).unwrap(), *own.der());
    }

    #[test]
    fn what_a_client_says_of_his_certificate_is_not_passed_on() {
        let names = ["ssl-client-verify", "ssl_client_verify", "ssl-client.cert", "ssl-clients", "x-a"];
        let said = names.map(|name| (HeaderName::from_static(name), HeaderValue::from_static("SUCCESS")));
        let mut headers = HeaderMap::from_iter(said);
        tell(&mut headers, None);
        assert_eq!((headers.len(), headers[VERIFY].as_bytes()), (3, &b"NONE"[..]));
    }
}
