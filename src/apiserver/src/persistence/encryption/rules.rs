//! Maps resources to their encryption providers. No I/O.

use std::{fmt, sync::Arc};

use super::cipher::EncryptionKey;

/// An encryption provider. The first one of a rule encrypts; the others only decrypt.
#[derive(Clone)]
pub(crate) enum Provider {
    /// No encryption.
    Identity,
    Key(Arc<EncryptionKey>),
}

/// `secrets`, `deployments.apps`, `*.apps`, `*.` (the core group), `*.*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResourceSelector {
    pub(crate) group: Box<str>,
    pub(crate) resource: Box<str>,
}

impl ResourceSelector {
    pub(crate) fn parse(text: &str) -> ResourceSelector {
        let (resource, group) = text.split_once('.').unwrap_or((text, ""));
        ResourceSelector { group: group.into(), resource: resource.into() }
    }

    /// The resource of a storage prefix such as `secrets` or `apps/deployments`.
    fn from_prefix(prefix: &str) -> ResourceSelector {
        let (group, resource) = prefix.split_once('/').unwrap_or(("", prefix));
        ResourceSelector { group: group.into(), resource: resource.into() }
    }

    /// The selector's breadth: 0 for a resource, 1 for a group, 2 for everything.
    fn width(&self) -> usize {
        usize::from(&*self.resource == "*") + usize::from(&*self.group == "*")
    }

    /// Whether this selector is broader than `other` and includes it.
    pub(crate) fn covers(&self, other: &ResourceSelector) -> bool {
        self.width() > other.width() && (self.width() == 2 || self.group == other.group)
    }
}

impl fmt::Display for ResourceSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&*self.resource, &*self.group) {
            (resource, "") if resource != "*" => f.write_str(resource),
            (resource, group) => write!(f, "{resource}.{group}"),
        }
    }
}

/// Selectors with their providers, in order.
#[derive(Default)]
pub(crate) struct EncryptionRules {
    rules: Vec<(ResourceSelector, Vec<Provider>)>,
}

impl EncryptionRules {
    /// The earlier rule that would mask this one, if any.
    pub(crate) fn masking(&self, selector: &ResourceSelector) -> Option<&ResourceSelector> {
        let wildcard = selector.width() > 0;
        let earlier = self.rules.iter().map(|(earlier, _)| earlier);
        earlier.into_iter().find(|earlier| earlier.covers(selector) || (wildcard && *earlier == selector))
    }

    /// Adds providers for a selector, after any that it already has.
    pub(crate) fn add(&mut self, selector: ResourceSelector, providers: &[Provider]) {
        match self.rules.iter_mut().find(|(known, _)| *known == selector) {
            Some((_, known)) => known.extend_from_slice(providers),
            None => self.rules.push((selector, providers.to_vec())),
        }
    }

    /// The provider that encrypts the objects under a prefix, if any rule applies. The narrowest rule wins.
    pub(crate) fn writer(&self, prefix: &str) -> Option<&Provider> {
        if self.rules.is_empty() {
            return None;
        }
        let resource = ResourceSelector::from_prefix(prefix);
        let ours = self.rules.iter().filter(|(selector, _)| *selector == resource || selector.covers(&resource));
        ours.min_by_key(|(selector, _)| selector.width()).and_then(|(_, providers)| providers.first())
    }

    /// The write key of each rule that has one.
    pub(crate) fn writers(&self) -> impl Iterator<Item = &Arc<EncryptionKey>> {
        self.rules.iter().filter_map(|(_, providers)| match providers.first() {
            Some(Provider::Key(key)) => Some(key),
            _ => None,
        })
    }

    /// All keys, possibly with duplicates.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &Arc<EncryptionKey>> {
        let providers = self.rules.iter().flat_map(|(_, providers)| providers);
        providers.filter_map(|provider| match provider {
            Provider::Key(key) => Some(key),
            Provider::Identity => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn narrowest_rule_wins() {
        let is_plain =
            |rules: &EncryptionRules, prefix: &str| rules.writer(prefix).map(|by| matches!(by, Provider::Identity));
        let key = Provider::Key(Arc::new(
            EncryptionKey::new(super::super::cipher::CipherKind::AesGcm, "k", &[1; 32]).unwrap(),
        ));
        let mut rules = EncryptionRules::default();
        rules.add(ResourceSelector::parse("deployments.apps"), &[Provider::Identity]);
        rules.add(ResourceSelector::parse("*.apps"), std::slice::from_ref(&key));
        assert_eq!(is_plain(&rules, "apps/deployments"), Some(true));
        assert_eq!(is_plain(&rules, "apps/statefulsets"), Some(false));
        assert_eq!(is_plain(&rules, "secrets"), None);
        rules.add(ResourceSelector::parse("*."), &[Provider::Identity, key]);
        assert_eq!(is_plain(&rules, "secrets"), Some(true));
        assert_eq!(is_plain(&rules, "stable.example.com/cakes"), None);
        assert_eq!(rules.keys().count(), 2);
    }

    #[test]
    fn selectors_display_as_written() {
        for text in ["secrets", "deployments.apps", "*.apps", "*.", "*.*", "cakes.stable.example.com"] {
            assert_eq!(ResourceSelector::parse(text).to_string(), text);
        }
    }
}
