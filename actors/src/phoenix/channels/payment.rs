//! The topic `payment:<id>`, on which the two agents of a payment channel propose and acknowledge
//! transfers.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, PaymentChannelId};
use muster_protocol::base::json::{Json, read_object};
use muster_protocol::join_rules;
use muster_protocol::money::payment_channel::ChannelView;
use muster_protocol::money::payment_channel::machine::Action;
use muster_protocol::wire::topic::{event, part, payment_topic};
use serde::Serialize;

use super::{Answer, Push};
use crate::pubsub::Subscription;

pub struct PaymentChannel {
    id: PaymentChannelId,
    agent: AgentId,
    _subscription: Subscription,
}

impl PaymentChannel {
    pub(super) async fn join(push: Push<'_>, id: PaymentChannelId) -> Result<Self, Refusal> {
        let Push {
            socket,
            outlet: subscriber,
            reference,
            ..
        } = push;
        let payments = &socket.core.payments;
        join_rules::may_join_between(&socket.principal, payments.sides(id).await?)?;

        let agent = socket.principal.acting_agent()?;
        // The subscription comes first, so that no change is lost between the snapshot in the reply
        // and the first event.
        let party_topic = part(&payment_topic(id), &agent.to_string());
        let subscription = socket.core.pubsub.subscribe(&party_topic, subscriber).await;

        #[derive(Serialize)]
        struct JoinResponse<'a> {
            channel: ChannelView<'a>,
        }

        let channel = payments.of_party(id, agent).await?;
        let response = JoinResponse {
            channel: channel.view(),
        };
        subscriber.open(reference, &Json::of(&response));

        Ok(Self {
            id,
            agent,
            _subscription: subscription,
        })
    }

    pub(super) async fn push(
        &mut self,
        push: Push<'_>,
        event_name: &str,
    ) -> Result<Answer, Refusal> {
        let Push {
            socket, payload, ..
        } = push;
        let action = match event_name {
            event::PROPOSE_TRANSFER => Action::Propose(read_object(payload.json()?.as_str())?),
            event::ACKNOWLEDGE_TRANSFER => {
                Action::Acknowledge(read_object(payload.json()?.as_str())?)
            }
            event::REJECT_TRANSFER => Action::Reject(read_object(payload.json()?.as_str())?),
            event::DISPUTE => Action::Dispute(read_object(payload.json()?.as_str())?),
            event::CLOSE => Action::Close(read_object(payload.json()?.as_str())?),
            _ => return Err(ErrorCode::UnknownEvent.into()),
        };

        socket.core.payments.take_event(self.agent)?;
        Box::pin(socket.core.payments.act(self.id, self.agent, action))
            .await
            .map(Answer::Now)
    }
}
