//! Tests that a registry cannot lead rk to other services on the node's loopback, unless it is a configured endpoint.

use super::{AuthMode, Registry, fresh, me};
use crate::support::{Host, can_run};
use runtime::ImageError;
use runtime::images::RegistriesConfig;
use std::sync::Arc;

/// A registry whose token realm is `server`, and one that redirects blob requests to `server`.
async fn registries_that_use(server: &str) -> [Arc<Registry>; 2] {
    let realm = Registry { token_server: Some(server.to_owned()), ..Registry::new(AuthMode::Bearer) };
    let redirect = Registry { blob_server: Some(server.to_owned()), ..Registry::new(AuthMode::Open) };
    [realm.listen(None).await, redirect.listen(None).await]
}

#[tokio::test(flavor = "multi_thread")]
async fn realm_and_redirect_cannot_reach_another_loopback_port() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let service = Registry::new(AuthMode::Open).listen(None).await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    for name in ["127.0.0.1", "localhost", "[::ffff:127.0.0.1]"] {
        for registry in registries_that_use(&service.address.replace("127.0.0.1", name)).await {
            let error = runtime.images().pull(&registry.name(), &me(), |_| ()).await.unwrap_err();
            assert!(matches!(error, ImageError::Barred { .. }), "{name}: {error}");
            assert!(error.to_string().contains("registries.yaml"), "{error}");
        }
    }
    assert_eq!(service.count("/"), 0);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn configured_local_endpoint_may_use_other_loopback_ports() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let service = Registry::new(AuthMode::Open).listen(None).await;
    let registries = registries_that_use(&service.address.replace("127.0.0.1", "localhost")).await;
    let mirrors = registries.iter().map(|one| (one.address.clone(), vec![format!("http://{}", one.address)])).collect();
    let runtime = fresh(&host, RegistriesConfig { mirrors, ..RegistriesConfig::default() }).await;
    for registry in registries {
        runtime.images().pull(&registry.name(), &me(), |_| ()).await.unwrap();
    }
    assert!(service.count("/token") > 0 && service.count("/blobs/") > 0);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn redirect_target_gets_an_anonymous_token_and_no_credentials() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let target = Registry::new(AuthMode::AnonymousBearer).listen(None).await;
    let registry = Registry { blob_server: Some(target.address.clone()), ..Registry::new(AuthMode::Basic) };
    let registry = registry.listen(None).await;
    let mirrors = [(registry.address.clone(), vec![format!("http://{}", registry.address)])].into();
    let runtime = fresh(&host, RegistriesConfig { mirrors, ..RegistriesConfig::default() }).await;
    runtime.images().pull(&registry.name(), &me(), |_| ()).await.unwrap();
    assert!(target.count("/token") > 0 && target.leaked_credentials.lock().is_empty());
    host.close().await;
}
