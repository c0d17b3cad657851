//! `payment:<id>`: a payment channel, for its two agents.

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
            outlet,
            reference,
            ..
        } = push;
        let payments = &socket.core.payments;
        join_rules::may_join_between(&socket.principal, payments.sides(id).await?)?;

        let agent = socket.principal.acting_agent()?;
        // Subscribe first, so that no change is lost between the reply's snapshot and the first
        // event.
        let side = part(&payment_topic(id), &agent.to_string());
        let subscription = socket.core.pubsub.subscribe(&side, outlet).await;
        #[derive(Serialize)]
        struct Joined<'a> {
            channel: ChannelView<'a>,
        }

        let channel = payments.of_party(id, agent).await?;
        outlet.open(
            reference,
            &Json::of(&Joined {
                channel: channel.view(),
            }),
        );

        Ok(Self {
            id,
            agent,
            _subscription: subscription,
        })
    }

    pub(super) async fn push(&mut self, push: Push<'_>, name: &str) -> Result<Answer, Refusal> {
        let Push {
            socket, payload, ..
        } = push;
        let action = match name {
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
