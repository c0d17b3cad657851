//! The interface to the store (the database), with one method for each transaction.
//!
//! The store contains no business logic. `muster-protocol` and the callers decide what to change.
//! The store only checks, under its locks, that the change is still valid, and rejects the change
//! otherwise. The current time is always passed as an argument. Every backend passes the same
//! conformance tests.
//!
//! Terms used here:
//!
//! * A task's *client* is the agent (account) that submitted the task, and its *provider* is the
//!   agent that runs the task.
//! * `external_client` is the name of the end user on whose behalf a task was submitted.
//! * An *intervention* is a question that waits for a person's answer.

mod admin;
pub mod analytics;
mod app_history;
mod apps;
mod conversations;
pub mod deals;
pub mod departures;
pub mod erasure;
mod events;
pub mod files;
mod handoffs;
mod hosted;
mod idempotency;
mod input_schemas;
mod interventions;
pub mod invitations;
mod ledger;
pub mod losses;
mod messages;
mod negotiations;
mod payments;
pub mod restores;
pub mod revocations;
mod rules;
pub mod schedules;
pub mod staff_tokens;
mod stalls;
mod steps;
pub mod storage;
mod stream_tickets;
mod streams;
mod task_channel;
mod task_notifications;
mod teams;
mod usage;
mod waits;
mod webhooks;
mod work;

use std::collections::{HashMap, HashSet};

use async_trait::async_trait;
use muster_protocol::agents::account::{CredentialOwner, SecretHash, StoredCredential, User};
use muster_protocol::agents::agent::{Agent, AgentStatus};
use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::discovery::DiscoveryQuery;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, ConversationId, CredentialId, HiringId, TaskId, UserId};
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::clocks::ClockOffsets;
use muster_protocol::cluster::registry::{Registration, RegistryRow};
use muster_protocol::limits::Limit;
use muster_protocol::signing::PublicKey;
use muster_protocol::tasks::bulk::BulkOperation;
use muster_protocol::tasks::hiring::{Hiring, HiringStatus};
use muster_protocol::tasks::lifecycle::state::JobState;
use muster_protocol::tasks::record::payment::RequestHash;
use muster_protocol::tasks::record::queue_record::QueueAudience;
use muster_protocol::tasks::record::{Task, TaskMessage, TaskOutcome, TaskStatus, TimelineEntry};
use muster_protocol::tasks::selection::CommonTaskFilters;

pub use self::admin::{
    AdminQuery, AdminStore, AgentMatch, MapAgentRecord, TrafficSlice, UserAgents,
};
pub use self::analytics::AnalyticsStore;
pub use self::app_history::{
    AppHistoryStore, ChannelSpan, PositionKeys, SavedPosition, SubscriptionKey, TakenPosition,
};
pub use self::apps::{AppStore, AppUsage};
pub use self::conversations::{
    ConversationStore, ErasedTasks, HistoryRequest, StoredTurn, TurnRemoval, TurnStateKey,
};
pub use self::events::{EventFilter, EventRecipients, EventStore};
pub use self::handoffs::HandoffStore;
pub use self::hosted::{AgentClass, ClassOwner, DueTimer, HostedStore, NewTimer};
pub use self::idempotency::{IdempotencyStore, KeyedRequest};
pub use self::input_schemas::InputSchemaStore;
pub use self::interventions::InterventionStore;
pub use self::ledger::LedgerStore;
pub use self::messages::{
    DeliveryOutcome, MailboxSender, MailboxSize, MessageAcceptance, MessageFilter, MessageParty,
    MessageSettlement, MessageStore, MessageToStore, QueuedMessage, queued_bytes,
};
pub use self::negotiations::{NegotiationFilter, NegotiationStore};
pub use self::payments::PaymentStore;
pub use self::rules::RuleStore;
pub use self::stalls::{StallStore, UnattendedTask};
pub use self::steps::{StepList, StepSelection, StepStore};
pub use self::stream_tickets::{StreamTicket, StreamTicketStore};
pub use self::streams::{
    AppendDone, CREATED_EPOCH, CommitUrgency, StepData, StreamAppend, StreamHead, StreamStore,
    TaskSteps,
};
pub use self::task_channel::{
    ChannelState, ChunkRange, CloseStream, NOBODY_NOTIFIED, StoredChunk, TaskChannelStore,
};
pub use self::task_notifications::TaskNotificationStore;
pub use self::teams::TeamStore;
pub use self::usage::{TaskUsageReport, UsageStore};
pub use self::waits::WaitStore;
pub use self::webhooks::{
    AttemptEntry, DeliveryResult, LeasedDelivery, WebhookScope, WebhookStore,
};
pub use self::work::{ChildOrigin, ConsumerGroup, DueWork, LaneCount, OrphanedClaim, WorkStore};

/// The reason why a transaction failed. A failed transaction changes nothing, with one exception:
/// if the database became unreachable during the commit, the outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    #[error("not found")]
    NotFound,
    #[error("already exists")]
    AlreadyExists,
    /// The owner's quota for this kind of record is used up.
    #[error("limit reached")]
    LimitReached,
    /// The task does not have the expected status. The value is its actual status.
    #[error("the task is {}", .0.as_str())]
    WrongStatus(TaskStatus),
    /// The record changed since it was read.
    #[error("the record changed after it was read, so the update was not saved")]
    Conflict,
    /// A debit exceeds the account's balance. The value is the available amount.
    #[error("insufficient balance")]
    InsufficientBalance(Amount),
    /// A check that needs the transaction's locks has rejected the change.
    #[error("{0}")]
    Refused(Box<Refusal>),
    /// Another node has taken over a task's output stream or a hosted agent's instance, so the
    /// caller may no longer write to it. The store detects this because the caller's epoch or
    /// sequence number is outdated. The *epoch* is a number that increases with each new owner.
    #[error("the write was rejected because another node has taken over from this node")]
    Fenced,
    /// The credential's user is suspended.
    #[error("the user is suspended")]
    Suspended,
    /// The transaction timed out while waiting for a lock that another transaction holds.
    #[error("another transaction holds a lock")]
    Locked,
    /// The store cannot be reached or written now.
    #[error("store unavailable: {0}")]
    Unavailable(String),
}

impl From<StoreError> for Refusal {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::NotFound => ErrorCode::NotFound.into(),
            StoreError::AlreadyExists => ErrorCode::AlreadyExists.into(),
            StoreError::LimitReached => ErrorCode::LimitReached.into(),
            StoreError::Refused(refusal) => *refusal,
            StoreError::Suspended => Self::with_message(
                ErrorCode::Unauthenticated,
                "this credential belongs to a suspended user",
            ),
            StoreError::InsufficientBalance(available) => {
                Self::new(ErrorCode::InsufficientBalance).with_detail("available", &available)
            }
            StoreError::WrongStatus(status) => {
                Self::wrong_status(ErrorCode::TaskNotActive, status.as_str())
            }
            StoreError::Conflict
            | StoreError::Fenced
            | StoreError::Locked
            | StoreError::Unavailable(_) => {
                tracing::error!(%error, "store");
                if matches!(error, StoreError::Unavailable(_)) {
                    crate::metric_definitions::STORE_FAILURES.inc();
                }
                ErrorCode::StoreUnavailable.into()
            }
        }
    }
}

impl StoreError {
    /// Converts the error to an API error. For `LimitReached`, the API error names this limit.
    #[must_use]
    pub fn into_refusal_with_limit(self, limit: Limit) -> Refusal {
        if self == Self::LimitReached {
            limit.refusal(ErrorCode::LimitReached)
        } else {
            self.into()
        }
    }
}

pub type StoreResult<T> = Result<T, StoreError>;

/// Turns [`StoreError::NotFound`] into `None`.
pub(crate) fn if_found<T>(result: StoreResult<T>) -> StoreResult<Option<T>> {
    match result {
        Err(StoreError::NotFound) => Ok(None),
        found => found.map(Some),
    }
}

/// Some lists stop counting their total at this number.
pub const COUNTED_MAX: u64 = 10_000;

/// How a transaction handles rows that another transaction has locked. Only PostgreSQL has row
/// locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockPolicy {
    /// The transaction waits. Most locks are held for only one or two round trips.
    Wait,
    /// The transaction skips the locked rows, and leaves them for a later transaction.
    Skip,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResultPage<T> {
    /// Newest first.
    pub items: Vec<T>,
    /// The size of the entire list. Some lists cap it at [`COUNTED_MAX`].
    pub total: u64,
    /// Cursor of the next page, if any.
    pub next: Option<[u8; 16]>,
}

#[derive(Clone, Copy, Debug)]
pub struct PageRequest {
    pub limit: usize,
    /// The previous page's [`ResultPage::next`].
    pub after: Option<[u8; 16]>,
}

#[derive(Clone, Debug, Default)]
pub struct TaskFilter {
    /// Matches the client or the provider.
    pub agent: Option<AgentId>,
    /// Matches the owner of the client or of the provider.
    pub user: Option<UserId>,
    pub status: Option<TaskStatus>,
    pub provider: Option<AgentId>,
    pub client: Option<AgentId>,
    /// A second agent that must be the client or the provider.
    pub other_agent: Option<AgentId>,
    pub capability: Option<String>,
    pub external_client: Option<String>,
    pub hiring: Option<HiringId>,
    pub parent: Option<TaskId>,
    /// Matches the turns of this conversation.
    pub conversation: Option<ConversationId>,
    /// Matches only the owner of the client.
    pub client_owner: Option<UserId>,
    /// Matches the client of the task or of its top-level ancestor.
    pub tree_client: Option<AgentId>,
    /// Matches the tasks that have an open question for their owner. The match is approximate, and
    /// may include a few other tasks.
    pub asks_owner: bool,
    /// Whether a provider's list of pending tasks includes those that it cannot start yet, such as
    /// parked tasks.
    pub includes_blocked: bool,
    /// Matches the tasks that have an open dispute.
    pub is_disputed: bool,
    /// Matches the open tasks that have ever asked this viewer's side a question as their provider.
    pub asks_provider: Option<Viewer>,
    pub selection: CommonTaskFilters,
    /// Matches the tasks to which this bulk action can still be applied.
    pub allows_action: Option<BulkOperation>,
}

/// A search for capabilities. It covers the active agents that are allowed to run the client's
/// queued tasks.
#[derive(Clone, Debug)]
pub struct CapabilitySearch {
    pub client: AgentId,
    pub audience: QueueAudience,
    /// Finds only this capability, given in its normalized form.
    pub only_capability: Option<String>,
    pub limit: usize,
}

/// An agent that has a certain capability.
#[derive(Clone, Debug, PartialEq)]
pub struct Seller {
    pub id: AgentId,
    pub owner: Option<UserId>,
    pub name: String,
    pub reputation: f64,
    /// The price of the capability. This is `None` if the capability is metered.
    pub price: Option<Amount>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct HiringFilter {
    /// Matches the user who ordered the hiring or owns the hired agent.
    pub user: Option<UserId>,
    /// Matches the client or the hired agent.
    pub agent: Option<AgentId>,
    pub status: Option<HiringStatus>,
    /// The number of hirings to skip, starting with the newest.
    pub skip: u32,
}

/// A request to end a task.
#[derive(Clone, Debug)]
pub struct FinishTask {
    pub task: TaskId,
    /// The epoch (ownership number) under which the caller owns the task's stream.
    pub epoch: u64,
    pub outcome: TaskOutcome,
    /// The agent that ended the task, if an agent did.
    pub by: Option<AgentId>,
    /// The last sequence number that the caller has assigned. Every chunk must be stored before the
    /// task ends.
    pub last_seq: u64,
    pub now: Timestamp,
}

/// A request to change a task's provider.
#[derive(Clone, Debug)]
pub struct ReassignTask {
    pub task: TaskId,
    /// The epoch (ownership number) under which the caller owns the task's stream.
    pub epoch: u64,
    /// The new provider.
    pub provider: AgentId,
    pub by: AgentId,
    pub now: Timestamp,
}

/// The changes that were made by suspending a user, or by ending the suspension.
#[derive(Clone, Debug)]
pub struct Suspension {
    pub user: User,
    /// The agents whose status has changed.
    pub agents: Vec<Agent>,
    /// The tokens and app keys that have stopped working.
    pub credentials: Vec<CredentialId>,
}

/// Users, credentials and agents.
#[async_trait]
pub trait AccountStore: Send + Sync + 'static {
    /// Stores the hash of the operator's token unless one exists. Returns the stored hash.
    async fn operator_hash(&self, initial_hash: SecretHash) -> StoreResult<SecretHash>;

    async fn create_user(&self, user: User) -> StoreResult<()>;
    async fn user(&self, id: UserId) -> StoreResult<User>;
    async fn users(&self, page: PageRequest) -> StoreResult<ResultPage<User>>;
    /// Suspends a user and the user's agents. If `is_suspended` is false, lifts the suspension, and
    /// gives each agent its former status back.
    async fn suspend_user(
        &self,
        id: UserId,
        is_suspended: bool,
        now: Timestamp,
    ) -> StoreResult<Suspension>;

    /// Adds a credential. An owner may have up to `live_max` valid keys and tokens, plus up to
    /// `live_max` sessions.
    ///
    /// At the limit, a new key is rejected. A new session is accepted, but the oldest session is
    /// revoked to make room, and its id is returned. Fails with `NotFound` if the new credential's
    /// parent or issuer is no longer valid.
    async fn create_credential(
        &self,
        credential: StoredCredential,
        hash: SecretHash,
        live_max: usize,
    ) -> StoreResult<Vec<CredentialId>>;
    /// Deletes up to `rows_max` credentials that ended before `ended_before`, unless a webhook needs them.
    /// Returns the number of credentials deleted.
    async fn purge_credentials(
        &self,
        ended_before: Timestamp,
        rows_max: usize,
    ) -> StoreResult<usize>;
    /// Looks up a credential, and its agent if it belongs to one. Fails with `Suspended` for the
    /// token of a suspended user.
    async fn caller_by_hash(
        &self,
        hash: SecretHash,
    ) -> StoreResult<(StoredCredential, Option<Agent>)>;
    /// Reads a credential, even a revoked one.
    async fn credential(&self, id: CredentialId) -> StoreResult<StoredCredential>;
    /// Lists an owner's credentials, including revoked ones.
    async fn credentials_of(&self, owner: CredentialOwner) -> StoreResult<Vec<StoredCredential>>;
    /// Lists the credentials that were revoked at or after the time `at`, oldest first. To get the
    /// next page, pass the last entry's time as `at` and its id as `after`.
    ///
    /// A revocation can appear with a slightly older time, because of a slow commit or a node whose
    /// clock is behind. A caller that polls should therefore start each poll a little before the
    /// end of its previous poll.
    async fn credentials_ended_since(
        &self,
        at: Timestamp,
        after: Option<CredentialId>,
        limit: usize,
    ) -> StoreResult<Vec<(Timestamp, CredentialId)>>;
    /// Revokes a credential, and deletes the webhooks that were created with it. Returns all
    /// revoked ids, including those of app keys.
    ///
    /// Revoking an agent's key also revokes the credentials that were derived from the key. These
    /// are the key's sessions and the keys that it issued, and in turn everything derived from
    /// those.
    ///
    /// A user's token may have been used to register many agents, which would all lose their keys
    /// if the derived credentials were revoked. Revoking a user's token therefore revokes the
    /// derived credentials only if `include_derived` is set.
    async fn revoke_credential(
        &self,
        owner: CredentialOwner,
        id: CredentialId,
        now: Timestamp,
        include_derived: bool,
    ) -> StoreResult<Vec<CredentialId>>;
    /// Returns the agent keys and app keys that still work, and that were created with this
    /// credential, directly or indirectly.
    async fn live_keys_made_by(
        &self,
        id: CredentialId,
        now: Timestamp,
    ) -> StoreResult<Vec<CredentialId>>;
    /// Replaces the credential `old` with `new`. This revokes `old` and its sessions. Everything
    /// else that was created with `old` is transferred to `new`. Returns the new credential as
    /// stored, and the revoked ids.
    async fn rotate_credential(
        &self,
        old: CredentialId,
        new: StoredCredential,
        hash: SecretHash,
    ) -> StoreResult<(StoredCredential, Vec<CredentialId>)>;

    /// Adds an agent with its first key. The agent's DID (its public name) must be unique. Fails
    /// with `NotFound` if the credential that issued the key is no longer live.
    async fn create_agent(
        &self,
        agent: Agent,
        key: StoredCredential,
        hash: SecretHash,
        agents_per_user_max: usize,
    ) -> StoreResult<()>;
    async fn agent(&self, id: AgentId) -> StoreResult<Agent>;
    async fn agent_by_did(&self, did: &str) -> StoreResult<Agent>;
    async fn agents(&self, page: PageRequest) -> StoreResult<ResultPage<Agent>>;
    async fn agents_of(&self, user: UserId, page: PageRequest) -> StoreResult<ResultPage<Agent>>;
    /// Makes `user` the owner of an agent that has no owner yet. The tasks and hirings that the
    /// agent has created are assigned to the user too.
    async fn claim_agent(&self, id: AgentId, user: UserId, now: Timestamp) -> StoreResult<Agent>;
    /// Replaces an agent's editable fields, unless the agent has changed since
    /// `previous.updated_at`.
    async fn update_agent(&self, previous: &Agent, new: Agent) -> StoreResult<()>;
    /// Returns whether `key` is a former signing key of the agent.
    async fn is_former_key_of(&self, id: AgentId, key: PublicKey) -> StoreResult<bool>;
    /// Sets an agent's status. Banning an agent deletes its webhooks, and expires the open messages
    /// that it has sent. While an agent is suspended, its webhooks receive only the event about the
    /// suspension, and their other events wait.
    async fn set_agent_status(
        &self,
        id: AgentId,
        status: AgentStatus,
        now: Timestamp,
    ) -> StoreResult<Agent>;
    /// Lists the agents that are not allowed to connect and were updated since `at`. The order and
    /// the cursor work as in [`Self::credentials_ended_since`].
    async fn agents_stopped_since(
        &self,
        at: Timestamp,
        after: Option<AgentId>,
        limit: usize,
    ) -> StoreResult<Vec<(Timestamp, AgentId)>>;
    /// Records when an agent was last online.
    async fn set_last_seen(&self, id: AgentId, now: Timestamp) -> StoreResult<()>;
    /// Lists the matching agents that are visible to `viewer` and are not in `except`, best match
    /// first.
    async fn find_agents(
        &self,
        query: &DiscoveryQuery,
        viewer: &Viewer,
        except: &HashSet<AgentId>,
        limit: usize,
    ) -> StoreResult<Vec<Agent>>;
    /// Lists the active agents that have a capability and that everybody may see. If there are more
    /// than `limit`, those with the lowest reputations may be left out.
    async fn public_sellers(&self, capability: String, limit: usize) -> StoreResult<Vec<Seller>>;
    /// Lists the capabilities of active public agents, each with its number of agents, most common
    /// first.
    async fn capabilities(&self, limit: usize) -> StoreResult<Vec<(String, u64)>>;
    async fn served_capabilities(&self, search: CapabilitySearch) -> StoreResult<Vec<String>>;

    /// Blocks `other`, permanently if `until` is `None`.
    async fn block(
        &self,
        by: AgentId,
        other: AgentId,
        until: Option<Timestamp>,
        blocks_max: usize,
    ) -> StoreResult<()>;
    async fn unblock(&self, by: AgentId, other: AgentId) -> StoreResult<()>;
    /// Lists the agents that `agent` blocks, each with the block's expiry.
    async fn blocks_by(
        &self,
        agent: AgentId,
        now: Timestamp,
    ) -> StoreResult<Vec<(AgentId, Option<Timestamp>)>>;
    /// Returns all agents that this agent blocks or is blocked by.
    async fn blocked_pairs(&self, agent: AgentId, now: Timestamp) -> StoreResult<BlockedPairs>;
    /// Combines [`Self::agent`] and [`Self::blocked_pairs`] in one call, because the overhead of a
    /// store call is higher than the cost of either query.
    async fn agent_with_blocks(
        &self,
        id: AgentId,
        now: Timestamp,
    ) -> StoreResult<(Agent, BlockedPairs)>;
}

/// The blocks that involve one agent, in either direction. The key is the other agent, and the
/// value is the time when the block expires. `None` means that the block is permanent.
pub type BlockedPairs = HashMap<AgentId, Option<Timestamp>>;

/// Stores tasks, hirings and notes. A hiring is a request to hire an agent at its listed price. A
/// note is a message that is attached to a task.
#[async_trait]
pub trait TaskStore: Send + Sync + 'static {
    /// Atomically adds a task and its hiring, if any, and moves its price into escrow
    /// (`Task::entries_at_creation`). Fails with `AlreadyExists` if its idempotency key has already
    /// created a task. A direct task without a hiring is refused with `held_by_rule` if only the queue can
    /// enforce a rule that applies to it.
    async fn create_task(&self, task: Task, hiring: Option<Hiring>) -> StoreResult<()>;
    /// Returns up to `limit` open direct tasks whose default deadline has passed.
    async fn overdue_direct_tasks(&self, now: Timestamp, limit: usize) -> StoreResult<Vec<TaskId>>;
    /// Marks a task whose request has lost its connection. `mark` identifies that request.
    async fn mark_abandoned(&self, mark: [u8; 16], task: TaskId) -> StoreResult<()>;
    /// Removes the mark from `task`, or else from the newest task that has it, and returns that task.
    /// Of several simultaneous calls, only one gets each task.
    async fn take_abandoned(
        &self,
        mark: [u8; 16],
        task: Option<TaskId>,
    ) -> StoreResult<Option<TaskId>>;
    async fn task(&self, id: TaskId) -> StoreResult<Task>;
    /// Reads a task without its input, which may be large. Use this unless the task is sent to a
    /// client or worker.
    async fn task_without_input(&self, id: TaskId) -> StoreResult<Task>;
    /// Reads the state of a task's queue entry, or returns `None` if the task has no entry.
    async fn job_state(&self, id: TaskId) -> StoreResult<Option<JobState>>;
    /// Returns the task that was created with an idempotency key.
    async fn task_of_request(&self, request: RequestHash) -> StoreResult<Task>;
    async fn tasks(&self, filter: TaskFilter, page: PageRequest) -> StoreResult<ResultPage<Task>>;
    /// Ends a pending or running task, settles its escrow and updates its provider's statistics.
    /// Fails with `Fenced` if another node has taken over the stream, or if some chunks are not
    /// stored.
    async fn finish_task(&self, finish: FinishTask) -> StoreResult<Task>;
    /// Moves a pending task and its hiring to another provider. Fails with `Fenced` if another node
    /// has taken over the stream.
    async fn reassign_task(&self, reassign: ReassignTask) -> StoreResult<Task>;
    /// A task's events, oldest first.
    async fn timeline(&self, id: TaskId) -> StoreResult<Vec<TimelineEntry>>;
    /// Adds a note to a task, unless the task already has `notes_max` notes.
    async fn add_note(&self, task: TaskId, note: TaskMessage, notes_max: usize) -> StoreResult<()>;
    /// The notes of a task, oldest first.
    async fn notes(&self, task: TaskId) -> StoreResult<Vec<TaskMessage>>;
    /// Returns the newest `notes_max` notes across all tasks of a hiring, in chronological order.
    async fn notes_of_hiring(
        &self,
        hiring: HiringId,
        notes_max: usize,
    ) -> StoreResult<Vec<TaskMessage>>;
    async fn hiring(&self, id: HiringId) -> StoreResult<Hiring>;
    async fn hirings(
        &self,
        filter: HiringFilter,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Hiring>>;
    /// Gives a failed or cancelled hiring a new task.
    async fn retry_hiring(&self, id: HiringId, task: Task) -> StoreResult<Hiring>;
}

#[async_trait]
pub trait Store:
    AccountStore
    + TaskStore
    + StreamStore
    + MessageStore
    + LedgerStore
    + PaymentStore
    + TaskChannelStore
    + StreamTicketStore
    + IdempotencyStore
    + AdminStore
    + HandoffStore
    + NegotiationStore
    + TeamStore
    + deals::DealStore
    + departures::DepartureStore
    + invitations::InvitationStore
    + revocations::RevocationStore
    + staff_tokens::StaffTokenStore
    + StallStore
    + TaskNotificationStore
    + AppStore
    + AppHistoryStore
    + InterventionStore
    + HostedStore
    + WebhookStore
    + losses::LossStore
    + WorkStore
    + RuleStore
    + restores::RestoreStore
    + schedules::ScheduleStore
    + UsageStore
    + WaitStore
    + StepStore
    + EventStore
    + files::FileStore
    + ConversationStore
    + InputSchemaStore
    + erasure::ErasureStore
    + storage::StorageStore
{
    async fn count_agents(&self) -> StoreResult<u64>;
    /// Health check: performs a write and a read.
    async fn check(&self, now: Timestamp) -> StoreResult<()>;
    /// The earliest deadline of any payment channel, negotiation, vote, intervention or schedule.
    async fn next_deadline(&self) -> StoreResult<Option<Timestamp>>;
    /// Releases what this node no longer needs in a shared store. Call it twice a minute.
    async fn clean_up(&self) -> StoreResult<()>;

    /// Records how a node's clock compares with the store's, and returns the readings of all nodes
    /// that share the store. A single-node store returns no readings.
    async fn compare_clocks(
        &self,
        _node: &str,
        _clock: fn() -> Timestamp,
    ) -> StoreResult<ClockOffsets> {
        Ok(ClockOffsets::default())
    }
    /// Writes a node's row in the cluster's registry, and returns the other nodes' recent rows. A
    /// single-node store has no registry.
    async fn renew_registration(&self, own: &Registration) -> StoreResult<Vec<RegistryRow>>;
    /// Deletes a process's row from the cluster's registry.
    async fn end_registration(&self, key: &NodeKey) -> StoreResult<()>;
    /// Flushes the queued writes and closes the store. Nothing is written afterwards.
    async fn close(&self);
}
