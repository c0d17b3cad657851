//! Builds the task that runs an agent's `on:direct:peers` handler for a direct message from a
//! realtime peer, such as a browser.
//!
//! A peer has no account, so its message is not stored in a mailbox. The task's trigger names the
//! recipient as the sender, and the task's metadata names the peer. No client can set the metadata
//! of a task that has a trigger, so a handler can trust it.

use serde::{Deserialize, Serialize};

use super::record::Task;
use super::record::trigger::Trigger;
use super::triggered::TriggeredTask;
use crate::agents::handlers::ON_DIRECT_FROM_PEERS;
use crate::base::idempotency::derive_id;
use crate::base::ids::{AgentId, AppId, TaskId, UserId};
use crate::base::json::{Json, is_default};
use crate::base::time::Timestamp;

/// How many unfinished tasks one peer can cause for one agent.
const OPEN_PER_PEER_MAX: u64 = 100;
/// How many unfinished tasks all anonymous peers together can cause for one agent.
const OPEN_FOR_ANONYMOUS_PEERS_MAX: u64 = 1_000;

/// The peer that has sent a direct message. This is the metadata of the message's task.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SendingPeer {
    pub peer_id: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_metadata: Option<Json>,
    /// Whether the peer has connected with a publishable key.
    #[serde(default, skip_serializing_if = "is_default")]
    pub anonymous: bool,
}

impl SendingPeer {
    /// Returns the peer whose message the task handles, or `None` for any other task.
    #[must_use]
    pub fn of_task(task: &Task) -> Option<Self> {
        task.trigger()?;
        task.metadata.as_ref()?.parse().ok()
    }

    /// Returns the key under which the peer's tasks for `agent` are counted, and take turns with
    /// those of other senders. Anonymous peers share one key, because they get a new id with every
    /// connection.
    #[must_use]
    pub fn quota_key(&self, agent: AgentId) -> [u8; 16] {
        let name: &str = if self.anonymous { "" } else { &self.peer_id };
        derive_id(&[b"peer", agent.as_bytes(), name.as_bytes()])
    }

    /// Returns how many tasks may be open under [`Self::quota_key`].
    #[must_use]
    pub const fn open_tasks_max(&self) -> u64 {
        if self.anonymous {
            OPEN_FOR_ANONYMOUS_PEERS_MAX
        } else {
            OPEN_PER_PEER_MAX
        }
    }
}

/// Returns the owner as which an app's peers count in the recipient's storage. They count like
/// another owner, so that they can use up neither the recipient's quota nor the share of a real owner.
#[must_use]
pub fn storage_owner_of_peers(app: AppId) -> UserId {
    UserId::from_bytes(*app.as_bytes())
}

pub struct PeerMessageTask<'a> {
    pub app: AppId,
    pub sender: &'a SendingPeer,
    pub recipient: AgentId,
    /// The recipient's owner.
    pub owner: Option<UserId>,
    pub input: Json,
    pub expires_at: Timestamp,
}

impl PeerMessageTask<'_> {
    #[must_use]
    pub fn build(self, id: TaskId, now: Timestamp) -> Task {
        let triggered = TriggeredTask {
            recipient: self.recipient,
            owner: self.owner,
            sender_owner: Some(storage_owner_of_peers(self.app)),
            handler: ON_DIRECT_FROM_PEERS,
            input: self.input,
            trigger: Trigger {
                from_agent_id: self.recipient,
                message_id: None,
                expires_at: self.expires_at,
                chain_depth: 0,
            },
            may_repeat: true,
        };
        Task {
            metadata: Some(Json::from_value(self.sender)),
            ..triggered.build(id, now)
        }
    }
}
