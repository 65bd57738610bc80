//! Restricts a node's TokenRequests: the token must be bound to one of its pods, for an audience that the pod names.

use k8s_openapi::api::{
    authentication::v1::TokenRequestSpec,
    core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume},
    storage::v1::CSIDriver,
};
use objects::{decode::decode_ref, status::Status};
use serde_json::Value;

use crate::{
    access::{
        authn::User,
        authz::{Attributes, Decision},
    },
    persistence::cache::WatchCache,
    state::{ServerState, request_scope::RequestScope},
};

/// Validates a node's TokenRequest. `pod` is the bound object, if that is a pod.
pub(crate) async fn token(
    state: &ServerState,
    user: &User,
    scope: &RequestScope<'_>,
    spec: &TokenRequestSpec,
    pod: Option<&Value>,
) -> Result<(), Status> {
    let Some(node) = user.node_name() else { return Ok(()) };
    let forbid = |why: &str| Err(Status::forbidden(scope.resource.qualified(), scope.name, why));
    let bound = spec.bound_object_ref.as_ref().filter(|bound| bound.api_version.as_deref() == Some("v1"));
    let (Some(pod), Some(bound)) = (pod, bound) else { return forbid("node requested token not bound to a pod") };
    if bound.uid.as_deref().unwrap_or_default().is_empty() {
        return forbid("node requested token with a pod binding without a uid");
    }
    let pod: Pod = decode_ref(pod).map_err(Status::internal)?;
    if pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) != Some(node) {
        return forbid("node requested token bound to a pod scheduled on a different node");
    }
    let audience = match spec.audiences.as_deref().unwrap_or_default() {
        [] => "",
        [audience] => audience.as_str(),
        _ => return forbid("node may only request 0 or 1 audiences"),
    };
    if names_audience(&state.watch_cache, &pod, audience)? {
        return Ok(());
    }
    // RBAC may grant nodes this audience.
    let attributes = Attributes {
        verb: "request-serviceaccounts-token-audience",
        resource: audience,
        namespace: scope.namespace,
        name: scope.name,
        ..Attributes::for_user(user)
    };
    match state.authz.authorize(&attributes).await {
        Decision::Allow(_) => Ok(()),
        Decision::Deny(_) | Decision::NoOpinion(_) => {
            let name = &user.name;
            forbid(&format!(
                "audience {audience:?} not found in pod spec volume, {name} is not authorized to request tokens for this audience"
            ))
        }
    }
}

/// Whether the pod has a volume with a token for the audience. The empty audience is the API server.
fn names_audience(watch_cache: &WatchCache, pod: &Pod, audience: &str) -> Result<bool, Status> {
    for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
        let projected = volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
        let mut tokens = projected.filter_map(|source| source.service_account_token.as_ref());
        if tokens.any(|token| token.audience.as_deref().unwrap_or_default() == audience) {
            return Ok(true);
        }
        let Some(driver) = driver_of(watch_cache, pod, volume)? else { continue };
        let Some(driver) = watch_cache.kind("storage.k8s.io/csidrivers")?.get(&driver) else { continue };
        let driver: CSIDriver = driver.typed()?;
        if driver.spec.token_requests.iter().flatten().any(|request| request.audience == audience) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The CSI driver that mounts a volume: the inline driver, or that of the PV bound to its PVC.
fn driver_of(watch_cache: &WatchCache, pod: &Pod, volume: &Volume) -> Result<Option<String>, Status> {
    if let Some(csi) = &volume.csi {
        return Ok(Some(csi.driver.clone()));
    }
    let name = match (&volume.persistent_volume_claim, &volume.ephemeral) {
        (Some(claim), _) => claim.claim_name.clone(),
        (None, Some(_)) => format!("{}-{}", pod.metadata.name.as_deref().unwrap_or_default(), volume.name),
        (None, None) => return Ok(None),
    };
    let home = pod.metadata.namespace.as_deref().unwrap_or_default();
    let Some(claim) = watch_cache.kind("persistentvolumeclaims")?.get_in(home, &name) else { return Ok(None) };
    let bound = claim.typed::<PersistentVolumeClaim>()?.spec.and_then(|spec| spec.volume_name);
    let volumes = watch_cache.kind("persistentvolumes")?;
    let Some(volume) = bound.and_then(|name| volumes.get(&name)) else { return Ok(None) };
    Ok(volume.typed::<PersistentVolume>()?.spec.and_then(|spec| spec.csi).map(|csi| csi.driver))
}
