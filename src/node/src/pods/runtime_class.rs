//! Checks that the node supports the handler of a pod's RuntimeClass.

use std::collections::BTreeSet;

use client::Api;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;

use crate::context::Context;
use crate::offline;

/// These handlers all select rk's own runtime. `runc` and `nvidia` are accepted so that manifests for other
/// distributions work.
const HANDLERS: [&str; 4] = ["", "rk", "runc", "nvidia"];

#[derive(Debug, thiserror::Error)]
pub(super) enum RuntimeClassError {
    #[error("RuntimeClass \"{0}\" not found")]
    NoClass(String),
    #[error("no runtime for \"{0}\" is configured: to use rk's own runtime, set --runtime-handler-alias on this node")]
    NoHandler(String),
    #[error("cannot get the pod's RuntimeClass")]
    Api(#[source] Box<kube::Error>),
}

/// The handler names of a node with these aliases. The empty name is the default handler, and comes first.
pub(crate) fn handlers(aliases: Vec<String>) -> BTreeSet<String> {
    HANDLERS.map(str::to_owned).into_iter().chain(aliases).collect()
}

pub(super) async fn check(context: &Context, pod: &Pod) -> Result<(), RuntimeClassError> {
    let Some(spec) = &pod.spec else { return Ok(()) };
    let Some(name) = spec.runtime_class_name.as_deref().filter(|n| !n.is_empty()) else { return Ok(()) };
    let classes: Api<RuntimeClass> = Api::all(context.client.clone());
    let class =
        offline::get(context, pod, &classes, name).await.map_err(|error| RuntimeClassError::Api(Box::new(error)))?;
    let class = class.ok_or_else(|| RuntimeClassError::NoClass(name.to_owned()))?;
    if context.runtime_handlers.contains(&class.handler) {
        Ok(())
    } else {
        Err(RuntimeClassError::NoHandler(class.handler))
    }
}
