//! A PVC's `status.allocatedResources`. A ResourceQuota counts the larger of it and the request, and a user can lower
//! the request again. A controller therefore records a size here before it lets any node allocate it.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::{Patch, PatchParams};
use objects::quantity::Quantity;
use serde_json::{Value, json};

use crate::context::Context;
use crate::error::ReconcileError;

/// The recorded size, or zero.
pub(crate) fn allocated(claim: &PersistentVolumeClaim) -> Quantity {
    let size = claim.status.as_ref().and_then(|status| status.allocated_resources.as_ref()?.get("storage"));
    size.map(Quantity::of).unwrap_or_default()
}

/// Merges `status` into the PVC's. Fails if the PVC has changed, because its request may be lower by now, or if a
/// ResourceQuota does not allow the new size.
pub(crate) async fn patch_status(
    context: &Context,
    claim: &PersistentVolumeClaim,
    status: Value,
) -> Result<(), ReconcileError> {
    let meta = &claim.metadata;
    let api = context.api::<PersistentVolumeClaim>(meta.namespace.as_deref().unwrap_or_default());
    let patch = json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version}, "status": status});
    api.patch_status(meta.name.as_deref().unwrap_or_default(), &PatchParams::default(), &Patch::Merge(&patch)).await?;
    Ok(())
}
