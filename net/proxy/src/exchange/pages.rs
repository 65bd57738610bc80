//! What another backend has to say to clients instead of an error, as by nginx's `error_page`.

use std::sync::Arc;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Request, Response, StatusCode};

use super::{Trip, passed_on};
use crate::body::{self, Body};
use crate::gate::Asked;
use crate::headers::value;
use crate::live::Live;
use crate::serve::{Shared, Turn};
use crate::table::{Options, Pages, Protocol};

/// What the backend is to know of the request.
pub(super) struct Order<'o> {
    pages: &'o Pages,
    head: HeaderMap,
}

impl<'o> Order<'o> {
    pub(super) fn new(pages: &'o Pages, asked: &Asked<'_>) -> Self {
        let told = pages.told.iter().filter_map(|(name, text)| Some((name.parse::<HeaderName>().ok()?, value(text))));
        let mut head: HeaderMap = told.collect();
        head.insert(header::HOST, value(asked.host));
        head.insert("x-original-uri", value(asked.target));
        if let Some(format) = asked.headers.get(header::ACCEPT) {
            head.insert("x-format", format.clone());
        }
        Self { pages, head }
    }
}

impl Shared {
    /// Another answer, where the order wants one for the answer's code and gets it.
    pub(super) async fn replaced(
        &self,
        response: Response<Body>,
        order: Order<'_>,
        (live, options): (&Live, &Options),
        turn: Turn,
    ) -> Response<Body> {
        if !order.pages.codes.contains(&response.status().as_u16()) {
            return response;
        }
        self.page(response.status(), order, (live, options), turn).await.unwrap_or(response)
    }

    async fn page(
        &self,
        code: StatusCode,
        order: Order<'_>,
        (live, options): (&Live, &Options),
        turn: Turn,
    ) -> Option<Response<Body>> {
        let backend = live.backends.get(&order.pages.backend)?;
        let target = order.pages.target.as_ref().map(|target| target.replace("{status}", code.as_str()));
        let mut request = Request::builder().uri(target.as_deref().unwrap_or("/")).body(body::empty()).ok()?;
        *request.headers_mut() = order.head;
        request.headers_mut().insert("x-code", HeaderValue::from(code.as_u16()));
        let (protocol, trust) = (Protocol::Http, backend.trust.as_ref());
        let trip = Trip { options, protocol, trust, sent: Arc::default(), spare: None };
        let (response, link) = self.travel(backend, None, request, &trip).await.ok()?;
        let mut response = passed_on(response, options, Arc::clone(&self.pool), link, (turn, None));
        if target.is_some() {
            *response.status_mut() = code;
        }
        Some(response)
    }
}
