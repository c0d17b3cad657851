//! The filter of a list of negotiations.

use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::money::negotiation::NegotiationStatus;

#[derive(Clone, Copy, Debug, Default)]
pub struct NegotiationFilter {
    /// Matches either party.
    pub agent: Option<AgentId>,
    /// Matches the owner of either party.
    pub user: Option<UserId>,
    /// Matches the stored status.
    pub status: Option<NegotiationStatus>,
}
