//! Who comes in, and what others are told.

use super::*;

#[tokio::test]
async fn a_password_lets_its_owner_in() {
    let users = vec![("anna".to_owned(), "$2y$05$abcdefghijklmnopqrstuupx2xBUC4954936wVIjyyPHmUBFu0wCW".to_owned())];
    let options =
        Options { sign_in: Some(SignIn { realm: "shop".to_owned(), users, told: None }), ..Options::default() };
    let (_proxy, door) = proxy(table(&[backend(false).await], Protocol::Http, options)).await;
    assert!(exchange(&door, &get("/")).await.contains("www-authenticate: Basic realm=\"shop\""));
    let anna = get("/").replace("\r\n\r\n", "\r\nAuthorization: Basic YW5uYTpvcGVuIHNlc2FtZQ==\r\n\r\n");
    assert!(exchange(&door, &anna).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn a_canary_lets_nobody_in_whom_the_main_route_keeps_out() {
    let allow = vec!["192.0.2.1/32".parse().unwrap()];
    let mut table = table(&[CLOSED], Protocol::Http, Options { allow, ..Options::default() });
    let canary = Some(Canary { weight: 1, total: 1, ..Canary::default() });
    let next = Route { backend: "next".to_owned(), options: Arc::default(), canary, ..table.routes[0].clone() };
    table.routes.push(next);
    table.backends.insert("next".to_owned(), vec![backend(false).await]);
    let (proxy, door) = proxy(table.clone()).await;
    assert!(exchange(&door, &get("/")).await.starts_with("HTTP/1.1 403"));
    table.routes[0].options = Arc::default();
    proxy.set(table);
    assert!(exchange(&door, &get("/")).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn a_client_has_but_so_many_requests_under_way() {
    let (arrived, mut arrivals) = tokio::sync::mpsc::channel::<TcpStream>(1);
    let slow = raw(move |stream| {
        let arrived = arrived.clone();
        async move { arrived.send(stream).await.unwrap_or_default() }
    });
    let options = Options { at_once: Some(1), ..Options::default() };
    let (_proxy, door) = proxy(table(&[slow.await], Protocol::Http, options)).await;
    let request = get("/");
    let answer = async {
        let mut stream = arrivals.recv().await.unwrap();
        assert!(exchange(&door, &request).await.starts_with("HTTP/1.1 503"));
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n").await.unwrap();
        stream
    };
    let (first, _stream) = tokio::join!(exchange(&door, &request), answer);
    assert!(first.starts_with("HTTP/1.1 200"), "{first}");
}

#[tokio::test]
async fn another_service_has_the_pages_for_errors() {
    let missing = raw(|mut stream| async move {
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            request.push(stream.read_u8().await.unwrap());
        }
        stream.write_all(b"HTTP/1.1 404 Gone\r\nContent-Length: 0\r\nConnection: close\r\n\r\n").await.unwrap();
    });
    let pages = |codes: &[u16], backend: &str| {
        let told = vec![("X-Namespace".to_owned(), "shop".to_owned())];
        let pages = Pages { codes: codes.to_vec(), backend: backend.to_owned(), target: None, told };
        Options { pages: Some(pages), ..Options::default() }
    };
    let mut table = table(&[missing.await], Protocol::Http, pages(&[404, 503], "pages"));
    table.backends.insert("pages".to_owned(), vec![reflecting().await]);
    let (proxy, door) = proxy(table.clone()).await;
    let answer = exchange(&door, &get("/a?b=1")).await;
    for line in ["GET / HTTP/1.1", "x-code: 404", "x-original-uri: /a?b=1", "x-namespace: shop", "host: shop.example"] {
        assert!(answer.contains(line), "{line} in {answer}");
    }
    let mut named = pages(&[404], "pages");
    named.pages.as_mut().unwrap().target = Some("/{status}.html".to_owned());
    table.routes[0].options = Arc::new(named);
    proxy.set(table.clone());
    let answer = exchange(&door, &get("/")).await;
    assert!(answer.starts_with("HTTP/1.1 404") && answer.contains("GET /404.html HTTP/1.1"), "{answer}");
    for options in [pages(&[500], "pages"), pages(&[404], "gone")] {
        table.routes[0].options = Arc::new(options);
        proxy.set(table.clone());
        assert!(exchange(&door, &get("/")).await.starts_with("HTTP/1.1 404"), "there is no other page");
    }
}

#[tokio::test]
async fn an_expression_sends_clients_elsewhere() {
    let moved = |pattern: &str, to: &str| {
        let (pattern, to) = (pattern.to_owned(), to.to_owned());
        Options { moves: vec![Move { pattern, to, permanent: true }], ..Options::default() }
    };
    let options = moved("^http://shop.example/old/(.*)", "https://new.example/$1");
    let mut table = table(&[backend(false).await], Protocol::Http, options);
    let (proxy, door) = proxy(table.clone()).await;
    let answer = exchange(&door, &get("/old/a?b=1")).await;
    assert!(answer.starts_with("HTTP/1.1 301") && answer.contains("location: https://new.example/a?b=1"), "{answer}");
    assert!(exchange(&door, &get("/other")).await.starts_with("HTTP/1.1 200"));
    table.routes[0].options = Arc::new(moved("", &"x".repeat(4096)));
    proxy.set(table);
    assert!(exchange(&door, &get("/")).await.starts_with("HTTP/1.1 414"), "each letter would become thousands");
}

#[tokio::test]
async fn nobody_is_let_in_at_paths_that_are_closed() {
    let closed = vec!["^/metrics".to_owned(), r"\.git/".to_owned()];
    let options = Options { closed, ..Options::default() };
    let (_proxy, door) = proxy(table(&[backend(false).await], Protocol::Http, options)).await;
    for (path, wanted) in
        [("/", 200), ("/a/metrics", 200), ("/metrics?a", 403), ("/a/.git/x", 403), ("//%6detrics", 403)]
    {
        let answer = exchange(&door, &get(path)).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {wanted}")), "{path}: {answer}");
    }
}

#[tokio::test]
async fn who_was_announced_is_no_other_by_his_own_word() {
    let options = Options { allow: vec!["192.0.2.0/24".parse().unwrap()], ..Options::default() };
    let in_front = vec!["127.0.0.0/8".parse().unwrap()];
    let mut table = table(&[backend(false).await], Protocol::Http, options);
    table.proxies = Proxies { trusted: in_front.clone(), announcing: in_front };
    let (_proxy, door) = proxy(table).await;
    let claim = get("/").replace("\r\n\r\n", "\r\nX-Forwarded-For: 192.0.2.1\r\n\r\n");
    for (address, wanted) in [("192.0.2.7", 200), ("198.51.100.7", 403)] {
        let answer = exchange(&door, &format!("PROXY TCP4 {address} 192.0.2.9 4000 80\r\n{claim}")).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {wanted}")), "{address}: {answer}");
    }
}

#[tokio::test]
async fn a_route_that_changes_paths_has_no_request_of_another_one() {
    let strip =
        Options { steps: vec![Step::Strip(vec!["/api".to_owned(), "/public".to_owned()])], ..Options::default() };
    let mut table = table(&[reflecting().await], Protocol::Http, strip);
    let closed = Options {
        sign_in: Some(SignIn { realm: "api".to_owned(), users: Vec::new(), told: None }),
        ..Options::default()
    };
    let api = PathRule::Prefix("/api".to_owned());
    table.routes.push(Route { path: api, options: Arc::new(closed), ..table.routes[0].clone() });
    let (_proxy, door) = proxy(table).await;
    for path in ["/api", "/api/x", "/api%2Fx"] {
        assert!(exchange(&door, &get(path)).await.starts_with("HTTP/1.1 401"), "{path}");
    }
    let answer = exchange(&door, &get("/public/x?a=1")).await;
    assert!(answer.contains("GET /x?a=1 HTTP/1.1") && answer.contains("x-forwarded-prefix: /public"), "{answer}");
    assert!(exchange(&door, &get("/other")).await.contains("GET /other HTTP/1.1"));
    assert!(exchange(&door, &get("/public../x")).await.starts_with("HTTP/1.1 400"), "it would lead upwards");
}

#[tokio::test]
async fn the_backend_is_told_by_the_proxy_alone_who_has_signed_in() {
    let users = vec![("anna".to_owned(), "{PLAIN}open sesame".to_owned())];
    let sign_in = SignIn { realm: "shop".to_owned(), users, told: Some("X-User".to_owned()) };
    let options = Options { sign_in: Some(sign_in), ..Options::default() };
    let (_proxy, door) = proxy(table(&[reflecting().await], Protocol::Http, options)).await;
    let signed = "\r\nAuthorization: Basic YW5uYTpvcGVuIHNlc2FtZQ==\r\nX-User: eve\r\nX_User: eve\r\n\r\n";
    let answer = exchange(&door, &get("/").replace("\r\n\r\n", signed)).await;
    assert!(answer.contains("x-user: anna") && !answer.contains("eve"), "{answer}");
}

#[tokio::test]
async fn browsers_are_told_by_tls_alone_to_come_by_it() {
    let mut options = Options::default();
    options.response_headers.set.push(("Strict-Transport-Security".to_owned(), "max-age=60".to_owned()));
    let (_proxy, door) = proxy(table(&[backend(false).await], Protocol::Http, options)).await;
    for (scheme, is_told) in [("http", false), ("https", true)] {
        let request = get("/").replace("\r\n\r\n", &format!("\r\nX-Forwarded-Proto: {scheme}\r\n\r\n"));
        let answer = exchange(&door, &request).await;
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        assert_eq!(answer.contains("strict-transport-security: max-age=60"), is_told, "{answer}");
    }
}

#[tokio::test]
async fn clients_are_sent_to_tls_by_the_status_that_their_method_takes() {
    let sent = |lasting| Options { secure: true, lasting, ..Options::default() };
    let (proxy, door) = proxy(Table::default()).await;
    for (lasting, statuses) in [(None, [308, 308]), (Some(true), [301, 308]), (Some(false), [302, 307])] {
        proxy.set(table(&[CLOSED], Protocol::Http, sent(lasting)));
        for (method, status) in ["GET", "POST"].into_iter().zip(statuses) {
            let answer = exchange(&door, &get("/a?b").replace("GET", method)).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{method} {lasting:?}: {answer}");
            assert!(answer.contains("location: https://shop.example/a?b"), "{answer}");
        }
    }
}
