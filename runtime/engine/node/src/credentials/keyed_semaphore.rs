//! A semaphore for each key, which exists only while somebody uses it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

#[derive(Debug)]
pub(crate) struct KeyedSemaphore<K>(Mutex<BTreeMap<K, Weak<Semaphore>>>);

impl<K: Ord> KeyedSemaphore<K> {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// The semaphore of a key. A new one gets `n_permits`.
    pub(crate) fn of(&self, key: K, n_permits: usize) -> Arc<Semaphore> {
        let mut semaphores = self.0.lock();
        semaphores.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let semaphore = Arc::new(Semaphore::new(n_permits));
            semaphores.retain(|_, it| it.strong_count() > 0);
            semaphores.insert(key, Arc::downgrade(&semaphore));
            semaphore
        })
    }
}
