//! The topic `messages:<agent id>`, on which an agent receives messages and the delivery status of
//! the messages that it has sent.
//!
//! Messages have their own rate limit (`limits.messages_per_agent`), whether they are signed or
//! not. The much lower limit `limits.joins_per_agent` applies only to joins.
//!
//! A *verdict* is the recipient's acknowledgement or rejection of a message.

use muster_protocol::agents::account::Scope;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, MessageId};
use muster_protocol::base::json::Json;
use muster_protocol::base::unknown_fields::parse_checked;
use muster_protocol::messages::message::{MessageReceipt, MessageRequest, MessageVerdict};
use muster_protocol::wire::topic::event;
use serde::Deserialize;

use super::{ClientPush, PushReply};
use crate::messages::mailbox::{MailboxSubscription, ReadOnlySubscription};
use crate::messages::status_payload;
use crate::pubsub::Subscription;

pub struct MessagesChannel {
    agent_id: AgentId,
    _subscription: Subscription,
    /// The subscription that delivers the agent's messages. It exists only if the credential has
    /// the write scope, because delivery removes messages from the mailbox.
    _membership: Option<MailboxSubscription>,
    /// The read-only subscription that is used if the credential lacks the write scope. The client
    /// sees new messages, but they stay in the mailbox.
    _listening: Option<ReadOnlySubscription>,
}

#[derive(Deserialize)]
struct VerdictPayload {
    message_id: MessageId,
    reason: Option<String>,
    #[serde(default)]
    received_only: bool,
}

impl MessagesChannel {
    pub(super) async fn join(push: ClientPush<'_>, agent_id: AgentId) -> Result<Self, Refusal> {
        let ClientPush {
            socket,
            subscriber,
            reference,
            ..
        } = push;
        let core = &socket.core;

        // Subscribe before reading the mailbox. Otherwise another node could store a message after
        // the read without notifying this node.
        let subscription = core.pubsub.subscribe(subscriber.topic(), subscriber).await;
        let (membership, listening) = if socket.principal.scopes.allows(Scope::Write) {
            let membership = core
                .mailboxes
                .join(agent_id, subscriber, socket.liveness().clone())
                .await?;
            (Some(membership), None)
        } else {
            (
                None,
                Some(core.mailboxes.listen(agent_id, subscriber).await),
            )
        };

        subscriber.open(reference, &Json::empty_object());
        Ok(Self {
            agent_id,
            _subscription: subscription,
            _membership: membership,
            _listening: listening,
        })
    }

    pub(super) async fn push(
        &mut self,
        push: ClientPush<'_>,
        event_name: &str,
    ) -> Result<PushReply, Refusal> {
        let ClientPush {
            socket, payload, ..
        } = push;
        let messages = &socket.core.messages;
        let is_rejection = match event_name {
            event::SEND_MESSAGE => {
                let request: MessageRequest = parse_checked(payload.json()?.as_str())?;
                let response = |receipt: &MessageReceipt| Json::from_value(receipt);
                let reply = push.reply_later(response);
                messages.send(&socket.principal, request, None, reply).await;
                return Ok(PushReply::Later);
            }
            event::ACKNOWLEDGE => false,
            event::REJECT => true,
            _ => return Err(ErrorCode::UnknownEvent.into()),
        };

        let VerdictPayload {
            message_id,
            reason,
            received_only,
        } = parse_checked(payload.json()?.as_str())?;
        let verdict = if is_rejection {
            MessageVerdict::rejected(reason, &socket.core.limits)?
        } else if received_only {
            MessageVerdict::ReceivedOnly
        } else {
            MessageVerdict::Acknowledged
        };
        let reply = push.reply_later(status_payload);
        messages
            .settle(self.agent_id, message_id, verdict, reply)
            .await;
        Ok(PushReply::Later)
    }
}
