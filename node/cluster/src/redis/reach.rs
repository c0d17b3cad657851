//! Whether Redis reaches a process, judged by the subscriber count of its channel.
//!
//! A count of zero means that the process is gone only on a standalone server that has counted it
//! before. In a Redis Cluster each server counts only its own subscribers.

use std::collections::HashSet;

use muster_protocol::base::node_key::NodeKey;

/// Interprets the subscriber counts seen on one connection.
#[derive(Debug, Default)]
pub struct Reach {
    /// Whether the server is standalone, and so counts all subscribers.
    counts_all: bool,
    /// Processes seen subscribed here. For any other, a count of zero proves nothing.
    reached: HashSet<NodeKey>,
}

impl Reach {
    /// `info` is the reply to `INFO cluster`. Unless it says standalone, a Redis Cluster is
    /// assumed.
    #[must_use]
    pub fn new(info: Option<&str>) -> Self {
        let counts_all =
            info.is_some_and(|info| info.lines().any(|line| line.trim() == "cluster_enabled:0"));
        Self {
            counts_all,
            reached: HashSet::new(),
        }
    }

    /// Records a channel's subscriber count. Returns whether it shows that the process has ended or
    /// lost Redis.
    pub fn note(&mut self, node: &NodeKey, listeners: u64) -> bool {
        if listeners == 0 {
            return self.counts_all && self.reached.contains(node);
        }
        if !self.reached.contains(node) {
            self.reached.insert(node.clone());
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
        let mut reach = Reach::new(Some("# Cluster\r\ncluster_enabled:0\r\n"));
        assert!(!reach.note(&node("a"), 0), "it was never here");
        assert!(!reach.note(&node("a"), 1));
        assert!(reach.note(&node("a"), 0));
        assert!(!reach.note(&node("b"), 0));
    }

    #[test]
    fn a_count_of_one_server_among_several_says_nothing() {
        for info in [Some("# Cluster\r\ncluster_enabled:1\r\n"), Some(""), None] {
            let mut reach = Reach::new(info);
            assert!(!reach.note(&node("a"), 1));
            assert!(
                !reach.note(&node("a"), 0),
                "{info:?}: it may listen elsewhere by now"
            );
        }
    }
}
