//! Ports whose connections and datagrams go to backends, whatever is in them.

use tokio::net::UdpSocket;

use super::*;

fn tunnel(kind: Bare, port: u16) -> Tunnel {
    Tunnel {
        port: Some(port),
        addresses: None,
        host: None,
        namespaces: vec!["shop".to_owned()],
        ends_tls: false,
        bare: Some(kind),
        backends: vec![("db".to_owned(), 1)],
        gate: None,
    }
}

#[tokio::test]
async fn a_connection_goes_to_its_backend_as_it_is() {
    let greeting = raw(|mut stream| async move {
        stream.write_all(b"hello, ").await.unwrap();
        let mut name = [0; 4];
        stream.read_exact(&mut name).await.unwrap();
        stream.write_all(&name).await.unwrap();
    });
    let (proxy, _door) = proxy(Table::default()).await;
    let door = proxy.open_apart(LOOPBACK.into(), false).await.unwrap();
    let tunnels = vec![tunnel(Bare::Tcp, door.address().port())];
    let backends = [("db".to_owned(), vec![greeting.await])].into();
    proxy.set(Table { tunnels, backends, ..Table::default() });
    // The server speaks first, as databases do.
    let mut stream = TcpStream::connect(door.address()).await.unwrap();
    let mut answer = [0; 7];
    stream.read_exact(&mut answer).await.unwrap();
    stream.write_all(b"anna").await.unwrap();
    let mut name = String::new();
    stream.read_to_string(&mut name).await.unwrap();
    assert_eq!((&answer[..], name.as_str()), (&b"hello, "[..], "anna"));
}

#[tokio::test]
async fn datagrams_come_back_to_who_asked() {
    let server = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
    let address = server.local_addr().unwrap();
    tokio::spawn(async move {
        let mut bytes = [0; 64];
        while let Ok((length, from)) = server.recv_from(&mut bytes).await {
            bytes[..length].reverse();
            server.send_to(&bytes[..length], from).await.unwrap();
        }
    });
    let (proxy, _door) = proxy(Table::default()).await;
    let door = proxy.open_datagrams(LOOPBACK.into(), None).await.unwrap();
    let tunnels = vec![tunnel(Bare::Udp, door.address().port())];
    proxy.set(Table { tunnels, backends: [("db".to_owned(), vec![address])].into(), ..Table::default() });
    let ask = async |text: &str| {
        let client = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
        client.connect(door.address()).await.unwrap();
        let mut bytes = [0; 64];
        client.send(text.as_bytes()).await.unwrap();
        let length = client.recv(&mut bytes).await.unwrap();
        String::from_utf8_lossy(&bytes[..length]).into_owned()
    };
    assert_eq!((ask("anna").await, ask("bert").await), ("anna".to_owned(), "treb".to_owned()));
    let address = door.address();
    door.close().await;
    assert!(proxy.open_datagrams(address, None).await.is_ok(), "the port is to be had at once");
}

#[tokio::test]
async fn who_has_asked_but_once_is_soon_forgotten() {
    let server = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
    let (proxy, _door) = proxy(Table::default()).await;
    let door = proxy.open_datagrams(LOOPBACK.into(), None).await.unwrap();
    let port = door.address().port();
    let backends = [("db".to_owned(), vec![server.local_addr().unwrap()])].into();
    proxy.set(Table { tunnels: vec![tunnel(Bare::Udp, port)], backends, ..Table::default() });
    let client = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
    client.send_to(b"anna", door.address()).await.unwrap();
    server.recv_from(&mut [0; 4]).await.unwrap();
    let is_known = || proxy.shared.queues.enter(("datagrams", port, door.address().ip()), 1).is_none();
    assert!(is_known());
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(11)).await;
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    assert!(!is_known());
}

#[tokio::test]
async fn datagrams_for_the_address_of_a_gateway_are_for_its_routes() {
    let server = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
    let (proxy, _door) = proxy(Table::default()).await;
    let led = SocketAddr::from(([192, 0, 2, 240], 53));
    let door = proxy.open_datagrams(LOOPBACK.into(), Some(led)).await.unwrap();
    let tunnels = vec![
        Tunnel { backends: Vec::new(), ..tunnel(Bare::Udp, 53) },
        Tunnel { addresses: Some(vec![led.ip()]), ..tunnel(Bare::Udp, 53) },
    ];
    let backends = [("db".to_owned(), vec![server.local_addr().unwrap()])].into();
    proxy.set(Table { tunnels, backends, apart: [led.ip()].into(), ..Table::default() });
    let client = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
    client.send_to(b"anna", door.address()).await.unwrap();
    let mut bytes = [0; 4];
    server.recv_from(&mut bytes).await.unwrap();
    assert_eq!(&bytes, b"anna");
}
