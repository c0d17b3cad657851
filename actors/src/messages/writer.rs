//! Stores new messages, many in one transaction, and then notifies their senders and recipients.
//!
//! A handoff's message, its task and the task's escrow are stored in one transaction, so that a
//! crash cannot leave only some of them. Each handoff gets a transaction of its own, because a
//! handoff can fail on an insufficient balance or wait for a locked parent task. In a shared
//! transaction, such a failure or delay would also hit other senders' messages.

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_platform::group_commit::BatchCommitter;
use muster_platform::reply::Reply;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::messages::handoff::Handoff;
use muster_protocol::messages::message::{AgentMessage, MessageReceipt};
use muster_protocol::reports::analytics::AnalyticsEvent;
use muster_protocol::tasks::record::Task;
use muster_protocol::wire::topic::{agent_topic, event};
use muster_store::types::{MessageAcceptance, MessageToStore};

use super::StatusNotifier;
use super::mailbox::ListenerNotification;
use crate::agents::addresses::AddressCache;
use crate::context::Context;
use crate::queues::Queues;
use crate::reports::analytics::Analytics;
use crate::tasks::handoffs::Handoffs;

#[derive(Clone)]
pub(super) struct MessageWriter {
    pub context: Arc<Context>,
    pub notifier: StatusNotifier,
    pub analytics: Arc<Analytics>,
    pub handoffs: Arc<Handoffs>,
    pub addresses: Arc<AddressCache>,
    pub queues: Arc<Queues>,
}

/// Extra notifications that announce a new message. They are sent once and never retried, and
/// sending them does not count as delivering the message.
struct NewMessageNotifications {
    /// For read-only subscribers to the recipient's messages.
    listeners: Option<ListenerNotification>,
    /// For the recipient's agent topic, if it has subscribers.
    agent_topic: Option<(AgentId, Json)>,
}

/// A message that is waiting to be stored. If the message offers a task to its recipient
/// (`task_handoff`), `handoff` holds the task and the offer.
pub(super) struct PendingSend {
    pub new: MessageToStore,
    pub handoff: Option<Box<(Task, Handoff)>>,
    pub reply: Reply<MessageReceipt>,
}

impl MessageWriter {
    /// Accepts messages in one transaction.
    async fn store_batch(&self, batch: Vec<(MessageToStore, Reply<MessageReceipt>)>) {
        let (new, replies): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        if new.is_empty() {
            return;
        }

        let receipts: Vec<MessageReceipt> = new.iter().map(receipt_of).collect();
        let notifications = new
            .iter()
            .map(|new_message| self.build_notifications(&new_message.message))
            .collect();
        match self.context.store.accept_messages(new).await {
            Ok(accepted) => {
                self.publish_notifications(notifications, &accepted);
                let results = self.on_stored(receipts, accepted);
                for (reply, result) in replies.into_iter().zip(results) {
                    reply.send(result);
                }
            }
            Err(error) => Reply::refuse_all(replies, &error.into()),
        }
    }

    /// Accepts a handoff message and creates its task atomically.
    async fn store_handoff(
        &self,
        new: MessageToStore,
        task: Task,
        handoff: Handoff,
    ) -> Result<MessageReceipt, Refusal> {
        let receipt = receipt_of(&new);
        let notifications = self.build_notifications(&new.message);
        let accepted = Box::pin(self.handoffs.store(new, task.clone(), handoff.clone())).await?;
        self.publish_notifications(vec![notifications], std::slice::from_ref(&accepted));
        if accepted == MessageAcceptance::New {
            self.handoffs.announce_created(&task, &handoff);
        }
        self.on_stored(vec![receipt], vec![accepted])
            .pop()
            .unwrap_or_else(|| Err(ErrorCode::Internal.into()))
    }

    fn build_notifications(&self, message: &AgentMessage) -> NewMessageNotifications {
        // A recipient can register a handler for a message type. Each message of that type becomes
        // a task in the handler's queue, which is called a lane. The recipient then needs no
        // notification.
        let notifies_agent_topic = self
            .notifier
            .context
            .pubsub
            .may_have_subscribers(&agent_topic(message.to))
            && self
                .addresses
                .handler_lane(message.to, &message.kind)
                .is_none();

        NewMessageNotifications {
            listeners: self.notifier.mailboxes.listener_notification(message),
            agent_topic: notifies_agent_topic.then(|| (message.to, message.notification_payload())),
        }
    }

    /// Publishes the notifications of the messages that are not duplicates.
    fn publish_notifications(
        &self,
        notifications: Vec<NewMessageNotifications>,
        accepted: &[MessageAcceptance],
    ) {
        let for_new_messages = notifications
            .into_iter()
            .zip(accepted)
            .filter(|(_, accepted)| **accepted == MessageAcceptance::New);

        for (
            NewMessageNotifications {
                listeners,
                agent_topic: topic,
            },
            _,
        ) in for_new_messages
        {
            if let Some(notification) = listeners {
                self.notifier.mailboxes.notify_listeners(notification);
            }
            if let Some((recipient, notification)) = topic {
                self.notifier.context.pubsub.publish(
                    &agent_topic(recipient),
                    event::NEW_MESSAGE,
                    notification,
                );
            }
        }
    }

    /// Updates the metrics and analytics for the new messages, wakes their recipients' mailboxes,
    /// and returns a receipt for each sender.
    fn on_stored(
        &self,
        receipts: Vec<MessageReceipt>,
        accepted: Vec<MessageAcceptance>,
    ) -> Vec<Result<MessageReceipt, Refusal>> {
        let is_new = |(_, accepted): &(&MessageReceipt, &MessageAcceptance)| {
            **accepted == MessageAcceptance::New
        };
        let new_receipts = || {
            receipts
                .iter()
                .zip(&accepted)
                .filter(is_new)
                .map(|(receipt, _)| receipt)
        };
        let recipients: BTreeSet<AgentId> =
            new_receipts().map(|receipt| receipt.to_agent_id).collect();
        // If a recipient has registered a handler for a message's type, the store has turned the
        // message into a task in the handler's queue. Wake the workers of those queues, which are
        // called lanes.
        let lanes = new_receipts().filter_map(|receipt| {
            self.addresses
                .handler_lane(receipt.to_agent_id, &receipt.kind)
        });
        self.queues.hints.triggered_tasks_queued(lanes);

        let new_count = new_receipts().count();
        self.analytics
            .record_all(new_receipts().flat_map(|receipt| {
                [
                    AnalyticsEvent::MessageSent(receipt.from_agent_id),
                    AnalyticsEvent::MessageReceived(receipt.to_agent_id),
                ]
            }));

        self.notifier
            .context
            .metrics
            .agent_messages
            .get_or_create(&[("what", "accepted")])
            .inc_by(new_count as u64);

        self.notifier
            .mailboxes
            .notify_new_messages(recipients.iter().copied());
        let to_result = |(receipt, accepted): (MessageReceipt, MessageAcceptance)| match accepted {
            MessageAcceptance::New => Ok(receipt),
            MessageAcceptance::Duplicate(message) => {
                // `true` marks the receipt as that of a duplicate.
                let original = MessageReceipt::from_message(&message, true);
                Ok(MessageReceipt {
                    deduplicated_by: receipt.deduplicated_by,
                    ..original
                })
            }
            MessageAcceptance::Mismatch => Err(ErrorCode::IdempotencyMismatch.into()),
        };
        receipts.into_iter().zip(accepted).map(to_result).collect()
    }
}

fn receipt_of(new: &MessageToStore) -> MessageReceipt {
    let key = new.idempotency.as_ref().map(|(key, _)| key.clone());
    // `false` says that the message is not a duplicate.
    MessageReceipt {
        deduplicated_by: key,
        ..MessageReceipt::from_message(&new.message, false)
    }
}

impl BatchCommitter for MessageWriter {
    const NAME: &'static str = "message_writer";
    type Write = PendingSend;

    async fn commit(&self, batch: Vec<PendingSend>) {
        let mut plain = Vec::new();
        for PendingSend {
            new,
            handoff,
            reply,
        } in batch
        {
            let Some(handoff) = handoff else {
                plain.push((new, reply));
                continue;
            };

            // Store the earlier messages first, so that the handoff does not overtake them. The
            // sender's later messages cannot overtake the handoff, because `MessageService::send`
            // waits until the handoff is stored.
            self.store_batch(std::mem::take(&mut plain)).await;
            let (task, handoff) = *handoff;
            let writer = self.clone();
            muster_platform::spawn(async move {
                reply.send(writer.store_handoff(new, task, handoff).await)
            });
        }

        self.store_batch(plain).await;
    }
}
