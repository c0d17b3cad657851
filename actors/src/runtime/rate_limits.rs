//! Rate limits with one token bucket for each agent, credential or IP address. A bucket that has
//! refilled completely is evicted, so the table contains only the keys that have recently used
//! tokens.

use std::collections::HashMap;
use std::hash::Hash;

use muster_protocol::cluster::usage::rate_report_threshold;
use muster_protocol::limits::rate_limiter::{Rate, TokenBucket};
use parking_lot::Mutex;

/// One token bucket for each key. All buckets have the same rate, unless the caller passes a
/// different rate to [`RateLimitBuckets::take_with_rate`].
pub struct RateLimitBuckets<K> {
    rate: Rate,
    table: Mutex<BucketTable<K>>,
}

struct BucketTable<K> {
    buckets: HashMap<K, KeyBucket>,
    /// When the table grows to this size, the buckets that have refilled completely are removed.
    sweep_at: usize,
}

/// The token bucket of one key.
struct KeyBucket {
    rate: Rate,
    tokens: TokenBucket,
    /// The number of tokens taken since the last usage report to the other nodes.
    unreported_tokens: u32,
}

impl KeyBucket {
    fn new(rate: Rate, now_ms: u64) -> Self {
        Self {
            rate,
            tokens: TokenBucket::new(rate, now_ms),
            unreported_tokens: 0,
        }
    }
}

/// The table size below which no buckets are removed.
const SWEEP_MIN: usize = 1_024;

impl<K: Eq + Hash> BucketTable<K> {
    fn bucket(&mut self, key: K, rate: Rate, now_ms: u64) -> &mut KeyBucket {
        if self.buckets.len() >= self.sweep_at {
            self.buckets
                .retain(|_, bucket| !bucket.tokens.is_full(bucket.rate, now_ms));
            self.sweep_at = (self.buckets.len() * 2).max(SWEEP_MIN);
        }
        self.buckets
            .entry(key)
            .or_insert_with(|| KeyBucket::new(rate, now_ms))
    }

    /// Returns the key's bucket, and resets the bucket if its rate differs from `rate`. The rate
    /// can differ because a usage report from another node creates buckets with the default rate.
    fn bucket_with_rate(&mut self, key: K, rate: Rate, now_ms: u64) -> &mut KeyBucket {
        let bucket = self.bucket(key, rate, now_ms);
        if bucket.rate != rate {
            *bucket = KeyBucket::new(rate, now_ms);
        }
        bucket
    }
}

impl<K: Eq + Hash> RateLimitBuckets<K> {
    #[must_use]
    pub fn new(rate: Rate) -> Self {
        Self {
            rate,
            table: Mutex::new(BucketTable {
                buckets: HashMap::new(),
                sweep_at: SWEEP_MIN,
            }),
        }
    }

    /// Takes one token.
    ///
    /// # Errors
    /// Fails if the bucket is empty. The error is the number of milliseconds until the next token.
    pub fn take(&self, key: K, now_ms: u64) -> Result<(), u64> {
        self.take_with_rate(key, self.rate, now_ms)
    }

    /// Like [`Self::take`], but uses a rate that is specific to this key.
    pub fn take_with_rate(&self, key: K, rate: Rate, now_ms: u64) -> Result<(), u64> {
        let mut table = self.table.lock();
        let bucket = table.bucket_with_rate(key, rate, now_ms);
        bucket.tokens.take(rate, 1, now_ms)?;
        bucket.unreported_tokens = bucket.unreported_tokens.saturating_add(1);
        Ok(())
    }

    /// Returns the number of milliseconds until a token is available, or 0 if a token is available
    /// now.
    pub fn wait_ms(&self, key: K, rate: Rate, now_ms: u64) -> u64 {
        self.table
            .lock()
            .bucket_with_rate(key, rate, now_ms)
            .tokens
            .wait_ms(rate, 1, now_ms)
    }

    /// Refunds one token.
    pub fn refund(&self, key: &K) {
        if let Some(bucket) = self.table.lock().buckets.get_mut(key) {
            bucket.tokens.refund(bucket.rate, 1);
        }
    }

    /// Deducts tokens used on another node.
    pub fn charge(&self, key: K, tokens: u32, now_ms: u64) {
        let mut table = self.table.lock();
        let bucket = table.bucket(key, self.rate, now_ms);
        bucket.tokens.charge(bucket.rate, tokens, now_ms);
    }

    /// Returns how many tokens each key has used since the last report to the other nodes, and
    /// resets those counts. At most `keys_max` keys are returned. A key is left out if its usage is
    /// below a threshold, which depends on `node_count`.
    #[must_use]
    pub fn take_unreported_usage(&self, node_count: usize, keys_max: usize) -> Vec<(K, u32)>
    where
        K: Copy,
    {
        let mut table = self.table.lock();
        let over_threshold = table
            .buckets
            .iter_mut()
            .filter(|(_, bucket)| {
                bucket.unreported_tokens >= rate_report_threshold(bucket.rate, node_count)
            })
            .take(keys_max);
        over_threshold
            .map(|(key, bucket)| (*key, std::mem::take(&mut bucket.unreported_tokens)))
            .collect()
    }

    /// Returns the number of tokens that a key has left.
    #[must_use]
    pub fn remaining(&self, key: &K, now_ms: u64) -> u32 {
        let mut table = self.table.lock();
        table
            .buckets
            .get_mut(key)
            .map_or(self.rate.burst, |bucket| {
                bucket.tokens.remaining(bucket.rate, now_ms)
            })
    }

    /// Returns the number of keys in the table.
    #[must_use]
    pub fn len(&self) -> usize {
        self.table.lock().buckets.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_one_node_tells_of_a_rate_the_others_count() {
        let rate = Rate::per_second(100, 200);
        let nodes = [
            RateLimitBuckets::new(rate),
            RateLimitBuckets::new(rate),
            RateLimitBuckets::new(rate),
        ];
        let mut taken = 0_u32;
        let seconds = 60;
        for at_ms in (0..seconds * 1_000).step_by(5) {
            taken += nodes
                .iter()
                .map(|node| u32::from(node.take(7, at_ms).is_ok()))
                .sum::<u32>();
            if at_ms % 1_000 == 0 {
                for (at, node) in nodes.iter().enumerate() {
                    for (key, tokens) in node.take_unreported_usage(nodes.len(), 10) {
                        let others = nodes.iter().enumerate().filter(|(other, _)| *other != at);
                        others.for_each(|(_, other)| other.charge(key, tokens, at_ms));
                    }
                }
            }
        }

        let allowed = 100 * u32::try_from(seconds).unwrap();
        // Each node begins with a burst, and hears of the others after a second.
        assert!(
            taken >= allowed / 2 && taken <= allowed + 3 * 200 + 3 * 100,
            "{taken} of {allowed}"
        );

        nodes[0].take(8, 0).unwrap();
        assert!(
            nodes[0]
                .take_unreported_usage(3, 10)
                .iter()
                .all(|(key, _)| *key != 8),
            "what is little is not told"
        );
        assert!(
            nodes[0].take_unreported_usage(1_000, 10).contains(&(8, 1)),
            "nor forgotten"
        );
    }

    #[test]
    fn keys_are_apart_and_full_ones_are_forgotten() {
        let buckets = RateLimitBuckets::new(Rate::per_second(1, 2));
        assert!(buckets.take(1, 0).is_ok() && buckets.take(1, 0).is_ok());
        assert_eq!(buckets.take(1, 0), Err(1_000));
        assert_eq!((buckets.remaining(&1, 0), buckets.remaining(&2, 0)), (0, 2));

        for key in 10..5_000_u64 {
            buckets.take(key, key * 10_000).unwrap();
        }

        assert!(
            buckets.len() <= SWEEP_MIN + 1,
            "all but the newest were full again by then"
        );
    }
}
