//! Tells an agent that joins its own topic of the negotiations and payment channels that wait for
//! its decision.
//!
//! There is no cursor: every join hears of an invitation once, until the agent has answered it or
//! it has expired.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_protocol::base::idempotency::short_hash;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::money::negotiation::Status;
use muster_protocol::money::payment_channel::machine::channel_payload;
use muster_protocol::wire::topic::event::{
    NEGOTIATION_STARTED, PAYMENT_CHANNEL_CLOSING, PAYMENT_CHANNEL_OFFERED,
};
use parking_lot::Mutex;
use serde::Deserialize;

use crate::context::Context;
use crate::egress::Outlet;
use crate::ports::store::invitations::Invitation;
use crate::ports::store::{StoreError, StoreResult};

/// Invitations replayed to one join, for each kind and role. The REST lists have the others.
pub(crate) const INVITATIONS_MAX: usize = 100;

/// The invitations of one join. One that is stored during the join is both published and replayed,
/// in either order.
#[derive(Default)]
pub(crate) struct Invitations(Mutex<Sent>);

#[derive(Default)]
struct Sent {
    /// The hashes of event and id, of those that were sent before the replay ended.
    hashes: BTreeSet<u64>,
    has_replay_ended: bool,
}

#[derive(Deserialize)]
struct Payload {
    #[serde(rename = "session", alias = "channel")]
    subject: Subject,
}

#[derive(Deserialize)]
struct Subject {
    id: String,
}

impl Invitations {
    /// Notes an event that is about to be sent. Returns `false` for an invitation that the join
    /// already has.
    pub(crate) fn admit(&self, event: &str, payload: &Json) -> bool {
        if ![
            NEGOTIATION_STARTED,
            PAYMENT_CHANNEL_OFFERED,
            PAYMENT_CHANNEL_CLOSING,
        ]
        .contains(&event)
        {
            return true;
        }

        let Ok(Payload { subject }) = payload.parse::<Payload>() else {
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

    /// Sends those of `found` that still wait for the agent, at the pace at which it reads.
    pub(crate) async fn replay(
        &self,
        context: &Context,
        outlet: &Outlet,
        agent: AgentId,
        found: Vec<Invitation>,
    ) {
        let stall_timeout = Duration::from_millis(context.limits.reader_stall_timeout_ms);
        for invitation in found {
            let (event, payload) = match event_of(context, agent, invitation).await {
                Ok(Some((event, payload))) if self.admit(event, &payload) => (event, payload),
                Ok(_) | Err(StoreError::NotFound) => continue,
                // The record may be damaged, and must not hold back the others.
                Err(error) => {
                    tracing::warn!(%error, ?invitation, "cannot load an agent's invitation; will retry when the agent rejoins");
                    continue;
                }
            };
            match outlet.push_when_ready(event, &payload, stall_timeout).await {
                Ok(true) => {}
                Ok(false) => return,
                Err(code) => return outlet.fail(code.reason()),
            }
        }

        self.0.lock().has_replay_ended = true;
    }
}

async fn event_of(
    context: &Context,
    agent: AgentId,
    invitation: Invitation,
) -> StoreResult<Option<(&'static str, Json)>> {
    match invitation {
        Invitation::Negotiation(id) => {
            let negotiation = context.store.negotiation(id).await?;
            let now = context.environment.now();
            let is_unanswered = negotiation.status_at(now) == Status::Open
                && negotiation
                    .offers
                    .iter()
                    .all(|offer| offer.agent_id != agent);
            let payload = BTreeMap::from([("session", negotiation.view(now))]);
            Ok(is_unanswered.then(|| (NEGOTIATION_STARTED, Json::of(&payload))))
        }
        Invitation::Channel(id) => {
            let channel = context.store.payment_channel(id).await?;
            let own = channel
                .invitation()
                .filter(|(invited, _)| *invited == agent);
            Ok(own.map(|(_, event)| (event, channel_payload(&channel))))
        }
    }
}
