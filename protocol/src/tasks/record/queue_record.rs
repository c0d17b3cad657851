//! The queue record of a task, which contains the task's queue options and its history in the
//! queue. The record is stored as one JSON column. The `#[serde(rename)]` attributes give the names
//! under which the fields are stored.
//!
//! The *backend* is the application's own server, as opposed to an end user's browser.

use serde::{Deserialize, Serialize};

use super::app_options::AppOptions;
use super::budget::Budget;
use super::charges::Charges;
use super::cleanup::CleanupOf;
use super::dispute::TaskDispute;
use super::last_worker::LastWorker;
use super::links::TaskLinks;
use super::policy::JobPolicy;
use super::post_chain::PostChain;
use super::private_error::PrivateError;
use super::questions::Respondent;
use super::side::Side;
use super::tags::Tags;
use super::trigger::Trigger;
use super::waits::TaskWaits;
use super::warnings::TaskWarning;
use crate::agents::capability::normalized;
use crate::base::amount::Amount;
use crate::base::idempotency::derive_id;
use crate::base::ids::{AgentId, AgreementId, TaskId, TeamId, UserId};
use crate::base::json::{Json, is_default};
use crate::base::time::Timestamp;

/// The settings that apply to each turn that an end user sends. They come from the user's token and
/// app. All fields are empty if the sender is a backend.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SenderSettings {
    pub tags: Option<Tags>,
    pub claims: Option<Json>,
    pub budget: Option<Budget>,
}

/// The agents that may claim a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QueueAudience {
    /// The agents of a user.
    Owner(UserId),
    /// The members of a team who have joined its channel.
    Team(TeamId),
    Anybody,
    /// The processes of the agent that the task names.
    Provider(AgentId),
    /// The processes of this agent that run its handler for incoming messages, offers or votes.
    Handler(AgentId),
}

impl QueueAudience {
    /// Returns whether the agents of several owners may claim the task.
    #[must_use]
    pub const fn is_shared(self) -> bool {
        matches!(self, Self::Anybody | Self::Team(_))
    }

    /// Returns the id of the lane for this audience and a capability.
    #[must_use]
    pub fn lane(self, capability: &str) -> Lane {
        let lane_for = |id: &[u8]| derive_id(&[id, normalized(capability).as_bytes()]);
        match self {
            Self::Owner(user) => lane_for(user.as_bytes()),
            Self::Team(team) => lane_for(team.as_bytes()),
            Self::Handler(agent) => lane_for(agent.as_bytes()),
            Self::Anybody => lane_for(&[]),
            Self::Provider(agent) => *agent.as_bytes(),
        }
    }

    /// Returns the lane for tasks that need a specific version of the handler. Each version has its
    /// own lane, so that a version without workers does not block the others.
    #[must_use]
    pub fn lane_for_version(self, capability: &str, version: Option<u32>) -> Lane {
        let lane = self.lane(capability);
        match (self, version) {
            (Self::Provider(_), _) | (_, None) => lane,
            (_, Some(version)) => derive_id(&[&lane, &version.to_be_bytes()]),
        }
    }

    /// Returns the value of the API's `audience` field.
    #[must_use]
    pub fn api_name(self) -> String {
        match self {
            Self::Owner(_) => "owner".into(),
            Self::Team(team) => team.to_string(),
            Self::Anybody => "anybody".into(),
            Self::Provider(_) | Self::Handler(_) => "provider".into(),
        }
    }
}

/// The priority of a task relative to the same client's other tasks.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
#[schema(as = TaskPriority)]
pub enum Priority {
    /// Before the others.
    Urgent,
    /// In the order in which they came.
    #[default]
    Normal,
    /// After the others.
    Idle,
}

/// A task's queue options.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct QueueOptions {
    /// The agents that may claim the task.
    #[serde(rename = "circle")]
    pub audience: QueueAudience,
    /// Restricts the audience to these agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agents: Option<Vec<AgentId>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_reputation: Option<f64>,
    /// The priority relative to the same client's other tasks.
    pub priority: Priority,
    #[serde(rename = "rules")]
    pub policy: JobPolicy,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub budget: Option<Budget>,
}

// `min_reputation` comes from JSON, so it is never NaN.
impl Eq for QueueOptions {}

impl QueueOptions {
    /// Returns whether an agent in the audience also passes the allowlist and the minimum
    /// reputation.
    #[must_use]
    pub fn allows_agent(&self, agent: AgentId, reputation: f64) -> bool {
        self.agents
            .as_ref()
            .is_none_or(|agents| agents.contains(&agent))
            && self
                .min_reputation
                .is_none_or(|minimum| reputation >= minimum)
    }
}

/// The queue options and queue history of a task. They remain stored after the task ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueRecord {
    /// Set only on a cleanup task, which runs after another task has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cleanup_of: Option<Box<CleanupOf>>,
    #[serde(rename = "terms")]
    pub options: QueueOptions,
    /// The number of the newest attempt, or 0 before the first claim.
    pub attempt: u32,
    /// The newest attempt that a named provider began without asking for a claim.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unclaimed_attempt: Option<u32>,
    /// Whether the newest attempt has a claim that never expires, or had one when the task ended.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_unlimited_claim: bool,
    /// Whether the first attempt's chunks have idempotency keys without an attempt number. The
    /// migration from 0.2.0 sets this for the tasks that had begun without a claim.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_plain_chunk_keys: bool,
    /// How many attempts failed or were lost.
    pub tries: u32,
    /// When the task becomes, or last became, claimable.
    pub available_at: Timestamp,
    /// The agents that most recently claimed the task, newest first. They keep some rights after
    /// their claim ends. For example, the server tells them if the task was cancelled or missed its
    /// deadline. It may also accept a late result from them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "workers")]
    pub recent_workers: Vec<AgentId>,
    /// The task that this task retries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_of: Option<TaskId>,
    /// The task with which this chain of retries began. The lists of earlier tasks may have
    /// forgotten that task. Read it through [`super::Task::first_task`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_task: Option<TaskId>,
    /// Set if the task's key seed is not its id. Read it through [`super::Task::key_seed`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_seed: Option<TaskId>,
    /// Whether the task is waiting for the client's input.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub input_needed: bool,
    /// Whether the task ran out of tries or time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_dead_letter: bool,
    /// The last attempt that restarted the output on the task's channel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output_restart: Option<u32>,
    /// The last attempt before a reassignment made the task start over. The next attempt that writes
    /// discards all output up to there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_abandoned_attempt: Option<u32>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub links: TaskLinks,
    #[serde(default, skip_serializing_if = "is_default")]
    pub waits: TaskWaits,
    /// Set if the task has step records (stored results of steps) that its next worker must replay.
    /// The records come from an earlier attempt, or from the task that this task retries.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "recorded")]
    pub replay: Option<ReplayRequirements>,
    /// A retry can resume an earlier task from where that task stopped. This lists the tasks that
    /// were resumed this way, newest first. All their children count as children of this task, even
    /// children that no step record mentions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub continues: Vec<TaskId>,
    /// A retry can start from a chosen step, with the `from` option. It then keeps only the steps
    /// before that step. This lists the tasks that were retried this way, newest first. They are
    /// all older than the tasks in `continues`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub continues_in_part: Vec<TaskId>,
    /// The earlier tasks whose work was discarded, because a retry started from scratch. This task
    /// inherits only the steering messages that the client sent to them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaces: Vec<TaskId>,
    /// Who set the options in the task's input. `None` counts as the backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub options_by: Option<Respondent>,
    /// Whether this is a turn whose message is visible only to the worker.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_instruction: bool,
    /// Whether all options in the task's input came from an end user's page, in requests that a
    /// backend forwarded.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_forwarded_options: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Box<ScheduledBy>>,
    /// Set if a task with a budget started this conversation turn by posting a message. If this
    /// turn posts a message too, the next turn inherits the field. This keeps an endless chain of
    /// turns within the budget. See [`PostChain`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub post_chain: Option<Box<PostChain>>,
    /// Whether the task's content was erased together with its conversation.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_erased: bool,
    /// Whether this turn was created from steering messages that the previous turn did not read.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_follow_up: bool,
    /// The tags that the application's backend set, as opposed to tags from an end user's token.
    /// This field is set only if an end user created this turn from an earlier turn, for example by
    /// regenerating an answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend_tags: Option<Tags>,
    /// The tags and budget of whoever last sent a steering message to this task. If the task ends
    /// without reading its steering messages, they start a new conversation turn, which needs these
    /// settings. A retry inherits the unread messages, and might also end without reading them. So
    /// the settings are stored in this record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub steering_limits: Option<Box<SenderSettings>>,
    /// The app's options, if this turn is an end user's or has inherited them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app_options: Option<Box<AppOptions>>,
    /// The negotiated agreement that set the task's provider and price.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agreement: Option<AgreementId>,
    /// Set if one agent offered the task to another in a handoff.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handoff: Option<HandoffStage>,
    /// Set if the server created the task to handle an incoming message, offer or vote.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trigger: Option<Trigger>,
    /// Set if the task lacks the progress of an earlier handler. The task fails with this message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_reason: Option<String>,
    /// Set if the task is paid by usage. Its price is then the maximum that the worker may charge.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub charges: Option<Charges>,
    /// The total that went back to the client after the provider had earned it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub refunded: Amount,
    /// The agent that allowed disputes when it got this task. The task keeps this term even if the
    /// agent changes its handler later. The term does not bind another provider.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disputes_allowed_by: Option<AgentId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dispute: Option<Box<TaskDispute>>,
    /// The hash of the key with which the client opened the dispute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dispute_key_hash: Option<u64>,
    /// Whether to wake the parent task each time a worker claims this task.
    #[serde(default, skip_serializing_if = "is_default")]
    pub wakes_parent: bool,
    /// Whether the task might have cleanups, which are tasks that the server starts after this task
    /// ends. If this is `false`, the store does not look for any.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_cleanups: bool,
    /// The last worker that had a name. This field can be out of date, because a claim by an
    /// unnamed worker does not clear it. Use [`Self::last_worker`], which checks for that case.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named_worker: Option<Box<LastWorker>>,
    /// When the open task was last reset, either after a restore from a backup or after a database
    /// failover that may have lost commits. The task's stream may have reused sequence numbers
    /// since then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_at: Option<Timestamp>,
    /// Set if a database failover may have lost some of the task's commits, but the task was
    /// allowed to continue. The value is the time at which the possible loss was noticed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub possible_loss_at: Option<Timestamp>,
    /// The task's warnings, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<TaskWarning>,
    /// The error of another owner's worker, with the details that the client may not see.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_error: Option<Box<PrivateError>>,
    /// The side whose worker has saved progress in this task from a shared queue. Only that side's
    /// workers may claim the task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress_owner: Option<Side>,
    /// Whether the task's worker must not rely on the task's end user and claims.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_untrusted_user: bool,
}

/// The progress of a handoff, in which one agent offers a task to another. The recipient's workers
/// may claim the task only after the recipient has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HandoffStage {
    Offered,
    /// The recipient has accepted the handoff, or has begun the task.
    Accepted,
}

impl QueueRecord {
    pub(super) fn new(options: QueueOptions, available_at: Timestamp) -> Box<Self> {
        Box::new(Self {
            options,
            attempt: 0,
            unclaimed_attempt: None,
            has_unlimited_claim: false,
            has_plain_chunk_keys: false,
            tries: 0,
            available_at,
            recent_workers: Vec::new(),
            retry_of: None,
            first_task: None,
            key_seed: None,
            input_needed: false,
            is_dead_letter: false,
            output_restart: None,
            last_abandoned_attempt: None,
            links: TaskLinks::default(),
            waits: TaskWaits::default(),
            replay: None,
            continues: Vec::new(),
            continues_in_part: Vec::new(),
            options_by: None,
            is_instruction: false,
            has_forwarded_options: false,
            schedule: None,
            post_chain: None,
            is_erased: false,
            is_follow_up: false,
            backend_tags: None,
            steering_limits: None,
            app_options: None,
            replaces: Vec::new(),
            agreement: None,
            handoff: None,
            trigger: None,
            restart_reason: None,
            charges: None,
            refunded: Amount::ZERO,
            disputes_allowed_by: None,
            dispute: None,
            dispute_key_hash: None,
            wakes_parent: false,
            cleanup_of: None,
            has_cleanups: false,
            named_worker: None,
            restored_at: None,
            possible_loss_at: None,
            warnings: Vec::new(),
            private_error: None,
            progress_owner: None,
            has_untrusted_user: false,
        })
    }

    /// Returns the worker of the newest attempt, if that worker has a name. Before the first
    /// attempt, returns the worker inherited from an earlier task.
    #[must_use]
    pub fn last_worker(&self) -> Option<&LastWorker> {
        self.named_worker
            .as_deref()
            .filter(|worker| worker.attempt == self.attempt)
    }

    /// Records who set the options of a new task.
    pub const fn set_options_source(&mut self, by: Option<Respondent>, is_forwarded: bool) {
        self.options_by = by;
        self.has_forwarded_options = is_forwarded;
    }

    /// Records who replaced the task's options. The end user may see the options only if they all
    /// came from the end user.
    ///
    /// `is_forwarded` means that the application's backend passed on an end user's request. Such a
    /// request replaces only some of the options, and the rest may contain the backend's secrets.
    /// So if the options were hidden from the end user before, they stay hidden.
    pub(crate) fn record_options_change(&mut self, by: Respondent, is_forwarded: bool) {
        let were_visible =
            self.has_forwarded_options || self.options_by == Some(Respondent::Client);
        self.has_forwarded_options = is_forwarded && were_visible;
        self.options_by = Some(if is_forwarded { Respondent::Owner } else { by });
    }

    /// Returns the handler version that a worker needs in order to continue the task.
    #[must_use]
    pub fn version(&self) -> Option<u32> {
        self.replay?.version
    }

    #[must_use]
    pub fn lane(&self, capability: &str) -> Lane {
        self.options
            .audience
            .lane_for_version(capability, self.version())
    }

    /// Creates the record for a task with a named provider and default options.
    #[must_use]
    pub fn for_named_provider(
        provider: AgentId,
        created_at: Timestamp,
        deadline_at: Option<Timestamp>,
    ) -> Box<Self> {
        let policy = JobPolicy {
            has_named_provider: true,
            deadline_at,
            ..JobPolicy::default()
        };

        Self::new(
            QueueOptions {
                audience: QueueAudience::Provider(provider),
                agents: None,
                min_reputation: None,
                priority: Priority::Normal,
                policy,
                budget: None,
            },
            created_at,
        )
    }
}

/// The id of a lane, which is one queue. The lane of the tasks that are addressed to one agent uses
/// that agent's id.
pub type Lane = [u8; 16];

/// The schedule that has started a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ScheduledBy {
    pub name: String,
    /// The time at which the run was due.
    pub due_at: Timestamp,
}

/// Marks a task that has step records, and says what its next worker needs in order to replay them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayRequirements {
    /// The highest handler version among the workers that have written step records.
    #[serde(default, skip_serializing_if = "is_default")]
    pub version: Option<u32>,
}
