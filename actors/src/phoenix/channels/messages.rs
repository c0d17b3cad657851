//! `messages:<agent id>`: incoming messages, and the status of those the agent sent.
//!
//! Messages, signed or not, have their own rate (`limits.messages_per_agent`). The main socket's
//! much lower `limits.joins_per_agent` covers only joins and control events.

use muster_protocol::agents::account::Scope;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, MessageId};
use muster_protocol::base::json::{Json, read_object};
use muster_protocol::messages::message::{MessageRequest, Receipt, Verdict};
use muster_protocol::wire::topic::event;
use serde::Deserialize;

use super::{Answer, Push};
use crate::messages::mailbox::{Listening, Membership};
use crate::messages::status_of;
use crate::pubsub::Subscription;

pub struct MessagesChannel {
    agent: AgentId,
    _subscription: Subscription,
    /// Set with the write scope, since delivery takes messages from the queue.
    _membership: Option<Membership>,
    /// Set without the write scope: the join only observes messages.
    _listening: Option<Listening>,
}

#[derive(Deserialize)]
struct MessageRef {
    message_id: MessageId,
    reason: Option<String>,
}

impl MessagesChannel {
    pub(super) async fn join(push: Push<'_>, agent: AgentId) -> Result<Self, Refusal> {
        let Push {
            socket,
            outlet,
            reference,
            ..
        } = push;
        let core = &socket.core;

        // Subscribe before fetching, so that other nodes already send their hints here.
        let subscription = core.pubsub.subscribe(outlet.topic(), outlet).await;
        let (membership, listening) = if socket.principal.scopes.allows(Scope::Write) {
            (
                Some(
                    core.mailboxes
                        .join(agent, outlet, socket.life().clone())
                        .await?,
                ),
                None,
            )
        } else {
            (None, Some(core.mailboxes.listen(agent, outlet).await))
        };

        outlet.open(reference, &Json::empty_object());
        Ok(Self {
            agent,
            _subscription: subscription,
            _membership: membership,
            _listening: listening,
        })
    }

    pub(super) async fn push(&mut self, push: Push<'_>, name: &str) -> Result<Answer, Refusal> {
        let Push {
            socket, payload, ..
        } = push;
        let messages = &socket.core.messages;
        let verdict = match name {
            event::SEND_MESSAGE => {
                let request: MessageRequest = read_object(payload.json()?.as_str())?;
                let response = |receipt: &Receipt| Json::of(receipt);
                let reply = push.reply_later(response);
                messages.send(&socket.principal, request, None, reply).await;
                return Ok(Answer::Later);
            }
            event::ACKNOWLEDGE => Verdict::Acknowledged,
            event::REJECT => Verdict::Rejected(None),
            _ => return Err(ErrorCode::UnknownEvent.into()),
        };

        let MessageRef { message_id, reason } = read_object(payload.json()?.as_str())?;
        let verdict = match verdict {
            Verdict::Acknowledged => Verdict::Acknowledged,
            Verdict::Rejected(_) => Verdict::rejected(reason, &socket.core.limits)?,
        };
        let reply = push.reply_later(status_of);
        messages
            .settle(self.agent, message_id, verdict, reply)
            .await;
        Ok(Answer::Later)
    }
}
