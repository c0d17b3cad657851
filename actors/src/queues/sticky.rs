//! Tells a batch which sticky workers are connected. Each subscribes to a topic, and all nodes know
//! each other's topics.

use std::fmt;
use std::sync::Arc;

use muster_protocol::agents::capability::normalized;
use muster_protocol::base::idempotency::short_hash;
use muster_protocol::base::ids::AgentId;
use muster_protocol::queues::batch::StickyWorkers;
use muster_protocol::tasks::record::last_worker::LastWorker;
use muster_protocol::wire::topic::{agent_topic, part};

use crate::pubsub::PubSub;

/// The subtopic that marks a sticky worker's sockets for a capability. Nothing is published on it.
#[must_use]
pub fn sticky_topic(agent: AgentId, name: &str, capability: &str) -> String {
    let hash = short_hash(&[name.as_bytes(), normalized(capability).as_bytes()]);
    part(&agent_topic(agent), &format!("sticky:{hash:x}"))
}

pub(super) struct StickyTopics(pub Arc<PubSub>);

impl fmt::Debug for StickyTopics {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("StickyTopics")
    }
}

impl StickyWorkers for StickyTopics {
    fn is_connected(&self, worker: &LastWorker, capability: &str) -> bool {
        self.0
            .has_subscribers(&sticky_topic(worker.agent, &worker.name, capability))
    }
}
