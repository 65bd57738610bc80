//! Non-resource endpoints: health, version, metrics, discovery, OpenAPI and the service account issuer's documents.

use std::{
    collections::{BTreeSet, HashSet},
    sync::atomic::Ordering,
    time::Duration,
};

use exposition::Exposition;
use http::{
    HeaderValue, Method, Response, StatusCode,
    header::{CACHE_CONTROL, CONTENT_TYPE},
};
use objects::status::{Status, quote};
use serde_json::json;
use storage::StoreError::{DiskFull, Excluded, NoLeader, Unknown};

use crate::{
    handler::{
        aggregation::{documents, remote},
        filter_chain::ApiHandler,
    },
    support::{body::Body, path::is_health},
    verbs::{request_context::RequestContext, respond},
};

/// The same as upstream's timeout for the etcd health check.
const STORE_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The readiness check that fails while the datastore's disk is full.
const DISK_SPACE_CHECK: &str = "disk-space";

/// Upstream's health check names. They pass once this server has written the bootstrap objects.
const BOOTSTRAP_CHECKS: [&str; 20] = [
    "poststarthook/start-apiserver-admission-initializer",
    "poststarthook/generic-apiserver-start-informers",
    "poststarthook/priority-and-fairness-config-producer",
    "poststarthook/storage-readiness",
    "poststarthook/start-apiextensions-informers",
    "poststarthook/start-apiextensions-controllers",
    "poststarthook/crd-informer-synced",
    "poststarthook/start-system-namespaces-controller",
    "poststarthook/start-cluster-authentication-info-controller",
    "poststarthook/start-service-ip-repair-controllers",
    "poststarthook/rbac/bootstrap-roles",
    "poststarthook/scheduling/bootstrap-system-priority-classes",
    "poststarthook/bootstrap-controller",
    "poststarthook/start-kube-aggregator-informers",
    "poststarthook/apiservice-status-local-available-controller",
    "poststarthook/apiservice-status-remote-available-controller",
    "poststarthook/apiservice-registration-controller",
    "poststarthook/kube-apiserver-autoregistration",
    "autoregister-completion",
    "poststarthook/apiservice-openapi-controller",
];

/// Serves an authorized request.
pub(crate) async fn dispatch(handler: &ApiHandler, call: &mut RequestContext) -> Result<Response<Body>, Status> {
    let uri = call.uri.clone();
    let path = uri.path();
    if call.method != Method::GET && call.method != Method::HEAD {
        return Err(Status::method_not_on_path());
    }
    match path.trim_end_matches('/') {
        "" => root(),
        "/api" | "/apis" => documents::discovery(handler, call, path).await,
        "/version" => version(call),
        "/metrics" => {
            let (stored, _) = call.api.config.store.live_bytes("");
            call.api.metrics.stored.set(stored.cast_signed());
            call.api.metrics.storage_quota_used.set(crate::verbs::storage_quota::used(&call.api).cast_signed());
            call.api.metrics.storage_quota.set(i64::try_from(call.api.config.limits.stored).unwrap_or(i64::MAX));
            call.api.watch_cache.report_memory(&call.api.metrics.memory);
            let text = call.api.metrics.render(services(handler)).map_err(Status::internal)?;
            Ok(respond::text(StatusCode::OK, text))
        }
        "/metrics/slis" => Ok(respond::text(StatusCode::OK, health_metrics(handler).await)),
        "/metrics/state" => Ok(crate::handler::state_metrics::serve(&call.api)),
        "/openid/v1/jwks" => published(&call.api.signing_key.jwks(), "application/jwk-set+json"),
        "/.well-known/openid-configuration" => issuer(call),
        health if is_health(health) => health_check(handler, call, health).await,
        other if other.starts_with("/api/") || other.starts_with("/apis/") => {
            documents::discovery(handler, call, other).await
        }
        other if other.starts_with("/openapi/") => documents::openapi(handler, call, other).await,
        _ => Err(Status::unknown_path()),
    }
}

/// All APIService names, each with whether it is unavailable.
fn services(handler: &ApiHandler) -> Vec<(String, bool)> {
    let remotes = remote::all(&handler.aggregator, handler).unwrap_or_default();
    let out: HashSet<String> =
        remotes.iter().filter(|remote| !remote.is_available).map(|remote| remote.name()).collect();
    let Ok(all) = handler.watch_cache.kind(remote::PREFIX) else { return Vec::new() };
    all.list("", |entry| !entry.undecryptable)
        .entries
        .iter()
        .map(|entry| (entry.name().to_owned(), out.contains(entry.name())))
        .collect()
}

fn document(value: &serde_json::Value) -> Result<Response<Body>, Status> {
    Ok(respond::json(serde_json::to_vec(value).map_err(Status::internal)?))
}

/// A cacheable response for external verifiers of the cluster's tokens.
fn published(value: &serde_json::Value, kind: &'static str) -> Result<Response<Body>, Status> {
    let mut response = document(value)?;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("public, max-age=3600"));
    Ok(response)
}

fn root() -> Result<Response<Body>, Status> {
    let paths = [
        "/.well-known/openid-configuration",
        "/api",
        "/api/v1",
        "/apis",
        "/healthz",
        "/livez",
        "/metrics",
        "/metrics/slis",
        "/metrics/state",
        "/openapi/v2",
        "/openapi/v3",
        "/openid/v1/jwks",
        "/readyz",
        "/version",
    ];
    document(&json!({ "paths": paths }))
}

/// Serves `/version`, with the major and minor numbers of a version like `v1.37.0+rk0.2.0`.
fn version(call: &RequestContext) -> Result<Response<Body>, Status> {
    let text = call.api.config.version.as_str();
    let mut numbers = text.trim_start_matches('v').split('.');
    let (major, minor) = (numbers.next().unwrap_or_default(), numbers.next().unwrap_or_default());
    document(&json!({
        "major": major,
        "minor": minor,
        "gitVersion": text,
        "gitCommit": "",
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "",
        "compiler": "rustc",
        "platform": objects::PLATFORM,
    }))
}

fn issuer(call: &RequestContext) -> Result<Response<Body>, Status> {
    let config = &call.api.config;
    let document = json!({
        "issuer": config.service_accounts.issuer,
        "jwks_uri": format!("https://{}/openid/v1/jwks", *call.api.advertise.borrow()),
        "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": call.api.signing_key.algorithms(),
    });
    published(&document, "application/json")
}

/// The health checks for a path, each with its result.
async fn checks(handler: &ApiHandler, path: &str) -> Vec<(&'static str, bool)> {
    let ready = path.starts_with("/readyz");
    let store =
        tokio::time::timeout(STORE_CHECK_TIMEOUT, handler.config.store.read_barrier()).await.unwrap_or(Err(NoLeader));
    // Restarting this server does not help if its peers are unreachable or its disk is full, but it does help after a
    // disk failure.
    let store_works = match &store {
        Err(NoLeader | Unknown | Excluded(_) | DiskFull { .. }) => path.starts_with("/livez"),
        Err(_) => false,
        Ok(_) => true,
    };
    let mut checks = vec![("ping", true), ("log", true), ("etcd", store_works)];
    if ready {
        let current = match store {
            Ok(revision) => handler.watch_cache.wait_for(revision).await.is_ok(),
            Err(_) => false,
        };
        checks.push(("informer-sync", current));
        checks.push((DISK_SPACE_CHECK, !handler.config.store.is_disk_full()));
    }
    // A server that is not ready yet is still live.
    let done = path.starts_with("/livez") || handler.ready.load(Ordering::Acquire);
    checks.extend(BOOTSTRAP_CHECKS.map(|name| (name, done)));
    if ready {
        checks.push(("shutdown", !handler.stop.is_cancelled()));
    }
    checks
}

/// The health checks as metrics: 1 means healthy.
async fn health_metrics(handler: &ApiHandler) -> String {
    let (metric, mut text) = ("kubernetes_healthcheck", String::new());
    text.family(metric, "gauge", "[STABLE] This metric records the result of a single healthcheck.");
    for kind in ["healthz", "livez", "readyz"] {
        for (name, ok) in checks(handler, &format!("/{kind}")).await {
            text.sample(metric, &[("name", name), ("type", kind)], u8::from(ok));
        }
    }
    text
}

/// Responds in upstream's text format: `ok`, or one line per check with `?verbose` and on failure.
async fn health_check(handler: &ApiHandler, call: &RequestContext, path: &str) -> Result<Response<Body>, Status> {
    let checks = checks(handler, path).await;
    let root = path.trim_start_matches('/').split('/').next().unwrap_or_default();
    if let Some(one) = path.trim_start_matches('/').split_once('/').map(|(_, name)| name) {
        return match checks.iter().find(|(name, _)| *name == one) {
            Some((_, true)) => Ok(respond::text(StatusCode::OK, "ok")),
            Some((_, false)) => Ok(respond::text(StatusCode::INTERNAL_SERVER_ERROR, "internal server error: not ok\n")),
            None => Err(Status::unknown_path()),
        };
    }
    let excluded: Vec<&str> = call.query.all("exclude").filter(|name| !name.is_empty()).collect();
    let healthy = checks.iter().all(|(name, ok)| *ok || excluded.contains(name));
    if healthy && call.query.get("verbose").is_none() {
        return Ok(respond::text(StatusCode::OK, "ok"));
    }
    let text = format!("{}{root} check {}\n", report(&checks, &excluded), if healthy { "passed" } else { "failed" });
    Ok(respond::text(if healthy { StatusCode::OK } else { StatusCode::INTERNAL_SERVER_ERROR }, text))
}

/// One line per check, plus a warning for exclusions that match no check.
fn report(checks: &[(&str, bool)], excluded: &[&str]) -> String {
    let line = |(name, ok): &(&str, bool)| match ok {
        _ if excluded.contains(name) => format!("[+]{name} excluded: ok\n"),
        true => format!("[+]{name} ok\n"),
        false if *name == DISK_SPACE_CHECK => format!("[-]{name} failed: the disk is full (no space left)\n"),
        false => format!("[-]{name} failed: reason withheld\n"),
    };
    let mut text: String = checks.iter().map(line).collect();
    let unknown: BTreeSet<&str> =
        excluded.iter().copied().filter(|name| checks.iter().all(|(known, _)| known != name)).collect();
    if !unknown.is_empty() {
        let names: Vec<String> = unknown.into_iter().map(quote).collect();
        let names = names.join(", ");
        text.push_str(&format!("warn: some health checks cannot be excluded: no matches for {names}\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_lists_excluded_checks_and_unknown_exclusions() {
        let checks = [("ping", true), ("etcd", false), ("log", false)];
        assert_eq!(
            report(&checks, &["etcd", "moon"]),
            "[+]ping ok\n[+]etcd excluded: ok\n[-]log failed: reason withheld\n\
             warn: some health checks cannot be excluded: no matches for \"moon\"\n"
        );
    }
}
