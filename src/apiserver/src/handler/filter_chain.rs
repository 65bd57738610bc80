//! The state shared by the request filters (audit, flow control, aggregation) and the non-resource endpoints.

use std::{
    ops::Deref,
    sync::{Arc, atomic::AtomicBool},
};

use arc_swap::{ArcSwap, ArcSwapOption};
use futures::future::BoxFuture;
use http::{Request, Response};

use crate::{
    access::{audit::Audit, authn::User},
    admission::Api,
    handler::{aggregation::Aggregator, discovery, flow_control::FlowControl, openapi},
    support::body::{Body, RequestBody},
};

/// A handler for paths outside the Kubernetes API. It is served by the same listener but without authorization: the
/// route itself decides, based on the user of the client certificate. Impersonated requests never reach it. To upgrade
/// the connection, take hyper's `OnUpgrade` from the request.
pub trait ExtraRoute: Send + Sync + 'static {
    /// Handles one request. Without a client certificate `user` is `system:anonymous`, even if there is a token.
    fn handle(&self, request: Request<RequestBody>, user: Arc<User>) -> BoxFuture<'static, Response<Body>>;
}

/// Everything that the request pipeline needs in addition to [`Api`].
pub(crate) struct ApiHandler {
    pub(crate) api: Arc<Api>,
    pub(crate) audit: Arc<Audit>,
    pub(crate) flow: Arc<FlowControl>,
    pub(crate) aggregator: Aggregator,
    pub(crate) documents: discovery::DiscoveryCache,
    pub(crate) open_api: openapi::OpenApiCache,
    pub(crate) routes: ArcSwap<Vec<(String, Arc<dyn ExtraRoute>)>>,
    /// Where browsers that request `/` are redirected.
    pub(crate) front_page: ArcSwapOption<String>,
    pub(crate) ready: AtomicBool,
    /// What startup is waiting for; `None` once it is complete.
    pub(crate) starting: ArcSwapOption<String>,
}

impl ApiHandler {
    pub(crate) fn new(api: Arc<Api>, audit: Arc<Audit>, flow: Arc<FlowControl>) -> ApiHandler {
        ApiHandler {
            api,
            audit,
            flow,
            aggregator: Aggregator::default(),
            documents: discovery::DiscoveryCache::default(),
            open_api: openapi::OpenApiCache::default(),
            routes: ArcSwap::default(),
            front_page: ArcSwapOption::empty(),
            ready: AtomicBool::new(false),
            starting: ArcSwapOption::from_pointee("the store".to_owned()),
        }
    }
}

impl Deref for ApiHandler {
    type Target = Arc<Api>;

    fn deref(&self) -> &Arc<Api> {
        &self.api
    }
}
