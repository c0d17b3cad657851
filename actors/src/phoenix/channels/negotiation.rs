//! The topic `negotiation:<id>`, on which two agents exchange offers. Each offer is sent to the
//! other party, and the outcome is sent to both.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::NegotiationId;
use muster_protocol::base::json::Json;
use muster_protocol::base::unknown_fields::parse_checked;
use muster_protocol::join_rules::may_join_between;
use muster_protocol::money::negotiation::request::{OfferRequest, RejectRequest};
use muster_protocol::wire::topic::event;
use serde_json::json;

use super::{ClientPush, PushReply, current_agent};
use crate::money::negotiations::{completed_payload, session_payload, side_topic};
use crate::pubsub::Subscription;

pub struct NegotiationChannel {
    id: NegotiationId,
    _subscription: Subscription,
}

impl NegotiationChannel {
    pub(super) async fn join(push: ClientPush<'_>, id: NegotiationId) -> Result<Self, Refusal> {
        let ClientPush {
            socket,
            subscriber,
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

        // An agent's side is its role in the negotiation: buyer (`client`) or seller (`provider`).
        let side_of = |agent_id| {
            found
                .as_ref()
                .and_then(|negotiation| negotiation.side_of(agent_id))
        };
        let side = socket
            .principal
            .agent
            .and_then(side_of)
            .ok_or(ErrorCode::Unauthorized)?;

        let subscription = core
            .pubsub
            .subscribe(&side_topic(id, side), subscriber)
            .await;
        // Read the negotiation again after subscribing, so that no change is missed. Earlier
        // changes are in the reply, and later changes arrive as events.
        let negotiation = core.negotiations.read(id).await?;
        subscriber.open(
            reference,
            &session_payload(&negotiation, core.environment.now()),
        );
        Ok(Self {
            id,
            _subscription: subscription,
        })
    }

    pub(super) async fn push(
        &self,
        push: ClientPush<'_>,
        event_name: &str,
    ) -> Result<PushReply, Refusal> {
        let ClientPush {
            socket, payload, ..
        } = push;
        if ![event::OFFER, event::ACCEPT, event::REJECT].contains(&event_name) {
            return Err(ErrorCode::UnknownEvent.into());
        }

        // Each event counts as the REST request that does the same.
        let principal = &socket.principal;
        socket
            .core
            .cluster_usage
            .check_request_rate(principal.credential, principal.tenant)?;
        let payload = payload.json()?.as_str();
        let agent = current_agent(socket).await?;
        let core = &socket.core;
        let command = match event_name {
            event::OFFER => parse_checked::<OfferRequest>(payload)?.command(&agent),
            event::ACCEPT => {
                let accepting = core
                    .negotiations
                    .accept(self.id, &agent, parse_checked(payload)?);
                let (negotiation, agreement) = Box::pin(accepting).await?;
                return Ok(PushReply::Now(completed_payload(&negotiation, &agreement)));
            }
            _ => parse_checked::<RejectRequest>(payload)?.command(&agent, &core.limits)?,
        };

        let negotiation = core
            .negotiations
            .apply_command(self.id, command.clone())
            .await?
            .negotiation;
        let response = match negotiation.find_recorded_offer(&command) {
            Some(offer) => Json::from_value(offer),
            None => Json::from_value(
                &json!({ "session_id": negotiation.id, "status": negotiation.status }),
            ),
        };
        Ok(PushReply::Now(response))
    }
}
