//! Counts the objects of many informers on request, for metrics.

use std::fmt;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::store::Store;
use super::{Informer, Observed};

/// Cheap to clone. It keeps no informer alive.
#[doc(hidden)]
#[derive(Clone, Default)]
pub struct ObjectCounter(Arc<Mutex<Vec<Weak<Store>>>>);

impl ObjectCounter {
    pub(crate) fn add<K: Observed>(&self, informer: &Informer<K>) {
        let mut stores = self.0.lock();
        // Pruning only before the list grows keeps the cost of many informers linear.
        if stores.len() == stores.capacity() {
            stores.retain(|store| store.strong_count() > 0);
        }
        stores.push(Arc::downgrade(&informer.store));
    }

    /// The number of objects. An object counts once for each informer that has it.
    pub fn count(&self) -> usize {
        let stores: Vec<Arc<Store>> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        stores.iter().map(|store| store.len()).sum()
    }
}

impl fmt::Debug for ObjectCounter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ObjectCounter").finish_non_exhaustive()
    }
}
