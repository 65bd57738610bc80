//! Who has to prove who he is: backends, clients, and by which address one comes to whom.

use std::net::IpAddr;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType, IsCa, KeyIdMethod,
    KeyPair, RevokedCertParams, SanType, date_time_ymd,
};
use rustls::pki_types::PrivateKeyDer;

use super::*;

type Authority = CertifiedIssuer<'static, KeyPair>;

fn authority(name: &str) -> Authority {
    let mut parameters = CertificateParams::default();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.distinguished_name.push(DnType::CommonName, name);
    CertifiedIssuer::self_signed(parameters, KeyPair::generate().unwrap()).unwrap()
}

/// A certificate for hosts, which stands for a URI, too.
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

fn secured(authorities: String, host: &str, names: Vec<AltName>) -> Secured {
    let (backend, host) = ("web".to_owned(), host.to_owned());
    Secured { backend, host, names, authorities: Some(authorities), own: None }
}

fn clients(by: &Authority, demand: Demand) -> Clients {
    Clients { authorities: by.pem(), revoked: None, depth: 1, demand, passed: false, named: None, security: None }
}

/// A table whose only route wants to see certificates.
fn guarded(endpoints: &[SocketAddr], clients: Clients, own: &Certificate) -> Table {
    let mut table = table(endpoints, Protocol::Http, Options::default());
    table.routes[0].conditions.clients = Some("guard".to_owned());
    table.clients.insert("guard".to_owned(), clients);
    table.certificates.push(own.clone());
    table
}

/// What a client with a certificate, or without, hears; an error: there is no connection.
async fn ask(door: &Door, name: &str, host: &str, believed: &str, own: Option<&Certificate>) -> io::Result<String> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(believed.as_bytes()).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let config = match own {
        None => builder.with_no_client_auth(),
        Some(own) => {
            let chain = CertificateDer::pem_slice_iter(own.chain.as_bytes()).collect::<Result<Vec<_>, _>>().unwrap();
            builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(own.key.as_bytes()).unwrap()).unwrap()
        }
    };
    let stream = TcpStream::connect(door.address()).await?;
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
async fn a_backend_is_asked_after_it_has_proved_who_it_is() {
    let (known, stranger) = (authority("known"), authority("stranger"));
    // It has a certificate for that name alone, which the proxy has to ask for.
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
            let (_proxy, door) = proxy(table).await;
            let answer = exchange(&door, &get("/")).await;
            assert_eq!(code(&answer), wanted, "{name} {names:?} {protocol:?}: {answer}");
            assert!(wanted != "200" || answer.contains("x-forwarded-proto: https"), "never without TLS: {answer}");
        }
    }
}

#[tokio::test]
async fn connections_to_a_backend_are_kept_for_those_who_believe_the_same() {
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
    let (outer, door) = proxy(believing(&known)).await;
    for (authority, wanted) in [(&known, "200"), (&stranger, "502"), (&known, "200")] {
        outer.set(believing(authority));
        assert_eq!(code(&exchange(&door, &get("/")).await), wanted);
    }
    let trusts = outer.shared.live.load().trusts();
    outer.set(believing(&known));
    assert_eq!(outer.shared.live.load().trusts(), trusts, "what has not changed is not made again");
}

#[tokio::test]
async fn a_backend_may_want_to_see_the_proxys_certificate() {
    let known = authority("known");
    let theirs = issued(&known, &["shop.example"]);
    let wanting = guarded(&[reflecting().await], clients(&known, Demand::Connection), &theirs);
    let (inner, _plain) = proxy(wanting).await;
    let server = inner.open(LOOPBACK.into(), true).await.unwrap();
    for (own, wanted) in [(Some(issued(&known, &["gateway.example"])), "200"), (None, "502")] {
        let mut table = table(&[server.address()], Protocol::Https, Options::default());
        table.routes[0].backend = "secured".to_owned();
        let secured = Secured { own, ..secured(known.pem(), "shop.example", Vec::new()) };
        table.secured.insert("secured".to_owned(), secured);
        let (_proxy, door) = proxy(table).await;
        let answer = exchange(&door, &get("/")).await;
        assert_eq!(code(&answer), wanted, "{answer}");
    }
}

#[tokio::test]
async fn clients_show_the_certificates_that_a_route_wants() {
    let (known, stranger) = (authority("known"), authority("stranger"));
    let server = issued(&known, &["shop.example"]);
    let (valid, foreign) = (issued(&known, &["anna"]), issued(&stranger, &["anna"]));
    let address = reflecting().await;
    // With a valid certificate, with another authority's, and without any.
    for (demand, wanted) in [
        (Demand::Connection, ["200", "-", "-"]),
        (Demand::Answer, ["200", "400", "400"]),
        (Demand::Optional, ["200", "400", "200"]),
        (Demand::AnyAuthority, ["200", "200", "200"]),
        (Demand::Nothing, ["200", "200", "200"]),
    ] {
        let (proxy, _plain) = proxy(guarded(&[address], clients(&known, demand), &server)).await;
        let door = proxy.open(LOOPBACK.into(), true).await.unwrap();
        for (own, wanted) in [Some(&valid), Some(&foreign), None].into_iter().zip(wanted) {
            let answer = ask(&door, "shop.example", "shop.example", &known.pem(), own).await;
            let answer = answer.unwrap_or_else(|_| "HTTP/1.1 -  ".to_owned());
            assert_eq!(code(&answer).trim(), wanted, "{demand:?}: {answer}");
        }
    }
}

#[tokio::test]
async fn authorities_that_ask_by_http_show_no_certificate() {
    let (known, proof) = (authority("known"), "/.well-known/acme-challenge/x");
    let server = issued(&known, &["shop.example"]);
    let mut table = guarded(&[reflecting().await], clients(&known, Demand::Answer), &server);
    let route = Route { path: PathRule::Exact(proof.to_owned()), ..table.routes[0].clone() };
    table.routes.push(route);
    let (_proxy, plain) = proxy(table).await;
    for (path, wanted) in [("/", "400"), (proof, "200")] {
        assert_eq!(code(&exchange(&plain, &get(path)).await), wanted, "{path}");
    }
}

#[tokio::test]
async fn backends_hear_who_has_shown_a_certificate() {
    let known = authority("known");
    let (server, valid) = (issued(&known, &["shop.example"]), issued(&known, &["anna"]));
    let wanted = Clients { passed: true, ..clients(&known, Demand::Optional) };
    let (proxy, plain) = proxy(guarded(&[reflecting().await], wanted, &server)).await;
    let door = proxy.open(LOOPBACK.into(), true).await.unwrap();
    let answer = ask(&door, "shop.example", "shop.example", &known.pem(), Some(&valid)).await.unwrap();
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
async fn what_was_shown_for_one_host_counts_for_no_other() {
    let known = authority("known");
    let server = issued(&known, &["shop.example", "open.example"]);
    let mut table = guarded(&[backend(false).await], clients(&known, Demand::Connection), &server);
    let mut open = table.routes[0].clone();
    (open.host, open.conditions) = (Some("open.example".to_owned()), Conditions::default());
    table.routes.push(open);
    let (proxy, plain) = proxy(table.clone()).await;
    let door = proxy.open(LOOPBACK.into(), true).await.unwrap();
    let ask = async |name, host| ask(&door, name, host, &known.pem(), None).await.unwrap();
    assert_eq!(code(&ask("open.example", "open.example").await), "200");
    assert_eq!(code(&ask("open.example", "shop.example").await), "421");
    assert_eq!(code(&exchange(&plain, &get("/")).await), "400", "without TLS nobody shows anything");
    table.clients.clear();
    proxy.set(table);
    assert_eq!(code(&ask("open.example", "shop.example").await), "400", "nobody can look at it");
}

#[tokio::test]
async fn a_certificate_that_was_taken_back_counts_no_more() {
    let known = authority("known");
    let (server, valid) = (issued(&known, &["shop.example"]), issued(&known, &["anna"]));
    let wanted = Clients { revoked: Some("no list".to_owned()), ..clients(&known, Demand::Connection) };
    let (proxy, _plain) = proxy(guarded(&[backend(false).await], wanted, &server)).await;
    let door = proxy.open(LOOPBACK.into(), true).await.unwrap();
    let answer = ask(&door, "shop.example", "shop.example", &known.pem(), Some(&valid)).await;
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
    for (demand, wanted) in [(Demand::Connection, "-"), (Demand::Answer, "400"), (Demand::Optional, "400")] {
        let wanting = Clients { revoked: revoked.clone(), ..clients(&known, demand) };
        proxy.set(guarded(&[backend(false).await], wanting, &server));
        for (own, wanted) in [(&former, wanted), (&other, "200")] {
            let answer = ask(&door, "shop.example", "shop.example", &known.pem(), Some(own)).await;
            let answer = answer.unwrap_or_else(|_| "HTTP/1.1 -  ".to_owned());
            assert_eq!(code(&answer).trim(), wanted, "{demand:?}: {answer}");
        }
    }
}

#[tokio::test]
async fn the_same_host_is_somebody_elses_at_another_address() {
    let (shared, own) = (backend(false).await, reflecting().await);
    let [here, there, apart]: [IpAddr; 3] = [1, 2, 3].map(|last| [127, 0, 0, last].into());
    let mut table = table(&[shared], Protocol::Http, Options::default());
    let mut route = table.routes[0].clone();
    route.backend = "own".to_owned();
    route.conditions.addresses = Some(vec![apart]);
    table.routes.push(route);
    table.backends.insert("own".to_owned(), vec![own]);
    table.apart.insert(apart);
    let (proxy, _door) = proxy(table.clone()).await;
    let served = async |ip: IpAddr| {
        let door = proxy.open(SocketAddr::new(ip, 0), false).await.unwrap();
        let answer = exchange(&door, &get("/")).await;
        let is_own = answer.contains("\r\n\r\nGET / HTTP/1.1");
        (code(&answer).to_owned(), is_own)
    };
    let ok = |is_own| ("200".to_owned(), is_own);
    assert_eq!([served(here).await, served(there).await, served(apart).await], [ok(false), ok(false), ok(true)]);
    table.routes.pop();
    proxy.set(table);
    assert_eq!(served(apart).await.0, "404", "others have nothing to say there");
}

#[tokio::test]
async fn of_those_with_a_certificate_some_are_let_in() {
    let known = authority("known");
    let (server, anna) = (issued(&known, &["shop.example"]), issued(&known, &["anna"]));
    for (subject, own, wanted) in [
        ("CN=an+a", Some(&anna), "200"),
        ("CN=bert", Some(&anna), "403"),
        ("CN=anna", None, "400"),
        ("(", Some(&anna), "400"),
    ] {
        let named = Some(Named { authorities: known.pem(), subject: subject.to_owned() });
        let wanting = Clients { authorities: String::new(), named, ..clients(&known, Demand::Answer) };
        let (proxy, _plain) = proxy(guarded(&[backend(false).await], wanting, &server)).await;
        let door = proxy.open(LOOPBACK.into(), true).await.unwrap();
        let answer = ask(&door, "shop.example", "shop.example", &known.pem(), own).await.unwrap();
        assert_eq!(code(&answer), wanted, "{subject}: {answer}");
    }
}

#[tokio::test]
async fn a_host_may_want_the_latest_tls_alone() {
    let server = issued(&authority("known"), &["shop.example"]);
    let connects = async |security: Security, version: &'static rustls::SupportedProtocolVersion| {
        let wanting = Clients {
            authorities: String::new(),
            revoked: None,
            depth: 0,
            demand: Demand::Nothing,
            passed: false,
            named: None,
            security: Some(security),
        };
        let (proxy, _plain) = proxy(guarded(&[backend(false).await], wanting, &server)).await;
        let door = proxy.open(LOOPBACK.into(), true).await.unwrap();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates([CertificateDer::from_pem_slice(server.chain.as_bytes()).unwrap()]);
        let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let builder = builder.with_protocol_versions(&[version]).unwrap();
        let config = builder.with_root_certificates(roots).with_no_client_auth();
        let stream = TcpStream::connect(door.address()).await.unwrap();
        let name = ServerName::try_from("shop.example").unwrap();
        match TlsConnector::from(Arc::new(config)).connect(name, stream).await {
            Ok(_) => true,
            // The certificate is not believed, but there was one.
            Err(error) => error.to_string().contains("certificate"),
        }
    };
    let (earlier, latest) = (&rustls::version::TLS12, &rustls::version::TLS13);
    let of = |is_latest, suite: &str| Security { is_latest, suites: vec![suite.to_owned()] };
    assert!(connects(Security::default(), earlier).await && connects(of(true, ""), latest).await);
    assert!(!connects(of(true, ""), earlier).await);
    assert!(connects(of(false, "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"), earlier).await);
    assert!(!connects(of(false, "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"), earlier).await, "the key is of another kind");
}

#[tokio::test]
async fn what_is_no_http_is_for_those_who_are_let_in_too() {
    let known = authority("known");
    let (server, anna) = (issued(&known, &["shop.example"]), issued(&known, &["anna"]));
    let gate = Gate { clients: Some("guard".to_owned()), backends: vec![("web".to_owned(), 1)], ..Gate::default() };
    let host = Some("shop.example".to_owned());
    let mut table = guarded(&[backend(false).await], clients(&known, Demand::Connection), &server);
    table.routes.clear();
    table.tunnels.push(Tunnel { host, ends_tls: true, gate: Some(gate), ..Tunnel::default() });
    let (proxy, _plain) = proxy(table.clone()).await;
    let door = proxy.open(LOOPBACK.into(), true).await.unwrap();
    let comes_in = async |own: Option<&Certificate>| {
        let answer = ask(&door, "shop.example", "shop.example", &known.pem(), own).await;
        answer.is_ok_and(|answer| code(&answer) == "200")
    };
    assert!(comes_in(Some(&anna)).await && !comes_in(None).await);
    table.tunnels[0].gate.as_mut().unwrap().allow = vec!["192.0.2.0/24".parse().unwrap()];
    proxy.set(table);
    assert!(!comes_in(Some(&anna)).await, "the address is not on the list");
}
