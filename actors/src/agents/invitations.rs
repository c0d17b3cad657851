//! When an agent subscribes to its own topic, this module sends the agent its pending invitations.
//! An invitation is a negotiation or a payment channel that waits for the agent's decision.
//!
//! The store does not record which invitations were delivered, so every new subscription receives
//! all pending invitations again. This is called a *replay*. An invitation stays pending until the
//! agent responds or the invitation expires.
//!
//! In a *negotiation*, two agents exchange offers to agree on a price. In a *payment channel*, two
//! agents deposit money for many small payments.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_protocol::base::idempotency::short_hash;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::money::negotiation::NegotiationStatus;
use muster_protocol::money::payment_channel::machine::channel_payload;
use muster_protocol::wire::topic::event::{
    NEGOTIATION_STARTED, PAYMENT_CHANNEL_CLOSING, PAYMENT_CHANNEL_OFFERED,
};
use muster_store::types::Invitation;
use muster_store::{StoreError, StoreResult};
use parking_lot::Mutex;
use serde::Deserialize;

use crate::context::Context;
use crate::egress::SubscriberHandle;

/// The maximum number of pending invitations that an agent is sent when it subscribes. Invitations
/// are grouped by their kind (negotiation or payment channel) and by the agent's role, and the
/// limit applies to each group. The agent can list the rest over REST.
pub(crate) const INVITATIONS_MAX: usize = 100;

/// Prevents one subscription from receiving an invitation twice. An invitation that is created
/// while the agent is subscribing can arrive as a live event, and also in the replay of stored
/// invitations. Either copy can arrive first.
#[derive(Default)]
pub(crate) struct InvitationTracker(Mutex<SentInvitations>);

#[derive(Default)]
struct SentInvitations {
    /// Hashes of the invitations that were sent while the stored invitations were still being
    /// replayed. Each hash is computed from the event name and the invitation's id.
    hashes: BTreeSet<u64>,
    has_replay_ended: bool,
}

#[derive(Deserialize)]
struct InvitationPayload {
    #[serde(rename = "session", alias = "channel")]
    subject: InvitationSubject,
}

#[derive(Deserialize)]
struct InvitationSubject {
    id: String,
}

impl InvitationTracker {
    /// Records an event that is about to be sent. Returns `false` if the event is an invitation
    /// that the subscription has already received.
    pub(crate) fn should_send(&self, event: &str, payload: &Json) -> bool {
        let invitation_events = [
            NEGOTIATION_STARTED,
            PAYMENT_CHANNEL_OFFERED,
            PAYMENT_CHANNEL_CLOSING,
        ];
        if !invitation_events.contains(&event) {
            return true;
        }

        let Ok(InvitationPayload { subject }) = payload.parse::<InvitationPayload>() else {
            return true;
        };

        let hash = short_hash(&[event.as_bytes(), subject.id.as_bytes()]);
        let mut sent = self.0.lock();
        if sent.has_replay_ended {
            !sent.hashes.remove(&hash)
        } else {
            sent.hashes.insert(hash)
        }
    }

    /// Sends the agent the stored invitations that it has not yet responded to. Sending pauses
    /// whenever the agent falls behind in reading.
    pub(crate) async fn replay(
        &self,
        context: &Context,
        subscriber: &SubscriberHandle,
        agent: AgentId,
        invitations: Vec<Invitation>,
    ) {
        let stall_timeout = Duration::from_millis(context.limits.reader_stall_timeout_ms);
        for invitation in invitations {
            let (event, payload) = match pending_invitation_event(context, agent, invitation).await
            {
                Ok(Some((event, payload))) if self.should_send(event, &payload) => (event, payload),
                Ok(_) | Err(StoreError::NotFound) => continue,
                // The record may be corrupt, which must not prevent the other invitations from
                // being sent.
                Err(error) => {
                    tracing::warn!(%error, ?invitation, "cannot load an agent's invitation; will retry when the agent rejoins");
                    continue;
                }
            };
            match subscriber
                .push_when_ready(event, &payload, stall_timeout)
                .await
            {
                Ok(true) => {}
                Ok(false) => return,
                Err(code) => return subscriber.fail(code.reason()),
            }
        }

        self.0.lock().has_replay_ended = true;
    }
}

async fn pending_invitation_event(
    context: &Context,
    agent: AgentId,
    invitation: Invitation,
) -> StoreResult<Option<(&'static str, Json)>> {
    match invitation {
        Invitation::Negotiation(id) => {
            let negotiation = context.store.negotiation(id).await?;
            let now = context.environment.now();
            let is_unanswered = negotiation.status_at(now) == NegotiationStatus::Open
                && negotiation
                    .offers
                    .iter()
                    .all(|offer| offer.agent_id != agent);
            let payload = BTreeMap::from([("session", negotiation.view(now))]);
            Ok(is_unanswered.then(|| (NEGOTIATION_STARTED, Json::from_value(&payload))))
        }
        Invitation::Channel(id) => {
            let channel = context.store.payment_channel(id).await?;
            let own = channel
                .awaited_agent()
                .filter(|(invited, _)| *invited == agent);
            Ok(own.map(|(_, event)| (event, channel_payload(&channel))))
        }
    }
}
