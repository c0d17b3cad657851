//! Collects each agent's open disputes, for the alert `payment_dispute`. A dispute freezes the money
//! of a payment channel or of a task.

use std::collections::{BTreeSet, HashMap};

use muster_protocol::base::ids::{AgentId, PaymentChannelId, TaskId};
use muster_store::{Store, StoreResult};

/// An alert names at most this many channels, and this many tasks.
const IDS_NAMED_MAX: usize = 20;

/// The open disputes to which one agent is a party.
#[derive(Clone, Debug, Default)]
pub(crate) struct OpenDisputes {
    channels: BTreeSet<PaymentChannelId>,
    tasks: BTreeSet<TaskId>,
}

impl OpenDisputes {
    /// Reads the oldest `limit` disputes of each kind, and groups them by agent.
    pub async fn read_by_agent(store: &Store, limit: usize) -> StoreResult<HashMap<AgentId, Self>> {
        let mut disputes: HashMap<AgentId, Self> = HashMap::new();
        for (channel, parties) in store.disputed_channels(limit).await? {
            for agent in parties {
                disputes.entry(agent).or_default().channels.insert(channel);
            }
        }
        for (task, parties) in store.disputed_tasks(limit).await? {
            for agent in parties {
                disputes.entry(agent).or_default().tasks.insert(task);
            }
        }
        Ok(disputes)
    }

    pub fn has_new_since(&self, previous: &Self) -> bool {
        !self.channels.is_subset(&previous.channels) || !self.tasks.is_subset(&previous.tasks)
    }

    pub fn newest_channels(&self) -> Option<Vec<PaymentChannelId>> {
        newest_ids(&self.channels)
    }

    pub fn newest_tasks(&self) -> Option<Vec<TaskId>> {
        newest_ids(&self.tasks)
    }
}

/// Returns `None` instead of an empty list, so that the alert leaves the field out.
fn newest_ids<Id: Copy>(ids: &BTreeSet<Id>) -> Option<Vec<Id>> {
    if ids.is_empty() {
        return None;
    }
    Some(ids.iter().rev().take(IDS_NAMED_MAX).copied().collect())
}
