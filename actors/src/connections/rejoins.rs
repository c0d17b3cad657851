//! Remembers which topics an agent had joined when its connection closed. After the agent
//! reconnects, joining those topics again does not count against the rate limit for joins.
//!
//! To *join* a topic is to subscribe to it in the Phoenix Channels protocol. The *main socket* is
//! the WebSocket endpoint for discovery, messages and `task:<id>` topics.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use muster_platform::cache::Cache;
use muster_protocol::base::ids::AgentId;

/// A set of hashed topic names. Each name is converted to its canonical form first, so that
/// different spellings of the same id give the same hash.
pub(crate) type TopicHashes = HashSet<u64>;

/// The number of distinct topics that a connection may join without being rate limited. Only the
/// first join of each topic is exempt.
pub(crate) const FREE_TOPICS_MAX: usize = 1_000;

/// How long an agent's topics are cached.
pub(crate) const CACHE_TTL_MS: u64 = 300_000;

/// The maximum number of agents in the cache.
pub(crate) const AGENTS_MAX: usize = 65_536;

/// The topics that each agent had joined on the main socket when its connections closed.
pub struct RejoinCache(Cache<AgentId, PreviousJoins>);

#[derive(Default)]
struct PreviousJoins {
    topics: TopicHashes,
    /// When the agent's most recent connection closed, in monotonic milliseconds.
    at_ms: u64,
}

impl PreviousJoins {
    fn is_fresh(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.at_ms) < CACHE_TTL_MS
    }
}

pub(crate) fn hash(topic: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    topic.hash(&mut hasher);
    hasher.finish()
}

impl RejoinCache {
    pub(crate) fn new() -> Self {
        Self(Cache::new(AGENTS_MAX))
    }

    /// Records the topics of a closed connection.
    pub(crate) fn record<'a>(
        &self,
        agent: AgentId,
        topics: impl Iterator<Item = &'a str>,
        now_ms: u64,
    ) {
        let topics: TopicHashes = topics.map(hash).collect();
        if topics.is_empty() {
            return;
        }

        self.0.upsert(agent, |previous| {
            if !previous.is_fresh(now_ms) || previous.topics.len() + topics.len() > FREE_TOPICS_MAX
            {
                previous.topics.clear();
            }
            previous.topics.extend(topics);
            previous.at_ms = now_ms;
        });
    }

    /// Returns whether a recently closed connection of the agent had joined the topic with this
    /// hash.
    pub(crate) fn contains(&self, agent: AgentId, topic_hash: u64, now_ms: u64) -> bool {
        self.0.with(&agent, |previous| {
            previous.is_fresh(now_ms) && previous.topics.contains(&topic_hash)
        }) == Some(true)
    }
}

#[cfg(test)]
mod tests {
    use muster_protocol::base::time::Timestamp;

    use super::*;

    fn agent(n: u32) -> AgentId {
        let mut random = [0; 10];
        random[..4].copy_from_slice(&n.to_be_bytes());
        AgentId::new(Timestamp::from_unix_ms(1), random)
    }

    #[test]
    fn what_an_agent_had_is_known_for_some_minutes() {
        let left = RejoinCache::new();
        left.record(agent(1), ["a", "b"].into_iter(), 0);
        left.record(agent(1), ["c"].into_iter(), 1_000);
        for (of, topic, at_ms, known) in [
            (1, "a", CACHE_TTL_MS, true),
            (1, "c", CACHE_TTL_MS, true),
            (1, "d", 2_000, false),
            (2, "a", 2_000, false),
            (1, "a", CACHE_TTL_MS + 1_000, false),
        ] {
            assert_eq!(
                left.contains(agent(of), hash(topic), at_ms),
                known,
                "{of} {topic} {at_ms}"
            );
        }

        left.record(agent(1), ["e"].into_iter(), 2 * CACHE_TTL_MS);
        assert!(
            !left.contains(agent(1), hash("a"), 2 * CACHE_TTL_MS),
            "what is long ago does not come back with it"
        );
    }

    #[test]
    fn what_is_known_is_bounded() {
        let left = RejoinCache::new();
        let names: Vec<String> = (0..FREE_TOPICS_MAX).map(|n| n.to_string()).collect();
        left.record(agent(1), names.iter().map(String::as_str), 0);
        left.record(agent(1), ["new"].into_iter(), 0);
        assert!(left.contains(agent(1), hash("new"), 0) && !left.contains(agent(1), hash("0"), 0));

        for n in 0..u32::try_from(AGENTS_MAX).unwrap() + 10 {
            left.record(agent(n), ["t"].into_iter(), u64::from(n));
        }

        assert!(left.0.count() <= AGENTS_MAX);
        assert!(left.contains(
            agent(u32::try_from(AGENTS_MAX).unwrap() + 9),
            hash("t"),
            70_000
        ));
    }
}
