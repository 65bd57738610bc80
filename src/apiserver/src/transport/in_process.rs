//! The transport of components that live in this process: a tower service with a fixed user. It enters the same chain
//! (authorization, admission, verbs) as a request from the network; only TLS and authentication are left out.

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};

use crate::{
    access::authn::User,
    handler::{self, Origin, gate::Gate},
    plain::body::{Body, BoxError, request_body},
};

/// See [`crate::ApiServer::service_for`]. Accepts any request body, `kube::client::Body` among them.
#[derive(Clone)]
pub struct InProcess {
    gate: Arc<Gate>,
    user: Arc<User>,
}

impl InProcess {
    pub(crate) fn new(gate: Arc<Gate>, user: Arc<User>) -> InProcess {
        InProcess { gate, user }
    }
}

impl<B> tower::Service<Request<B>> for InProcess
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let origin = Origin { peer: None, certificate: None, fixed: Some(self.user.clone()), guest: None };
        let gate = self.gate.clone();
        Box::pin(async move { Ok(handler::handle(gate, origin, request.map(request_body)).await) })
    }
}
