//! Route settings that reproduce the behavior of other Ingress controllers.

mod nginx;
mod traefik;

use serde::{Deserialize, Serialize};

pub use self::nginx::*;
pub use self::traefik::*;

/// The part of a route's settings that not all releases read. Give a new setting a default that keeps the previous
/// behavior.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Extension {
    #[serde(skip_serializing_if = "is_default")]
    pub nginx: NginxSettings,
    #[serde(skip_serializing_if = "is_default")]
    pub traefik: TraefikSettings,
}

/// Defaults are not serialized, so that nodes can read every extension that uses only settings that they support.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
