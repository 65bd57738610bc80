//! Deprecated names from earlier releases. The modules that had them re-export them. New code must not use them.

#[deprecated(note = "use `scheduler::node_rejection`")]
pub use self::node_rejection as closed;

/// Explains why a node rejects a pod regardless of its free resources.
pub mod node_rejection {
    use k8s_openapi::api::core::v1::{Node, Pod};
    use std::sync::Arc;

    /// `None` if only insufficient resources could keep the pod off the node.
    pub fn reason(pod: &Pod, node: &Arc<Node>) -> Option<String> {
        objects::nodes::rejection_reason(pod, node)
    }
}
