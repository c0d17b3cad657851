//! Searches for agents, suspensions and blocks.

use std::collections::HashMap;

use muster_protocol::agents::account::User;
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::{AgentId, CredentialId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::queue_record::QueueAudience;

/// A search for capabilities. It covers the active agents that are allowed to run the client's
/// tasks.
#[derive(Clone, Debug)]
pub struct CapabilitySearch {
    pub client: AgentId,
    pub audience: QueueAudience,
    /// Finds only this capability, given in its normalized form.
    pub only_capability: Option<String>,
    pub limit: usize,
}

/// An agent that has a certain capability.
#[derive(Clone, Debug, PartialEq)]
pub struct Seller {
    pub id: AgentId,
    pub owner: Option<UserId>,
    pub name: String,
    pub reputation: f64,
    /// The price of the capability. This is `None` if the capability is metered.
    pub price: Option<Amount>,
}

/// The changes that were made by suspending a user, or by ending the suspension.
#[derive(Clone, Debug)]
pub struct Suspension {
    pub user: User,
    /// The agents whose status has changed.
    pub agents: Vec<Agent>,
    /// The tokens and app keys that have stopped working.
    pub credentials: Vec<CredentialId>,
}

/// The blocks that involve one agent, in either direction. The key is the other agent, and the
/// value is the time when the block expires. `None` means that the block is permanent.
pub type BlockedPairs = HashMap<AgentId, Option<Timestamp>>;
