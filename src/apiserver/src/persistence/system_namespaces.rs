//! The system namespaces that cannot be deleted.

use objects::status::Status;

use crate::persistence::registry::Resource;

const IMMORTAL: [&str; 3] = ["default", "kube-system", "kube-public"];

/// Rejects the deletion of a system namespace.
pub(crate) fn check_delete(resource: &Resource, name: &str) -> Result<(), Status> {
    if resource.is("", "namespaces") && IMMORTAL.contains(&name) {
        return Err(Status::forbidden(resource.qualified(), name, "this namespace may not be deleted"));
    }
    Ok(())
}
