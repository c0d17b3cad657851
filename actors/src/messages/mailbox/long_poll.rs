//! Delivers messages by long polling, for agents that have no socket.
//!
//! A request keeps no delivery state. It returns the oldest messages that have not been
//! acknowledged or rejected. If a response is lost, the next request therefore returns the same
//! messages, without incrementing their retry counts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::messages::message::AgentMessage;
use muster_protocol::wire::topic::messages_topic;
use muster_store::StoreResult;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Mailboxes;
use super::actor::{POLL_INTERVAL_MS, READ_BYTES_MAX};
use crate::egress::SubscriberId;
use crate::pubsub::{Subscription, TopicListener};

/// The long-poll requests on this node that are waiting for messages.
pub(super) type LongPollWaiters = Mutex<BTreeMap<(AgentId, SubscriberId), Arc<Notify>>>;

/// A subscriber that ignores its events. It exists because other nodes announce new messages only
/// to nodes that subscribe to the agent's topic.
struct TopicInterest;

impl TopicListener for TopicInterest {
    fn on_event(&self, _: &str, _: &Json) {}
}

/// A request that waits for an agent's messages.
pub struct LongPollReceiver {
    mailboxes: Mailboxes,
    agent: AgentId,
    id: SubscriberId,
    new_messages: Arc<Notify>,
    _subscription: Subscription,
}

impl Drop for LongPollReceiver {
    fn drop(&mut self) {
        self.mailboxes
            .0
            .receivers
            .lock()
            .remove(&(self.agent, self.id));
    }
}

impl LongPollReceiver {
    /// Returns the oldest messages that are not yet acknowledged, rejected or expired, and marks
    /// them as delivered.
    pub async fn fetch(&self, count_max: usize) -> StoreResult<Vec<AgentMessage>> {
        let context = &self.mailboxes.0.context;
        let now = context.environment.now();
        let (found, _) = context
            .store
            .fetch_mail(self.agent, Vec::new(), count_max, READ_BYTES_MAX, now)
            .await?;
        context
            .metrics
            .agent_messages
            .get_or_create(&[("what", "pushed")])
            .inc_by(found.len() as u64);
        Ok(found.into_iter().map(|mail| mail.message).collect())
    }

    /// Waits until a new message is announced. An announcement can be lost, so the wait also ends
    /// after the poll interval.
    pub async fn wait_for_messages(&self) {
        let _ = tokio::time::timeout(
            Duration::from_millis(POLL_INTERVAL_MS),
            self.new_messages.notified(),
        )
        .await;
    }
}

impl Mailboxes {
    /// Registers a waiting request, which from now on is woken when the agent gets a new message.
    pub async fn receiver(&self, agent: AgentId) -> LongPollReceiver {
        // The id must differ from the ids of sockets, which subscribe to the same topic. Socket ids
        // count up, so these ids count down from the maximum.
        static NEXT_ID: AtomicU64 = AtomicU64::new(SubscriberId::MAX);
        let id = NEXT_ID.fetch_sub(1, Ordering::Relaxed);
        let new_messages = Arc::new(Notify::new());
        let subscription = self
            .0
            .context
            .pubsub
            .listen(messages_topic(agent), id, Arc::new(TopicInterest))
            .await;

        self.0
            .receivers
            .lock()
            .insert((agent, id), new_messages.clone());
        LongPollReceiver {
            mailboxes: self.clone(),
            agent,
            id,
            new_messages,
            _subscription: subscription,
        }
    }

    pub(super) fn wake_receivers(&self, agent: AgentId) {
        for (_, new_messages) in self
            .0
            .receivers
            .lock()
            .range((agent, 0)..=(agent, SubscriberId::MAX))
        {
            new_messages.notify_one();
        }
    }
}
