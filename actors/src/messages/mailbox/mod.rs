//! Message delivery: one actor for each agent whose messages topic is joined on this node.
//!
//! No node owns a mailbox, so nothing moves when a node fails. Each pushes to its own connections
//! what the store has counted ([`muster_protocol::messages::mailbox`]). Nodes only hint to each
//! other that a message is new or settled, and poll the store every five seconds in case a hint was
//! lost.
//!
//! Pushes are written under the lock that settles messages, and a message is settled before its
//! acknowledgement is answered. After that answer this node never sends it again. On another node,
//! one push counted earlier may still be in flight.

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
    /// Bounded by the number of joins.
    live: Mutex<HashMap<AgentId, Arc<Live>>>,
    listeners: Listeners,
    receivers: Receivers,
    dynamic_supervisor: DynamicSupervisor,
}

/// The mailboxes that are joined on this node.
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

/// A connection that has joined.
struct Seat {
    outlet: Arc<Outlet>,
    /// The connection's last inbound activity, in monotonic milliseconds.
    life: Arc<PeerLiveness>,
    /// In-flight messages up to this seq have been pushed to it.
    upto: u64,
    /// Whether the join must catch up on in-flight messages before it gets new ones.
    is_behind: bool,
    /// Whether the join is paused until its sink drains.
    is_full: bool,
}

/// The actor's next action.
enum Todo {
    /// Push these in-flight messages to connections that are behind.
    CatchUp(Vec<u64>),
    Step(Step),
    /// Wait for these connections to drain.
    WaitFor(Vec<Arc<Outlet>>),
    /// No joins are left.
    End,
}

/// A joined mailbox; dropping it leaves.
pub struct Membership {
    live: Arc<Live>,
    outlet: OutletId,
}

impl Drop for Membership {
    fn drop(&mut self) {
        let mut inner = self.live.inner.lock();
        inner.hear();
        inner.seats.retain(|seat| seat.outlet.id() != self.outlet);
        inner.wake();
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

    /// Delivers an agent's messages to a connection: in-flight ones first, then queued ones. `life`
    /// tracks the connection's last activity.
    ///
    /// # Errors
    /// The node is draining.
    pub async fn join(
        &self,
        agent: AgentId,
        outlet: &Arc<Outlet>,
        life: Arc<PeerLiveness>,
    ) -> Result<Membership, Refusal> {
        let seat = Seat {
            outlet: outlet.clone(),
            life,
            upto: 0,
            is_behind: true,
            is_full: false,
        };

        let (live, is_new) = {
            let mut all = self.0.live.lock();
            let known = all.get(&agent).cloned();
            let is_new = known.is_none();
            let live = known.unwrap_or_else(|| {
                let live = Arc::new(self.0.mailbox(agent));
                all.insert(agent, live.clone());
                live
            });

            // Under the registry lock, so that the mailbox cannot stop concurrently.
            let mut inner = live.inner.lock();
            inner.seats.push(seat);
            inner.mailbox.news();
            inner.wake();
            drop(inner);
            (live, is_new)
        };

        let membership = Membership {
            live: live.clone(),
            outlet: outlet.id(),
        };
        if is_new {
            // The guard removes the registry entry on every path, even if the caller is cancelled.
            let life = RegistryGuard {
                registry: self.0.clone(),
                live,
            };
            let supervisor = self
                .0
                .dynamic_supervisor
                .supervisor()
                .ok_or(ErrorCode::Draining)?;
            Actor::spawn_linked(None, MailboxActor, life, supervisor)
                .await
                .map_err(|_| Refusal::new(ErrorCode::Internal))?;
        }

        Ok(membership)
    }

    /// Whether an agent's messages are joined on this node.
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
            |mail, one| mail.settled.push(one),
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
            let live = self.0.live.lock().get(&agent).cloned();
            if let Some(live) = live {
                let mut inner = live.inner.lock();
                inner.mailbox.news();
                inner.wake();
            }
        }
    }

    fn settled_here(&self, settled: impl Iterator<Item = (AgentId, MessageId)>) {
        for (agent, message) in settled {
            let live = self.0.live.lock().get(&agent).cloned();
            if let Some(live) = live {
                let mut inner = live.inner.lock();
                if inner.mailbox.settle(message) {
                    inner.wake();
                }
            }
        }
    }

    fn tell<T>(
        &self,
        items: impl Iterator<Item = T>,
        of: impl Fn(T) -> AgentId,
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
            for node in context.pubsub.wanted_by(&messages_topic(of(item))) {
                add(mails.entry(node).or_default(), item);
            }
        }

        for (node, mail) in mails {
            // A node that misses the hint finds the change by polling.
            let _missed = context.cluster.send(&node, cluster::Message::Mail(mail));
        }
    }
}

impl Registry {
    fn mailbox(&self, agent: AgentId) -> Live {
        let terms = Terms {
            window: self.context.limits.mailbox_window_max,
            first_delay_ms: self.context.limits.message_retry_ms,
        };
        let inner = Inner {
            mailbox: Mailbox::new(terms),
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
            inner: Mutex::new(inner),
        }
    }
}

/// Messages per catch-up batch.
const CATCH_UP_AT_ONCE: usize = 25;

impl Inner {
    /// Wakes the actor unless a wake-up is pending.
    fn wake(&mut self) {
        if let Some(actor) = self.actor.as_ref().filter(|_| !self.woken) {
            // A stopped actor has already left the registry.
            let _gone = actor.send_message(Wake::Work);
            self.woken = true;
        }
    }

    /// Records the recipient's latest activity on any of its connections.
    fn hear(&mut self) {
        let heard = self.seats.iter().map(|seat| seat.life.heard_at_ms()).max();
        heard
            .into_iter()
            .for_each(|at_ms| self.mailbox.heard(at_ms));
    }

    fn todo(&mut self, now_ms: u64, lag_bytes_max: usize) -> Todo {
        if self.seats.is_empty() {
            return Todo::End;
        }

        self.hear();
        // Checked before the store counts a push, so an at-most-once message is not spent on a full
        // connection.
        let mut full = Vec::new();
        for seat in self.seats.iter_mut().filter(|seat| !seat.is_full) {
            if seat.outlet.sink().queued_bytes() > lag_bytes_max {
                seat.is_full = true;
                seat.is_behind = true;
                full.push(seat.outlet.clone());
            }
        }

        if !full.is_empty() {
            return Todo::WaitFor(full);
        }

        let mailbox = &self.mailbox;
        for seat in self
            .seats
            .iter_mut()
            .filter(|seat| seat.is_behind && !seat.is_full)
        {
            let missing = mailbox.behind(seat.upto, CATCH_UP_AT_ONCE);
            if !missing.is_empty() {
                return Todo::CatchUp(missing);
            }
            seat.is_behind = false;
        }

        let can_push = self
            .seats
            .iter()
            .any(|seat| !seat.is_behind && !seat.is_full);
        Todo::Step(self.mailbox.step(now_ms, can_push))
    }
}

impl Live {
    /// Pushes messages to the connections that are caught up. Returns those that are full.
    fn push(&self, inner: &mut Inner, mails: &[&Mail]) -> Vec<Arc<Outlet>> {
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

        let mut full = Vec::new();
        for seat in inner
            .seats
            .iter_mut()
            .filter(|seat| !seat.is_behind && !seat.is_full)
        {
            if seat.write(class, &mut burst) {
                seat.upto = seat.upto.max(last);
            } else {
                full.push(seat.outlet.clone());
            }
        }

        full
    }

    /// Pushes in-flight messages to the connections that are behind. Returns those that are full.
    fn catch_up(
        &self,
        inner: &mut Inner,
        asked: &[u64],
        mails: &[Mail],
        now_ms: u64,
    ) -> Vec<Arc<Outlet>> {
        let (Some(first), Some(last_asked)) = (asked.first(), asked.last()) else {
            return Vec::new();
        };

        // Messages beyond this page come with the next; those missing within it are settled.
        let last = mails.last().map_or(*last_asked, |mail| mail.seq);
        let under_way: Vec<&Mail> = mails
            .iter()
            .filter(|mail| inner.mailbox.is_under_way(mail.seq))
            .collect();
        let mut burst = self.burst(&under_way);
        let mut full = Vec::new();

        for seat in inner
            .seats
            .iter_mut()
            .filter(|seat| seat.is_behind && !seat.is_full)
        {
            if seat.upto >= *first {
                continue;
            }
            if under_way.is_empty() || seat.write(Class::Stream, &mut burst) {
                seat.upto = seat.upto.max(last);
            } else {
                full.push(seat.outlet.clone());
            }
        }

        inner
            .mailbox
            .pushed_again(under_way.iter().map(|mail| mail.seq), now_ms);
        full
    }

    fn burst(&self, mails: &[&Mail]) -> Burst<'_> {
        let events = mails
            .iter()
            .map(|mail| (event::NEW_MESSAGE, mail.message.push()))
            .collect();
        Burst::new(&self.topic, events)
    }

    /// Resumes a connection once its sink drains. Must be called without the lock.
    fn wait_for(self: &Arc<Self>, outlet: &Arc<Outlet>) {
        let live = self.clone();
        let id = outlet.id();
        outlet.sink().when_drained(Box::new(move || {
            let mut inner = live.inner.lock();
            if let Some(seat) = inner.seats.iter_mut().find(|seat| seat.outlet.id() == id) {
                seat.is_full = false;
            }
            inner.wake();
        }));
    }
}

impl Seat {
    /// Writes a burst. Returns `false` if the sink is full; a closed sink counts as success.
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

/// The actor's registry entry. Dropped when the actor stops or crashes; subscribers must then
/// rejoin.
struct RegistryGuard {
    registry: Arc<Registry>,
    live: Arc<Live>,
}

impl RegistryGuard {
    /// Unregisters the mailbox if it has no joins, and returns whether it did.
    fn end_if_empty(&self) -> bool {
        let mut all = self.registry.live.lock();
        let is_empty = self.live.inner.lock().seats.is_empty();
        if is_empty {
            all.remove(&self.live.agent);
        }
        is_empty
    }
}

impl Drop for RegistryGuard {
    fn drop(&mut self) {
        let mut all = self.registry.live.lock();
        if all
            .get(&self.live.agent)
            .is_some_and(|known| Arc::ptr_eq(known, &self.live))
        {
            all.remove(&self.live.agent);
        }

        drop(all);
        let seats = std::mem::take(&mut self.live.inner.lock().seats);
        for seat in seats {
            seat.outlet.fail(ErrorCode::ChannelCrash.reason());
        }
    }
}
