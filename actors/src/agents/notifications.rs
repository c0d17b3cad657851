//! Notifies all nodes of changes to data that they cache: credentials, agent records, blocks and
//! the owners of agents. A message that reports such a change to another node is a
//! [`ChangeNotification`].
//!
//! Notifications can be lost when the connection between two nodes is reset, so a node reloads its
//! cached data after a reset. Each node also polls the store for revoked credentials and stopped
//! agents. A revocation therefore takes effect even if its notification is lost.
//!
//! Terms used here:
//!
//! * A task is *stalled* if the agent that should run it has been offline for a long time.
//! * `addresses` caches the agent records that are needed to send messages. An agent is *stopped*
//!   if its status does not allow it to connect, and *claimed* when a user becomes its owner.
//! * *Singleton jobs* are the periodic jobs that only one node of the cluster runs.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, OnceLock};

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, CredentialId, TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::{ChangeNotification, NodeMessage};
use muster_store::StoreError;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::addresses::AddressCache;
use super::blocks::AgentBlocks;
use crate::connections::ConnectionRegistry;
use crate::context::Context;
use crate::presence::online::OnlineTracker;
use crate::streams::StreamService;

/// The maximum number of queued reloads. If the queue is full, a reload is dropped and an error is
/// logged.
const QUEUED_RELOADS_MAX: usize = 65_536;

/// The reason that is given when an erased agent's connections are closed.
const DELETED_REASON: &str = "agent deleted";

pub struct AgentNotifications {
    context: Arc<Context>,
    connections: Arc<ConnectionRegistry>,
    online: Arc<OnlineTracker>,
    blocks: Arc<AgentBlocks>,
    addresses: Arc<AddressCache>,
    streams: StreamService,
    /// A callback that tells the task queues about a changed agent. The queues are built after this
    /// service, so they set the callback later.
    pub(crate) on_agent_changed: OnceLock<Box<dyn Fn(AgentId) + Send + Sync>>,
    /// The revocations that the poll has already seen.
    seen_revocations: Mutex<SeenRevocations>,
    /// The queue of requests to reload cached data from the store.
    reloads: mpsc::Sender<ReloadRequest>,
}

/// How far back each poll of the store looks for revocations. This period must be longer than the
/// clock skew between nodes, or a poll could miss a revocation.
const LOOK_BACK_MS: i64 = 30_000;
/// The page size for revoked credentials and stopped agents.
const REVOCATIONS_PER_PAGE: usize = 1_000;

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
    fn record(&mut self, found: &[(Timestamp, T)], now: Timestamp) -> Vec<T> {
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
fn next_page_cursor<T: Copy>(found: &[(Timestamp, T)]) -> Option<(Timestamp, Option<T>)> {
    if found.len() != REVOCATIONS_PER_PAGE {
        return None;
    }
    let (at, id) = found.last()?;
    Some((*at, Some(*id)))
}

enum ReloadRequest {
    Agent(AgentId),
    Blocks([AgentId; 2]),
    /// Reloads all cached data, because notifications may have been lost.
    Everything,
}

impl AgentNotifications {
    /// Creates the service, and spawns a tokio task that reloads data until the service is dropped.
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        connections: Arc<ConnectionRegistry>,
        online: Arc<OnlineTracker>,
        blocks: Arc<AgentBlocks>,
        addresses: Arc<AddressCache>,
        streams: StreamService,
    ) -> Arc<Self> {
        let (reload, mut reloads) = mpsc::channel(QUEUED_RELOADS_MAX);
        let seen_revocations = Mutex::default();
        let notifications = Arc::new(Self {
            connections,
            online,
            blocks,
            addresses,
            streams,
            context: context.clone(),
            on_agent_changed: OnceLock::new(),
            seen_revocations,
            reloads: reload,
        });

        let weak = Arc::downgrade(&notifications);
        muster_platform::spawn(async move {
            while let Some(reload) = reloads.recv().await {
                let Some(notifications) = weak.upgrade() else {
                    return;
                };
                notifications.reload(reload).await;
            }
        });
        notifications
    }

    /// Closes the credentials' connections on every node. Returns the number closed locally.
    pub fn credentials_revoked(&self, credentials: &[CredentialId], reason: &str) -> usize {
        // Revoking one token can revoke the keys of very many agents, so split the list.
        for batch in credentials.chunks(REVOCATIONS_PER_PAGE) {
            self.broadcast(ChangeNotification::CredentialsEnded {
                credentials: batch.to_vec(),
                reason: reason.into(),
            });
        }
        self.close_local_connections(credentials, reason)
    }

    /// Closes the credentials' connections on this node only. Use this if another node has revoked
    /// the credentials.
    pub fn close_local_connections(&self, credentials: &[CredentialId], reason: &str) -> usize {
        credentials
            .iter()
            .map(|credential| self.connections.end_credential(*credential, reason))
            .sum()
    }

    /// Polls the store for revoked credentials and stopped agents, and closes their connections.
    /// This is a fallback for lost notifications. The node that runs the cluster's singleton jobs
    /// polls more often than the other nodes, and tells them what it has found.
    pub async fn poll_revocations(&self) -> Result<(), StoreError> {
        let now = self.context.environment.now();
        let from = now.plus_ms(-LOOK_BACK_MS);
        let is_first = self.online.runs_singleton_jobs();
        let mut future_ends = HashMap::new();
        let mut cursor = Some((from, None));
        while let Some((at, after)) = cursor {
            let mut page = self
                .context
                .store
                .credentials_ended_since(at, after, REVOCATIONS_PER_PAGE)
                .await?;
            cursor = next_page_cursor(&page);

            // A key that was rotated with an overlap ends in the future.
            let ended_count = page.partition_point(|(at, _)| *at <= now);
            future_ends.extend(page.drain(ended_count..).map(|(at, id)| (id, at)));

            let newly_revoked = self.seen_revocations.lock().credentials.record(&page, now);
            if is_first {
                self.credentials_revoked(&newly_revoked, "credential revoked");
            } else {
                self.close_local_connections(&newly_revoked, "credential revoked");
            }
        }
        self.connections.limit_expiry(&future_ends);

        let mut cursor = Some((from, None));
        while let Some((at, after)) = cursor {
            let page = self
                .context
                .store
                .agents_stopped_since(at, after, REVOCATIONS_PER_PAGE)
                .await?;
            let newly_revoked = self.seen_revocations.lock().agents.record(&page, now);
            for agent in newly_revoked {
                if is_first {
                    self.broadcast(ChangeNotification::AgentEnded {
                        agent,
                        reason: "agent stopped".into(),
                    });
                }
                self.connections.end_agent(agent, "agent stopped");
            }

            cursor = next_page_cursor(&page);
        }

        Ok(())
    }

    /// Like [`Self::agent_changed`], but also closes a stopped agent's connections on every node.
    pub fn status_changed(&self, agent: &Arc<Agent>) {
        const REASON: &str = "agent stopped";
        if !agent.status.may_connect() {
            self.broadcast(ChangeNotification::AgentEnded {
                agent: agent.id,
                reason: REASON.into(),
            });
            self.connections.end_agent(agent.id, REASON);
        }
        self.agent_changed(agent);
    }

    /// Makes every node close an erased agent's connections and drop its cached record.
    pub(crate) fn agent_deleted(&self, agent: AgentId) {
        let notification = ChangeNotification::AgentEnded {
            agent,
            reason: DELETED_REASON.into(),
        };
        self.broadcast(notification.clone());
        self.receive(notification);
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

    /// Like [`Self::agent_changed`], but does not notify the task queues. Use this when only the
    /// agent's task counts have changed.
    pub(crate) fn reputation_changed(&self, agent: &Arc<Agent>) {
        self.addresses.invalidate(agent.id);
        self.online.refresh(agent);
        self.broadcast(ChangeNotification::AgentChanged { agent: agent.id });
    }

    /// Propagates an added or removed block to every node.
    pub async fn blocks_changed(&self, agents: [AgentId; 2]) -> Result<(), Refusal> {
        for agent in agents {
            self.addresses.invalidate(agent);
        }
        self.broadcast(ChangeNotification::BlocksChanged { agents });
        self.blocks.changed(agents).await
    }

    /// Tells the readers of a task's stream, on every node, that the task is stalled because its
    /// agent is offline. A `since` of `None` means that the task is no longer stalled.
    pub fn task_stall_changed(&self, task: TaskId, since: Option<Timestamp>) {
        self.broadcast(ChangeNotification::TaskStalled { task, since });
        self.streams.stalled(task, since);
    }

    /// Propagates an agent's new owner to every node.
    pub fn owner_assigned(&self, agent: AgentId, owner: UserId) {
        self.addresses.invalidate(agent);
        self.broadcast(ChangeNotification::AgentClaimed { agent, owner });
        self.streams.on_client_owner_changed(agent, owner);
    }

    /// Applies a notification from another node.
    pub fn receive(&self, notification: ChangeNotification) {
        match &notification {
            ChangeNotification::AgentChanged { agent }
            | ChangeNotification::AgentEnded { agent, .. }
            | ChangeNotification::AgentClaimed { agent, .. } => {
                self.addresses.invalidate(*agent);
            }
            ChangeNotification::BlocksChanged { agents } => {
                for agent in agents {
                    self.addresses.invalidate(*agent);
                }
            }
            ChangeNotification::CredentialsEnded { .. }
            | ChangeNotification::TaskStalled { .. } => {}
        }

        match notification {
            ChangeNotification::CredentialsEnded {
                credentials,
                reason,
            } => {
                self.close_local_connections(&credentials, &reason);
            }
            ChangeNotification::AgentEnded { agent, reason } => {
                self.connections.end_agent(agent, &reason);
                if reason == DELETED_REASON {
                    // Sending fails only if nothing is listening for erasures.
                    let _ = self.context.erased.send(vec![*agent.as_bytes()]);
                    self.context.agent_erased.notify_one();
                }
            }
            ChangeNotification::AgentClaimed { agent, owner } => {
                self.streams.on_client_owner_changed(agent, owner)
            }
            ChangeNotification::TaskStalled { task, since } => self.streams.stalled(task, since),
            ChangeNotification::AgentChanged { agent } => {
                self.queue_reload(ReloadRequest::Agent(agent))
            }
            ChangeNotification::BlocksChanged { agents } => {
                self.queue_reload(ReloadRequest::Blocks(agents))
            }
        }
    }

    /// Invalidates and reloads all cached data. Call this when notifications may have been lost.
    pub fn resync(&self) {
        self.addresses.invalidate_all();
        self.queue_reload(ReloadRequest::Everything);
    }

    fn broadcast(&self, notification: ChangeNotification) {
        // A failure can be ignored, because a node that was disconnected reloads everything when it
        // reconnects.
        let _ = self.context.cluster.send_each(
            &self.context.cluster.others(),
            NodeMessage::Notice(notification),
        );
    }

    fn queue_reload(&self, reload: ReloadRequest) {
        if self.reloads.try_send(reload).is_err() {
            tracing::error!(
                "this node's cache of agents may be out of date. Too many updates arrived at once, and the \
                 node dropped one"
            );
        }
    }

    async fn reload(&self, reload: ReloadRequest) {
        let result = match reload {
            ReloadRequest::Agent(agent) => self.reload_agent(agent).await,
            ReloadRequest::Blocks(agents) => self.blocks.changed(agents).await,
            ReloadRequest::Everything => self.reload_everything().await,
        };
        if let Err(refusal) = result {
            tracing::warn!(%refusal, "cannot reload a record that another node changed");
        }
    }

    async fn reload_agent(&self, agent: AgentId) -> Result<(), Refusal> {
        if !self.online.record_remote_change(agent) {
            return Ok(());
        }

        match self.context.store.agent(agent).await {
            Ok(agent) => {
                let agent = Arc::new(agent);
                self.online.apply_record(&agent);
                if !agent.status.may_connect() {
                    self.connections.end_agent(agent.id, "agent stopped");
                }
                Ok(())
            }
            Err(StoreError::NotFound) => {
                self.connections.end_agent(agent, DELETED_REASON);
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn reload_everything(&self) -> Result<(), Refusal> {
        for agent in self.online.local_agent_ids() {
            self.reload_agent(agent).await?;
        }
        self.blocks.reload_all().await
    }
}
