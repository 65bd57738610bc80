//! Errors from reading metrics or the scale subresource. They appear in conditions and events, so they use upstream's
//! wording and chaining.

use std::fmt::Display;

use super::replicas::CalculationError;
use crate::pod_control;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct HpaError(String);

impl HpaError {
    pub(super) fn new(text: impl Into<String>) -> HpaError {
        HpaError(text.into())
    }

    /// Prefixes the error with the failed operation.
    pub(super) fn context(self, wanted: impl Display) -> HpaError {
        HpaError(format!("{wanted}: {self}"))
    }
}

impl From<kube::Error> for HpaError {
    fn from(error: kube::Error) -> HpaError {
        HpaError(pod_control::message(&error))
    }
}

impl From<CalculationError> for HpaError {
    fn from(unknown: CalculationError) -> HpaError {
        HpaError(unknown.to_string())
    }
}
