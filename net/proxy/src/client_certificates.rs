//! Client certificate authentication (mutual TLS) for routes that require it. The SNI name decides whether the
//! handshake requests a certificate, before any request is read. Each request is therefore checked as well: a
//! certificate presented for another host is not accepted.

use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::StatusCode;
use http::header::{HeaderMap, HeaderName, HeaderValue};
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

use super::ca_bundle::CaBundle;
use super::certificates::Resolver;
use super::early_response::{ClientConnection, LocalResponse};
use super::headers::value;
use super::match_budget::MatchBudget;
use super::patterns::{Regex, anywhere};
use super::table::{ClientAuthConfig, ClientAuthMode};

/// The headers sent to backends, as in ingress-nginx.
const HEADER_PREFIX: &str = "ssl-client-";
const VERIFY: &str = "ssl-client-verify";
const SUBJECT: &str = "ssl-client-subject-dn";
const ISSUER: &str = "ssl-client-issuer-dn";
const CERTIFICATE: &str = "ssl-client-cert";
const PEM_LINE_LENGTH: usize = 64;

const MISSING: &str = "No required SSL certificate was sent\n";
const INVALID_CERTIFICATE: &str = "The SSL certificate error\n";
const UNAUTHORIZED_SUBJECT: &str = "client certificate unauthorized\n";
pub(crate) const MISDIRECTED: &str =
    "this TLS connection was opened for another host: open a new connection for this one\n";

/// The client certificate policy of a set of hosts.
pub(crate) struct ClientCertPolicy {
    config: ClientAuthConfig,
    checker: Arc<ChainVerifier>,
    /// The pattern that certificate subjects must match.
    subject: Option<Regex>,
    /// Fails the handshake without a valid certificate.
    strict: TlsAcceptor,
    /// Like `strict`, for non-HTTP connections, which are not checked later.
    any: TlsAcceptor,
    /// Accepts any certificate; it is checked for each request.
    lenient: TlsAcceptor,
}

impl ClientCertPolicy {
    pub(crate) fn new(requested: ClientAuthConfig, resolver: &Arc<Resolver>) -> Result<Self, Error> {
        let checker = Arc::new(ChainVerifier::new(&requested));
        let subject = requested.named.as_ref().map(|named| anywhere(&named.subject)).transpose();
        let subject = subject.map_err(|error| Error::General(error.to_string()))?;
        let security = requested.security.clone().unwrap_or_default();
        let accepting = |is_strict, is_mandatory| {
            let verifier = HandshakeVerifier { checker: Arc::clone(&checker), is_strict, is_mandatory };
            let mut config = resolver.server_config(Arc::new(verifier), &security)?;
            if requested.requests_certificate() {
                // A resumed session would skip the certificate exchange.
                config.session_storage = Arc::new(NoServerSessionStorage {});
                config.send_tls13_tickets = 0;
            }
            Ok::<_, Error>(config)
        };
        let (strict, lenient) = (accepting(true, true)?, accepting(false, false)?);
        let mut any = accepting(true, requested.demand != ClientAuthMode::Optional)?;
        any.alpn_protocols.clear();
        let [strict, any, lenient] = [strict, any, lenient].map(|config| TlsAcceptor::from(Arc::new(config)));
        Ok(Self { config: requested, checker, subject, strict, any, lenient })
    }

    /// Whether the policy was built from this configuration.
    pub(crate) fn is_for(&self, cert_auth: &ClientAuthConfig) -> bool {
        self.config == *cert_auth
    }

    /// Whether the handshake fails without a valid certificate, provided that all routes of the listener share this
    /// policy.
    pub(crate) fn is_strict(&self) -> bool {
        self.config.demand == ClientAuthMode::Connection
    }

    pub(crate) fn acceptor(&self, is_strict: bool) -> &TlsAcceptor {
        if is_strict { &self.strict } else { &self.lenient }
    }

    /// The acceptor for non-HTTP connections.
    pub(crate) fn any(&self) -> &TlsAcceptor {
        &self.any
    }

    /// The error response, if the client is not authorized.
    pub(crate) fn refuse(&self, visitor: &ClientConnection) -> Option<LocalResponse> {
        let shown = match &visitor.client_address {
            Some(client) if std::ptr::eq(&*client.guard, self) || client.guard.is_for(&self.config) => client.status,
            _ if visitor.secure => return Some(LocalResponse::new(StatusCode::MISDIRECTED_REQUEST, MISDIRECTED)),
            _ => CertificateStatus::Nothing,
        };
        let text = match (self.config.demand, shown) {
            (ClientAuthMode::Nothing, _) | (_, CertificateStatus::Valid) => return self.refuse_name(visitor),
            (ClientAuthMode::Optional | ClientAuthMode::AnyAuthority, CertificateStatus::Nothing) => {
                return self.refuse_name(visitor);
            }
            (ClientAuthMode::AnyAuthority, CertificateStatus::Unknown) => return self.refuse_name(visitor),
            (_, CertificateStatus::Nothing) => MISSING,
            (_, CertificateStatus::Unknown | CertificateStatus::Invalid) => INVALID_CERTIFICATE,
        };
        Some(LocalResponse::new(StatusCode::BAD_REQUEST, text))
    }

    fn refuse_name(&self, visitor: &ClientConnection) -> Option<LocalResponse> {
        let name = visitor.client_address.as_ref().map(|client| client.subject.as_str()).unwrap_or_default();
        let fits = |wanted: &Regex| wanted.is_match(name, &mut MatchBudget::default()) == Ok(true);
        let is_strange = self.subject.as_ref().is_some_and(|wanted| !fits(wanted));
        is_strange.then(|| LocalResponse::new(StatusCode::FORBIDDEN, UNAUTHORIZED_SUBJECT))
    }
}

/// The response for a route that requires client certificates but has no usable policy.
pub(crate) fn deny_all() -> LocalResponse {
    LocalResponse::new(StatusCode::BAD_REQUEST, MISSING)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CertificateStatus {
    Nothing,
    Valid,
    /// The issuer is unknown.
    Unknown,
    Invalid,
}

/// The client certificate of a connection, which applies to all its requests.
pub(crate) struct ClientIdentity {
    guard: Arc<ClientCertPolicy>,
    status: CertificateStatus,
    subject: String,
    backend_headers: Vec<(HeaderName, HeaderValue)>,
}

impl fmt::Debug for ClientIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("shown", &self.status).finish_non_exhaustive()
    }
}

impl ClientIdentity {
    /// `is_strict` means that the handshake has already verified the certificate.
    pub(crate) fn new(guard: Arc<ClientCertPolicy>, is_strict: bool, chain: &[CertificateDer<'static>]) -> Self {
        let (status, word) = match chain.split_first() {
            None => (CertificateStatus::Nothing, "NONE".to_owned()),
            Some(_) if is_strict => (CertificateStatus::Valid, "SUCCESS".to_owned()),
            Some((own, others)) => match guard.checker.check(own, others, UnixTime::now()) {
                Ok(()) => (CertificateStatus::Valid, "SUCCESS".to_owned()),
                Err(error) => {
                    let (status, why) = explain(&error, own);
                    (status, format!("FAILED:{why}"))
                }
            },
        };
        let header = |name, text: &str| (HeaderName::from_static(name), value(text));
        let (mut backend_headers, mut subject) = (vec![header(VERIFY, &word)], String::new());
        if let Some(own) = chain.first() {
            if let Ok((_, parsed)) = parse_x509_certificate(own) {
                subject = format_dn(parsed.subject());
                backend_headers.push(header(SUBJECT, &subject));
                backend_headers.push(header(ISSUER, &format_dn(parsed.issuer())));
            }
            backend_headers.extend(guard.config.passed.then(|| header(CERTIFICATE, &escaped_pem(own))));
        }
        Self { guard, status, subject, backend_headers }
    }
}

/// Sets the `ssl-client-*` headers for the backend, and removes any that the client sent, in any spelling.
pub(crate) fn set_backend_headers(headers: &mut HeaderMap, client: Option<&ClientIdentity>) {
    let is_ours = |name: &&HeaderName| {
        let mut letters = crate::headers::plain_name(name.as_str());
        HEADER_PREFIX.bytes().all(|wanted| letters.next() == Some(wanted))
    };
    let said: Vec<HeaderName> = headers.keys().filter(is_ours).cloned().collect();
    for name in said {
        headers.remove(name);
    }
    match client {
        Some(client) => headers.extend(client.backend_headers.iter().cloned()),
        None => drop(headers.insert(VERIFY, HeaderValue::from_static("NONE"))),
    }
}

/// Verifies client certificate chains.
#[derive(Debug)]
struct ChainVerifier {
    authorities: CaBundle,
    /// `None` rejects all certificates.
    chains: Option<Arc<dyn ClientCertVerifier>>,
    requests_certificate: bool,
    depth: usize,
    hints: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ChainVerifier {
    fn new(cert_auth: &ClientAuthConfig) -> Self {
        let provider = Arc::new(ring::default_provider());
        let algorithms = provider.signature_verification_algorithms;
        let authorities = CaBundle::from_pem(cert_auth.ca_bundle());
        let builder = WebPkiClientVerifier::builder_with_provider(Arc::clone(&authorities.roots), provider);
        let builder = match &cert_auth.revoked {
            None => Some(builder),
            Some(pem) => {
                let lists = CertificateRevocationListDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
                // Fail closed if the CRL cannot be parsed.
                lists.ok().filter(|lists| !lists.is_empty()).map(|lists| builder.with_crls(lists))
            }
        };
        let chains = builder.and_then(|builder| builder.build().ok());
        let hints = authorities.roots.subjects();
        Self {
            authorities,
            chains,
            requests_certificate: cert_auth.requests_certificate(),
            depth: cert_auth.depth,
            hints,
            algorithms,
        }
    }

    fn check(&self, own: &CertificateDer<'_>, others: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        let unknown = || Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let chains = self.chains.as_ref().ok_or_else(unknown)?;
        if self.authorities.contains_valid(own, now) {
            return Ok(());
        }
        // Each certificate in the chain signs the previous one.
        let others = &others[..others.len().min(self.depth)];
        chains.verify_client_cert(own, others, now).map(drop)
    }
}

/// Requests client certificates in the handshake.
#[derive(Debug)]
struct HandshakeVerifier {
    checker: Arc<ChainVerifier>,
    /// Whether a presented certificate must be valid.
    is_strict: bool,
    is_mandatory: bool,
}

impl ClientCertVerifier for HandshakeVerifier {
    fn offer_client_auth(&self) -> bool {
        self.checker.requests_certificate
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

/// Uses OpenSSL's wording, which backends may match on.
fn explain(error: &Error, own: &CertificateDer<'_>) -> (CertificateStatus, &'static str) {
    use CertificateError as Why;
    let Error::InvalidCertificate(why) = error else { return (CertificateStatus::Invalid, "certificate rejected") };
    match why {
        Why::UnknownIssuer => (CertificateStatus::Unknown, "unable to verify the first certificate"),
        Why::Expired | Why::ExpiredContext { .. } => (CertificateStatus::Invalid, "certificate has expired"),
        Why::NotValidYet | Why::NotValidYetContext { .. } => {
            (CertificateStatus::Invalid, "certificate is not yet valid")
        }
        Why::Revoked => (CertificateStatus::Invalid, "certificate revoked"),
        // A CA certificate is rejected as a leaf before its issuer is checked.
        Why::Other(_) if is_self_signed(own) => (CertificateStatus::Unknown, "self-signed certificate"),
        _ => (CertificateStatus::Invalid, "certificate rejected"),
    }
}

fn is_self_signed(own: &CertificateDer<'_>) -> bool {
    parse_x509_certificate(own).is_ok_and(|(_, parsed)| parsed.subject().as_raw() == parsed.issuer().as_raw())
}

/// Formats a distinguished name as in RFC 2253, most specific part first.
fn format_dn(name: &X509Name<'_>) -> String {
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

/// A certificate as URL-encoded PEM.
fn escaped_pem(der: &[u8]) -> String {
    let text = BASE64_STANDARD.encode(der);
    let lines = text.as_bytes().chunks(PEM_LINE_LENGTH).map(String::from_utf8_lossy);
    let lines = lines.map(|line| line.replace('+', "%2B").replace('/', "%2F").replace('=', "%3D"));
    let lines: Vec<String> = lines.collect();
    format!("-----BEGIN%20CERTIFICATE-----%0A{}%0A-----END%20CERTIFICATE-----%0A", lines.join("%0A"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};

    #[test]
    fn formats_names_like_openssl() {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = DistinguishedName::new();
        parameters.distinguished_name.push(DnType::OrganizationName, "Shop, Inc.");
        parameters.distinguished_name.push(DnType::CommonName, "Änne");
        let own = parameters.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let (_, parsed) = parse_x509_certificate(own.der()).unwrap();
        assert_eq!(format_dn(parsed.subject()), "CN=\\C3\\84nne,O=Shop\\, Inc.");
        assert_eq!((escaped(b" #a "), escaped(b"#")), ("\\ #a\\ ".to_owned(), "\\#".to_owned()));
        let pem = escaped_pem(own.der()).replace("%0A", "\n").replace("%20", " ");
        let pem = pem.replace("%2B", "+").replace("%2F", "/").replace("%3D", "=");
        assert_eq!(CertificateDer::from_pem_slice(pem.as_bytes()).unwrap(), *own.der());
    }

    #[test]
    fn strips_client_supplied_certificate_headers() {
        let names = ["ssl-client-verify", "ssl_client_verify", "ssl-client.cert", "ssl-clients", "x-a"];
        let said = names.map(|name| (HeaderName::from_static(name), HeaderValue::from_static("SUCCESS")));
        let mut headers = HeaderMap::from_iter(said);
        set_backend_headers(&mut headers, None);
        assert_eq!((headers.len(), headers[VERIFY].as_bytes()), (3, &b"NONE"[..]));
    }
}

#[cfg(test)]
mod loopback_tests {
    use crate::tests::*;

    use std::net::IpAddr;

    use rcgen::{
        BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType, IsCa,
        KeyIdMethod, KeyPair, RevokedCertParams, SanType, date_time_ymd,
    };
    use rustls::pki_types::PrivateKeyDer;

    type Authority = CertifiedIssuer<'static, KeyPair>;

    fn authority(name: &str) -> Authority {
        let mut parameters = CertificateParams::default();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.distinguished_name.push(DnType::CommonName, name);
        CertifiedIssuer::self_signed(parameters, KeyPair::generate().unwrap()).unwrap()
    }

    /// A certificate for these hosts that also has a URI SAN.
    fn issued(by: &Authority, hosts: &[&str]) -> Certificate {
        numbered(by, hosts, rand::random::<u32>().into())
    }

    fn numbered(by: &Authority, hosts: &[&str], number: u64) -> Certificate {
        let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let mut parameters = CertificateParams::new(hosts.clone()).unwrap();
        parameters.distinguished_name.push(DnType::CommonName, "anna");
        parameters.serial_number = Some(number.into());
        parameters.subject_alt_names.push(SanType::URI("spiffe://shop/web".try_into().unwrap()));
        let key = KeyPair::generate().unwrap();
        let chain = parameters.signed_by(&key, by).unwrap().pem();
        Certificate { hosts, chain, key: key.serialize_pem() }
    }

    fn secured(authorities: String, host: &str, names: Vec<AltName>) -> BackendTlsConfig {
        let (backend, host) = ("web".to_owned(), host.to_owned());
        BackendTlsConfig { backend, host, names, authorities: Some(authorities), own: None }
    }

    fn clients(by: &Authority, demand: ClientAuthMode) -> ClientAuthConfig {
        ClientAuthConfig {
            authorities: by.pem(),
            revoked: None,
            depth: 1,
            demand,
            passed: false,
            named: None,
            security: None,
        }
    }

    /// A table whose only route requires client certificates.
    fn guarded(endpoints: &[SocketAddr], clients: ClientAuthConfig, own: &Certificate) -> Table {
        let mut table = table(endpoints, Protocol::Http, Options::default());
        table.routes[0].conditions.clients = Some("guard".to_owned());
        table.clients.insert("guard".to_owned(), clients);
        table.certificates.push(own.clone());
        table
    }

    /// Sends a request, with a client certificate if given. An error means that the connection failed.
    async fn ask(
        listener: &ProxyListener,
        name: &str,
        host: &str,
        trusted_ca: &str,
        own: Option<&Certificate>,
    ) -> io::Result<String> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(trusted_ca.as_bytes()).unwrap()).unwrap();
        let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let config = match own {
            None => builder.with_no_client_auth(),
            Some(own) => {
                let chain =
                    CertificateDer::pem_slice_iter(own.chain.as_bytes()).collect::<Result<Vec<_>, _>>().unwrap();
                builder
                    .with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(own.key.as_bytes()).unwrap())
                    .unwrap()
            }
        };
        let stream = TcpStream::connect(listener.address()).await?;
        let name = ServerName::try_from(name.to_owned()).unwrap();
        let mut stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
        stream.write_all(get("/").replace("shop.example", host).as_bytes()).await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        Ok(answer)
    }

    fn code(answer: &str) -> &str {
        answer.get(9..12).unwrap_or_default()
    }

    #[tokio::test]
    async fn verifies_backend_certificate() {
        let (known, stranger) = (authority("known"), authority("stranger"));
        // The backend has a certificate for this name only, so the proxy must send it as SNI.
        let web = table(&[backend(false).await], Protocol::Http, Options::default());
        let theirs = issued(&known, &["inner.example"]);
        let (inner, _plain) = proxy(Table { certificates: vec![theirs], ..web }).await;
        let server = inner.open(LOOPBACK.into(), true).await.unwrap();
        let host = |name: &str| AltName::Host(name.to_owned());
        let uri = |name: &str| AltName::Uri(name.to_owned());
        for (authority, name, names, wanted) in [
            (&known, "inner.example", vec![], "200"),
            (&stranger, "inner.example", vec![], "502"),
            (&known, "other.example", vec![], "502"),
            (&known, "inner.example", vec![host("other.example")], "502"),
            (&known, "inner.example", vec![host("other.example"), uri("spiffe://shop/web")], "200"),
            (&known, "inner.example", vec![uri("spiffe://shop/db")], "502"),
            (&known, "no name", vec![], "500"),
        ] {
            for protocol in [Protocol::Https, Protocol::H2, Protocol::Http] {
                let mut table = table(&[server.address()], protocol, Options::default());
                table.routes[0].backend = "secured".to_owned();
                table.secured.insert("secured".to_owned(), secured(authority.pem(), name, names.clone()));
                let (_proxy, listener) = proxy(table).await;
                let answer = exchange(&listener, &get("/")).await;
                assert_eq!(code(&answer), wanted, "{name} {names:?} {protocol:?}: {answer}");
                assert!(wanted != "200" || answer.contains("x-forwarded-proto: https"), "never without TLS: {answer}");
            }
        }
    }

    #[tokio::test]
    async fn pools_connections_by_tls_settings() {
        let (known, stranger) = (authority("known"), authority("stranger"));
        let web = table(&[backend(false).await], Protocol::Http, Options::default());
        let (inner, _plain) = proxy(Table { certificates: vec![issued(&known, &["inner.example"])], ..web }).await;
        let server = inner.open(LOOPBACK.into(), true).await.unwrap();
        let believing = |authority: &Authority| {
            let mut table = table(&[server.address()], Protocol::H2, Options::default());
            table.routes[0].backend = "secured".to_owned();
            table.secured.insert("secured".to_owned(), secured(authority.pem(), "inner.example", Vec::new()));
            table
        };
        let (outer, listener) = proxy(believing(&known)).await;
        for (authority, wanted) in [(&known, "200"), (&stranger, "502"), (&known, "200")] {
            outer.set_table(believing(authority));
            assert_eq!(code(&exchange(&listener, &get("/")).await), wanted);
        }
        let trusts = outer.shared.live.load().backend_tls_ids();
        outer.set_table(believing(&known));
        assert_eq!(outer.shared.live.load().backend_tls_ids(), trusts, "what has not changed is not made again");
    }

    #[tokio::test]
    async fn presents_client_certificate_to_backend() {
        let known = authority("known");
        let theirs = issued(&known, &["shop.example"]);
        let wanting = guarded(&[reflecting().await], clients(&known, ClientAuthMode::Connection), &theirs);
        let (inner, _plain) = proxy(wanting).await;
        let server = inner.open(LOOPBACK.into(), true).await.unwrap();
        for (own, wanted) in [(Some(issued(&known, &["gateway.example"])), "200"), (None, "502")] {
            let mut table = table(&[server.address()], Protocol::Https, Options::default());
            table.routes[0].backend = "secured".to_owned();
            let secured = BackendTlsConfig { own, ..secured(known.pem(), "shop.example", Vec::new()) };
            table.secured.insert("secured".to_owned(), secured);
            let (_proxy, listener) = proxy(table).await;
            let answer = exchange(&listener, &get("/")).await;
            assert_eq!(code(&answer), wanted, "{answer}");
        }
    }

    #[tokio::test]
    async fn enforces_client_certificate_modes() {
        let (known, stranger) = (authority("known"), authority("stranger"));
        let server = issued(&known, &["shop.example"]);
        let (valid, foreign) = (issued(&known, &["anna"]), issued(&stranger, &["anna"]));
        let address = reflecting().await;
        // With a valid certificate, with one from another CA, and with none.
        for (demand, wanted) in [
            (ClientAuthMode::Connection, ["200", "-", "-"]),
            (ClientAuthMode::Answer, ["200", "400", "400"]),
            (ClientAuthMode::Optional, ["200", "400", "200"]),
            (ClientAuthMode::AnyAuthority, ["200", "200", "200"]),
            (ClientAuthMode::Nothing, ["200", "200", "200"]),
        ] {
            let (proxy, _plain) = proxy(guarded(&[address], clients(&known, demand), &server)).await;
            let listener = proxy.open(LOOPBACK.into(), true).await.unwrap();
            for (own, wanted) in [Some(&valid), Some(&foreign), None].into_iter().zip(wanted) {
                let answer = ask(&listener, "shop.example", "shop.example", &known.pem(), own).await;
                let answer = answer.unwrap_or_else(|_| "HTTP/1.1 -  ".to_owned());
                assert_eq!(code(&answer).trim(), wanted, "{demand:?}: {answer}");
            }
        }
    }

    #[tokio::test]
    async fn acme_http_challenge_needs_no_client_certificate() {
        let (known, proof) = (authority("known"), "/.well-known/acme-challenge/x");
        let server = issued(&known, &["shop.example"]);
        let mut table = guarded(&[reflecting().await], clients(&known, ClientAuthMode::Answer), &server);
        let route = Route { path: PathRule::Exact(proof.to_owned()), ..table.routes[0].clone() };
        table.routes.push(route);
        let (_proxy, plain) = proxy(table).await;
        for (path, wanted) in [("/", "400"), (proof, "200")] {
            assert_eq!(code(&exchange(&plain, &get(path)).await), wanted, "{path}");
        }
    }

    #[tokio::test]
    async fn passes_client_certificate_to_backend() {
        let known = authority("known");
        let (server, valid) = (issued(&known, &["shop.example"]), issued(&known, &["anna"]));
        let wanted = ClientAuthConfig { passed: true, ..clients(&known, ClientAuthMode::Optional) };
        let (proxy, plain) = proxy(guarded(&[reflecting().await], wanted, &server)).await;
        let listener = proxy.open(LOOPBACK.into(), true).await.unwrap();
        let answer = ask(&listener, "shop.example", "shop.example", &known.pem(), Some(&valid)).await.unwrap();
        for line in [
            "ssl-client-verify: SUCCESS",
            "ssl-client-subject-dn: CN=anna",
            "ssl-client-issuer-dn: CN=known",
            "ssl-client-cert: -----BEGIN%20CERTIFICATE-----%0A",
        ] {
            assert!(answer.contains(line), "{line} in {answer}");
        }
        let claimed = get("/").replace("\r\n\r\n", "\r\nSSL-Client-Verify: SUCCESS\r\n\r\n");
        let answer = exchange(&plain, &claimed).await;
        assert!(answer.contains("ssl-client-verify: NONE") && !answer.contains("SUCCESS"), "{answer}");
    }

    #[tokio::test]
    async fn client_certificate_is_not_valid_for_other_hosts() {
        let known = authority("known");
        let server = issued(&known, &["shop.example", "open.example"]);
        let mut table = guarded(&[backend(false).await], clients(&known, ClientAuthMode::Connection), &server);
        let mut open = table.routes[0].clone();
        (open.host, open.conditions) = (Some("open.example".to_owned()), Conditions::default());
        table.routes.push(open);
        let (proxy, plain) = proxy(table.clone()).await;
        let listener = proxy.open(LOOPBACK.into(), true).await.unwrap();
        let ask = async |name, host| ask(&listener, name, host, &known.pem(), None).await.unwrap();
        assert_eq!(code(&ask("open.example", "open.example").await), "200");
        assert_eq!(code(&ask("open.example", "shop.example").await), "421");
        assert_eq!(code(&exchange(&plain, &get("/")).await), "400", "without TLS nobody shows anything");
        table.clients.clear();
        proxy.set_table(table);
        assert_eq!(code(&ask("open.example", "shop.example").await), "400", "nobody can look at it");
    }

    #[tokio::test]
    async fn rejects_revoked_certificate() {
        let known = authority("known");
        let (server, valid) = (issued(&known, &["shop.example"]), issued(&known, &["anna"]));
        let wanted =
            ClientAuthConfig { revoked: Some("no list".to_owned()), ..clients(&known, ClientAuthMode::Connection) };
        let (proxy, _plain) = proxy(guarded(&[backend(false).await], wanted, &server)).await;
        let listener = proxy.open(LOOPBACK.into(), true).await.unwrap();
        let answer = ask(&listener, "shop.example", "shop.example", &known.pem(), Some(&valid)).await;
        assert!(answer.is_err(), "a list that cannot be read lets nobody in: {answer:?}");
        let (former, other) = (numbered(&known, &["anna"], 7), numbered(&known, &["anna"], 8));
        let entry = RevokedCertParams {
            serial_number: 7_u64.into(),
            revocation_time: date_time_ymd(2026, 1, 2),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2026, 1, 2),
            next_update: date_time_ymd(2126, 1, 2),
            crl_number: 1_u64.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![entry],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let revoked = Some(list.signed_by(&known).unwrap().pem().unwrap());
        for (demand, wanted) in
            [(ClientAuthMode::Connection, "-"), (ClientAuthMode::Answer, "400"), (ClientAuthMode::Optional, "400")]
        {
            let wanting = ClientAuthConfig { revoked: revoked.clone(), ..clients(&known, demand) };
            proxy.set_table(guarded(&[backend(false).await], wanting, &server));
            for (own, wanted) in [(&former, wanted), (&other, "200")] {
                let answer = ask(&listener, "shop.example", "shop.example", &known.pem(), Some(own)).await;
                let answer = answer.unwrap_or_else(|_| "HTTP/1.1 -  ".to_owned());
                assert_eq!(code(&answer).trim(), wanted, "{demand:?}: {answer}");
            }
        }
    }

    #[tokio::test]
    async fn routes_same_host_by_listener_address() {
        let (shared, own) = (backend(false).await, reflecting().await);
        let [here, there, apart]: [IpAddr; 3] = [1, 2, 3].map(|last| [127, 0, 0, last].into());
        let mut table = table(&[shared], Protocol::Http, Options::default());
        let mut route = table.routes[0].clone();
        route.backend = "own".to_owned();
        route.conditions.addresses = Some(vec![apart]);
        table.routes.push(route);
        table.backends.insert("own".to_owned(), vec![own]);
        table.apart.insert(apart);
        let (proxy, _listener) = proxy(table.clone()).await;
        let served = async |ip: IpAddr| {
            let listener = proxy.open(SocketAddr::new(ip, 0), false).await.unwrap();
            let answer = exchange(&listener, &get("/")).await;
            let is_own = answer.contains("\r\n\r\nGET / HTTP/1.1");
            (code(&answer).to_owned(), is_own)
        };
        let ok = |is_own| ("200".to_owned(), is_own);
        assert_eq!([served(here).await, served(there).await, served(apart).await], [ok(false), ok(false), ok(true)]);
        table.routes.pop();
        proxy.set_table(table);
        assert_eq!(served(apart).await.0, "404", "others have nothing to say there");
    }

    #[tokio::test]
    async fn filters_clients_by_subject() {
        let known = authority("known");
        let (server, anna) = (issued(&known, &["shop.example"]), issued(&known, &["anna"]));
        for (subject, own, wanted) in [
            ("CN=an+a", Some(&anna), "200"),
            ("CN=bert", Some(&anna), "403"),
            ("CN=anna", None, "400"),
            ("(", Some(&anna), "400"),
        ] {
            let named = Some(SubjectFilter { authorities: known.pem(), subject: subject.to_owned() });
            let wanting =
                ClientAuthConfig { authorities: String::new(), named, ..clients(&known, ClientAuthMode::Answer) };
            let (proxy, _plain) = proxy(guarded(&[backend(false).await], wanting, &server)).await;
            let listener = proxy.open(LOOPBACK.into(), true).await.unwrap();
            let answer = ask(&listener, "shop.example", "shop.example", &known.pem(), own).await.unwrap();
            assert_eq!(code(&answer), wanted, "{subject}: {answer}");
        }
    }

    #[tokio::test]
    async fn host_can_require_tls_1_3() {
        let server = issued(&authority("known"), &["shop.example"]);
        let connects = async |security: TlsProtocolConfig, version: &'static rustls::SupportedProtocolVersion| {
            let wanting = ClientAuthConfig {
                authorities: String::new(),
                revoked: None,
                depth: 0,
                demand: ClientAuthMode::Nothing,
                passed: false,
                named: None,
                security: Some(security),
            };
            let (proxy, _plain) = proxy(guarded(&[backend(false).await], wanting, &server)).await;
            let listener = proxy.open(LOOPBACK.into(), true).await.unwrap();
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates([CertificateDer::from_pem_slice(server.chain.as_bytes()).unwrap()]);
            let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
            let builder = builder.with_protocol_versions(&[version]).unwrap();
            let config = builder.with_root_certificates(roots).with_no_client_auth();
            let stream = TcpStream::connect(listener.address()).await.unwrap();
            let name = ServerName::try_from("shop.example").unwrap();
            match TlsConnector::from(Arc::new(config)).connect(name, stream).await {
                Ok(_) => true,
                // The certificate is not trusted, but the handshake got that far.
                Err(error) => error.to_string().contains("certificate"),
            }
        };
        let (earlier, latest) = (&rustls::version::TLS12, &rustls::version::TLS13);
        let of = |is_latest, suite: &str| TlsProtocolConfig { is_latest, suites: vec![suite.to_owned()] };
        assert!(connects(TlsProtocolConfig::default(), earlier).await && connects(of(true, ""), latest).await);
        assert!(!connects(of(true, ""), earlier).await);
        assert!(connects(of(false, "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"), earlier).await);
        assert!(
            !connects(of(false, "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"), earlier).await,
            "the key is of another kind"
        );
    }

    #[tokio::test]
    async fn tunnels_enforce_access_restrictions() {
        let known = authority("known");
        let (server, anna) = (issued(&known, &["shop.example"]), issued(&known, &["anna"]));
        let gate = TunnelAccess {
            clients: Some("guard".to_owned()),
            backends: vec![("web".to_owned(), 1)],
            ..TunnelAccess::default()
        };
        let host = Some("shop.example".to_owned());
        let mut table = guarded(&[backend(false).await], clients(&known, ClientAuthMode::Connection), &server);
        table.routes.clear();
        table.tunnels.push(Tunnel { host, ends_tls: true, gate: Some(gate), ..Tunnel::default() });
        let (proxy, _plain) = proxy(table.clone()).await;
        let listener = proxy.open(LOOPBACK.into(), true).await.unwrap();
        let comes_in = async |own: Option<&Certificate>| {
            let answer = ask(&listener, "shop.example", "shop.example", &known.pem(), own).await;
            answer.is_ok_and(|answer| code(&answer) == "200")
        };
        assert!(comes_in(Some(&anna)).await && !comes_in(None).await);
        table.tunnels[0].gate.as_mut().unwrap().allow = vec!["192.0.2.0/24".parse().unwrap()];
        proxy.set_table(table);
        assert!(!comes_in(Some(&anna)).await, "the address is not on the list");
    }
}
