//! Notices agents whose handlers keep answering each other's messages.
//!
//! [`muster_protocol::messages::chains`] defines a chain and its depth. The alert is about the
//! sender, so a stranger cannot raise it for an agent that does not reply.

use std::collections::HashMap;

use muster_protocol::base::ids::AgentId;
use parking_lot::Mutex;

/// The maximum number of senders that are remembered between two checks of the alerts.
const SENDERS_MAX: usize = 65_536;

#[derive(Default)]
pub(crate) struct MessageChains {
    /// The greatest depth among the messages that each agent has sent since the last check.
    depths: Mutex<HashMap<AgentId, u32>>,
}

impl MessageChains {
    pub(crate) fn record(&self, sender: AgentId, depth: u32) {
        let mut depths = self.depths.lock();
        if depths.len() < SENDERS_MAX || depths.contains_key(&sender) {
            let deepest = depths.entry(sender).or_default();
            *deepest = depth.max(*deepest);
        }
    }

    /// Returns the agents that have sent a message of at least this depth since the last call.
    pub(crate) fn take_senders(&self, depth_min: u32) -> Vec<AgentId> {
        let mut depths = std::mem::take(&mut *self.depths.lock());
        depths.retain(|_, depth| *depth >= depth_min);
        depths.into_keys().collect()
    }
}
