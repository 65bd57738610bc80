//! Client configuration: kubeconfig and kuberc files, credential plugin policy and OIDC token refresh.

pub(crate) mod kubeconfig;
pub(crate) mod oidc;
pub(crate) mod preferences;
pub(crate) mod programs;
