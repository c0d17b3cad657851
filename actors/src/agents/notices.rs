//! Cache invalidation, on this node and all others, for what nodes keep in memory from the store:
//! credentials, agent records shown in presence, blocks and agent owners.
//!
//! Notices may be lost when a cluster session is reset, so the data is then read again. Revoked
//! credentials and stopped agents are also polled from the store every second, so revocation does
//! not depend on a link.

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

/// Notices of other nodes that may wait for the store. One that does not fit is dropped with an
/// error in the log.
const NOTICES_MAX: usize = 65_536;

/// The reason with which an erased agent's connections end.
const DELETED: &str = "agent deleted";

pub struct Notices {
    context: Arc<Context>,
    connections: Arc<Connections>,
    online: Arc<Online>,
    blocks: Arc<Blocks>,
    addresses: Arc<Addresses>,
    streams: Streams,
    /// Set by the work queues, which are built on top of this service.
    pub(crate) on_agent_changed: OnceLock<Box<dyn Fn(AgentId) + Send + Sync>>,
    /// Revocations already seen by the poll.
    known_ended: Mutex<(RevocationTimes<CredentialId>, RevocationTimes<AgentId>)>,
    /// Queue of invalidations that need a store read.
    reading: mpsc::Sender<Reading>,
}

/// How far back the poll for revoked credentials reaches; longer than the clock skew between nodes.
const LOOK_BACK_MS: i64 = 30_000;
/// Page size for revoked credentials and stopped agents.
const ENDED_AT_ONCE: usize = 1_000;

/// Recently polled ids and when each was revoked.
struct RevocationTimes<T>(HashMap<T, Timestamp>);

impl<T> Default for RevocationTimes<T> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<T: Copy + Eq + Hash> RevocationTimes<T> {
    /// Records a poll's results and returns the new ones.
    fn note(&mut self, found: &[(Timestamp, T)], now: Timestamp) -> Vec<T> {
        self.0.retain(|_, at| *at >= now.plus_ms(-2 * LOOK_BACK_MS));
        let is_new = found
            .iter()
            .filter(|(at, id)| self.0.insert(*id, *at) != Some(*at));
        is_new.map(|(_, id)| *id).collect()
    }
}

/// The cursor of the next page; `None` after the last.
fn next_part<T: Copy>(found: &[(Timestamp, T)]) -> Option<(Timestamp, Option<T>)> {
    let (at, id) = found.last().filter(|_| found.len() == ENDED_AT_ONCE)?;
    Some((*at, Some(*id)))
}

enum Reading {
    Agent(AgentId),
    Blocks([AgentId; 2]),
    /// Some notices were missed.
    Everything,
}

impl Notices {
    /// Spawns a reload task that runs until the service is dropped.
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        connections: Arc<Connections>,
        online: Arc<Online>,
        blocks: Arc<Blocks>,
        addresses: Arc<Addresses>,
        streams: Streams,
    ) -> Arc<Self> {
        let (reading, mut readings) = mpsc::channel(NOTICES_MAX);
        let known_ended = Mutex::default();
        let notices = Arc::new(Self {
            connections,
            online,
            blocks,
            addresses,
            streams,
            context: context.clone(),
            on_agent_changed: OnceLock::new(),
            known_ended,
            reading,
        });

        let weak = Arc::downgrade(&notices);
        runtime::spawn(async move {
            while let Some(reading) = readings.recv().await {
                let Some(notices) = weak.upgrade() else {
                    return;
                };
                notices.read(reading).await;
            }
        });
        notices
    }

    /// Closes the credentials' connections on every node. Returns the number closed locally.
    pub fn credentials_ended(&self, credentials: &[CredentialId], reason: &str) -> usize {
        // Revoking a token may cascade to a whole fleet's keys.
        for part in credentials.chunks(ENDED_AT_ONCE) {
            self.tell(Notice::CredentialsEnded {
                credentials: part.to_vec(),
                reason: reason.into(),
            });
        }
        self.end_credentials(credentials, reason)
    }

    /// Closes local connections only, as when another node has revoked the credentials.
    pub fn end_credentials(&self, credentials: &[CredentialId], reason: &str) -> usize {
        credentials
            .iter()
            .map(|credential| self.connections.end_credential(*credential, reason))
            .sum()
    }

    /// Closes the connections of credentials and agents that another node has ended, in case its
    /// notice was lost. The first node polls most often, so it notifies the others of what it
    /// finds.
    pub async fn poll_revocations(&self) -> Result<(), StoreError> {
        let now = self.context.environment.now();
        let from = now.plus_ms(-LOOK_BACK_MS);
        let is_first = self.online.is_first_of_nodes();
        let mut part = Some((from, None));
        while let Some((at, after)) = part {
            let found = self
                .context
                .store
                .credentials_ended_since(at, after, ENDED_AT_ONCE)
                .await?;
            let new = self.known_ended.lock().0.note(&found, now);
            let end = if is_first {
                Self::credentials_ended
            } else {
                Self::end_credentials
            };
            end(self, &new, "credential revoked");
            part = next_part(&found);
        }

        let mut part = Some((from, None));
        while let Some((at, after)) = part {
            let found = self
                .context
                .store
                .agents_stopped_since(at, after, ENDED_AT_ONCE)
                .await?;
            let new = self.known_ended.lock().1.note(&found, now);
            for agent in new {
                if is_first {
                    self.tell(Notice::AgentEnded {
                        agent,
                        reason: "agent stopped".into(),
                    });
                }
                self.connections.end_agent(agent, "agent stopped");
            }

            part = next_part(&found);
        }

        Ok(())
    }

    /// Like [`Self::agent_changed`], and closes a stopped agent's connections on every node.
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

    /// Has every node forget an agent's cached record.
    pub(crate) fn deleted(&self, agent: AgentId) {
        let notice = Notice::AgentEnded {
            agent,
            reason: DELETED.into(),
        };
        self.tell(notice.clone());
        self.receive(notice);
    }

    /// Whether an agent is online, here or at another node.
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

    /// Like [`Self::agent_changed`] when only task counts have changed. Skips the work queues.
    pub(crate) fn reputation_changed(&self, agent: &Arc<Agent>) {
        self.addresses.forget(agent.id);
        self.online.refresh(agent);
        self.tell(Notice::AgentChanged { agent: agent.id });
    }

    /// Propagates an added or removed block to every node.
    pub async fn blocks_changed(&self, agents: [AgentId; 2]) -> Result<(), Refusal> {
        agents
            .iter()
            .for_each(|agent| self.addresses.forget(*agent));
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
                agents
                    .iter()
                    .for_each(|agent| self.addresses.forget(*agent));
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
                    let _unheard = self.context.erased.send(vec![*agent.as_bytes()]);
                    self.context.agent_erased.notify_one();
                }
            }
            Notice::Claimed { agent, owner } => self.streams.owned(agent, owner),
            Notice::TaskStalled { task, since } => self.streams.stalled(task, since),
            Notice::AgentChanged { agent } => self.read_soon(Reading::Agent(agent)),
            Notice::BlocksChanged { agents } => self.read_soon(Reading::Blocks(agents)),
        }
    }

    /// Invalidates and reloads everything, after notices may have been lost.
    pub fn missed(&self) {
        self.addresses.forget_all();
        self.read_soon(Reading::Everything);
    }

    fn tell(&self, notice: Notice) {
        // A lost notice does no harm: a node that was cut off reads everything again when it is
        // back.
        let _missed = self
            .context
            .cluster
            .send_each(&self.context.cluster.others(), Message::Notice(notice));
    }

    fn read_soon(&self, reading: Reading) {
        if self.reading.try_send(reading).is_err() {
            tracing::error!(
                "this node's cache of agents may be out of date. Too many updates arrived at once, and the \
                 node dropped one"
            );
        }
    }

    async fn read(&self, reading: Reading) {
        let result = match reading {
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
