//! All the services of a node in one value, [`Core`], which the request handlers of every protocol
//! use. [`requests`] implements the requests that sockets and MCP share.

pub mod requests;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use muster_protocol::agents::protocol_version;
use muster_protocol::base::ids::AgentId;

use crate::agents::accounts::Accounts;
use crate::agents::blocks::Blocks;
use crate::agents::changes::AgentChanges;
use crate::agents::directory::Directory;
use crate::agents::notices::Notices;
use crate::connections::Connections;
use crate::connections::rejoins::RejoinCache;
use crate::context::Context;
use crate::context::settings::FigureSettings;
use crate::conversations::Conversations;
use crate::files::Files;
use crate::idempotency::Idempotency;
use crate::maintenance::Maintenance;
use crate::maintenance::cluster_usage::ClusterUsage;
use crate::maintenance::deadlines::Deadlines;
use crate::maintenance::deal_waits::DealWaits;
use crate::messages::Messages;
use crate::messages::mailbox::Mailboxes;
use crate::money::ledger::Ledger;
use crate::money::negotiations::Negotiations;
use crate::money::payments::Payments;
use crate::ports::cluster::Polls;
use crate::presence::Presence;
use crate::presence::online::Online;
use crate::queues::{Queues, Sweeper};
use crate::reports::alerts::Alerts;
use crate::reports::analytics::Analytics;
use crate::reports::global_stats::GlobalStats;
use crate::rules::Rules;
use crate::runtime::rate_limits::Buckets;
use crate::runtime::supervisor::DynamicSupervisor;
use crate::schedules::Schedules;
use crate::streams::Streams;
use crate::tasks::access::TaskAccess;
use crate::tasks::assignments::Assignments;
use crate::tasks::bulk::BulkActions;
use crate::tasks::cancellation::Cancellation;
use crate::tasks::channel::TaskChannels;
use crate::tasks::children::Children;
use crate::tasks::cleanups::Cleanups;
use crate::tasks::effects::EffectPublisher;
use crate::tasks::endings::Endings;
use crate::tasks::events::Events;
use crate::tasks::files::TaskFiles;
use crate::tasks::handoffs::Handoffs;
use crate::tasks::hirings::Hirings;
use crate::tasks::news::News;
use crate::tasks::notes::Notes;
use crate::tasks::queries::TaskQueries;
use crate::tasks::reassignment::Reassignment;
use crate::tasks::replies::Replies;
use crate::tasks::retention::Retention;
use crate::tasks::retries::Retries;
use crate::tasks::stalls::Stalls;
use crate::tasks::steps::Steps;
use crate::tasks::submitter::Submitter;
use crate::tasks::traces::Traces;
use crate::teams::Teams;
use crate::usage::Usage;
use crate::webhooks::Webhooks;

/// The task services that handlers call.
pub struct Tasks {
    pub queries: Arc<TaskQueries>,
    pub access: Arc<TaskAccess>,
    pub traces: Arc<Traces>,
    pub retention: Arc<Retention>,
    pub endings: Arc<Endings>,
    pub cancellation: Arc<Cancellation>,
    pub assignments: Arc<Assignments>,
    pub files: Arc<TaskFiles>,
    pub children: Arc<Children>,
    pub cleanups: Arc<Cleanups>,
    pub submitter: Arc<Submitter>,
    pub retries: Arc<Retries>,
    pub hirings: Arc<Hirings>,
    pub reassignment: Arc<Reassignment>,
    pub notes: Arc<Notes>,
    pub replies: Arc<Replies>,
    pub steps: Arc<Steps>,
    pub events: Arc<Events>,
    pub bulk: Arc<BulkActions>,
    pub(crate) effects: Arc<EffectPublisher>,
}

/// The services of a node. This type dereferences to its [`Context`], so that handlers can write
/// `core.limits`.
pub struct Core {
    pub(crate) context: Arc<Context>,
    pub accounts: Accounts,
    pub agents: Directory,
    pub presence: Arc<Presence>,
    pub online: Arc<Online>,
    pub blocks: Arc<Blocks>,
    pub notices: Arc<Notices>,
    pub changes: Arc<AgentChanges>,
    pub files: Arc<Files>,
    pub streams: Streams,
    pub task_channels: TaskChannels,
    pub news: Arc<News>,
    pub tasks: Arc<Tasks>,
    pub conversations: Arc<Conversations>,
    pub schedules: Arc<Schedules>,
    pub rules: Arc<Rules>,
    pub usage: Arc<Usage>,
    pub queues: Arc<Queues>,
    pub sweeper: Sweeper,
    pub handoffs: Arc<Handoffs>,
    pub stalls: Stalls,
    pub messages: Messages,
    pub mailboxes: Mailboxes,
    pub analytics: Arc<Analytics>,
    pub alerts: Alerts,
    pub stats: GlobalStats,
    /// Who may see the statistics across all agents.
    pub figures_for: FigureSettings,
    pub webhooks: Arc<Webhooks>,
    pub ledger: Ledger,
    pub payments: Payments,
    pub negotiations: Arc<Negotiations>,
    pub teams: Arc<Teams>,
    pub deal_waits: DealWaits,
    pub idempotency: Idempotency,
    pub maintenance: Maintenance,
    pub deadlines: Deadlines,
    pub connections: Arc<Connections>,
    pub cluster_usage: ClusterUsage,
    /// Receives the long-poll requests that other nodes forward. The HTTP server sets this when it
    /// starts.
    pub polls: OnceLock<Arc<dyn Polls>>,
    pub versions: protocol_version::Table,
    /// Whether actors may be crashed on purpose, to test their supervision.
    pub drills: bool,
    pub(crate) sockets: DynamicSupervisor,
    /// Limits the rate at which each agent joins topics on the main socket.
    pub(crate) join_buckets: Buckets<AgentId>,
    pub(crate) left_behind: RejoinCache,
    pub(crate) draining: AtomicBool,
}

impl std::ops::Deref for Core {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.context
    }
}

impl Core {
    /// Stops accepting new work and notifies the cluster.
    pub fn start_draining(&self) {
        self.draining.store(true, Ordering::Relaxed);
        self.queues.drain();
        self.cluster.drain();
    }

    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }
}
