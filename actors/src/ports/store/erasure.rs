//! Deletes expired data, and erases the data of an account or an end user on request. Each call
//! does a small part of the work, and is safe to repeat.
//!
//! An *end user* is a person who uses an app that is built on this server, and has no account of
//! their own. A *journal* is temporary storage for new chunks of task output.

use std::collections::BTreeMap;

use async_trait::async_trait;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::{
    AgentId, AppId, ConversationId, CredentialId, FileId, PaymentChannelId, ScheduleId, TaskId,
    TeamId, UserId,
};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::tasks::record::Task;
use serde::Serialize;
use smol_str::SmolStr;

use super::StoreResult;

/// The id of an agent or of a user.
pub type AccountId = [u8; 16];
/// A position in the list of ended tasks: a task's end time and its id.
pub type ExpiryCursor = (Timestamp, TaskId);

/// If records prevent an erasure, the error lists at most this many of each kind.
pub const LISTED_RECORDS_MAX: usize = 20;
/// An erasure names at most this many sellers. The limit is high, because the sellers cannot be found
/// once the tasks are gone.
pub const LISTED_SELLERS_MAX: usize = 1_000;

/// The account or end user whose data is erased.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ErasureSubject {
    User(UserId),
    Agent(AgentId),
    /// An end user of this agent, identified by the value of `external_client`.
    EndUser(AgentId, String),
}

impl ErasureSubject {
    #[must_use]
    pub fn account(&self) -> AccountId {
        match self {
            Self::User(user) => *user.as_bytes(),
            Self::Agent(agent) | Self::EndUser(agent, _) => *agent.as_bytes(),
        }
    }
}

/// The money that prevents an account from being erased.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnsettledFunds {
    /// The balances by agent id. A user's own balance is listed under the user's id.
    pub balances: BTreeMap<AgentId, Amount>,
    pub escrow: BTreeMap<TaskId, Amount>,
    /// The completed tasks whose payment to these accounts is in review or disputed.
    pub awaited_payments: BTreeMap<TaskId, Amount>,
    pub payment_channels: Vec<PaymentChannelId>,
}

/// The places that may have data about an end user, but where Muster cannot tell whose data it is.
#[derive(Clone, Debug, Default)]
pub struct UnattributedData {
    /// Some classes of hosted agents that have instances.
    pub classes: Vec<SmolStr>,
    /// Some apps that store messages of channels, or questions to a peer with the end user's name.
    pub apps: Vec<AppId>,
}

/// A record that identifies an erased end user or conversation in a backup. The audit log names it,
/// because the log must not contain their names.
#[derive(Clone, Copy, Debug, Serialize)]
pub enum IdentifyingRecord {
    #[serde(rename = "oldest_task")]
    Task(TaskId),
    #[serde(rename = "schedule")]
    Schedule(ScheduleId),
    #[serde(rename = "oldest_file")]
    File(FileId),
}

/// Selects tasks to erase, together with their descendants.
#[derive(Clone, Debug)]
pub enum TaskSelection {
    One(TaskId),
    OfClients(Vec<AccountId>),
    OfEndUser(AgentId, String),
}

#[derive(Clone, Debug)]
pub struct DeletedTask {
    pub id: TaskId,
    pub owner: Option<UserId>,
    pub capability: SmolStr,
    /// If this is `false`, the task had no cleanups.
    pub may_have_cleanups: bool,
}

/// The result of one step in erasing tasks.
#[derive(Clone, Debug)]
pub enum TaskErasureStep {
    /// These tasks were deleted. The list is empty if this step only prepared the next step.
    Deleted(Vec<DeletedTask>),
    /// These tasks have to end first.
    Open(Vec<TaskId>),
    /// These tasks have ended, but their money has to leave escrow first.
    Unsettled(Vec<TaskId>),
    /// These tasks have ended, but their undos have to end first.
    Undoing(Vec<TaskId>),
    /// This conversation has to be deleted first.
    InConversation(ConversationId),
}

#[derive(Clone, Debug)]
pub struct ExpiredTasks {
    pub deleted: Vec<DeletedTask>,
    /// Whether some expired tasks could not be deleted yet. A task may be kept because of its child
    /// tasks, because one of its ancestors is still open, because its price is still in escrow, or
    /// because a webhook delivery about it is pending.
    pub has_skipped_tasks: bool,
    pub next: ExpiryCursor,
}

#[async_trait]
pub trait ErasureStore: Send + Sync + 'static {
    /// Deletes the next page of expired tasks, except conversation turns. If `limit` is small,
    /// PostgreSQL may delete more tasks than that. Returns `None` if there are no expired tasks
    /// after the cursor. Remembers the idempotency keys that are still in force at `now`, so that a
    /// task that reuses one is rejected.
    async fn expire_tasks(
        &self,
        ended_before: Timestamp,
        after: ExpiryCursor,
        limit: usize,
        now: Timestamp,
    ) -> StoreResult<Option<ExpiredTasks>>;
    /// Returns the open tasks among a task, its ancestors and its descendants.
    async fn open_relatives(&self, task: TaskId) -> StoreResult<Vec<TaskId>>;
    /// Returns some of a task's retries, of the tasks that it retries, and of their other retries.
    async fn tasks_linked_by_retries(&self, task: TaskId) -> StoreResult<Vec<TaskId>>;
    /// Returns some of the tasks with an open dispute that erasing this selection would delete.
    async fn disputed_tasks_in(&self, selection: TaskSelection) -> StoreResult<Vec<TaskId>>;
    /// Returns some of the other owners' agents whose child tasks would outlive the erasure of this
    /// selection. For whole accounts, it also returns the agents whose handlers got their messages.
    async fn sellers_with_children(&self, selection: TaskSelection) -> StoreResult<Vec<AgentId>>;
    /// Like [`Self::sellers_with_children`], for the turns of a conversation.
    async fn sellers_in_conversation(&self, id: ConversationId) -> StoreResult<Vec<AgentId>>;
    /// Returns some of the tasks that erasing this selection would delete, and whose payment is in
    /// review.
    async fn reviewed_tasks_in(&self, selection: TaskSelection) -> StoreResult<Vec<TaskId>>;
    /// Returns some of the tasks that erasing this selection would delete, and that an unfinished
    /// undo or a waiting retry still needs.
    async fn tasks_needed_by_undos(&self, selection: TaskSelection) -> StoreResult<Vec<TaskId>>;
    /// Like [`Self::tasks_needed_by_undos`], for the turns of a conversation and their descendants.
    async fn turns_needed_by_undos(&self, id: ConversationId) -> StoreResult<Vec<TaskId>>;
    /// Returns some of the open tasks in which these accounts have registered a cleanup, and some of
    /// their open cleanup tasks.
    async fn pending_cleanups_of(&self, accounts: Vec<AccountId>) -> StoreResult<Vec<TaskId>>;
    /// Returns the money that keeps these accounts from being erased, if there is any.
    async fn unsettled_money(
        &self,
        accounts: Vec<AccountId>,
    ) -> StoreResult<Option<UnsettledFunds>>;
    /// Searches the data of the owner of the end user's agent.
    async fn unattributed_data(
        &self,
        client: AgentId,
        name: String,
    ) -> StoreResult<UnattributedData>;
    async fn record_of_end_user(
        &self,
        end_user: ConversationOwner,
    ) -> StoreResult<Option<IdentifyingRecord>>;
    async fn oldest_turn(&self, conversation: ConversationId) -> StoreResult<Option<TaskId>>;
    /// Returns the newest cleanups that still have their content although their task was erased,
    /// without their inputs. Only the cleanups of this agent's owner are returned.
    async fn unfinished_orphaned_cleanups(&self, agent: AgentId) -> StoreResult<Vec<Task>>;
    /// Erases some of the selected tasks. Returns `None` when none is left.
    async fn erase_tasks(&self, selection: TaskSelection) -> StoreResult<Option<TaskErasureStep>>;
    /// Erases the content of some completed cleanups whose own task was erased. Returns their ids.
    async fn erase_finished_cleanups(&self) -> StoreResult<Vec<TaskId>>;

    /// Records an erasure, bans its agents and revokes its credentials. Returns the revoked
    /// credentials.
    async fn begin_erasure(
        &self,
        subject: ErasureSubject,
        usage_tags: Vec<String>,
        now: Timestamp,
    ) -> StoreResult<Result<Vec<CredentialId>, UnsettledFunds>>;
    async fn pending_erasures(&self) -> StoreResult<Vec<ErasureSubject>>;
    async fn end_erasure(&self, subject: ErasureSubject) -> StoreResult<()>;
    /// Returns the accounts to erase. A user is listed after the user's agents.
    async fn accounts_of(&self, subject: ErasureSubject) -> StoreResult<Vec<AccountId>>;
    /// Returns some of the open tasks that these accounts have submitted or are working on, without
    /// their inputs.
    async fn open_tasks_of(&self, accounts: Vec<AccountId>) -> StoreResult<Vec<Task>>;
    /// Removes these accounts from some of their teams, and returns the removed memberships. The
    /// result is empty when none is left.
    async fn leave_teams(&self, accounts: Vec<AccountId>) -> StoreResult<Vec<(TeamId, AgentId)>>;
    /// Deletes some of these accounts' remaining rows. Returns whether more may be left.
    async fn erase_account_rows(&self, accounts: Vec<AccountId>) -> StoreResult<bool>;
    /// Removes the `reference` texts, which users have written, from an account's ledger entries.
    async fn erase_references(&self, account: AccountId) -> StoreResult<()>;
    /// Returns whether any agent lists this capability.
    async fn is_capability_offered(&self, normalized_capability: String) -> StoreResult<bool>;
    /// Deletes these accounts. Call this only when no other row refers to them.
    async fn delete_accounts(
        &self,
        accounts: Vec<AccountId>,
    ) -> StoreResult<Result<(), UnsettledFunds>>;

    /// Empties SQLite's journals, which may contain copies of deleted rows.
    async fn clear_journals(&self) -> StoreResult<()>;
    /// Returns a small amount of SQLite's unused space to the file system. Returns `false` if there
    /// was no unused space.
    async fn shrink(&self) -> StoreResult<bool>;
}
