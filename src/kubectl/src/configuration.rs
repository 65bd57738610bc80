//! Client configuration: kubeconfig and kuberc files, credential plugin policy and OIDC token refresh.

pub(crate) mod credential_plugin_policy;
pub(crate) mod kubeconfig;
pub(crate) mod kuberc;
pub(crate) mod oidc;
