//! Detects that another node's process has gone. Every live process subscribes to its own channel,
//! and Redis answers each published message with the channel's number of subscribers. So a count of
//! zero suggests that the process has gone.
//!
//! A count of zero is trusted only if two conditions hold. First, the channel must have had a
//! subscriber before. Second, the Redis server must be standalone, because each server of a Redis
//! Cluster counts only its own subscribers.

use std::collections::HashSet;

use muster_protocol::base::node_key::NodeKey;

/// Interprets the subscriber counts that one Redis connection reports.
#[derive(Debug, Default)]
pub struct SubscriberTracker {
    /// Whether the server is standalone, and therefore counts all subscribers.
    is_standalone: bool,
    /// The processes whose channels have had a subscriber. For any other process, a count of zero
    /// proves nothing.
    seen_subscribed: HashSet<NodeKey>,
}

impl SubscriberTracker {
    /// Creates a tracker. `info` is the reply to `INFO cluster`. A Redis Cluster is assumed unless
    /// the reply shows that the server is standalone.
    #[must_use]
    pub fn new(info: Option<&str>) -> Self {
        let is_standalone =
            info.is_some_and(|info| info.lines().any(|line| line.trim() == "cluster_enabled:0"));
        Self {
            is_standalone,
            seen_subscribed: HashSet::new(),
        }
    }

    /// Records the subscriber count of a process's channel. Returns whether the count shows that
    /// the process has exited or has lost its connection to Redis.
    pub fn record_count(&mut self, node: &NodeKey, subscriber_count: u64) -> bool {
        if subscriber_count == 0 {
            return self.is_standalone && self.seen_subscribed.contains(node);
        }
        if !self.seen_subscribed.contains(node) {
            self.seen_subscribed.insert(node.clone());
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str) -> NodeKey {
        NodeKey {
            name: name.into(),
            incarnation: 1,
        }
    }

    #[test]
    fn who_was_counted_and_is_not_any_more_is_gone() {
        let mut reach = SubscriberTracker::new(Some("# Cluster\r\ncluster_enabled:0\r\n"));
        assert!(!reach.record_count(&node("a"), 0), "it was never here");
        assert!(!reach.record_count(&node("a"), 1));
        assert!(reach.record_count(&node("a"), 0));
        assert!(!reach.record_count(&node("b"), 0));
    }

    #[test]
    fn a_count_of_one_server_among_several_says_nothing() {
        for info in [Some("# Cluster\r\ncluster_enabled:1\r\n"), Some(""), None] {
            let mut reach = SubscriberTracker::new(info);
            assert!(!reach.record_count(&node("a"), 1));
            assert!(
                !reach.record_count(&node("a"), 0),
                "{info:?}: it may listen elsewhere by now"
            );
        }
    }
}
