//! The negotiations and payment channels that wait for an agent's decision.

use muster_protocol::base::ids::{NegotiationId, PaymentChannelId};

#[derive(Clone, Copy, Debug)]
pub enum Invitation {
    /// An open negotiation in which the agent has made no offer.
    Negotiation(NegotiationId),
    /// A payment channel that has a deadline. The caller must read the channel's record to find out
    /// whether it waits for this agent.
    Channel(PaymentChannelId),
}
