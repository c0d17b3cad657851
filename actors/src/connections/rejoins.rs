//! Topics that agents had joined when their connections ended: rejoining them is free of the join
//! rate.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use muster_protocol::base::ids::AgentId;

use crate::runtime::cache::Cache;

/// Hashes of canonical topic names ([`Topic::name`]), so all spellings of an id match.
pub(crate) type Topics = HashSet<u64>;

/// Topics a connection may join free of the rate limit, once each. Further joins count against it.
pub(crate) const FREE_TOPICS_MAX: usize = 1_000;

/// How long an agent's topics are cached.
pub(crate) const KEPT_MS: u64 = 300_000;

/// Maximum cached agents.
pub(crate) const AGENTS_MAX: usize = 65_536;

/// What agents had joined on the main socket when their connections ended.
pub struct RejoinCache(Cache<AgentId, PreviousJoins>);

#[derive(Default)]
struct PreviousJoins {
    topics: Topics,
    /// When the last of the connections ended, in monotonic milliseconds.
    at_ms: u64,
}

impl PreviousJoins {
    fn is_kept(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.at_ms) < KEPT_MS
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
    pub(crate) fn note<'a>(
        &self,
        agent: AgentId,
        topics: impl Iterator<Item = &'a str>,
        now_ms: u64,
    ) {
        let topics: Topics = topics.map(hash).collect();
        if topics.is_empty() {
            return;
        }

        self.0.upsert(agent, |had| {
            if !had.is_kept(now_ms) || had.topics.len() + topics.len() > FREE_TOPICS_MAX {
                had.topics.clear();
            }
            had.topics.extend(topics);
            had.at_ms = now_ms;
        });
    }

    pub(crate) fn holds(&self, agent: AgentId, topic: u64, now_ms: u64) -> bool {
        self.0.with(&agent, |had| {
            had.is_kept(now_ms) && had.topics.contains(&topic)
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
        left.note(agent(1), ["a", "b"].into_iter(), 0);
        left.note(agent(1), ["c"].into_iter(), 1_000);
        for (of, topic, at_ms, known) in [
            (1, "a", KEPT_MS, true),
            (1, "c", KEPT_MS, true),
            (1, "d", 2_000, false),
            (2, "a", 2_000, false),
            (1, "a", KEPT_MS + 1_000, false),
        ] {
            assert_eq!(
                left.holds(agent(of), hash(topic), at_ms),
                known,
                "{of} {topic} {at_ms}"
            );
        }

        left.note(agent(1), ["e"].into_iter(), 2 * KEPT_MS);
        assert!(
            !left.holds(agent(1), hash("a"), 2 * KEPT_MS),
            "what is long ago does not come back with it"
        );
    }

    #[test]
    fn what_is_known_is_bounded() {
        let left = RejoinCache::new();
        let names: Vec<String> = (0..FREE_TOPICS_MAX).map(|n| n.to_string()).collect();
        left.note(agent(1), names.iter().map(String::as_str), 0);
        left.note(agent(1), ["new"].into_iter(), 0);
        assert!(left.holds(agent(1), hash("new"), 0) && !left.holds(agent(1), hash("0"), 0));

        for n in 0..u32::try_from(AGENTS_MAX).unwrap() + 10 {
            left.note(agent(n), ["t"].into_iter(), u64::from(n));
        }

        assert!(left.0.count() <= AGENTS_MAX);
        assert!(left.holds(
            agent(u32::try_from(AGENTS_MAX).unwrap() + 9),
            hash("t"),
            70_000
        ));
    }
}
