//! A bounded map that evicts its least recently used entry. The cache does not read the clock, so a
//! value that expires must carry its own timestamp.

use std::borrow::Borrow;
use std::hash::{Hash, RandomState};

use hashlink::LruCache;
use parking_lot::Mutex;

/// Some methods take a closure and run it while the cache is locked. Such a closure must not use
/// the same cache.
pub struct Cache<K, V>(Mutex<LruCache<K, V, RandomState>>);

impl<K: Eq + Hash, V> Cache<K, V> {
    #[must_use]
    pub fn new(entries_max: usize) -> Self {
        // Clients choose some of the keys, so the hash must resist collision attacks.
        Self(Mutex::new(LruCache::with_hasher(
            entries_max.max(1),
            RandomState::new(),
        )))
    }

    pub fn get<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
        V: Clone,
    {
        self.0.lock().get(key).cloned()
    }

    /// Reads or changes the value for `key` in place. Returns `None` if the key is missing.
    pub fn with<T>(&self, key: &K, visit: impl FnOnce(&mut V) -> T) -> Option<T> {
        self.0.lock().get_mut(key).map(visit)
    }

    /// Like [`Self::with`], but inserts the default value if the key is missing.
    pub fn upsert<T>(&self, key: K, visit: impl FnOnce(&mut V) -> T) -> T
    where
        V: Default,
    {
        let mut entries = self.0.lock();
        let mut value = entries.remove(&key).unwrap_or_default();
        let result = visit(&mut value);
        entries.insert(key, value);
        result
    }

    /// Returns the value that was replaced.
    pub fn insert(&self, key: K, value: V) -> Option<V> {
        self.0.lock().insert(key, value)
    }

    /// Like [`Self::insert`], but returns the value that was evicted to make room.
    pub fn insert_evicting(&self, key: K, value: V) -> Option<V> {
        let mut entries = self.0.lock();
        let needs_room = entries.len() >= entries.capacity() && !entries.contains_key(&key);
        let evicted = if needs_room {
            entries.remove_lru()
        } else {
            None
        };

        entries.insert(key, value);
        evicted.map(|(_, value)| value)
    }

    pub fn remove(&self, key: &K) -> Option<V> {
        self.0.lock().remove(key)
    }

    /// Returns the keys, without counting that as a use of the entries.
    #[must_use]
    pub fn keys(&self) -> Vec<K>
    where
        K: Clone,
    {
        self.0.lock().iter().map(|(key, _)| key.clone()).collect()
    }

    pub fn retain(&self, mut should_keep: impl FnMut(&mut V) -> bool) {
        self.0.lock().retain(|_, value| should_keep(value));
    }

    pub fn clear(&self) {
        self.0.lock().clear();
    }

    #[must_use]
    pub fn count(&self) -> usize {
        self.0.lock().len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_key_evicts_a_value() {
        let cache = Cache::new(2);
        for (key, value) in [(1, 'a'), (2, 'b'), (1, 'c')] {
            assert_eq!(cache.insert_evicting(key, value), None);
        }
        assert_eq!(cache.insert_evicting(3, 'd'), Some('b'));
    }

    #[test]
    fn a_full_cache_keeps_the_entries_that_are_in_use() {
        let cache = Cache::new(3);
        cache.insert(0, 7);
        for key in 2..100 {
            cache.insert(key, 0);
            cache.upsert(1, |count| *count += 1);
            assert_eq!(cache.get(&0), Some(7));
        }
        assert_eq!(cache.count(), 3);
        assert_eq!(cache.keys(), [99, 1, 0]);
        assert_eq!(cache.get(&1), Some(98));
        assert_eq!(cache.get(&98), None);
    }
}
