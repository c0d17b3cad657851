//! What the parts of a node's queues share. It outlives a crash of the dispatcher.

use std::collections::HashSet;
use std::sync::Arc;

use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::lifecycle::state::Serving;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::command::Command;
use super::uptime::Uptime;
use super::worker_table::WorkerTable;
use crate::context::Context;
use crate::context::settings::QueueSettings;
use crate::ports::environment::Environment;
use crate::runtime::inbox::Inbox;

/// The longest pause between sweeps for due work.
pub(super) const SWEEP_MS: i64 = 1_000;

pub(super) struct QueueState {
    pub context: Arc<Context>,
    pub settings: QueueSettings,
    pub inbox: Inbox<Command>,
    pub workers: Mutex<WorkerTable>,
    pub uptime: Mutex<Uptime>,
    /// Wakes the sweeper when a deadline falls before its next run.
    pub due_soon: Notify,
    /// Agents whose lanes and claims the sweeper has to check.
    pub changed_agents: Mutex<HashSet<AgentId>>,
    /// Agents whose new reputation the sweeper has to publish.
    pub rated_agents: Mutex<HashSet<AgentId>>,
}

impl QueueState {
    pub fn new(context: &Arc<Context>, settings: QueueSettings) -> Self {
        Self {
            context: context.clone(),
            settings,
            // Bounded by the senders' shares and by the number of connections.
            inbox: Inbox::new(usize::MAX),
            workers: Mutex::new(WorkerTable::new(new_id(&context.environment))),
            uptime: Mutex::default(),
            due_soon: Notify::new(),
            changed_agents: Mutex::default(),
            rated_agents: Mutex::default(),
        }
    }

    pub fn send(&self, command: Command) {
        let _never_closed = self.inbox.push_always(command);
    }

    pub fn now(&self) -> Timestamp {
        self.context.environment.now()
    }

    pub fn monotonic_ms(&self) -> u64 {
        self.context.environment.monotonic_ms()
    }

    /// Until when a worker that is lost now may reconnect.
    pub fn grace_until(&self) -> Timestamp {
        self.now().plus_ms(self.settings.grace_ms.into())
    }

    pub fn serving(&self) -> Serving {
        let since = self
            .uptime
            .lock()
            .since(self.now(), self.context.environment.clock.elapsed_ms());
        Serving {
            since,
            grace_ms: self.settings.grace_ms.into(),
        }
    }

    pub fn note_store(&self, has_answered: bool) {
        let mut uptime = self.uptime.lock();
        if has_answered {
            uptime.store_answered(self.now(), self.context.environment.clock.elapsed_ms());
        } else {
            uptime.store_failed();
        }
    }

    pub fn note_due(&self, at: Option<Timestamp>) {
        if at.is_some_and(|at| at.ms_since(self.now()) < SWEEP_MS) {
            self.due_soon.notify_one();
        }
    }

    pub fn count(&self, event: &'static str) {
        self.context
            .metrics
            .work_events
            .get_or_create(&[("event", event)])
            .inc();
    }
}

/// A random holder or worker id of 63 bits, to fit the store's signed integers.
pub(super) fn new_id(environment: &Environment) -> u64 {
    u64::from_be_bytes(environment.random()) >> 1
}
