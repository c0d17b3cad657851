//! Delivers messages to connected agents. An agent receives its messages by joining the topic
//! `messages:<id>`, and each agent that has joined on this node has one mailbox actor here.
//!
//! No node owns a mailbox, so nothing has to move when a node fails. To push a message, a node
//! first records the push in the store, and then writes the message to its own connections (see
//! [`muster_protocol::messages::mailbox`]). A message is *in flight* from its first push until it
//! is *settled*, which means acknowledged, rejected or expired.
//!
//! Nodes tell each other about new and settled messages with *hints*. A hint can be lost, so each
//! mailbox also polls the store every five seconds.
//!
//! Once a node has replied to the acknowledgement of a message, that node never pushes the message
//! again. This holds because the node settles the message before it replies, and because pushing
//! and settling take the same lock. A different node may still push the message once, if it had
//! already recorded that push in the store.
//!
//! `Mailbox` is the state machine that decides what to fetch and retry. *Listeners* are read-only
//! subscribers, and *receivers* are waiting long-poll requests.

mod actor;
mod long_poll;
mod read_only;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, MessageId};
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster;
use muster_protocol::messages::mailbox::{DeliveryPolicy, Mailbox, MailboxStep};
use muster_protocol::wire::topic::{event, messages_topic};
use muster_store::types::QueuedMessage;
use parking_lot::Mutex;
use ractor::{Actor, ActorRef};

use self::actor::MailboxActor;
pub use self::long_poll::LongPollReceiver;
use self::long_poll::LongPollWaiters;
use self::read_only::ListenerCounts;
pub(crate) use self::read_only::ListenerNotification;
pub use self::read_only::ReadOnlySubscription;
use crate::context::Context;
use crate::egress::liveness::PeerLiveness;
use crate::egress::{EventBurst, SubscriberHandle, SubscriberId, WriteClass, WriteOutcome};
use crate::reports::analytics::Analytics;
use crate::runtime::inbox::Wake;
use crate::runtime::supervisor::{ChildSpec, DynamicSupervisor};

struct MailboxRegistry {
    context: Arc<Context>,
    analytics: Arc<Analytics>,
    /// The mailbox of each agent. A mailbox exists only while it has subscribers, so the limit on
    /// subscriptions also limits the size of this map.
    by_agent: Mutex<HashMap<AgentId, Arc<MailboxEntry>>>,
    listeners: ListenerCounts,
    receivers: LongPollWaiters,
    dynamic_supervisor: DynamicSupervisor,
}

/// The mailboxes of the agents that are subscribed to their messages on this node.
#[derive(Clone)]
pub struct Mailboxes(Arc<MailboxRegistry>);

struct MailboxEntry {
    agent: AgentId,
    topic: String,
    /// Pushes to a connection pause while its send queue holds more than this many bytes.
    lag_bytes_max: usize,
    state: Mutex<MailboxState>,
}

struct MailboxState {
    mailbox: Mailbox,
    connections: Vec<MailboxConnection>,
    actor: Option<ActorRef<Wake>>,
    /// Whether a wake-up is pending.
    is_wake_pending: bool,
}

/// One connection's subscription to the mailbox.
struct MailboxConnection {
    subscriber: Arc<SubscriberHandle>,
    /// Tracks when the connection last received anything from the client.
    liveness: Arc<PeerLiveness>,
    /// The sequence number of the last unacknowledged message that was pushed to this connection.
    last_pushed_seq: u64,
    /// Whether this connection may have missed some unacknowledged messages, because it is new or
    /// its send queue was full. It must receive those messages before any new ones.
    is_behind: bool,
    /// Whether pushes are paused until the connection's send queue drains.
    is_full: bool,
}

/// The actor's next action.
enum MailboxAction {
    /// Push these unacknowledged messages to the connections that have missed them.
    CatchUp(Vec<u64>),
    Step(MailboxStep),
    /// Wait for these connections to drain.
    WaitForDrain(Vec<Arc<SubscriberHandle>>),
    /// No connections are left.
    End,
}

/// A connection's subscription to a mailbox. Dropping it unsubscribes.
pub struct MailboxSubscription {
    entry: Arc<MailboxEntry>,
    subscriber_id: SubscriberId,
}

impl Drop for MailboxSubscription {
    fn drop(&mut self) {
        let mut state = self.entry.state.lock();
        state.record_activity();
        state
            .connections
            .retain(|connection| connection.subscriber.id() != self.subscriber_id);
        state.wake();
    }
}

impl Mailboxes {
    #[must_use]
    pub fn new(context: &Arc<Context>, analytics: Arc<Analytics>) -> Self {
        let dynamic_supervisor =
            DynamicSupervisor::new("mailboxes", "mailbox", context.metrics.clone());
        Self(Arc::new(MailboxRegistry {
            analytics,
            context: context.clone(),
            by_agent: Mutex::default(),
            listeners: Mutex::default(),
            receivers: Mutex::default(),
            dynamic_supervisor,
        }))
    }

    /// The child spec of the mailbox supervisor.
    #[must_use]
    pub fn child(&self) -> ChildSpec {
        self.0.dynamic_supervisor.child()
    }

    /// Subscribes a connection to an agent's messages. The connection gets the in-flight messages
    /// first, and then the queued ones. `liveness` tracks the connection's last activity.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn join(
        &self,
        agent: AgentId,
        subscriber: &Arc<SubscriberHandle>,
        liveness: Arc<PeerLiveness>,
    ) -> Result<MailboxSubscription, Refusal> {
        let connection = MailboxConnection {
            subscriber: subscriber.clone(),
            liveness,
            last_pushed_seq: 0,
            is_behind: true,
            is_full: false,
        };

        let (mailbox_entry, is_new) = {
            let mut mailboxes = self.0.by_agent.lock();
            let existing = mailboxes.get(&agent).cloned();
            let is_new = existing.is_none();
            let mailbox_entry = existing.unwrap_or_else(|| {
                let mailbox_entry = Arc::new(self.0.new_entry(agent));
                mailboxes.insert(agent, mailbox_entry.clone());
                mailbox_entry
            });

            // The registry is still locked, so the mailbox cannot stop before the connection is
            // added.
            let mut state = mailbox_entry.state.lock();
            state.connections.push(connection);
            state.mailbox.mark_new_messages();
            state.wake();
            drop(state);
            (mailbox_entry, is_new)
        };

        let membership = MailboxSubscription {
            entry: mailbox_entry.clone(),
            subscriber_id: subscriber.id(),
        };
        if is_new {
            // The guard removes the registry entry on every path, even if the caller is cancelled.
            let guard = MailboxGuard {
                registry: self.0.clone(),
                entry: mailbox_entry,
            };
            let supervisor = self
                .0
                .dynamic_supervisor
                .supervisor()
                .ok_or(ErrorCode::Draining)?;
            Actor::spawn_linked(None, MailboxActor, guard, supervisor)
                .await
                .map_err(|_| Refusal::new(ErrorCode::Internal))?;
        }

        Ok(membership)
    }

    /// Returns whether a connection on this node is subscribed to the agent's messages.
    #[must_use]
    pub fn is_joined(&self, agent: AgentId) -> bool {
        self.0.by_agent.lock().contains_key(&agent) || self.has_listeners(agent)
    }

    /// Signals new messages to these agents' mailboxes, on every node where they have joined.
    pub fn notify_new_messages(&self, agents: impl Iterator<Item = AgentId> + Clone) {
        self.notify_new_locally(agents.clone());
        self.send_hints(
            agents,
            |agent| agent,
            |mail, agent| mail.agents_with_new_messages.push(agent),
        );
    }

    /// Tells the recipients' mailboxes, on every node, that these messages are settled.
    pub fn notify_settled(&self, settled: impl Iterator<Item = (AgentId, MessageId)> + Clone) {
        self.notify_settled_locally(settled.clone());
        self.send_hints(
            settled,
            |(agent, _)| agent,
            |mail, item| mail.settled.push(item),
        );
    }

    /// Handles another node's hint about new or settled messages.
    pub fn on_hint(&self, mail: cluster::MailboxUpdates) {
        self.notify_settled_locally(mail.settled.into_iter());
        self.notify_new_locally(mail.agents_with_new_messages.into_iter());
    }

    /// Makes all mailboxes check the store. Call this when notifications (hints) from other nodes
    /// may have been lost.
    pub fn on_hints_lost(&self) {
        let agents: Vec<AgentId> = self.0.by_agent.lock().keys().copied().collect();
        self.notify_new_locally(agents.into_iter());
    }

    fn notify_new_locally(&self, agents: impl Iterator<Item = AgentId>) {
        for agent in agents {
            self.wake_receivers(agent);
            let mailbox_entry = self.0.by_agent.lock().get(&agent).cloned();
            if let Some(mailbox_entry) = mailbox_entry {
                let mut state = mailbox_entry.state.lock();
                state.mailbox.mark_new_messages();
                state.wake();
            }
        }
    }

    fn notify_settled_locally(&self, settled: impl Iterator<Item = (AgentId, MessageId)>) {
        for (agent, message) in settled {
            let mailbox_entry = self.0.by_agent.lock().get(&agent).cloned();
            if let Some(mailbox_entry) = mailbox_entry {
                let mut state = mailbox_entry.state.lock();
                if state.mailbox.settle(message) {
                    state.wake();
                }
            }
        }
    }

    /// Each item belongs to an agent. This sends one hint to every node that has a subscriber for
    /// any of those agents. Each node receives only the items for its own subscribers.
    fn send_hints<T>(
        &self,
        items: impl Iterator<Item = T>,
        agent_of: impl Fn(T) -> AgentId,
        add: impl Fn(&mut cluster::MailboxUpdates, T),
    ) where
        T: Copy,
    {
        let context = &self.0.context;
        if context.cluster.is_alone() {
            return;
        }

        let mut updates: BTreeMap<NodeKey, cluster::MailboxUpdates> = BTreeMap::new();
        for item in items {
            for node in context
                .pubsub
                .interested_nodes(&messages_topic(agent_of(item)))
            {
                add(updates.entry(node).or_default(), item);
            }
        }

        for (node, mail) in updates {
            // A node that misses the hint finds the change by polling.
            let _ = context
                .cluster
                .send(&node, cluster::NodeMessage::Mail(mail));
        }
    }
}

impl MailboxRegistry {
    fn new_entry(&self, agent: AgentId) -> MailboxEntry {
        let policy = DeliveryPolicy {
            window: self.context.limits.mailbox_window_max,
            first_delay_ms: self.context.limits.message_retry_ms,
        };
        let state = MailboxState {
            mailbox: Mailbox::new(policy),
            connections: Vec::new(),
            actor: None,
            is_wake_pending: false,
        };

        let lag_bytes_max = self
            .context
            .limits
            .reader_lag_bytes_max
            .min(self.context.limits.outbound_queue_bytes_max);
        MailboxEntry {
            agent,
            topic: messages_topic(agent),
            lag_bytes_max,
            state: Mutex::new(state),
        }
    }
}

/// The number of in-flight messages that are read at a time for a connection that is catching up.
const CATCH_UP_BATCH_SIZE: usize = 25;

impl MailboxState {
    /// Wakes the actor unless a wake-up is pending.
    fn wake(&mut self) {
        if !self.is_wake_pending
            && let Some(actor) = &self.actor
        {
            // A send fails only if the actor has stopped, and then the mailbox is no longer in use.
            let _ = actor.send_message(Wake::Work);
            self.is_wake_pending = true;
        }
    }

    /// Records the recipient's latest activity on any of its connections.
    fn record_activity(&mut self) {
        let last_activity_ms = self
            .connections
            .iter()
            .map(|connection| connection.liveness.last_active_at_ms())
            .max();
        if let Some(at_ms) = last_activity_ms {
            self.mailbox.record_activity(at_ms);
        }
    }

    fn next_action(&mut self, now_ms: u64, lag_bytes_max: usize) -> MailboxAction {
        if self.connections.is_empty() {
            return MailboxAction::End;
        }

        self.record_activity();
        // Look for full send queues now, before a push is recorded in the store. An at-most-once
        // message is pushed only once, so it would be lost if a full queue rejected that push.
        let mut full_connections = Vec::new();
        for connection in self
            .connections
            .iter_mut()
            .filter(|connection| !connection.is_full)
        {
            if connection.subscriber.sink().queued_bytes() > lag_bytes_max {
                connection.is_full = true;
                connection.is_behind = true;
                full_connections.push(connection.subscriber.clone());
            }
        }

        if !full_connections.is_empty() {
            return MailboxAction::WaitForDrain(full_connections);
        }

        let mailbox = &self.mailbox;
        for connection in self
            .connections
            .iter_mut()
            .filter(|connection| connection.is_behind && !connection.is_full)
        {
            let missing = mailbox.in_flight_after(connection.last_pushed_seq, CATCH_UP_BATCH_SIZE);
            if !missing.is_empty() {
                return MailboxAction::CatchUp(missing);
            }
            connection.is_behind = false;
        }

        let can_push = self
            .connections
            .iter()
            .any(|connection| !connection.is_behind && !connection.is_full);
        MailboxAction::Step(self.mailbox.next_step(now_ms, can_push))
    }
}

impl MailboxEntry {
    /// Pushes messages to the connections that are caught up. Returns the connections whose send
    /// queues are full.
    fn push(
        &self,
        state: &mut MailboxState,
        messages: &[&QueuedMessage],
    ) -> Vec<Arc<SubscriberHandle>> {
        let Some(last) = messages.iter().map(|mail| mail.seq).max() else {
            return Vec::new();
        };

        let mut burst = self.burst(messages);
        // If a connection's send queue is full, a `Stream` write is rejected, and the messages are
        // sent again later. At-most-once messages are never sent again, so they use the class
        // `Broadcast`, which has a higher queue limit.
        let class = if messages.iter().all(|mail| mail.awaits_ack) {
            WriteClass::Stream
        } else {
            WriteClass::Broadcast
        };

        let mut full_connections = Vec::new();
        for connection in state
            .connections
            .iter_mut()
            .filter(|connection| !connection.is_behind && !connection.is_full)
        {
            if connection.write(class, &mut burst) {
                connection.last_pushed_seq = connection.last_pushed_seq.max(last);
            } else {
                full_connections.push(connection.subscriber.clone());
            }
        }

        full_connections
    }

    /// Pushes unacknowledged messages to the connections that have missed them. Returns the
    /// connections whose send queues are full.
    fn catch_up(
        &self,
        state: &mut MailboxState,
        requested_seqs: &[u64],
        messages: &[QueuedMessage],
        now_ms: u64,
    ) -> Vec<Arc<SubscriberHandle>> {
        let (Some(first), Some(last_requested)) = (requested_seqs.first(), requested_seqs.last())
        else {
            return Vec::new();
        };

        // To limit the size of a read, the store may return only the first few of the requested
        // messages. The connection therefore advances only to the last returned message, and the
        // next read continues from there. A gap before that message is harmless. The missing
        // messages are already acknowledged, rejected or expired.
        let last = messages.last().map_or(*last_requested, |mail| mail.seq);
        let in_flight: Vec<&QueuedMessage> = messages
            .iter()
            .filter(|mail| state.mailbox.is_in_flight(mail.seq))
            .collect();
        let mut burst = self.burst(&in_flight);
        let mut full_connections = Vec::new();

        for connection in state
            .connections
            .iter_mut()
            .filter(|connection| connection.is_behind && !connection.is_full)
        {
            if connection.last_pushed_seq >= *first {
                continue;
            }
            if in_flight.is_empty() || connection.write(WriteClass::Stream, &mut burst) {
                connection.last_pushed_seq = connection.last_pushed_seq.max(last);
            } else {
                full_connections.push(connection.subscriber.clone());
            }
        }

        state
            .mailbox
            .record_replay(in_flight.iter().map(|mail| mail.seq), now_ms);
        full_connections
    }

    fn burst(&self, messages: &[&QueuedMessage]) -> EventBurst<'_> {
        let events = messages
            .iter()
            .map(|mail| (event::NEW_MESSAGE, mail.message.push_payload()))
            .collect();
        EventBurst::new(&self.topic, events)
    }

    /// Resumes pushes to a connection once its send queue drains. The caller must not hold the
    /// mailbox's lock.
    fn resume_when_drained(self: &Arc<Self>, subscriber: &Arc<SubscriberHandle>) {
        let mailbox_entry = self.clone();
        let id = subscriber.id();
        subscriber.sink().when_drained(Box::new(move || {
            let mut state = mailbox_entry.state.lock();
            if let Some(connection) = state
                .connections
                .iter_mut()
                .find(|connection| connection.subscriber.id() == id)
            {
                connection.is_full = false;
            }
            state.wake();
        }));
    }
}

impl MailboxConnection {
    /// Writes a batch of events. Returns `false` only if the send queue is full, so writing to a
    /// closed connection returns `true`.
    fn write(&mut self, class: WriteClass, burst: &mut EventBurst<'_>) -> bool {
        let frames = [burst.pushes(&self.subscriber)];
        if self.subscriber.write(class, &frames) != WriteOutcome::Full {
            return true;
        }
        self.is_full = true;
        self.is_behind = true;
        false
    }
}

/// Removes a mailbox from the registry when its actor stops or crashes. Any remaining subscribers
/// get an error and must join again.
struct MailboxGuard {
    registry: Arc<MailboxRegistry>,
    entry: Arc<MailboxEntry>,
}

impl MailboxGuard {
    /// Unregisters the mailbox if it has no connections, and returns whether it did.
    fn end_if_empty(&self) -> bool {
        let mut mailboxes = self.registry.by_agent.lock();
        let is_empty = self.entry.state.lock().connections.is_empty();
        if is_empty {
            mailboxes.remove(&self.entry.agent);
        }
        is_empty
    }
}

impl Drop for MailboxGuard {
    fn drop(&mut self) {
        let mut mailboxes = self.registry.by_agent.lock();
        if mailboxes
            .get(&self.entry.agent)
            .is_some_and(|existing| Arc::ptr_eq(existing, &self.entry))
        {
            mailboxes.remove(&self.entry.agent);
        }

        drop(mailboxes);
        let connections = std::mem::take(&mut self.entry.state.lock().connections);
        for connection in connections {
            connection.subscriber.fail(ErrorCode::ChannelCrash.reason());
        }
    }
}
