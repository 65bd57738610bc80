//! The demo web app, `rk hello`: responds to every GET with the pod name, node and address. The image `rk.local/hello`
//! runs it.

use anyhow::Context;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// Avoids a busy loop when accept keeps failing.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Serves until SIGTERM or SIGINT.
pub(crate) async fn serve(mut listen: SocketAddr) -> anyhow::Result<()> {
    // 0.0.0.0 covers only IPv4, and the pod may be IPv6-only.
    if listen.ip() == Ipv4Addr::UNSPECIFIED && std::env::var("POD_IP").is_ok_and(|ip| ip.contains(':')) {
        listen.set_ip(Ipv6Addr::UNSPECIFIED.into());
    }
    let listener = tokio::net::TcpListener::bind(listen).await.with_context(|| format!("cannot listen on {listen}"))?;
    let page = Bytes::from(page(|name| std::env::var(name).ok()));
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    println!("listening on {listen}");
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                eprintln!("cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let page = page.clone();
        tokio::spawn(async move {
            let response = service_fn(move |_request: Request<Incoming>| {
                let page = page.clone();
                async move { Ok::<_, Infallible>(Response::new(Full::new(page))) }
            });
            // Allow half-close: clients such as `nc` close their side after sending the request.
            let served = hyper::server::conn::http1::Builder::new()
                .half_close(true)
                .timer(TokioTimer::new())
                .serve_connection(TokioIo::new(stream), response)
                .await;
            if let Err(error) = served {
                eprintln!("connection ended: {error}");
            }
        });
    }
}

fn page(variable: impl Fn(&str) -> Option<String>) -> String {
    let value = |name| variable(name).unwrap_or_else(|| "unknown".to_owned());
    let pod = variable("POD_NAME").or_else(|| variable("HOSTNAME")).unwrap_or_else(|| "unknown".to_owned());
    format!("Hello from rk!\npod: {pod}\nnode: {}\naddress: {}\n", value("NODE_NAME"), value("POD_IP"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_names_pod_node_and_address() {
        let text = page(|name| Some(format!("<{name}>")));
        assert_eq!(text, "Hello from rk!\npod: <POD_NAME>\nnode: <NODE_NAME>\naddress: <POD_IP>\n");
        assert!(page(|_| None).contains("pod: unknown"));
    }
}
