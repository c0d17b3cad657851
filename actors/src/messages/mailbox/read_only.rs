//! Read-only subscriptions to an agent's messages, for credentials that may not acknowledge or
//! reject a message. Such a subscriber gets each message once, when the server accepts it. This
//! does not count as a delivery.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::messages::message::AgentMessage;
use muster_protocol::wire::topic::{event, messages_topic, subtopic};
use parking_lot::Mutex;

use super::{MailboxRegistry, Mailboxes};
use crate::egress::SubscriberHandle;
use crate::pubsub::Subscription;

/// The subtopic of `messages:<id>` for read-only subscribers.
const READ_ONLY_SUBTOPIC: &str = "listening";

/// The number of read-only subscribers that each agent has on this node.
pub(super) type ListenerCounts = Mutex<HashMap<AgentId, usize>>;

/// A new-message event for read-only subscribers.
pub(crate) struct ListenerNotification {
    topic: String,
    payload: Json,
}

/// A read-only subscription; dropping it unsubscribes.
pub struct ReadOnlySubscription {
    registry: Arc<MailboxRegistry>,
    agent: AgentId,
    _subscription: Subscription,
}

impl Drop for ReadOnlySubscription {
    fn drop(&mut self) {
        let mut listeners = self.registry.listeners.lock();
        if let Some(count) = listeners.get_mut(&self.agent) {
            *count -= 1;
            if *count == 0 {
                listeners.remove(&self.agent);
            }
        }
    }
}

impl Mailboxes {
    /// Subscribes a connection, read-only, to an agent's new messages.
    pub async fn listen(
        &self,
        agent: AgentId,
        subscriber: &Arc<SubscriberHandle>,
    ) -> ReadOnlySubscription {
        let subscription = self
            .0
            .context
            .pubsub
            .subscribe(
                &subtopic(&messages_topic(agent), READ_ONLY_SUBTOPIC),
                subscriber,
            )
            .await;

        *self.0.listeners.lock().entry(agent).or_default() += 1;
        ReadOnlySubscription {
            registry: self.0.clone(),
            agent,
            _subscription: subscription,
        }
    }

    pub(super) fn has_listeners(&self, agent: AgentId) -> bool {
        self.0.listeners.lock().contains_key(&agent)
    }

    /// Builds the event that read-only subscribers receive once the message is accepted. Returns
    /// `None` if no node has a read-only subscriber.
    pub(crate) fn listener_notification(
        &self,
        message: &AgentMessage,
    ) -> Option<ListenerNotification> {
        let topic = subtopic(&messages_topic(message.to), READ_ONLY_SUBTOPIC);
        let has_subscribers = self.has_listeners(message.to)
            || !self.0.context.pubsub.interested_nodes(&topic).is_empty();
        has_subscribers.then(|| ListenerNotification {
            topic,
            payload: message.push_payload(),
        })
    }

    pub(crate) fn notify_listeners(&self, notification: ListenerNotification) {
        self.0.context.pubsub.publish(
            &notification.topic,
            event::NEW_MESSAGE,
            notification.payload,
        );
    }
}
