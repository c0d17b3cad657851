//! Work queues on one node. No node owns a queue; the state machine decides under the store's row locks.
//!
//! One actor runs *rounds*. A round is one transaction: everything the node's workers reported since the last, then
//! claims for all free slots, including those just freed. Task, timeline and money change together. Nodes send each
//! other hints about new or changed work, and also poll every second. Deadlines use cluster time, not the database's.
//!
//! A claim held by a socket refers to its node's row in `holders`, and its inactivity timer runs in memory, so renewing
//! writes nothing. A node has the store confirm its claims after a reported change, a pause or a lost link. After a
//! transaction with an unknown outcome it takes a new row, so anything it claimed unknowingly belongs to a dead holder
//! and is recovered.
//!
//! A task that names its provider and has no queue terms gets no row in `work` until a pool claims it, which also
//! covers tasks created by older nodes. It writes no extra row, but each such task sends a hint to all nodes.

mod calls;
mod groups;
mod notifications;
mod offers;
mod periodic;
mod rounds;
mod stats;
mod uptime;
mod worker_handle;
mod worker_table;

use std::collections::HashSet;
use std::sync::{Arc, OnceLock, Weak};

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, AppId, CredentialId, TaskId};
use muster_protocol::realtime::log::GroupMessage;
use muster_protocol::tasks::queues::Lane;
use muster_protocol::tasks::queues::event::{Event, Reason};
use muster_protocol::tasks::queues::job::Job;
use muster_protocol::tasks::queues::state::Serving;
use parking_lot::Mutex;
use tokio::sync::Notify;

pub use self::calls::Caller;
pub use self::notifications::revoked;
pub use self::offers::pool_topic;
use self::uptime::Uptime;
pub use self::worker_handle::{Reach, WorkerHandle};
use self::worker_table::{Seat, WorkerTable};
use crate::context::Context;
use crate::ports::environment::Environment;
use crate::pubsub::Subscription;
use crate::runtime::inbox::Inbox;
use crate::runtime::shares::Shares;
use crate::settings::QueueSettings;
use crate::tasks::Tasks;

/// Bytes of one agent's calls that wait for the store.
const CALL_BYTES_PER_AGENT: usize = 8 * 1024 * 1024;
/// The same of all agents together.
const CALL_BYTES_MAX: usize = 32 * CALL_BYTES_PER_AGENT;
/// Bytes of messages for groups that wait for the store.
const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The queues as one node serves them.
pub struct Queues {
    context: Arc<Context>,
    tasks: Weak<Tasks>,
    settings: QueueSettings,
    inbox: Inbox<Command>,
    /// One agent delays the others by at most one round.
    room: Shares<AgentId>,
    message_room: Shares<AppId>,
    desk: Mutex<WorkerTable>,
    uptime: Mutex<Uptime>,
    /// Wakes the sweeper when a deadline falls before its next run.
    due_soon: Notify,
    /// Agents whose records have changed, and those whose reputations have.
    changed: Mutex<(HashSet<AgentId>, HashSet<AgentId>)>,
    /// Number of requests waiting for a task, per credential.
    waiting: Mutex<std::collections::HashMap<CredentialId, usize>>,
    offers: offers::Offers,
    counts: stats::Counts,
    groups: groups::Groups,
    hints: OnceLock<Subscription>,
}

/// An event for a worker.
pub enum Heard {
    /// The worker has claimed this job.
    Assigned(Arc<Job>),
    /// The worker's claim on this attempt was revoked.
    Revoked(TaskId, u32, Reason),
}

/// The job after an event was applied, and its latest attempt at that moment.
pub type Answered = (Arc<Job>, u32);

type Callback<T> = Box<dyn FnOnce(Result<T, Refusal>) + Send>;

/// A reply callback. If dropped unanswered, it reports an internal error.
struct Reply<T>(Option<Callback<T>>);

impl<T> Reply<T> {
    const NOBODY: Self = Self(None);

    fn give(mut self, answer: Result<T, Refusal>) {
        if let Some(call) = self.0.take() {
            call(answer);
        }
    }
}

impl<T> Drop for Reply<T> {
    fn drop(&mut self) {
        if let Some(call) = self.0.take() {
            call(Err(ErrorCode::Internal.into()));
        }
    }
}

/// The actor's input. Handled between transactions, so the worker table does not change during a round.
enum Command {
    Happen(TaskId, Event, Reply<Answered>),
    Queue(Vec<GroupMessage>, Reply<()>),
    Enter(u64, Box<Seat>),
    /// Sets a worker's slots, filters and lanes.
    Ready(u64, Box<worker_table::Demand>),
    /// Updates agents whose lanes may have changed.
    Refresh(Vec<muster_protocol::tasks::queues::matching::Candidate>),
    /// Ends a waiting request once it is certain that there is no work for it.
    StopWaiting(u64),
    Leave(u64),
    /// A worker's message was refused unread, so it may concern any of its claims.
    Refused(u64, String),
    Hint(Lane, i64),
    Polled(Vec<(Lane, i64)>),
    /// Another node has changed these tasks.
    Changed(Vec<TaskId>),
    /// Change notifications from other nodes may have been lost.
    Missed,
    Second,
}

impl Queues {
    #[must_use]
    pub fn new(context: &Arc<Context>, tasks: Weak<Tasks>, settings: QueueSettings) -> Arc<Self> {
        Arc::new(Self {
            // Bounded by `room` and by the number of connections.
            inbox: Inbox::new(usize::MAX),
            room: Shares::fixed(CALL_BYTES_PER_AGENT, CALL_BYTES_MAX),
            message_room: Shares::new(MESSAGE_BYTES_MAX),
            desk: Mutex::new(WorkerTable::new(new_id(&context.environment))),
            uptime: Mutex::default(),
            due_soon: Notify::new(),
            changed: Mutex::default(),
            waiting: Mutex::default(),
            offers: offers::Offers::new(settings.offers_per_agent),
            counts: stats::Counts::default(),
            groups: groups::Groups::default(),
            hints: OnceLock::new(),
            tasks,
            context: context.clone(),
            settings,
        })
    }

    fn tasks(&self) -> Result<Arc<Tasks>, Refusal> {
        self.tasks.upgrade().ok_or_else(|| ErrorCode::Draining.into())
    }

    fn send(&self, command: Command) {
        let _never_closed = self.inbox.push_always(command);
    }

    fn serving(&self) -> Serving {
        let environment = &self.context.environment;
        let since = self.uptime.lock().since(environment.now(), environment.clock.elapsed_ms());
        Serving { since, grace_ms: self.settings.grace_ms.into() }
    }

    fn note_store(&self, has_answered: bool) {
        let environment = &self.context.environment;
        let mut uptime = self.uptime.lock();
        if has_answered {
            uptime.store_answered(environment.now(), environment.clock.elapsed_ms());
        } else {
            uptime.store_failed();
        }
    }

    /// From now on this node lets no claim expire.
    pub fn drain(&self) {
        self.uptime.lock().drain();
    }

    /// Called when publications from other nodes may have been lost.
    pub fn missed(&self) {
        self.send(Command::Missed);
    }
}

/// A random holder or worker id of 63 bits, to fit the store's signed integers.
fn new_id(environment: &Environment) -> u64 {
    u64::from_be_bytes(environment.random()) >> 1
}
