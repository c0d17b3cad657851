//! Tracks the joins (subscriptions to topics) of one Phoenix connection, and routes each incoming
//! message to its join.
//!
//! A second join of a topic replaces the first, which has two consequences:
//!
//! * Chunks that were meant for the old join must not reach the new join. `stream.chunk` is
//!   therefore sent with the join's `join_ref`, instead of as a broadcast.
//! * In protocol V1, a replaced join gets no `phx_close`. V1 has no `join_ref`, so the client would
//!   close the new join instead.

use smol_str::SmolStr;

use super::message::{InboundMessage, Ref};
use super::{HEARTBEAT_TOPIC, event};

/// The joins of one connection. `H` is the handle through which the caller reaches a join.
#[derive(Debug)]
pub struct JoinedTopics<H> {
    joins: Vec<TopicJoin<H>>,
}

#[derive(Debug)]
pub struct TopicJoin<H> {
    pub topic: SmolStr,
    /// The reference that the client chose when it joined. Later messages must match it.
    pub join_ref: Ref,
    pub handle: H,
}

/// What the caller must do with an incoming message.
#[derive(Debug)]
pub enum MessageRoute<'s, H> {
    /// Reply with ok and a null `join_ref`.
    Heartbeat,
    /// Start a join. If the topic is already joined, the old join ends.
    Join,
    /// Reject the join, because the connection has reached its limit.
    TooManyJoins,
    /// Pass the message to the handler of the topic that it was sent on.
    Push(&'s H),
    /// The client is leaving the topic. Pass the message to the topic's handler, and end the
    /// subscription.
    Leave(&'s H),
    /// Reply with ok and echo both references. The client is leaving a topic that it has not
    /// joined.
    LeaveUnjoined,
    /// Reply with "unmatched topic" and a null `join_ref`.
    Unmatched,
    /// Ignore the message, because it belongs to an earlier join.
    Stale,
}

impl<H> Default for JoinedTopics<H> {
    fn default() -> Self {
        Self { joins: Vec::new() }
    }
}

impl<H> JoinedTopics<H> {
    /// Routes a message without changing the session.
    #[must_use]
    pub fn route(&self, message: &InboundMessage<'_>, joins_max: usize) -> MessageRoute<'_, H> {
        let (Some(topic), Some(event)) = (message.topic.as_deref(), message.event.as_deref())
        else {
            return MessageRoute::Unmatched;
        };
        if topic == HEARTBEAT_TOPIC && event == event::HEARTBEAT {
            return MessageRoute::Heartbeat;
        }

        let joined = self.joins.iter().find(|join| join.topic == topic);
        if event == event::JOIN {
            return match joined {
                None if self.joins.len() >= joins_max => MessageRoute::TooManyJoins,
                _ => MessageRoute::Join,
            };
        }

        let is_leave = event == event::LEAVE;
        match joined {
            None if is_leave => MessageRoute::LeaveUnjoined,
            None => MessageRoute::Unmatched,
            Some(join) if !message.join_ref.is_null() && message.join_ref != join.join_ref => {
                MessageRoute::Stale
            }
            Some(join) if is_leave => MessageRoute::Leave(&join.handle),
            Some(join) => MessageRoute::Push(&join.handle),
        }
    }

    /// Records a join. If the topic was already joined, the new join replaces the old one, and the
    /// old join is returned.
    pub fn insert(&mut self, topic: SmolStr, join_ref: Ref, handle: H) -> Option<TopicJoin<H>> {
        let new = TopicJoin {
            topic,
            join_ref,
            handle,
        };
        match self.joins.iter_mut().find(|join| join.topic == new.topic) {
            Some(slot) => Some(std::mem::replace(slot, new)),
            None => {
                if self.joins.is_empty() {
                    // Most connections have one join.
                    self.joins.reserve_exact(1);
                }
                self.joins.push(new);
                None
            }
        }
    }

    /// Removes the join whose handle matches the predicate. Returns `None` if that join was already
    /// replaced or removed.
    pub fn remove(&mut self, predicate: impl Fn(&H) -> bool) -> Option<TopicJoin<H>> {
        let index = self.joins.iter().position(|join| predicate(&join.handle))?;
        let removed = self.joins.swap_remove(index);
        if self.joins.is_empty() {
            // Free the buffer, so that an idle connection uses little memory.
            self.joins = Vec::new();
        }
        Some(removed)
    }

    pub fn take_all(&mut self) -> Vec<TopicJoin<H>> {
        std::mem::take(&mut self.joins)
    }

    pub fn iter(&self) -> impl Iterator<Item = &TopicJoin<H>> {
        self.joins.iter()
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.joins.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.joins.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{SerializerVersion, decode};
    use super::*;
    use crate::limits::Limits;

    fn route(session: &JoinedTopics<u32>, message: &str) -> String {
        let limits = Limits::default();
        let inbound = decode::text(SerializerVersion::V2, message, &limits).unwrap();
        format!("{:?}", session.route(&inbound, 2))
    }

    #[test]
    fn every_row_of_the_table() {
        let mut session = JoinedTopics::default();
        assert_eq!(
            route(&session, r#"[null,"1","phoenix","heartbeat",{}]"#),
            "Heartbeat"
        );
        assert_eq!(
            route(&session, r#"["1","1","phoenix","other",{}]"#),
            "Unmatched"
        );
        assert_eq!(route(&session, r#"["1","1","a","phx_join",{}]"#), "Join");
        assert_eq!(
            route(&session, r#"["1","1","a","phx_leave",{}]"#),
            "LeaveUnjoined"
        );
        assert_eq!(route(&session, r#"["1","1","a","ev",{}]"#), "Unmatched");
        assert_eq!(
            route(&session, r#"["1","1",null,"phx_join",{}]"#),
            "Unmatched"
        );
        assert_eq!(route(&session, r#"["1","1","a",null,{}]"#), "Unmatched");

        assert!(
            session
                .insert("a".into(), Ref::from_text("1"), 10)
                .is_none()
        );
        assert_eq!(route(&session, r#"["1","2","a","ev",{}]"#), "Push(10)");
        assert_eq!(route(&session, r#"[null,"2","a","ev",{}]"#), "Push(10)");
        assert_eq!(route(&session, r#"[1,"2","a","ev",{}]"#), "Stale");
        assert_eq!(route(&session, r#"["0","2","a","ev",{}]"#), "Stale");
        assert_eq!(route(&session, r#"["0","2","a","phx_leave",{}]"#), "Stale");
        assert_eq!(
            route(&session, r#"["1","2","a","phx_leave",{}]"#),
            "Leave(10)"
        );
        for reserved in ["phx_reply", "phx_close", "phx_error"] {
            assert_eq!(
                route(&session, &format!(r#"["1","2","a","{reserved}",{{}}]"#)),
                "Push(10)"
            );
        }

        assert!(
            session
                .insert("b".into(), Ref::from_text("3"), 11)
                .is_none()
        );
        assert_eq!(
            route(&session, r#"["4","4","c","phx_join",{}]"#),
            "TooManyJoins"
        );
        assert_eq!(route(&session, r#"["4","4","b","phx_join",{}]"#), "Join");
        let replaced = session.insert("b".into(), Ref::from_text("4"), 12).unwrap();
        assert_eq!(
            (replaced.handle, replaced.join_ref.as_json()),
            (11, "\"3\"")
        );
        assert_eq!(route(&session, r#"["3","5","b","ev",{}]"#), "Stale");
        assert!(session.remove(|handle| *handle == 11).is_none());
        assert_eq!(session.remove(|handle| *handle == 12).unwrap().topic, "b");
        assert_eq!(session.take_all().len(), 1);
        assert!(session.is_empty());
    }

    #[test]
    fn a_join_with_a_null_ref_is_only_reached_by_null() {
        let mut session = JoinedTopics::default();
        session.insert("a".into(), Ref::NULL, 1);
        assert_eq!(route(&session, r#"[null,"2","a","ev",{}]"#), "Push(1)");
        assert_eq!(route(&session, r#"["1","2","a","ev",{}]"#), "Stale");
    }
}
