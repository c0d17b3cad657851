//! Finds out which sticky workers are connected. A worker is sticky if it has asked to receive the
//! same tasks again when they resume. Each sticky worker subscribes to its own pubsub topic, and
//! every node knows which topics have subscribers anywhere in the cluster.

use std::fmt;
use std::sync::Arc;

use muster_protocol::agents::capability::normalized;
use muster_protocol::base::idempotency::short_hash;
use muster_protocol::base::ids::AgentId;
use muster_protocol::queues::batch::StickyWorkers;
use muster_protocol::tasks::lifecycle::processes::{Keeper, ProcessKey};
use muster_protocol::tasks::record::last_worker::LastWorker;
use muster_protocol::wire::topic::{agent_topic, subtopic};

use crate::pubsub::PubSub;

/// Returns a sticky worker's topic for one capability. Nothing is published on it. A subscription
/// only shows that the worker is connected.
#[must_use]
pub fn sticky_topic(agent: AgentId, name: &str, capability: &str) -> String {
    let hash = short_hash(&[name.as_bytes(), normalized(capability).as_bytes()]);
    subtopic(&agent_topic(agent), &format!("sticky:{hash:x}"))
}

/// Stands for the capability in the [`process_topic`] of a host, which takes tasks of any capability.
pub const ALL_CAPABILITIES: &str = "";

/// Returns a worker process's topic for one capability. A subscription shows that the process takes
/// tasks, and brings it `task.revoked` for the parked tasks that it keeps in its memory.
#[must_use]
pub fn process_topic(agent: AgentId, ProcessKey(key): ProcessKey, capability: &str) -> String {
    let hash = short_hash(&[&key.to_be_bytes(), normalized(capability).as_bytes()]);
    subtopic(&agent_topic(agent), &format!("process:{hash:x}"))
}

/// Returns the topics, one of which the process that keeps a task has subscribed to.
#[must_use]
pub fn keeper_topics(keeper: Keeper, capability: &str) -> [String; 2] {
    [capability, ALL_CAPABILITIES].map(|name| process_topic(keeper.agent, keeper.process, name))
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

    fn is_keeper_connected(&self, keeper: Keeper, capability: &str) -> bool {
        let topics = keeper_topics(keeper, capability);
        topics.iter().any(|topic| self.0.has_subscribers(topic))
    }
}
