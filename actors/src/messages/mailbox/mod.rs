//! Delivers messages to connected agents. An agent receives its messages by joining the topic
//! `messages:<id>`, and each agent that has joined on this node has one mailbox actor here.
//!
//! No node owns a mailbox, so nothing has to move when a node fails. Each node records a push in
//! the store, and then writes the message to its own connections
//! ([`muster_protocol::messages::mailbox`]). A message is *in flight* from its first push until it
//! is *settled*: acknowledged, rejected or expired. Nodes only send each other hints that a message
//! is new or settled, and poll the store every five seconds in case a hint was lost.
//!
//! Pushing and settling use the same lock, and a message is settled before the reply to its
//! acknowledgement is sent. This node therefore never pushes a message after that reply. Another
//! node may still send one push that it recorded earlier.

mod actor;
mod listening;
mod receiving;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, MessageId};
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster;
use muster_protocol::messages::mailbox::{Mailbox, Step, Terms};
use muster_protocol::wire::topic::{event, messages_topic};
use parking_lot::Mutex;
use ractor::{Actor, ActorRef};

use self::actor::MailboxActor;
use self::listening::Listeners;
pub use self::listening::Listening;
pub(crate) use self::listening::Notice;
pub use self::receiving::Receiver;
use self::receiving::Receivers;
use crate::context::Context;
use crate::egress::liveness::PeerLiveness;
use crate::egress::{Burst, Class, Outcome, Outlet, OutletId};
use crate::ports::store::Mail;
use crate::reports::analytics::Analytics;
use crate::runtime::inbox::Wake;
use crate::runtime::supervisor::{ChildSpec, DynamicSupervisor};

struct Registry {
    context: Arc<Context>,
    analytics: Arc<Analytics>,
    /// The mailboxes by agent. The limit on subscriptions also bounds this map.
    live: Mutex<HashMap<AgentId, Arc<Live>>>,
    listeners: Listeners,
    receivers: Receivers,
    dynamic_supervisor: DynamicSupervisor,
}

/// The mailboxes of the agents that are subscribed to their messages on this node.
#[derive(Clone)]
pub struct Mailboxes(Arc<Registry>);

struct Live {
    agent: AgentId,
    topic: String,
    /// Pushes to a connection pause while its backlog exceeds this.
    lag_bytes_max: usize,
    inner: Mutex<Inner>,
}

struct Inner {
    mailbox: Mailbox,
    seats: Vec<Seat>,
    actor: Option<ActorRef<Wake>>,
    /// Whether a wake-up is pending.
    woken: bool,
}

/// One connection's subscription to the mailbox.
struct Seat {
    outlet: Arc<Outlet>,
    /// Tracks when the connection last received anything from the client.
    life: Arc<PeerLiveness>,
    /// The connection has received the in-flight messages up to this sequence number.
    upto: u64,
    /// Whether the connection must catch up on in-flight messages before it gets new ones.
    is_behind: bool,
    /// Whether pushes are paused until the connection's send queue drains.
    is_full: bool,
}

/// The actor's next action.
enum Todo {
    /// Push these in-flight messages to connections that are behind.
    CatchUp(Vec<u64>),
    Step(Step),
    /// Wait for these connections to drain.
    WaitFor(Vec<Arc<Outlet>>),
    /// No connections are left.
    End,
}

/// A connection's subscription to a mailbox. Dropping it unsubscribes.
pub struct Membership {
    live: Arc<Live>,
    outlet: OutletId,
}

impl Drop for Membership {
    fn drop(&mut self) {
        let mut state = self.live.inner.lock();
        state.hear();
        state
            .seats
            .retain(|connection| connection.outlet.id() != self.outlet);
        state.wake();
    }
}

impl Mailboxes {
    #[must_use]
    pub fn new(context: &Arc<Context>, analytics: Arc<Analytics>) -> Self {
        let dynamic_supervisor =
            DynamicSupervisor::new("mailboxes", "mailbox", context.metrics.clone());
        Self(Arc::new(Registry {
            analytics,
            context: context.clone(),
            live: Mutex::default(),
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
        subscriber: &Arc<Outlet>,
        liveness: Arc<PeerLiveness>,
    ) -> Result<Membership, Refusal> {
        let connection = Seat {
            outlet: subscriber.clone(),
            life: liveness,
            upto: 0,
            is_behind: true,
            is_full: false,
        };

        let (mailbox_entry, is_new) = {
            let mut mailboxes = self.0.live.lock();
            let existing = mailboxes.get(&agent).cloned();
            let is_new = existing.is_none();
            let mailbox_entry = existing.unwrap_or_else(|| {
                let mailbox_entry = Arc::new(self.0.mailbox(agent));
                mailboxes.insert(agent, mailbox_entry.clone());
                mailbox_entry
            });

            // The registry is still locked, so the mailbox cannot stop before the connection is
            // added.
            let mut state = mailbox_entry.inner.lock();
            state.seats.push(connection);
            state.mailbox.news();
            state.wake();
            drop(state);
            (mailbox_entry, is_new)
        };

        let membership = Membership {
            live: mailbox_entry.clone(),
            outlet: subscriber.id(),
        };
        if is_new {
            // The guard removes the registry entry on every path, even if the caller is cancelled.
            let guard = RegistryGuard {
                registry: self.0.clone(),
                live: mailbox_entry,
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
        self.0.live.lock().contains_key(&agent) || self.has_listeners(agent)
    }

    /// Signals new messages to these agents' mailboxes, on every node where they have joined.
    pub fn news(&self, agents: impl Iterator<Item = AgentId> + Clone) {
        self.news_here(agents.clone());
        self.tell(agents, |agent| agent, |mail, agent| mail.news.push(agent));
    }

    /// Reports settled messages to their mailboxes, on every node where they are joined.
    pub fn settled(&self, settled: impl Iterator<Item = (AgentId, MessageId)> + Clone) {
        self.settled_here(settled.clone());
        self.tell(
            settled,
            |(agent, _)| agent,
            |mail, item| mail.settled.push(item),
        );
    }

    /// Handles another node's hint about new or settled messages.
    pub fn hear(&self, mail: cluster::Mail) {
        self.settled_here(mail.settled.into_iter());
        self.news_here(mail.news.into_iter());
    }

    /// Called when hints from other nodes may have been lost: all mailboxes check the store.
    pub fn missed(&self) {
        let agents: Vec<AgentId> = self.0.live.lock().keys().copied().collect();
        self.news_here(agents.into_iter());
    }

    fn news_here(&self, agents: impl Iterator<Item = AgentId>) {
        for agent in agents {
            self.wake_receivers(agent);
            let mailbox_entry = self.0.live.lock().get(&agent).cloned();
            if let Some(mailbox_entry) = mailbox_entry {
                let mut state = mailbox_entry.inner.lock();
                state.mailbox.news();
                state.wake();
            }
        }
    }

    fn settled_here(&self, settled: impl Iterator<Item = (AgentId, MessageId)>) {
        for (agent, message) in settled {
            let mailbox_entry = self.0.live.lock().get(&agent).cloned();
            if let Some(mailbox_entry) = mailbox_entry {
                let mut state = mailbox_entry.inner.lock();
                if state.mailbox.settle(message) {
                    state.wake();
                }
            }
        }
    }

    /// Sends each item to the other nodes on which its agent is subscribed, in one hint for each
    /// node.
    fn tell<T>(
        &self,
        items: impl Iterator<Item = T>,
        agent_of: impl Fn(T) -> AgentId,
        add: impl Fn(&mut cluster::Mail, T),
    ) where
        T: Copy,
    {
        let context = &self.0.context;
        if context.cluster.is_alone() {
            return;
        }

        let mut mails: BTreeMap<NodeKey, cluster::Mail> = BTreeMap::new();
        for item in items {
            for node in context.pubsub.wanted_by(&messages_topic(agent_of(item))) {
                add(mails.entry(node).or_default(), item);
            }
        }

        for (node, mail) in mails {
            // A node that misses the hint finds the change by polling.
            let _ = context.cluster.send(&node, cluster::Message::Mail(mail));
        }
    }
}

impl Registry {
    fn mailbox(&self, agent: AgentId) -> Live {
        let policy = Terms {
            window: self.context.limits.mailbox_window_max,
            first_delay_ms: self.context.limits.message_retry_ms,
        };
        let state = Inner {
            mailbox: Mailbox::new(policy),
            seats: Vec::new(),
            actor: None,
            woken: false,
        };

        let lag_bytes_max = self
            .context
            .limits
            .reader_lag_bytes_max
            .min(self.context.limits.outbound_queue_bytes_max);
        Live {
            agent,
            topic: messages_topic(agent),
            lag_bytes_max,
            inner: Mutex::new(state),
        }
    }
}

/// Messages per catch-up batch.
const CATCH_UP_AT_ONCE: usize = 25;

impl Inner {
    /// Wakes the actor unless a wake-up is pending.
    fn wake(&mut self) {
        if !self.woken
            && let Some(actor) = &self.actor
        {
            // A send fails only if the actor has stopped, and then the mailbox is no longer in use.
            let _ = actor.send_message(Wake::Work);
            self.woken = true;
        }
    }

    /// Records the recipient's latest activity on any of its connections.
    fn hear(&mut self) {
        let last_activity_ms = self
            .seats
            .iter()
            .map(|connection| connection.life.heard_at_ms())
            .max();
        if let Some(at_ms) = last_activity_ms {
            self.mailbox.heard(at_ms);
        }
    }

    fn todo(&mut self, now_ms: u64, lag_bytes_max: usize) -> Todo {
        if self.seats.is_empty() {
            return Todo::End;
        }

        self.hear();
        // Check for full connections before the store records a push. An at-most-once message would
        // be lost if its only push went to a full connection.
        let mut full_connections = Vec::new();
        for connection in self
            .seats
            .iter_mut()
            .filter(|connection| !connection.is_full)
        {
            if connection.outlet.sink().queued_bytes() > lag_bytes_max {
                connection.is_full = true;
                connection.is_behind = true;
                full_connections.push(connection.outlet.clone());
            }
        }

        if !full_connections.is_empty() {
            return Todo::WaitFor(full_connections);
        }

        let mailbox = &self.mailbox;
        for connection in self
            .seats
            .iter_mut()
            .filter(|connection| connection.is_behind && !connection.is_full)
        {
            let missing = mailbox.behind(connection.upto, CATCH_UP_AT_ONCE);
            if !missing.is_empty() {
                return Todo::CatchUp(missing);
            }
            connection.is_behind = false;
        }

        let can_push = self
            .seats
            .iter()
            .any(|connection| !connection.is_behind && !connection.is_full);
        Todo::Step(self.mailbox.step(now_ms, can_push))
    }
}

impl Live {
    /// Pushes messages to the connections that are caught up. Returns the connections whose send
    /// queues are full.
    fn push(&self, state: &mut Inner, mails: &[&Mail]) -> Vec<Arc<Outlet>> {
        let Some(last) = mails.iter().map(|mail| mail.seq).max() else {
            return Vec::new();
        };

        let mut burst = self.burst(mails);
        // At-most-once messages are never redelivered.
        let class = if mails.iter().all(|mail| mail.is_open) {
            Class::Stream
        } else {
            Class::Broadcast
        };

        let mut full_connections = Vec::new();
        for connection in state
            .seats
            .iter_mut()
            .filter(|connection| !connection.is_behind && !connection.is_full)
        {
            if connection.write(class, &mut burst) {
                connection.upto = connection.upto.max(last);
            } else {
                full_connections.push(connection.outlet.clone());
            }
        }

        full_connections
    }

    /// Pushes in-flight messages to the connections that are behind. Returns the connections whose
    /// send queues are full.
    fn catch_up(
        &self,
        state: &mut Inner,
        requested_seqs: &[u64],
        mails: &[Mail],
        now_ms: u64,
    ) -> Vec<Arc<Outlet>> {
        let (Some(first), Some(last_requested)) = (requested_seqs.first(), requested_seqs.last())
        else {
            return Vec::new();
        };

        // The store may return only the first of the requested messages, and the rest come with the
        // next read. A requested message that is missing before the last one returned has been
        // settled.
        let last = mails.last().map_or(*last_requested, |mail| mail.seq);
        let in_flight: Vec<&Mail> = mails
            .iter()
            .filter(|mail| state.mailbox.is_under_way(mail.seq))
            .collect();
        let mut burst = self.burst(&in_flight);
        let mut full_connections = Vec::new();

        for connection in state
            .seats
            .iter_mut()
            .filter(|connection| connection.is_behind && !connection.is_full)
        {
            if connection.upto >= *first {
                continue;
            }
            if in_flight.is_empty() || connection.write(Class::Stream, &mut burst) {
                connection.upto = connection.upto.max(last);
            } else {
                full_connections.push(connection.outlet.clone());
            }
        }

        state
            .mailbox
            .pushed_again(in_flight.iter().map(|mail| mail.seq), now_ms);
        full_connections
    }

    fn burst(&self, mails: &[&Mail]) -> Burst<'_> {
        let events = mails
            .iter()
            .map(|mail| (event::NEW_MESSAGE, mail.message.push()))
            .collect();
        Burst::new(&self.topic, events)
    }

    /// Resumes pushes to a connection once its send queue drains. The caller must not hold the
    /// mailbox's lock.
    fn wait_for(self: &Arc<Self>, subscriber: &Arc<Outlet>) {
        let mailbox_entry = self.clone();
        let id = subscriber.id();
        subscriber.sink().when_drained(Box::new(move || {
            let mut state = mailbox_entry.inner.lock();
            if let Some(connection) = state
                .seats
                .iter_mut()
                .find(|connection| connection.outlet.id() == id)
            {
                connection.is_full = false;
            }
            state.wake();
        }));
    }
}

impl Seat {
    /// Writes a batch of events. Returns `false` if the send queue is full. A closed connection
    /// counts as a success.
    fn write(&mut self, class: Class, burst: &mut Burst<'_>) -> bool {
        let frames = [burst.pushes(&self.outlet)];
        if self.outlet.write(class, &frames) != Outcome::Full {
            return true;
        }
        self.is_full = true;
        self.is_behind = true;
        false
    }
}

/// Removes a mailbox from the registry when its actor stops or crashes. Any remaining subscribers
/// get an error and must join again.
struct RegistryGuard {
    registry: Arc<Registry>,
    live: Arc<Live>,
}

impl RegistryGuard {
    /// Unregisters the mailbox if it has no connections, and returns whether it did.
    fn end_if_empty(&self) -> bool {
        let mut mailboxes = self.registry.live.lock();
        let is_empty = self.live.inner.lock().seats.is_empty();
        if is_empty {
            mailboxes.remove(&self.live.agent);
        }
        is_empty
    }
}

impl Drop for RegistryGuard {
    fn drop(&mut self) {
        let mut mailboxes = self.registry.live.lock();
        if mailboxes
            .get(&self.live.agent)
            .is_some_and(|existing| Arc::ptr_eq(existing, &self.live))
        {
            mailboxes.remove(&self.live.agent);
        }

        drop(mailboxes);
        let connections = std::mem::take(&mut self.live.inner.lock().seats);
        for connection in connections {
            connection.outlet.fail(ErrorCode::ChannelCrash.reason());
        }
    }
}
