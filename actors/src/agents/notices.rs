//! Notifies all nodes of changes to data that they cache: credentials, agent records, blocks and
//! the owners of agents. A message that reports such a change to another node is a [`Notice`].
//!
//! Notices can be lost when the connection between two nodes is reset, so the cached data is then
//! reloaded. Each node also polls the store for revoked credentials and stopped agents, so that a
//! revocation does not depend on the connections between nodes.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, OnceLock};

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, CredentialId, TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::{Message, Notice};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::addresses::Addresses;
use super::blocks::Blocks;
use crate::connections::Connections;
use crate::context::Context;
use crate::ports::store::StoreError;
use crate::presence::online::Online;
use crate::runtime;
use crate::streams::Streams;

/// The maximum number of queued reloads. If the queue is full, a reload is dropped and an error is
/// logged.
const NOTICES_MAX: usize = 65_536;

/// The reason that is given when an erased agent's connections are closed.
const DELETED: &str = "agent deleted";

pub struct Notices {
    context: Arc<Context>,
    connections: Arc<Connections>,
    online: Arc<Online>,
    blocks: Arc<Blocks>,
    addresses: Arc<Addresses>,
    streams: Streams,
    /// A callback for the task queues. They are built after this service, so they register it
    /// later.
    pub(crate) on_agent_changed: OnceLock<Box<dyn Fn(AgentId) + Send + Sync>>,
    /// The revocations that the poll has already seen.
    known_ended: Mutex<SeenRevocations>,
    /// The queue of invalidations that need a store read.
    reading: mpsc::Sender<Reading>,
}

/// How far back the poll for revocations reaches. This must be longer than the clock skew between
/// nodes.
const LOOK_BACK_MS: i64 = 30_000;
/// The page size for revoked credentials and stopped agents.
const ENDED_AT_ONCE: usize = 1_000;

#[derive(Default)]
struct SeenRevocations {
    credentials: RevocationTimes<CredentialId>,
    agents: RevocationTimes<AgentId>,
}

/// The ids that recent polls have returned, and when each was revoked.
struct RevocationTimes<T>(HashMap<T, Timestamp>);

impl<T> Default for RevocationTimes<T> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<T: Copy + Eq + Hash> RevocationTimes<T> {
    /// Records the results of a poll, and returns the ids that are new.
    fn note(&mut self, found: &[(Timestamp, T)], now: Timestamp) -> Vec<T> {
        self.0.retain(|_, at| *at >= now.plus_ms(-2 * LOOK_BACK_MS));

        let mut new_ids = Vec::new();
        for &(at, id) in found {
            if self.0.insert(id, at) != Some(at) {
                new_ids.push(id);
            }
        }
        new_ids
    }
}

/// Returns the cursor of the next page, or `None` if this was the last page.
fn next_part<T: Copy>(found: &[(Timestamp, T)]) -> Option<(Timestamp, Option<T>)> {
    if found.len() != ENDED_AT_ONCE {
        return None;
    }
    let (at, id) = found.last()?;
    Some((*at, Some(*id)))
}

enum Reading {
    Agent(AgentId),
    Blocks([AgentId; 2]),
    /// Some notices were missed.
    Everything,
}

impl Notices {
    /// Creates the service, and spawns a tokio task that reloads data until the service is dropped.
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        connections: Arc<Connections>,
        online: Arc<Online>,
        blocks: Arc<Blocks>,
        addresses: Arc<Addresses>,
        streams: Streams,
    ) -> Arc<Self> {
        let (reload, mut reloads) = mpsc::channel(NOTICES_MAX);
        let seen_revocations = Mutex::default();
        let notices = Arc::new(Self {
            connections,
            online,
            blocks,
            addresses,
            streams,
            context: context.clone(),
            on_agent_changed: OnceLock::new(),
            known_ended: seen_revocations,
            reading: reload,
        });

        let weak = Arc::downgrade(&notices);
        runtime::spawn(async move {
            while let Some(reload) = reloads.recv().await {
                let Some(notices) = weak.upgrade() else {
                    return;
                };
                notices.read(reload).await;
            }
        });
        notices
    }

    /// Closes the credentials' connections on every node. Returns the number closed locally.
    pub fn credentials_ended(&self, credentials: &[CredentialId], reason: &str) -> usize {
        // Revoking one token can revoke the keys of very many agents, so split the list.
        for batch in credentials.chunks(ENDED_AT_ONCE) {
            self.tell(Notice::CredentialsEnded {
                credentials: batch.to_vec(),
                reason: reason.into(),
            });
        }
        self.end_credentials(credentials, reason)
    }

    /// Closes the credentials' connections on this node only. Use this if another node has revoked
    /// the credentials.
    pub fn end_credentials(&self, credentials: &[CredentialId], reason: &str) -> usize {
        credentials
            .iter()
            .map(|credential| self.connections.end_credential(*credential, reason))
            .sum()
    }

    /// Closes the connections of credentials and agents that another node has revoked, in case that
    /// node's notice was lost. The cluster's first node polls most often, so it forwards what it
    /// finds to the other nodes.
    pub async fn poll_revocations(&self) -> Result<(), StoreError> {
        let now = self.context.environment.now();
        let from = now.plus_ms(-LOOK_BACK_MS);
        let is_first = self.online.is_first_of_nodes();
        let mut cursor = Some((from, None));
        while let Some((at, after)) = cursor {
            let page = self
                .context
                .store
                .credentials_ended_since(at, after, ENDED_AT_ONCE)
                .await?;
            let newly_revoked = self.known_ended.lock().credentials.note(&page, now);
            if is_first {
                self.credentials_ended(&newly_revoked, "credential revoked");
            } else {
                self.end_credentials(&newly_revoked, "credential revoked");
            }
            cursor = next_part(&page);
        }

        let mut cursor = Some((from, None));
        while let Some((at, after)) = cursor {
            let page = self
                .context
                .store
                .agents_stopped_since(at, after, ENDED_AT_ONCE)
                .await?;
            let newly_revoked = self.known_ended.lock().agents.note(&page, now);
            for agent in newly_revoked {
                if is_first {
                    self.tell(Notice::AgentEnded {
                        agent,
                        reason: "agent stopped".into(),
                    });
                }
                self.connections.end_agent(agent, "agent stopped");
            }

            cursor = next_part(&page);
        }

        Ok(())
    }

    /// Like [`Self::agent_changed`], but also closes a stopped agent's connections on every node.
    pub fn status_changed(&self, agent: &Arc<Agent>) {
        const REASON: &str = "agent stopped";
        if !agent.status.may_connect() {
            self.tell(Notice::AgentEnded {
                agent: agent.id,
                reason: REASON.into(),
            });
            self.connections.end_agent(agent.id, REASON);
        }
        self.agent_changed(agent);
    }

    /// Makes every node close an erased agent's connections and drop its cached record.
    pub(crate) fn deleted(&self, agent: AgentId) {
        let notice = Notice::AgentEnded {
            agent,
            reason: DELETED.into(),
        };
        self.tell(notice.clone());
        self.receive(notice);
    }

    /// Returns whether an agent is online on any node.
    pub(crate) fn is_online(&self, agent: AgentId) -> bool {
        self.online.contains(agent)
    }

    /// Invalidates an agent's cached record, and notifies its watchers and the work queues.
    pub fn agent_changed(&self, agent: &Arc<Agent>) {
        self.reputation_changed(agent);
        if let Some(notify) = self.on_agent_changed.get() {
            notify(agent.id);
        }
    }

    /// Like [`Self::agent_changed`], for a change to the agent's task counts only. The task queues
    /// are not notified.
    pub(crate) fn reputation_changed(&self, agent: &Arc<Agent>) {
        self.addresses.forget(agent.id);
        self.online.refresh(agent);
        self.tell(Notice::AgentChanged { agent: agent.id });
    }

    /// Propagates an added or removed block to every node.
    pub async fn blocks_changed(&self, agents: [AgentId; 2]) -> Result<(), Refusal> {
        for agent in agents {
            self.addresses.forget(agent);
        }
        self.tell(Notice::BlocksChanged { agents });
        self.blocks.changed(agents).await
    }

    /// Notifies readers on every node that a task has stalled or, if `since` is `None`, resumed.
    pub fn stalled(&self, task: TaskId, since: Option<Timestamp>) {
        self.tell(Notice::TaskStalled { task, since });
        self.streams.stalled(task, since);
    }

    /// Propagates an agent's new owner to every node.
    pub fn claimed(&self, agent: AgentId, owner: UserId) {
        self.addresses.forget(agent);
        self.tell(Notice::Claimed { agent, owner });
        self.streams.owned(agent, owner);
    }

    /// Applies another node's notice.
    pub fn receive(&self, notice: Notice) {
        match &notice {
            Notice::AgentChanged { agent }
            | Notice::AgentEnded { agent, .. }
            | Notice::Claimed { agent, .. } => {
                self.addresses.forget(*agent);
            }
            Notice::BlocksChanged { agents } => {
                for agent in agents {
                    self.addresses.forget(*agent);
                }
            }
            Notice::CredentialsEnded { .. } | Notice::TaskStalled { .. } => {}
        }

        match notice {
            Notice::CredentialsEnded {
                credentials,
                reason,
            } => {
                self.end_credentials(&credentials, &reason);
            }
            Notice::AgentEnded { agent, reason } => {
                self.connections.end_agent(agent, &reason);
                if reason == DELETED {
                    // Sending fails only if nothing is listening for erasures.
                    let _ = self.context.erased.send(vec![*agent.as_bytes()]);
                    self.context.agent_erased.notify_one();
                }
            }
            Notice::Claimed { agent, owner } => self.streams.owned(agent, owner),
            Notice::TaskStalled { task, since } => self.streams.stalled(task, since),
            Notice::AgentChanged { agent } => self.read_soon(Reading::Agent(agent)),
            Notice::BlocksChanged { agents } => self.read_soon(Reading::Blocks(agents)),
        }
    }

    /// Invalidates and reloads all cached data. Call this when notices may have been lost.
    pub fn missed(&self) {
        self.addresses.forget_all();
        self.read_soon(Reading::Everything);
    }

    fn tell(&self, notice: Notice) {
        // A failure can be ignored, because a node that was disconnected reloads everything when it
        // reconnects.
        let _ = self
            .context
            .cluster
            .send_each(&self.context.cluster.others(), Message::Notice(notice));
    }

    fn read_soon(&self, reload: Reading) {
        if self.reading.try_send(reload).is_err() {
            tracing::error!(
                "this node's cache of agents may be out of date. Too many updates arrived at once, and the \
                 node dropped one"
            );
        }
    }

    async fn read(&self, reload: Reading) {
        let result = match reload {
            Reading::Agent(agent) => self.read_agent(agent).await,
            Reading::Blocks(agents) => self.blocks.changed(agents).await,
            Reading::Everything => self.read_everything().await,
        };
        if let Err(refusal) = result {
            tracing::warn!(%refusal, "cannot reload a record that another node changed");
        }
    }

    async fn read_agent(&self, agent: AgentId) -> Result<(), Refusal> {
        if !self.online.changed_elsewhere(agent) {
            return Ok(());
        }

        match self.context.store.agent(agent).await {
            Ok(agent) => {
                let agent = Arc::new(agent);
                self.online.note(&agent);
                if !agent.status.may_connect() {
                    self.connections.end_agent(agent.id, "agent stopped");
                }
                Ok(())
            }
            Err(StoreError::NotFound) => {
                self.connections.end_agent(agent, DELETED);
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn read_everything(&self) -> Result<(), Refusal> {
        for agent in self.online.here() {
            self.read_agent(agent).await?;
        }
        self.blocks.read_again().await
    }
}
