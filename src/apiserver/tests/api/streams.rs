//! Node streams that the client does not read.

use std::{convert::Infallible, io, net::SocketAddr, sync::Arc, time::Duration};

use apiserver::{ApiServer, Config, NodeDialer, NodeStream, User};
use bytes::Bytes;
use futures::{future::BoxFuture, stream};
use http::{Method, Request, Response};
use http_body_util::StreamBody;
use hyper::body::{Frame, Incoming};
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use pki::Ca;
use storage::Store;

use crate::server::{Client, config};

/// Nodes whose responses never end.
struct Endless;

impl NodeDialer for Endless {
    fn dial(&self, _: String, _: Arc<User>) -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>> {
        Box::pin(async {
            let (ours, theirs) = tokio::io::duplex(1 << 10);
            let service = hyper::service::service_fn(|_: Request<Incoming>| async {
                let body = StreamBody::new(stream::pending::<Result<Frame<Bytes>, Infallible>>());
                Ok::<_, Infallible>(Response::new(body))
            });
            let builder = hyper::server::conn::http1::Builder::new();
            tokio::spawn(builder.serve_connection(TokioIo::new(theirs), service));
            Ok(Box::new(ours) as Box<dyn NodeStream>)
        })
    }

    fn dial_tcp(&self, _: Option<String>, _: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>> {
        Box::pin(async { Err(io::ErrorKind::NotConnected.into()) })
    }
}

#[tokio::test]
async fn one_users_streams_leave_memory_for_others() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Ca::load_or_create(dir.path(), "ca", "test-ca", Timestamp::now()).unwrap();
    let store = Store::open(storage::Config::new(dir.path().join("db"), 1)).await.unwrap();
    let settings = config(dir.path(), &ca, store.clone(), ([127, 0, 0, 1], 6443).into());
    let api = ApiServer::start(Config { dialer: Arc::new(Endless), ..settings }).await.unwrap();
    let open = async |user: &str| {
        let client = Client::new(&api, user, &["system:masters"]);
        client.send(Method::GET, "/api/v1/nodes/n1/proxy/logs/x", "*/*", None).await
    };
    let mut streams = Vec::new();
    let refused = loop {
        let answer = open("jane").await;
        if answer.status() != 200 || streams.len() == 1000 {
            break answer.status();
        }
        streams.push(answer);
    };
    assert_eq!(refused, 429, "after {} streams", streams.len());
    assert!(streams.len() > 500, "{}", streams.len());
    assert_eq!(open("joe").await.status(), 200);
    drop(streams);
    api.shutdown(Duration::from_secs(5)).await;
    store.shutdown().await;
}
