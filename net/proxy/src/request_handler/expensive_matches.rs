//! Repeats the steps of a request that exceed its inline [budget](crate::match_budget) in the queue of their namespace.

use std::sync::Arc;
use std::time::Instant;

use futures::future::BoxFuture;
use http::Response;

use super::{ClientRequest, ProxyFailure, head_size, overloaded, text_response};
use crate::body::Body;
use crate::budget::cost;
use crate::early_response::{self, ClientConnection};
use crate::in_flight::InFlight;
use crate::match_budget::Exceeded;
use crate::match_queue::Busy;
use crate::refusals::Refusal;
use crate::serve::ProxyState;

impl ProxyState {
    /// Runs a step of a routed request that matches patterns. It must change nothing if it exceeds the budget.
    pub(super) async fn matching<T>(
        &self,
        in_flight: &InFlight,
        namespace: &str,
        mut step: impl FnMut() -> T,
    ) -> Result<T, ProxyFailure> {
        let budget = &in_flight.match_budget;
        let other = match budget.run(&mut step) {
            Ok(result) => return Ok(result),
            Err(Exceeded { namespace }) => namespace,
        };
        let again = || budget.with_turn(|| budget.run(step));
        let result = Box::pin(self.match_queue.run(other.as_deref().unwrap_or(namespace), again)).await;
        result.map_err(|Busy| ProxyFailure::MatchQueueBusy)?.map_err(|_| ProxyFailure::TooLong)
    }

    /// Starts over with a request whose routing or snippets have exceeded the budget.
    pub(super) fn answer_in_turn(
        self: &Arc<Self>,
        namespace: String,
        request: ClientRequest,
        visitor: &Arc<ClientConnection>,
        in_flight: &Arc<InFlight>,
    ) -> BoxFuture<'static, Response<Body>> {
        let (began, client) = (Instant::now(), early_response::client_address(visitor, request.headers()).ip());
        let size = cost::REQUEST + cost::HEADER_FACTOR * head_size(&request);
        let waiting = match in_flight.match_budget.has_turn() {
            true => Err(ProxyFailure::TooLong.into()),
            false => in_flight.connection.charge.admit(&namespace, client, size).map_err(overloaded),
        };
        let (this, visitor, in_flight) = (Arc::clone(self), Arc::clone(visitor), Arc::clone(in_flight));
        Box::pin(async move {
            let refusal = match waiting {
                Ok(charge) => {
                    let again = || {
                        drop(charge);
                        in_flight.match_budget.with_turn(|| this.answer(request, &visitor, &in_flight))
                    };
                    match this.match_queue.run(&namespace, again).await {
                        Ok(response) => return response.await,
                        Err(Busy) => ProxyFailure::MatchQueueBusy.into(),
                    }
                }
                Err(refusal) => refusal,
            };
            let mut response = text_response(refusal);
            if let Some(refusal) = response.extensions_mut().remove::<Refusal>() {
                this.budget.refusals.count(refusal, client, Some(&namespace));
            }
            this.count("", client, &response, began);
            response
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::extension::{RewriteFlag, SnippetRewrite};
    use crate::tests::*;

    /// Tables in which a different step matches a large pattern, and the status of a request with a matching path.
    async fn tables() -> Vec<(Table, &'static str)> {
        let (backend, pattern) = ([reflecting().await], "/a(?:_{1500})?(.*)".to_owned());
        let with = |options| table(&backend, Protocol::Http, options);
        let mut path = with(Options { rewrite: Some("/$1".to_owned()), ..Options::default() });
        path.routes[0].path = PathRule::Pattern(pattern.clone());
        let mut snippet = Options::default();
        let rewrite = SnippetRewrite { pattern: pattern.clone(), to: "/b".to_owned(), flag: RewriteFlag::Break };
        snippet.nginx.rewrite_target = Some(rewrite);
        let moves = vec![RegexRedirect { pattern: pattern.clone(), to: "/b".to_owned(), permanent: false }];
        let steps = vec![RewriteStep::ReplacePattern { pattern: pattern.clone(), to: "/b".to_owned() }];
        vec![
            (path, "200"),
            (with(snippet), "200"),
            (with(Options { blocked_paths: vec![pattern], ..Options::default() }), "403"),
            (with(Options { regex_redirects: moves, ..Options::default() }), "302"),
            (with(Options { rewrite_steps: steps, ..Options::default() }), "200"),
        ]
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn an_expensive_request_is_served_up_to_the_limit() {
        for (table, status) in tables().await {
            let (_proxy, listener) = proxy(table).await;
            for (length, status) in [(100, status), (8000, "414")] {
                let response = exchange(&listener, &get(&format!("/{}", "a".repeat(length)))).await;
                assert_eq!(&response[9..12], status, "{length}: {response:.200}");
            }
        }
    }

    #[tokio::test]
    async fn an_expensive_request_waits_for_the_turn_of_its_namespace() {
        for (table, _) in tables().await {
            let (proxy, listener) = proxy(table).await;
            let _turn = proxy.shared.match_queue.turn("shop").await.unwrap();
            let mut stream = TcpStream::connect(listener.address()).await.unwrap();
            stream.write_all(get(&format!("/{}", "a".repeat(100))).as_bytes()).await.unwrap();
            let deadline = Instant::now() + Duration::from_secs(60);
            while !proxy.shared.match_queue.has_waiters("shop") {
                assert!(Instant::now() < deadline, "the request did not wait");
                tokio::task::yield_now().await;
            }
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(10)).await;
            tokio::time::resume();
            assert_eq!(&read_head(&mut stream).await[9..12], "503");
        }
    }

    #[tokio::test]
    async fn a_site_with_many_ordinary_patterns_needs_no_turn() {
        let options = Options { rewrite: Some("/$2".to_owned()), ..Options::default() };
        let mut table = table(&[reflecting().await], Protocol::Http, options);
        let one = table.routes.remove(0);
        let route = |at| Route { path: PathRule::Pattern(format!("/service-{at}(/|$)(.*)")), ..one.clone() };
        table.routes.extend((0..500).map(route));
        let (proxy, listener) = proxy(table).await;
        let turn = proxy.shared.match_queue.turn("shop").await.unwrap();
        let response = exchange(&listener, &get("/service-7/api/v1/orders/0f8fad5b-d9cb-469f-a165-70867728950e")).await;
        assert!(response.contains("GET /api/v1/orders/"), "{response}");
        drop(turn);
        let response = exchange(&listener, &get(&format!("/service-7/{}", "a".repeat(8000)))).await;
        assert_eq!(&response[9..12], "200");
    }
}
