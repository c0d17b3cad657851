//! The port to the store: one method per transaction. Decisions are made by `muster-protocol` and
//! by callers; the store compares and sets, and refuses what no longer fits. Time is an argument.
//! Every backend passes the same conformance suite.

mod admin;
mod app_history;
mod apps;
mod conversations;
pub mod deals;
pub mod erasure;
mod events;
pub mod figures;
pub mod files;
mod handoffs;
mod hosted;
mod idempotency;
mod input_schemas;
mod interventions;
pub mod invitations;
mod ledger;
mod messages;
mod negotiations;
mod news;
mod payments;
pub mod restores;
mod rules;
pub mod schedules;
mod stalls;
mod steps;
pub mod storage;
mod stream_tickets;
mod streams;
mod task_channel;
mod teams;
mod usage;
mod waits;
mod webhooks;
mod work;

use std::collections::{HashMap, HashSet};

use async_trait::async_trait;
use muster_protocol::agents::account::{Credential, Owner, SecretHash, User};
use muster_protocol::agents::agent::{Agent, AgentStatus};
use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::discovery::Query;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, ConversationId, CredentialId, HiringId, TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::clocks::Clocks;
use muster_protocol::cluster::feature::Feature;
use muster_protocol::limits::Limit;
use muster_protocol::signing::PublicKey;
use muster_protocol::tasks::bulk::Action;
use muster_protocol::tasks::hiring::{Hiring, HiringStatus};
use muster_protocol::tasks::record::payment::RequestHash;
use muster_protocol::tasks::record::terms::QueueAudience;
use muster_protocol::tasks::record::{Ending, Note, Task, TaskStatus, TimelineEntry};
use muster_protocol::tasks::selection::Selection;

pub use self::admin::{AdminQuery, AdminStore};
pub use self::app_history::{AppHistoryStore, ChannelSpan, SavedPosition, SubscriptionKey};
pub use self::apps::{AppStore, AppUsage};
pub use self::conversations::{
    ConversationStore, ErasedTasks, HistoryRequest, StateKey, StoredTurn, TurnRemoval,
};
pub use self::events::{EventFilter, EventStore, Recipients};
pub use self::figures::FigureStore;
pub use self::handoffs::HandoffStore;
pub use self::hosted::{AgentClass, ClassOwner, DueTimer, HostedStore, NewTimer};
pub use self::idempotency::{IdempotencyStore, KeyedRequest};
pub use self::input_schemas::InputSchemaStore;
pub use self::interventions::InterventionStore;
pub use self::ledger::LedgerStore;
pub use self::messages::{
    Accepted, Mail, MessageFilter, MessageStore, NewMessage, Outcome, Party, Settle, Waiting,
    queued_bytes,
};
pub use self::negotiations::{NegotiationFilter, NegotiationStore};
pub use self::news::NewsStore;
pub use self::payments::PaymentStore;
pub use self::rules::RuleStore;
pub use self::stalls::{StallStore, UnattendedTask};
pub use self::steps::{StepList, StepSelection, StepStore};
pub use self::stream_tickets::{StreamTicket, StreamTicketStore};
pub use self::streams::{
    Append, AppendDone, CREATED_EPOCH, Saved, StreamHead, StreamStore, TaskSteps, Urgency,
};
pub use self::task_channel::{
    ChannelState, ChunkRange, CloseStream, NOBODY, StoredChunk, TaskChannelStore,
};
pub use self::teams::TeamStore;
pub use self::usage::{Reported, UsageStore};
pub use self::waits::WaitStore;
pub use self::webhooks::{AttemptEntry, Claim, Settled, WebhookScope, WebhookStore};
pub use self::work::{ChildOrigin, DueWork, LaneCount, Orphan, WorkGroup, WorkStore};

/// Why a transaction failed. Nothing was changed, unless the database became unreachable during the
/// commit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    #[error("not found")]
    NotFound,
    #[error("already exists")]
    AlreadyExists,
    /// The owner's quota for this kind of record is used up.
    #[error("limit reached")]
    LimitReached,
    /// The task is not in the expected state. Carries the actual one.
    #[error("the task is {}", .0.as_str())]
    WrongStatus(TaskStatus),
    /// The record changed since it was read.
    #[error("the record changed after it was read, so the update was not saved")]
    Conflict,
    /// A debit exceeds the account's balance. Carries the available amount.
    #[error("insufficient balance")]
    InsufficientBalance(Amount),
    /// A rule that can only be checked under the transaction's locks has refused the change.
    #[error("{0}")]
    Refused(Box<Refusal>),
    /// Another owner has claimed the stream: the caller's epoch or seq is stale.
    #[error("the write was rejected because another node has taken over from this node")]
    Fenced,
    /// The credential's user is suspended.
    #[error("the user is suspended")]
    Suspended,
    /// Another transaction has held a lock for longer than this one may wait.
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
            StoreError::Suspended => Self::saying(
                ErrorCode::Unauthenticated,
                "this credential belongs to a suspended user",
            ),
            StoreError::InsufficientBalance(available) => {
                Self::new(ErrorCode::InsufficientBalance).with("available", &available)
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
    /// Converts the error to a refusal, which for `LimitReached` names this limit.
    #[must_use]
    pub fn at(self, limit: Limit) -> Refusal {
        if self == Self::LimitReached {
            limit.refusal(ErrorCode::LimitReached)
        } else {
            self.into()
        }
    }
}

pub type StoreResult<T> = Result<T, StoreError>;

/// Turns [`StoreError::NotFound`] into `None`.
pub(crate) fn if_found<T>(read: StoreResult<T>) -> StoreResult<Option<T>> {
    match read {
        Err(StoreError::NotFound) => Ok(None),
        found => found.map(Some),
    }
}

/// Cap on the reported total of a list.
pub const COUNTED_MAX: u64 = 10_000;

/// What a transaction does about rows that another transaction has locked. Only PostgreSQL has such
/// locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Locks {
    /// It waits, since most locks are held for a round trip or two.
    Wait,
    /// It leaves the work that would have to wait for a later transaction.
    Skip,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T> {
    /// Newest first.
    pub items: Vec<T>,
    /// Size of the whole list. Some lists cap it at [`COUNTED_MAX`].
    pub total: u64,
    /// Cursor of the next page, if any.
    pub next: Option<[u8; 16]>,
}

#[derive(Clone, Copy, Debug)]
pub struct PageRequest {
    pub limit: usize,
    /// The previous page's [`Page::next`].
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
    /// A further agent that must be the client or the provider.
    pub with: Option<AgentId>,
    pub capability: Option<String>,
    pub external_client: Option<String>,
    pub hiring: Option<HiringId>,
    pub parent: Option<TaskId>,
    /// Matches the turns of this conversation.
    pub conversation: Option<ConversationId>,
    /// Matches only the owner of the client.
    pub client_owner: Option<UserId>,
    /// Matches the client of the task or of its root.
    pub tree_of: Option<AgentId>,
    /// Matches the tasks with an open question for their owner, and perhaps a few others.
    pub asks_owner: bool,
    pub selection: Selection,
    /// Matches the tasks that this can still be done to.
    pub admits: Option<Action>,
}

/// Looks for the capabilities of the active agents that could take a client's queued tasks.
#[derive(Clone, Debug)]
pub struct CapabilitySearch {
    pub client: AgentId,
    pub audience: QueueAudience,
    /// Finds only this capability, given in its normalized form.
    pub only: Option<String>,
    pub limit: usize,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct HiringFilter {
    /// Matches the user who ordered the hiring or owns the hired agent.
    pub user: Option<UserId>,
    /// Matches the client or the hired agent.
    pub agent: Option<AgentId>,
    pub status: Option<HiringStatus>,
    /// Offset from the newest hiring.
    pub skip: u32,
}

/// A request to end a task.
#[derive(Clone, Debug)]
pub struct Finish {
    pub task: TaskId,
    /// The epoch of the caller's claim on the task's stream.
    pub epoch: u64,
    pub ending: Ending,
    /// The agent that ended the task, if an agent did.
    pub by: Option<AgentId>,
    /// The last seq the caller assigned. Every chunk must be stored before the task ends.
    pub last_seq: u64,
    pub now: Timestamp,
}

/// A request to change a task's provider.
#[derive(Clone, Debug)]
pub struct Reassign {
    pub task: TaskId,
    /// The epoch of the caller's claim on the task's stream.
    pub epoch: u64,
    /// The new provider.
    pub provider: AgentId,
    pub by: AgentId,
    pub now: Timestamp,
}

/// What suspending a user, or ending the suspension, has changed.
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
    async fn operator_hash(&self, first: SecretHash) -> StoreResult<SecretHash>;

    async fn create_user(&self, user: User) -> StoreResult<()>;
    async fn user(&self, id: UserId) -> StoreResult<User>;
    async fn users(&self, page: PageRequest) -> StoreResult<Page<User>>;
    /// Suspends a user and their agents, or gives each its former status.
    async fn suspend_user(
        &self,
        id: UserId,
        is_suspended: bool,
        now: Timestamp,
    ) -> StoreResult<Suspension>;

    /// Adds a credential. An owner may have `live_max` live keys and tokens, plus `live_max`
    /// sessions. At the limit a key is rejected, while a session revokes the oldest one, whose id
    /// is returned. `NotFound`: the parent or issuing credential is no longer live.
    async fn create_credential(
        &self,
        credential: Credential,
        hash: SecretHash,
        live_max: usize,
    ) -> StoreResult<Vec<CredentialId>>;
    /// Deletes up to `rows_max` credentials that ended before `ended_before`, and their webhooks.
    /// Returns the number of credentials deleted.
    async fn purge_credentials(
        &self,
        ended_before: Timestamp,
        rows_max: usize,
    ) -> StoreResult<usize>;
    /// Looks up a credential and, if it belongs to an agent, that agent. `Suspended`: it is a
    /// suspended user's token.
    async fn caller_by_hash(&self, hash: SecretHash) -> StoreResult<(Credential, Option<Agent>)>;
    /// Reads a credential, even a revoked one.
    async fn credential(&self, id: CredentialId) -> StoreResult<Credential>;
    /// Includes revoked credentials.
    async fn credentials_of(&self, owner: Owner) -> StoreResult<Vec<Credential>>;
    /// Revocations since `at`, oldest first; `after` breaks ties at exactly that time. Pollers
    /// should overlap their queries, to allow for clock skew and slow commits.
    async fn credentials_ended_since(
        &self,
        at: Timestamp,
        after: Option<CredentialId>,
        limit: usize,
    ) -> StoreResult<Vec<(Timestamp, CredentialId)>>;
    /// Revokes a credential and deletes the webhooks created with it. For an agent's key, this
    /// cascades to its sessions and the keys it issued, recursively. For a user's token it cascades
    /// only if `derived` is set, since the token may have registered a whole fleet. Returns all
    /// revoked ids, those of app keys too.
    async fn revoke_credential(
        &self,
        owner: Owner,
        id: CredentialId,
        now: Timestamp,
        derived: bool,
    ) -> StoreResult<Vec<CredentialId>>;
    /// Revokes `old` and its sessions, and adds `new` for the same owner, which inherits everything
    /// else created with `old`. Returns the new credential as stored and the revoked ids.
    async fn rotate_credential(
        &self,
        old: CredentialId,
        new: Credential,
        hash: SecretHash,
    ) -> StoreResult<(Credential, Vec<CredentialId>)>;

    /// Adds an agent with its first key. The DID must be unique. `NotFound`: the key's issuer is no
    /// longer live.
    async fn create_agent(
        &self,
        agent: Agent,
        key: Credential,
        hash: SecretHash,
        agents_per_user_max: usize,
    ) -> StoreResult<()>;
    async fn agent(&self, id: AgentId) -> StoreResult<Agent>;
    async fn agent_by_did(&self, did: &str) -> StoreResult<Agent>;
    async fn agents(&self, page: PageRequest) -> StoreResult<Page<Agent>>;
    async fn agents_of(&self, user: UserId, page: PageRequest) -> StoreResult<Page<Agent>>;
    /// Assigns an unowned agent to a user, along with the tasks and hirings it created.
    async fn claim_agent(&self, id: AgentId, user: UserId, now: Timestamp) -> StoreResult<Agent>;
    /// Replaces an agent's own fields, if it has not changed since `read.updated_at`.
    async fn update_agent(&self, read: &Agent, new: Agent) -> StoreResult<()>;
    /// Whether `key` is a former signing key of the agent.
    async fn was_key_of(&self, id: AgentId, key: PublicKey) -> StoreResult<bool>;
    /// Sets an agent's status. A ban deletes its webhooks and expires the messages it has sent that
    /// are still open. During a suspension its webhooks receive only the suspension event.
    async fn set_agent_status(
        &self,
        id: AgentId,
        status: AgentStatus,
        now: Timestamp,
    ) -> StoreResult<Agent>;
    /// Agents barred from connecting and updated since `at`. Ordered and paged like
    /// [`Self::credentials_ended_since`].
    async fn agents_stopped_since(
        &self,
        at: Timestamp,
        after: Option<AgentId>,
        limit: usize,
    ) -> StoreResult<Vec<(Timestamp, AgentId)>>;
    /// Records when an agent was last online.
    async fn set_last_seen(&self, id: AgentId, now: Timestamp) -> StoreResult<()>;
    /// Matching agents visible to `viewer`, best match first, excluding `except`.
    async fn find_agents(
        &self,
        query: &Query,
        viewer: &Viewer,
        except: &HashSet<AgentId>,
        limit: usize,
    ) -> StoreResult<Vec<Agent>>;
    /// Capabilities of active public agents, with agent counts, most common first.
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
    /// The agents that `agent` blocks, with each block's expiry.
    async fn blocks_by(
        &self,
        agent: AgentId,
        now: Timestamp,
    ) -> StoreResult<Vec<(AgentId, Option<Timestamp>)>>;
    /// Everybody an agent blocks or is blocked by.
    async fn blocked_pairs(&self, agent: AgentId, now: Timestamp) -> StoreResult<BlockedPairs>;
    /// [`Self::agent`] and [`Self::blocked_pairs`] together: a call costs more than either query.
    async fn agent_with_blocks(
        &self,
        id: AgentId,
        now: Timestamp,
    ) -> StoreResult<(Agent, BlockedPairs)>;
}

/// The other agent of each block, and when the block expires.
pub type BlockedPairs = HashMap<AgentId, Option<Timestamp>>;

/// Tasks, hirings and their notes.
#[async_trait]
pub trait TaskStore: Send + Sync + 'static {
    /// Atomically adds a task and its hiring, if any, and posts its escrow
    /// (`Task::entries_at_creation`). `AlreadyExists`: the request named in its payment has already
    /// created a task.
    async fn create_task(&self, task: Task, hiring: Option<Hiring>) -> StoreResult<()>;
    async fn task(&self, id: TaskId) -> StoreResult<Task>;
    /// For a caller that sends the task to nobody.
    async fn task_without_input(&self, id: TaskId) -> StoreResult<Task>;
    /// The task created by a request with an idempotency key.
    async fn task_of_request(&self, request: RequestHash) -> StoreResult<Task>;
    async fn tasks(&self, filter: TaskFilter, page: PageRequest) -> StoreResult<Page<Task>>;
    /// Ends a pending or in-progress task, settles its escrow and updates its provider's counts.
    /// `Fenced`: another owner has claimed the stream, or some chunks are not stored.
    async fn finish_task(&self, finish: Finish) -> StoreResult<Task>;
    /// Moves a pending task and its hiring to another provider. `Fenced`: another owner has claimed
    /// the stream.
    async fn reassign_task(&self, reassign: Reassign) -> StoreResult<Task>;
    /// A task's events, oldest first.
    async fn timeline(&self, id: TaskId) -> StoreResult<Vec<TimelineEntry>>;
    /// Adds a note to a task, unless it has `notes_max`.
    async fn add_note(&self, task: TaskId, note: Note, notes_max: usize) -> StoreResult<()>;
    /// The notes of a task, oldest first.
    async fn notes(&self, task: TaskId) -> StoreResult<Vec<Note>>;
    /// The newest notes of all tasks of a hiring, oldest first.
    async fn notes_of_hiring(&self, hiring: HiringId, notes_max: usize) -> StoreResult<Vec<Note>>;
    async fn hiring(&self, id: HiringId) -> StoreResult<Hiring>;
    async fn hirings(&self, filter: HiringFilter, page: PageRequest) -> StoreResult<Page<Hiring>>;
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
    + invitations::InvitationStore
    + StallStore
    + NewsStore
    + AppStore
    + AppHistoryStore
    + InterventionStore
    + HostedStore
    + WebhookStore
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
    /// Whether a node without the feature may return in a rollback, or was in the cluster within
    /// the last minute.
    async fn is_feature_blocked(&self, feature: Feature, is_single_node: bool)
    -> StoreResult<bool>;
    /// Releases what this node no longer needs in a shared store. Call it twice a minute.
    async fn clean_up(&self) -> StoreResult<()>;

    /// Records a node's clock against the store's, and returns the readings of all nodes that share
    /// the store. A single-node store returns none.
    async fn compare_clocks(&self, _node: &str, _clock: fn() -> Timestamp) -> StoreResult<Clocks> {
        Ok(Clocks::default())
    }
    /// Flushes queued writes and closes. Nothing is written afterwards.
    async fn close(&self);
}
