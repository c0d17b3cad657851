//! Stores new messages, many in one transaction, and then notifies their senders and recipients.
//!
//! A handoff (a message that offers a task to its recipient) is committed together with its task
//! and escrow, so a crash cannot leave one without the others. Each handoff gets its own
//! transaction. One sender's insufficient balance or locked parent task then neither fails nor
//! delays other messages.

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_protocol::agents::protocol_version::{Table, Version};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::messages::handoff::Handoff;
use muster_protocol::messages::message::{Message, Receipt};
use muster_protocol::reports::analytics::Event;
use muster_protocol::tasks::record::Task;
use muster_protocol::wire::topic::{agent_topic, event};

use super::StatusNotifier;
use super::mailbox::Notice;
use crate::agents::addresses::Addresses;
use crate::context::Context;
use crate::ports::store::{Accepted, NewMessage};
use crate::queues::Queues;
use crate::reports::analytics::Analytics;
use crate::runtime::group_commit::Commit;
use crate::runtime::reply::Reply;
use crate::tasks::handoffs::Handoffs;

#[derive(Clone)]
pub(super) struct Accepting {
    pub context: Arc<Context>,
    pub telling: StatusNotifier,
    pub analytics: Arc<Analytics>,
    pub versions: Table,
    pub handoffs: Arc<Handoffs>,
    pub addresses: Arc<Addresses>,
    pub queues: Arc<Queues>,
}

/// The notifications about a new message that are sent once and never retried. They do not count as
/// deliveries.
struct Notices {
    /// For read-only subscribers to the recipient's messages.
    listeners: Option<Notice>,
    /// For the recipient's agent topic, if it has subscribers.
    topic: Option<(AgentId, Json)>,
}

/// A message to accept, with its task and handoff if it is a `task_handoff`.
pub(super) struct Sending {
    pub new: NewMessage,
    pub handoff: Option<Box<(Task, Handoff)>>,
    pub reply: Reply<Receipt>,
}

impl Accepting {
    /// Adds a deprecation notice if the receipt's protocol version has one.
    fn receipt(&self, receipt: Receipt) -> Receipt {
        let version: Option<Version> = receipt.protocol_version.parse().ok();
        let deprecation = version.and_then(|version| {
            self.versions
                .deprecation(version, self.context.environment.now())
        });
        Receipt {
            deprecation,
            ..receipt
        }
    }

    /// Accepts messages in one transaction.
    async fn accept(&self, batch: Vec<(NewMessage, Reply<Receipt>)>) {
        let (new, replies): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        if new.is_empty() {
            return;
        }

        let receipts: Vec<Receipt> = new.iter().map(receipt_of).collect();
        let notifications = new
            .iter()
            .map(|new_message| self.notices(&new_message.message))
            .collect();
        match self.context.store.accept_messages(new).await {
            Ok(accepted) => {
                self.tell(notifications, &accepted);
                let results = self.accepted(receipts, accepted);
                for (reply, result) in replies.into_iter().zip(results) {
                    reply.send(result);
                }
            }
            Err(error) => Reply::refuse_all(replies, &error.into()),
        }
    }

    /// Accepts a handoff message and creates its task atomically.
    async fn hand_over(
        &self,
        new: NewMessage,
        task: Task,
        handoff: Handoff,
    ) -> Result<Receipt, Refusal> {
        let receipt = receipt_of(&new);
        let notifications = self.notices(&new.message);
        let accepted = Box::pin(self.handoffs.store(new, task.clone(), handoff.clone())).await?;
        self.tell(vec![notifications], std::slice::from_ref(&accepted));
        if accepted == Accepted::New {
            self.handoffs.created(&task, &handoff);
        }
        self.accepted(vec![receipt], vec![accepted])
            .pop()
            .unwrap_or_else(|| Err(ErrorCode::Internal.into()))
    }

    fn notices(&self, message: &Message) -> Notices {
        let notifies_agent_topic = self
            .telling
            .context
            .pubsub
            .may_have_subscribers(&agent_topic(message.to))
            && self
                .addresses
                .handler_lane(message.to, &message.kind)
                .is_none();

        Notices {
            listeners: self.telling.mailboxes.notice(message),
            topic: notifies_agent_topic.then(|| (message.to, message.notice())),
        }
    }

    /// Publishes the notifications of the messages that are not duplicates.
    fn tell(&self, notifications: Vec<Notices>, accepted: &[Accepted]) {
        let for_new_messages = notifications
            .into_iter()
            .zip(accepted)
            .filter(|(_, accepted)| **accepted == Accepted::New);

        for (Notices { listeners, topic }, _) in for_new_messages {
            if let Some(notification) = listeners {
                self.telling.mailboxes.tell_listeners(notification);
            }
            if let Some((recipient, notification)) = topic {
                self.telling.context.pubsub.publish(
                    &agent_topic(recipient),
                    event::NEW_MESSAGE,
                    notification,
                );
            }
        }
    }

    /// Counts new messages, wakes their recipients' mailboxes and returns the senders' receipts.
    fn accepted(
        &self,
        receipts: Vec<Receipt>,
        accepted: Vec<Accepted>,
    ) -> Vec<Result<Receipt, Refusal>> {
        let is_new = |(_, accepted): &(&Receipt, &Accepted)| **accepted == Accepted::New;
        let new_receipts = || {
            receipts
                .iter()
                .zip(&accepted)
                .filter(is_new)
                .map(|(receipt, _)| receipt)
        };
        let recipients: BTreeSet<AgentId> =
            new_receipts().map(|receipt| receipt.to_agent_id).collect();
        let lanes = new_receipts().filter_map(|receipt| {
            self.addresses
                .handler_lane(receipt.to_agent_id, &receipt.kind)
        });
        self.queues.hints.triggered(lanes);

        let new_count = new_receipts().count();
        self.analytics
            .record_all(new_receipts().flat_map(|receipt| {
                [
                    Event::MessageSent(receipt.from_agent_id),
                    Event::MessageReceived(receipt.to_agent_id),
                ]
            }));

        self.telling
            .context
            .metrics
            .agent_messages
            .get_or_create(&[("what", "accepted")])
            .inc_by(new_count as u64);

        self.telling.mailboxes.news(recipients.iter().copied());
        let to_result = |(receipt, accepted): (Receipt, Accepted)| match accepted {
            Accepted::New => Ok(self.receipt(receipt)),
            Accepted::Known(message) => {
                let original = Receipt::of(&message, true);
                Ok(self.receipt(Receipt {
                    deduplicated_by: receipt.deduplicated_by,
                    ..original
                }))
            }
            Accepted::Mismatch => Err(ErrorCode::IdempotencyMismatch.into()),
        };
        receipts.into_iter().zip(accepted).map(to_result).collect()
    }
}

fn receipt_of(new: &NewMessage) -> Receipt {
    let key = new.once.as_ref().map(|(key, _)| key.clone());
    Receipt {
        deduplicated_by: key,
        ..Receipt::of(&new.message, false)
    }
}

impl Commit for Accepting {
    const NAME: &'static str = "message_writer";
    type Write = Sending;

    async fn commit(&self, batch: Vec<Sending>) {
        let mut plain = Vec::new();
        for Sending {
            new,
            handoff,
            reply,
        } in batch
        {
            let Some(handoff) = handoff else {
                plain.push((new, reply));
                continue;
            };

            // Store the earlier messages first, to preserve their order. The sender's later
            // messages cannot overtake the handoff, because `MessageService::send` waits for it.
            self.accept(std::mem::take(&mut plain)).await;
            let (task, handoff) = *handoff;
            let accepting = self.clone();
            crate::runtime::spawn(async move {
                reply.send(accepting.hand_over(new, task, handoff).await)
            });
        }

        self.accept(plain).await;
    }
}
