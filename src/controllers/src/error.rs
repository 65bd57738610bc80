//! Reconciliation errors. Conflicts and similar errors are expected, and the key is retried.

use client::retry;
use kube::core::ParseExpressionError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReconcileError {
    #[error("API request failed")]
    Api(#[from] kube::Error),
    #[error("the label selector is not valid")]
    Selector(#[from] ParseExpressionError),
    #[error("cannot convert an object to or from JSON")]
    Json(#[from] serde_json::Error),
    #[error("{0}")]
    Blocked(String),
}

impl ReconcileError {
    /// Whether the error is routine and needs no warning.
    pub(crate) fn is_expected(&self) -> bool {
        match self {
            Self::Api(error) => {
                retry::is_conflict(error)
                    || retry::is_not_found(error)
                    || retry::is_already_exists(error)
                    || retry::is_namespace_terminating(error)
            }
            Self::Blocked(_) => true,
            Self::Selector(_) | Self::Json(_) => false,
        }
    }
}
