//! The transport for in-process components: a tower service with a fixed user. Requests go through the same
//! authorization, admission and verbs as network requests, without TLS and authentication.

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
    handler::{self, Origin, filter_chain::ApiHandler},
    support::body::{Body, BoxError, RequestBody, request_body},
};

/// See [`crate::ApiServer::service_for`]. Accepts any request body, `kube::client::Body` among them.
#[derive(Clone)]
pub struct InProcess {
    api_handler: Arc<ApiHandler>,
    user: Arc<User>,
}

impl InProcess {
    pub(crate) fn new(api_handler: Arc<ApiHandler>, user: Arc<User>) -> InProcess {
        InProcess { api_handler, user }
    }

    /// Not generic, so that the handlers are compiled in this crate and not in each caller's.
    fn handle(&self, request: Request<RequestBody>) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
        let origin =
            Origin { peer: None, certificate: None, in_process_user: Some(self.user.clone()), connection: None };
        let api_handler = self.api_handler.clone();
        Box::pin(async move { Ok(handler::handle(api_handler, origin, request).await) })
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
        self.handle(request.map(request_body))
    }
}
