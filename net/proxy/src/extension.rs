//! Route settings that were added after [`Options`] was released (ADR 0063).
//!
//! A new field in a released struct would break programs that construct it. So an [`Extension`] is stored inside
//! [`Options`], as a mirror that receives no requests. Only this module knows that encoding.

mod nginx;
mod traefik;

use serde::{Deserialize, Serialize};

use super::table::{Mirror, Options, Protocol};

pub use self::nginx::*;
pub use self::traefik::*;

/// The prefix of the mirror's backend name. The extension follows as JSON. Tenants cannot choose backend names.
const PREFIX: &str = "extension/";
/// An entry of [`Options::closed`] that matches every path. Nodes that can read the route's extension ignore it.
const REQUIRED: &str = "(?:extension required)?";

/// Further settings of a route. Add new settings here, with a default that keeps the previous behavior.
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
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Options {
    /// The route's extension, or the default if it has none. This parses JSON: do not call it for each request.
    pub fn extension(&self) -> Extension {
        self.try_extension().unwrap_or_default()
    }

    /// Changes the route's extension. Nodes of older releases serve the route without it.
    pub fn update_extension(&mut self, change: impl FnOnce(&mut Extension)) {
        let mut extension = self.extension();
        change(&mut extension);
        self.mirrors.retain(|mirror| !mirror.backend.starts_with(PREFIX));
        if !is_default(&extension) {
            let backend = format!("{PREFIX}{}", serde_json::to_string(&extension).unwrap_or_default());
            self.mirrors.push(Mirror { backend, protocol: Protocol::default(), part: 0, total: 1 });
        }
    }

    /// Makes nodes that cannot read the extension deny all requests. Call this if the extension restricts access.
    pub fn require_extension(&mut self) {
        if !self.closed.iter().any(|pattern| pattern == REQUIRED) {
            self.closed.push(REQUIRED.to_owned());
        }
    }

    /// The patterns of the paths that this node must block.
    pub(crate) fn blocked_paths(&self) -> impl Iterator<Item = &String> {
        let is_supported = self.try_extension().is_some();
        self.closed.iter().filter(move |pattern| !(is_supported && *pattern == REQUIRED))
    }

    /// `None` if the extension has settings of a newer release.
    fn try_extension(&self) -> Option<Extension> {
        let json = self.mirrors.iter().find_map(|mirror| mirror.backend.strip_prefix(PREFIX));
        json.map_or_else(|| Some(Extension::default()), |json| serde_json::from_str(json).ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_required_extension_blocks_all_paths_only_on_nodes_that_cannot_read_it() {
        let mut options = Options::default();
        options.update_extension(|_| {});
        assert_eq!(options, Options::default());
        options.require_extension();
        assert_eq!(options.blocked_paths().count(), 0);

        let backend = format!(r#"{PREFIX}{{"setting_of_a_newer_release":true}}"#);
        options.mirrors.push(Mirror { backend, protocol: Protocol::default(), part: 0, total: 1 });
        let blocked: Vec<_> = options.blocked_paths().map(|pattern| regex_lite::Regex::new(pattern).unwrap()).collect();
        assert!(matches!(blocked.as_slice(), [pattern] if pattern.is_match("/any/path")));
    }
}
