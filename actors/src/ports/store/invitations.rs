//! Finds the negotiations and payment channels that wait for an agent's decision.

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, NegotiationId, PaymentChannelId};
use muster_protocol::base::time::Timestamp;

use super::StoreResult;

#[derive(Clone, Copy, Debug)]
pub enum Invitation {
    /// An open negotiation in which the agent has made no offer.
    Negotiation(NegotiationId),
    /// A payment channel that has a deadline. The caller must read the channel's record to find out
    /// whether it waits for this agent.
    Channel(PaymentChannelId),
}

#[async_trait]
pub trait InvitationStore: Send + Sync + 'static {
    /// Returns the negotiations and payment channels that may be waiting for this agent, and whose
    /// deadline is after `now`.
    ///
    /// An agent can be on either side of a negotiation or a payment channel, which makes four
    /// groups of results. `limit` applies to each group separately. If a group exceeds the limit,
    /// the latest deadlines come first, and the owners that have sent the invitations take turns.
    async fn invitations(
        &self,
        agent: AgentId,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<Invitation>>;
}
