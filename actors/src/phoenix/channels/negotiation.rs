//! `negotiation:<id>`: offers between two agents. An offer goes to the other party, the outcome to
//! both.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::NegotiationId;
use muster_protocol::base::json::{Json, read_object};
use muster_protocol::join_rules::may_join_between;
use muster_protocol::money::negotiation::request::{OfferRequest, RejectRequest};
use muster_protocol::wire::topic::event;
use serde_json::json;

use super::{Answer, Push, current_agent};
use crate::money::negotiations::{completed, session, side_topic};
use crate::pubsub::Subscription;

pub struct NegotiationChannel {
    id: NegotiationId,
    _subscription: Subscription,
}

impl NegotiationChannel {
    pub(super) async fn join(push: Push<'_>, id: NegotiationId) -> Result<Self, Refusal> {
        let Push {
            socket,
            outlet,
            reference,
            ..
        } = push;
        let core = &socket.core;
        let found = match core.negotiations.read(id).await {
            Ok(found) => Some(found),
            Err(refusal) if refusal.code == ErrorCode::NotFound => None,
            Err(refusal) => return Err(refusal),
        };

        let parties = found
            .as_ref()
            .map(|found| [found.client.agent, found.provider.agent]);
        may_join_between(&socket.principal, parties)?;
        let side = |agent| found.as_ref().and_then(|found| found.side_of(agent));
        let side = socket
            .principal
            .agent
            .and_then(side)
            .ok_or(ErrorCode::Unauthorized)?;

        let subscription = core.pubsub.subscribe(&side_topic(id, side), outlet).await;
        // Reload after subscribing: earlier changes are in the reply, later ones arrive as events.
        let negotiation = core.negotiations.read(id).await?;
        outlet.open(reference, &session(&negotiation, core.environment.now()));
        Ok(Self {
            id,
            _subscription: subscription,
        })
    }

    pub(super) async fn push(&self, push: Push<'_>, name: &str) -> Result<Answer, Refusal> {
        let Push {
            socket, payload, ..
        } = push;
        if ![event::OFFER, event::ACCEPT, event::REJECT].contains(&name) {
            return Err(ErrorCode::UnknownEvent.into());
        }

        socket.take_signed_event()?;
        let payload = payload.json()?.as_str();
        let agent = current_agent(socket).await?;
        let core = &socket.core;
        let command = match name {
            event::OFFER => read_object::<OfferRequest>(payload)?.command(&agent),
            event::ACCEPT => {
                let accepting = core
                    .negotiations
                    .accept(self.id, &agent, read_object(payload)?);
                let (negotiation, agreement) = Box::pin(accepting).await?;
                return Ok(Answer::Now(completed(&negotiation, &agreement)));
            }
            _ => read_object::<RejectRequest>(payload)?.command(&agent, &core.limits)?,
        };

        let negotiation = core
            .negotiations
            .ask(self.id, command.clone())
            .await?
            .negotiation;
        let response = match negotiation.offer_of(&command) {
            Some(offer) => Json::of(offer),
            None => {
                Json::of(&json!({ "session_id": negotiation.id, "status": negotiation.status }))
            }
        };
        Ok(Answer::Now(response))
    }
}
