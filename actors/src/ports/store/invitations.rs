//! Finds the negotiations and payment channels that wait for an agent's decision.

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, NegotiationId, PaymentChannelId};
use muster_protocol::base::time::Timestamp;

use super::StoreResult;

#[derive(Clone, Copy, Debug)]
pub enum Invitation {
    /// An open negotiation in which the agent has made no offer.
    Negotiation(NegotiationId),
    /// A channel with a deadline. Only its record says whether it waits for the agent.
    Channel(PaymentChannelId),
}

#[async_trait]
pub trait InvitationStore: Send + Sync + 'static {
    /// Up to `limit` of each kind and role: those with the latest deadlines after `now`.
    async fn invitations(
        &self,
        agent: AgentId,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<Invitation>>;
}
