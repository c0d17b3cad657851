//! All the services of a node in one value, [`Core`], which the request handlers of every protocol
//! use. [`requests`] implements the requests that sockets and MCP share.
//!
//! Terms used here:
//!
//! * A *deal* is a price negotiation or a team vote.
//! * A task is *stalled* if the agent that should run it has been offline for a long time.
//! * The *sweeper* handles the timeouts of tasks.
//! * A node is *draining* while it shuts down.

pub mod endings;
pub mod requests;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use muster_protocol::base::ids::{AgentId, CredentialId, TaskId};
use muster_protocol::wire::topic::messages_topic;

use crate::agents::accounts::AccountService;
use crate::agents::blocks::AgentBlocks;
use crate::agents::changes::AgentUpdater;
use crate::agents::directory::AgentDirectory;
use crate::agents::notifications::AgentNotifications;
use crate::connections::ConnectionRegistry;
use crate::connections::rejoins::RejoinCache;
use crate::context::Context;
use crate::context::settings::AnalyticsSettings;
use crate::conversations::Conversations;
use crate::files::Files;
use crate::idempotency::IdempotentRequests;
use crate::maintenance::Maintenance;
use crate::maintenance::cluster_usage::ClusterUsage;
use crate::maintenance::deadlines::Deadlines;
use crate::maintenance::deal_waits::DealWaits;
use crate::maintenance::departures::Departures;
use crate::messages::MessageService;
use crate::messages::mailbox::Mailboxes;
use crate::money::ledger::Ledger;
use crate::money::negotiations::Negotiations;
use crate::money::payments::Payments;
use crate::ports::cluster::ForwardedPollHandler;
use crate::presence::Presence;
use crate::presence::online::OnlineTracker;
use crate::queues::{Queues, Sweeper};
use crate::reports::alerts::Alerts;
use crate::reports::analytics::Analytics;
use crate::reports::global_stats::GlobalStats;
use crate::rules::RuleService;
use crate::runtime::rate_limits::RateLimitBuckets;
use crate::runtime::supervisor::DynamicSupervisor;
use crate::schedules::Schedules;
use crate::streams::StreamService;
use crate::tasks::access::TaskAccess;
use crate::tasks::assignments::Assignments;
use crate::tasks::bulk::BulkActions;
use crate::tasks::cancellation::TaskCancellation;
use crate::tasks::channel::TaskChannels;
use crate::tasks::children::ChildTasks;
use crate::tasks::cleanups::TaskCleanups;
use crate::tasks::completion::TaskCompletion;
use crate::tasks::effects::EffectPublisher;
use crate::tasks::events::TaskEvents;
use crate::tasks::files::TaskFiles;
use crate::tasks::handoffs::Handoffs;
use crate::tasks::hirings::Hirings;
use crate::tasks::notes::TaskNotes;
use crate::tasks::notifications::TaskNotifications;
use crate::tasks::queries::TaskQueries;
use crate::tasks::reassignment::TaskReassignment;
use crate::tasks::refunds::TaskRefunds;
use crate::tasks::replies::TaskReplies;
use crate::tasks::retention::TaskRetention;
use crate::tasks::retries::TaskRetries;
use crate::tasks::stalls::StallDetector;
use crate::tasks::steps::StepQueries;
use crate::tasks::submitter::Submitter;
use crate::tasks::traces::TaskTraces;
use crate::teams::Teams;
use crate::usage::UsageService;
use crate::webhooks::Webhooks;

/// The task services that handlers call.
pub struct TaskServiceSet {
    pub queries: Arc<TaskQueries>,
    pub access: Arc<TaskAccess>,
    pub traces: Arc<TaskTraces>,
    pub retention: Arc<TaskRetention>,
    pub completion: Arc<TaskCompletion>,
    pub cancellation: Arc<TaskCancellation>,
    pub assignments: Arc<Assignments>,
    pub files: Arc<TaskFiles>,
    pub children: Arc<ChildTasks>,
    pub cleanups: Arc<TaskCleanups>,
    pub submitter: Arc<Submitter>,
    pub retries: Arc<TaskRetries>,
    pub hirings: Arc<Hirings>,
    pub reassignment: Arc<TaskReassignment>,
    pub refunds: Arc<TaskRefunds>,
    pub notes: Arc<TaskNotes>,
    pub replies: Arc<TaskReplies>,
    pub steps: Arc<StepQueries>,
    pub events: Arc<TaskEvents>,
    pub bulk: Arc<BulkActions>,
    pub(crate) effects: Arc<EffectPublisher>,
}

/// The services of a node. This type dereferences to its [`Context`], so that handlers can write
/// `core.limits`.
pub struct Core {
    pub(crate) context: Arc<Context>,
    pub accounts: AccountService,
    pub agents: AgentDirectory,
    pub presence: Arc<Presence>,
    pub online: Arc<OnlineTracker>,
    pub blocks: Arc<AgentBlocks>,
    pub agent_notifications: Arc<AgentNotifications>,
    pub agent_updater: Arc<AgentUpdater>,
    pub files: Arc<Files>,
    pub streams: StreamService,
    pub task_channels: TaskChannels,
    pub task_notifications: Arc<TaskNotifications>,
    pub tasks: Arc<TaskServiceSet>,
    pub conversations: Arc<Conversations>,
    pub schedules: Arc<Schedules>,
    pub rules: Arc<RuleService>,
    pub usage: Arc<UsageService>,
    pub queues: Arc<Queues>,
    pub sweeper: Sweeper,
    pub handoffs: Arc<Handoffs>,
    pub stalls: StallDetector,
    pub messages: MessageService,
    pub mailboxes: Mailboxes,
    pub analytics: Arc<Analytics>,
    pub alerts: Alerts,
    pub stats: GlobalStats,
    /// Who may see the statistics across all agents.
    pub analytics_settings: AnalyticsSettings,
    pub webhooks: Arc<Webhooks>,
    pub ledger: Ledger,
    pub payments: Arc<Payments>,
    pub negotiations: Arc<Negotiations>,
    pub teams: Arc<Teams>,
    pub deal_waits: DealWaits,
    pub departures: Departures,
    pub idempotency: IdempotentRequests,
    pub maintenance: Maintenance,
    pub deadlines: Deadlines,
    pub connections: Arc<ConnectionRegistry>,
    pub cluster_usage: ClusterUsage,
    /// Receives the long-poll requests that other nodes forward. The HTTP server sets this when it
    /// starts.
    pub polls: OnceLock<Arc<dyn ForwardedPollHandler>>,
    /// Whether actors may be crashed on purpose, to test their supervision.
    pub allows_crash_drills: bool,
    pub(crate) sockets: DynamicSupervisor,
    /// Limits the rate at which each agent joins topics on the main socket.
    pub(crate) join_buckets: RateLimitBuckets<AgentId>,
    /// Counts the requests that bypassed a rate limit in order to end a task.
    pub(crate) ending_exemptions: RateLimitBuckets<(CredentialId, TaskId)>,
    /// Counts the store lookups for such a bypass that found no task to end.
    pub(crate) wasted_ending_lookups: RateLimitBuckets<CredentialId>,
    pub(crate) rejoin_cache: RejoinCache,
    pub(crate) draining: AtomicBool,
}

impl std::ops::Deref for Core {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.context
    }
}

impl Core {
    /// Returns whether a message would reach the agent now, on any node. Unlike
    /// [`OnlineTracker::contains`], this also covers an agent that has joined only `messages:<id>`.
    /// Such an agent receives no tasks, so hiring and discovery must not use this method.
    #[must_use]
    pub fn is_online_for_messages(&self, agent: AgentId) -> bool {
        self.online.contains(agent) || self.pubsub.has_subscribers(&messages_topic(agent))
    }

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
