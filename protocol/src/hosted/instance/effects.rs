//! Collects the effects that one input to an instance's state machine produces.

use super::Effect;
use super::queue::Source;
use crate::base::node_key::NodeKey;
use crate::hosted::relay::{Part, Relayed};

/// Effects in the order in which the caller must perform them.
#[derive(Debug, Default)]
pub(super) struct InstanceEffects(Vec<Effect>);

impl InstanceEffects {
    pub fn push(&mut self, effect: Effect) {
        self.0.push(effect);
    }

    pub fn send(&mut self, node: NodeKey, message: Relayed) {
        self.push(Effect::Send(node, message));
    }

    /// Sends part of a response, if the event came from a request that is still waiting for it.
    pub fn respond(&mut self, source: &Source, part: Part) {
        if let Source::Asker(node, request_id) = source {
            self.send(node.clone(), Relayed::Respond(*request_id, part));
        }
    }

    pub fn take(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.0)
    }
}
