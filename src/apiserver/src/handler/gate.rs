//! What a request meets before it is carried out, and what answers where there is no resource.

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
    handler::{aggregation::Aggregator, discovery, flow::FlowControl, openapi},
    plain::body::{Body, RequestBody},
};

/// Paths beyond the Kubernetes API, served behind the same listener but without authorization: the route decides by the
/// user it gets, whom the connection's certificate names. Requests that impersonate somebody do not reach it. An upgrade is
/// taken from the request as hyper's `OnUpgrade`.
pub trait ExtraRoute: Send + Sync + 'static {
    /// Answers one request; `user` is `system:anonymous` when no certificate was shown, whatever token there is.
    fn handle(&self, request: Request<RequestBody>, user: Arc<User>) -> BoxFuture<'static, Response<Body>>;
}

/// See the module.
pub(crate) struct Gate {
    pub(crate) api: Arc<Api>,
    pub(crate) audit: Arc<Audit>,
    pub(crate) flow: Arc<FlowControl>,
    pub(crate) aggregator: Aggregator,
    pub(crate) documents: discovery::Documents,
    pub(crate) open_api: openapi::Documents,
    pub(crate) routes: ArcSwap<Vec<(String, Arc<dyn ExtraRoute>)>>,
    /// Where browsers are led that ask for `/`.
    pub(crate) front: ArcSwapOption<String>,
    pub(crate) ready: AtomicBool,
    /// What the start waits for; nothing once it is done.
    pub(crate) starting: ArcSwapOption<String>,
}

impl Gate {
    pub(crate) fn new(api: Arc<Api>, audit: Arc<Audit>, flow: Arc<FlowControl>) -> Gate {
        Gate {
            api,
            audit,
            flow,
            aggregator: Aggregator::default(),
            documents: discovery::Documents::default(),
            open_api: openapi::Documents::default(),
            routes: ArcSwap::default(),
            front: ArcSwapOption::empty(),
            ready: AtomicBool::new(false),
            starting: ArcSwapOption::from_pointee("the store".to_owned()),
        }
    }
}

impl Deref for Gate {
    type Target = Arc<Api>;

    fn deref(&self) -> &Arc<Api> {
        &self.api
    }
}
