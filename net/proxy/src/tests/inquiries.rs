//! Another service decides who may pass.

use super::*;

/// It knows people by their cookies, and says which question it was asked.
async fn doorman() -> SocketAddr {
    raw(|mut stream| async move {
        let mut question = Vec::new();
        while !question.ends_with(b"\r\n\r\n") {
            question.push(stream.read_u8().await.unwrap());
        }
        let question = String::from_utf8(question).unwrap().to_lowercase();
        let place = question.lines().find_map(|line| line.strip_prefix("x-original-url: ")).unwrap();
        let is_known = |name: &str| question.contains(&format!("cookie: session={name}"));
        let (status, told) = if !question.starts_with("get /auth ") || is_known("carl") {
            ("503 Busy", "")
        } else if is_known("anna") {
            ("202 Accepted", "X-User: anna\r\nSet-Cookie: session=anna2\r\n")
        } else if is_known("bert") {
            ("403 Forbidden", "X-User: bert\r\n")
        } else {
            ("401 Unauthorized", "WWW-Authenticate: Bearer\r\nSet-Cookie: csrf=1\r\n")
        };
        let answer =
            format!("HTTP/1.1 {status}\r\n{told}X-Place: {place}\r\nContent-Length: 2\r\nConnection: close\r\n\r\nno");
        stream.write_all(answer.as_bytes()).await.unwrap();
    })
    .await
}

fn inquiry(backend: Option<&str>, host: &str) -> Inquiry {
    Inquiry {
        backend: backend.map(str::to_owned),
        protocol: Protocol::Http,
        host: host.to_owned(),
        target: "/auth".to_owned(),
        method: "GET".to_owned(),
        heard: Vec::new(),
        told: vec!["X-User".to_owned(), "X-Place".to_owned(), "Content-Length".to_owned()],
        sign_in: None,
        speaks: false,
    }
}

async fn asking(inquiry: Inquiry) -> Table {
    let mut table =
        table(&[reflecting().await], Protocol::Http, Options { inquiry: Some(inquiry), ..Options::default() });
    table.backends.insert("door".to_owned(), vec![doorman().await]);
    table
}

/// Somebody who claims to be another.
fn from(name: &str) -> String {
    let claims = format!("Cookie: session={name}\r\nX-User: root\r\nX_User: root\r\nConnection: X-User, close\r\n");
    get("/a?b=1").replace("Connection: close\r\n", &claims)
}

#[tokio::test]
async fn who_may_pass_is_known_to_the_backend_and_others_are_refused() {
    let asked = inquiry(Some("door"), "door.auth.svc");
    let (proxy, door) = proxy(asking(asked.clone()).await).await;
    let answer = exchange(&door, &from("anna")).await.to_lowercase();
    assert!(answer.starts_with("http/1.1 200") && answer.contains("set-cookie: session=anna2"), "{answer}");
    assert!(answer.contains("x-user: anna") && !answer.contains("root"), "{answer}");
    assert!(answer.contains("x-place: http://shop.example/a?b=1"), "{answer}");
    for (name, status) in [("bert", "403"), ("carl", "500"), ("dora", "401")] {
        let answer = exchange(&door, &from(name)).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")) && !answer.contains("x-user"), "{answer}");
        assert_eq!(answer.contains("www-authenticate: Bearer"), status == "401", "{answer}");
    }
    let sign_in = Some("https://sign.in/?rd=$scheme://$http_host$escaped_request_uri".to_owned());
    proxy.set(asking(Inquiry { sign_in, ..asked.clone() }).await);
    let answer = exchange(&door, &from("dora")).await;
    let place = "location: https://sign.in/?rd=http://shop.example%2Fa%3Fb%3D1\r\n";
    assert!(answer.starts_with("HTTP/1.1 302") && answer.contains(place), "{answer}");
    assert!(answer.contains("set-cookie: csrf=1"), "{answer}");
    proxy.set(asking(Inquiry { speaks: true, ..asked.clone() }).await);
    for (name, status) in [("anna", "200"), ("bert", "403"), ("carl", "503"), ("dora", "401")] {
        let answer = exchange(&door, &from(name)).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{answer}");
        assert_eq!(answer.ends_with("\r\n\r\nno"), name != "anna", "{answer}");
    }
    for (heard, status) in [("COOKIE", "200"), ("Accept", "401")] {
        proxy.set(asking(Inquiry { heard: vec![heard.to_owned()], ..asked.clone() }).await);
        let answer = exchange(&door, &from("anna")).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "it hears {heard}: {answer}");
    }
    let gone = Inquiry { backend: Some("gone".to_owned()), ..asked };
    proxy.set(asking(gone).await);
    assert!(exchange(&door, &from("anna")).await.starts_with("HTTP/1.1 500"));
}

#[tokio::test]
async fn the_service_may_be_one_that_routes_lead_to() {
    let mut table = asking(inquiry(None, "$host")).await;
    let (proxy, door) = proxy(table.clone()).await;
    assert!(exchange(&door, &from("anna")).await.starts_with("HTTP/1.1 500"), "it would be asked about itself");
    let (path, backend) = (PathRule::Prefix("/auth".to_owned()), "door".to_owned());
    let options = Arc::new(Options::default());
    table.routes.push(Route { path, backend, options, ..table.routes[0].clone() });
    proxy.set(table);
    assert!(exchange(&door, &from("anna")).await.starts_with("HTTP/1.1 200"));
    assert!(exchange(&door, &from("dora")).await.starts_with("HTTP/1.1 401"));
}
