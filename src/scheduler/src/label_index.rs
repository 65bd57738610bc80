//! Indexes that find the pods of a selector, and the selectors of a pod, without a scan.
//!
//! Both use tokens: randomly keyed hashes of a property such as a label. A hash collision only adds a candidate, so
//! callers must check each result.

use crate::affinity::PlacedTerm;
use crate::state::PodInfo;
use crate::work_count;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::LazyLock;

pub(crate) type Token = u64;

/// The ways to index a selector. A pod that it selects has at least one token of every list.
pub(crate) type TokenLists = Vec<Vec<Token>>;

static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// What a token stands for.
#[derive(Hash)]
pub(crate) enum Property<'a> {
    AnyPod,
    Namespace(&'a str),
    /// A label of a pod in one namespace, or in any.
    Label {
        namespace: Option<&'a str>,
        key: &'a str,
        value: &'a str,
    },
    /// The UID of an object's controller.
    Owner(&'a str),
    /// A PVC that a pod uses.
    Claim {
        namespace: &'a str,
        name: &'a str,
    },
    Term(&'a PlacedTerm),
    /// An image on a node.
    Image(&'a str),
    /// The node of a ResourceSlice. `None` if several nodes can access the slice.
    SliceNode(Option<&'a str>),
    /// A resource pool in which a ResourceClaim has devices.
    DevicePool {
        driver: &'a str,
        pool: &'a str,
    },
}

impl Property<'_> {
    pub(crate) fn token(&self) -> Token {
        HASHER.hash_one(self)
    }
}

/// The tokens of all properties of a pod.
pub(crate) fn tokens_of(pod: &PodInfo) -> Vec<Token> {
    let namespace = pod.namespace();
    let mut tokens = Vec::with_capacity(16);
    tokens.extend([Property::AnyPod.token(), Property::Namespace(namespace).token()]);
    for (key, value) in pod.labels().into_iter().flatten() {
        tokens.push(Property::Label { namespace: Some(namespace), key, value }.token());
        tokens.push(Property::Label { namespace: None, key, value }.token());
    }
    tokens.extend(pod.owner_uid().map(|uid| Property::Owner(uid).token()));
    tokens.extend(pod.claims.iter().map(|claim| Property::Claim { namespace, name: &claim.name }.token()));
    tokens.extend(pod.terms.placed.iter().map(|term| Property::Term(term).token()));
    tokens
}

/// IDs by token.
#[derive(Debug, Default)]
pub(crate) struct TokenIndex(HashMap<Token, HashSet<u64>>);

impl TokenIndex {
    pub(crate) fn insert(&mut self, id: u64, tokens: &[Token]) {
        for token in tokens {
            self.0.entry(*token).or_default().insert(id);
        }
    }

    pub(crate) fn remove(&mut self, id: u64, tokens: &[Token]) {
        for token in tokens {
            let Some(ids) = self.0.get_mut(token) else { continue };
            ids.remove(&id);
            if ids.is_empty() {
                self.0.remove(token);
            }
        }
    }

    /// The IDs that have any of the tokens, each once.
    pub(crate) fn find(&self, tokens: &[Token]) -> Vec<u64> {
        let mut ids: Vec<u64> = tokens.iter().filter_map(|token| self.0.get(token)).flatten().copied().collect();
        work_count::add(ids.len());
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// The list whose tokens have the fewest IDs.
    pub(crate) fn most_selective(&self, lists: TokenLists) -> Vec<Token> {
        let size = |token: &Token| self.0.get(token).map_or(0, HashSet::len);
        lists.into_iter().min_by_key(|list| list.iter().map(size).sum::<usize>()).unwrap_or_default()
    }
}

/// A map that also finds its values by token, such as the selectors that may select a given pod.
#[derive(Debug)]
pub(crate) struct SelectorIndex<K, V> {
    ids: HashMap<K, u64>,
    entries: HashMap<u64, (Vec<Token>, V)>,
    by_token: TokenIndex,
    last_id: u64,
}

impl<K, V> Default for SelectorIndex<K, V> {
    fn default() -> Self {
        Self { ids: HashMap::new(), entries: HashMap::new(), by_token: TokenIndex::default(), last_id: 0 }
    }
}

impl<K: Eq + Hash, V> SelectorIndex<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.ids.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        let id = self.ids.get(key)?;
        self.entries.get(id).map(|(_, value)| value)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let id = self.ids.get(key)?;
        self.entries.get_mut(id).map(|(_, value)| value)
    }

    /// Adds or replaces a value. It is indexed by the least used list, because many selectors may share one label.
    pub(crate) fn insert(&mut self, key: K, lists: TokenLists, value: V) {
        self.remove(&key);
        self.last_id += 1;
        let tokens = self.by_token.most_selective(lists);
        self.by_token.insert(self.last_id, &tokens);
        self.entries.insert(self.last_id, (tokens, value));
        self.ids.insert(key, self.last_id);
    }

    pub(crate) fn remove(&mut self, key: &K) {
        let Some(id) = self.ids.remove(key) else { return };
        if let Some((tokens, _)) = self.entries.remove(&id) {
            self.by_token.remove(id, &tokens);
        }
    }

    /// The values that are indexed by any of these tokens.
    pub(crate) fn candidates(&self, tokens: &[Token]) -> Vec<&V> {
        self.by_token.find(tokens).iter().filter_map(|id| self.entries.get(id)).map(|(_, value)| value).collect()
    }

    /// Calls `change` for each value that may select a pod with these tokens.
    pub(crate) fn update(&mut self, tokens: &[Token], mut change: impl FnMut(&mut V)) {
        for id in self.by_token.find(tokens) {
            if let Some((_, value)) = self.entries.get_mut(&id) {
                change(value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_label_does_not_collect_all_selectors() {
        let (shared, mut index) = (0, SelectorIndex::<u64, u64>::default());
        for own in 1..=100 {
            index.insert(own, vec![vec![shared], vec![own]], own);
        }
        assert_eq!(index.candidates(&[shared, 7]), [&1, &7]);
        (1..=100).for_each(|own| index.remove(&own));
        assert!(index.is_empty() && index.entries.is_empty() && index.by_token.0.is_empty());
    }
}
