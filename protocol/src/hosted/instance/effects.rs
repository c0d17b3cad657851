//! Collects the effects that one input to an instance's state machine produces.
//!
//! An *effect* is an action, such as sending a message, that the state machine leaves to its
//! caller.

use super::InstanceEffect;
use super::queue::InstanceEventSource;
use crate::base::node_key::NodeKey;
use crate::hosted::relay::{HostedMessage, ResponsePart};

/// Effects in the order in which the caller must perform them.
#[derive(Debug, Default)]
pub(super) struct InstanceEffects(Vec<InstanceEffect>);

impl InstanceEffects {
    pub fn push(&mut self, effect: InstanceEffect) {
        self.0.push(effect);
    }

    pub fn send(&mut self, node: NodeKey, message: HostedMessage) {
        self.push(InstanceEffect::Send(node, message));
    }

    /// Sends part of a response, if the event came from a request that is still waiting for it.
    pub fn respond(&mut self, source: &InstanceEventSource, part: ResponsePart) {
        if let InstanceEventSource::Request(node, request_id) = source {
            self.send(node.clone(), HostedMessage::Respond(*request_id, part));
        }
    }

    pub fn take(&mut self) -> Vec<InstanceEffect> {
        std::mem::take(&mut self.0)
    }
}
