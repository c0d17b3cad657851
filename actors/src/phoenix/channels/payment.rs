//! The topic `payment:<id>`, on which the two agents of a payment channel propose and acknowledge
//! transfers.
//!
//! A *payment channel* is a deposit from which two agents make many small payments to each other.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, PaymentChannelId};
use muster_protocol::base::json::Json;
use muster_protocol::base::unknown_fields::parse_checked;
use muster_protocol::join_rules;
use muster_protocol::money::payment_channel::ChannelView;
use muster_protocol::money::payment_channel::machine::PaymentChannelAction;
use muster_protocol::wire::topic::{event, payment_topic, subtopic};
use serde::Serialize;

use super::{ClientPush, PushReply};
use crate::pubsub::Subscription;

pub struct PaymentChannel {
    id: PaymentChannelId,
    agent: AgentId,
    _subscription: Subscription,
}

impl PaymentChannel {
    pub(super) async fn join(push: ClientPush<'_>, id: PaymentChannelId) -> Result<Self, Refusal> {
        let ClientPush {
            socket,
            subscriber,
            reference,
            ..
        } = push;
        let payments = &socket.core.payments;
        join_rules::may_join_between(&socket.principal, payments.sides(id).await?)?;

        let agent = socket.principal.acting_agent()?;
        // Subscribe before reading the channel's state for the reply, so that no change is lost
        // between the reply and the first event.
        let party_topic = subtopic(&payment_topic(id), &agent.to_string());
        let subscription = socket.core.pubsub.subscribe(&party_topic, subscriber).await;

        #[derive(Serialize)]
        struct JoinResponse<'a> {
            channel: ChannelView<'a>,
        }

        let channel = payments.get_for_agent(id, agent).await?;
        let response = JoinResponse {
            channel: channel.view(),
        };
        subscriber.open(reference, &Json::from_value(&response));

        Ok(Self {
            id,
            agent,
            _subscription: subscription,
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
        let action = match event_name {
            event::PROPOSE_TRANSFER => {
                PaymentChannelAction::Propose(parse_checked(payload.json()?.as_str())?)
            }
            event::ACKNOWLEDGE_TRANSFER => {
                PaymentChannelAction::Acknowledge(parse_checked(payload.json()?.as_str())?)
            }
            event::REJECT_TRANSFER => {
                PaymentChannelAction::Reject(parse_checked(payload.json()?.as_str())?)
            }
            event::DISPUTE => {
                PaymentChannelAction::Dispute(parse_checked(payload.json()?.as_str())?)
            }
            event::CLOSE => PaymentChannelAction::Close(parse_checked(payload.json()?.as_str())?),
            _ => return Err(ErrorCode::UnknownEvent.into()),
        };

        socket.core.payments.check_event_rate(self.agent)?;
        Box::pin(
            socket
                .core
                .payments
                .perform_action(self.id, self.agent, action),
        )
        .await
        .map(PushReply::Now)
    }
}
