//! The generic verbs, with one code path for all resources. [`crate::verbs`] dispatches to the module of each verb.

pub(crate) mod body;
pub(crate) mod continue_token;
pub(crate) mod create;
pub(crate) mod delete;
pub(crate) mod delete_collection;
pub(crate) mod get;
pub(crate) mod list;
pub(crate) mod list_encoder;
pub(crate) mod offload;
pub(crate) mod options;
pub(crate) mod patch;
pub(crate) mod scale;
pub(crate) mod update;
mod volume_relocation;
pub(crate) mod watch;
