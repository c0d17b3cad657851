//! Retention and erasure. Each call does a small part, and may be repeated.

use std::collections::BTreeMap;

use async_trait::async_trait;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::{
    AgentId, ConversationId, CredentialId, PaymentChannelId, TaskId, TeamId, UserId,
};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::Task;
use smol_str::SmolStr;

use super::StoreResult;

/// The id of an agent or of a user.
pub type AccountId = [u8; 16];
/// A task's end and its id.
pub type ExpiryCursor = (Timestamp, TaskId);

/// How many records of one kind a refusal names.
pub const NAMED_MAX: usize = 20;

/// The account that an erasure removes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Subject {
    User(UserId),
    Agent(AgentId),
    /// An external client of this agent.
    EndUser(AgentId, String),
}

impl Subject {
    #[must_use]
    pub fn account(&self) -> AccountId {
        match self {
            Self::User(user) => *user.as_bytes(),
            Self::Agent(agent) | Self::EndUser(agent, _) => *agent.as_bytes(),
        }
    }
}

/// Money that keeps an account from being erased.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unsettled {
    /// By the id of an agent, or of the user.
    pub balances: BTreeMap<AgentId, Amount>,
    pub escrow: BTreeMap<TaskId, Amount>,
    pub payment_channels: Vec<PaymentChannelId>,
}

/// Tasks to erase with their descendants.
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
}

#[derive(Clone, Debug)]
pub enum TaskBatch {
    /// Empty if this step only prepared the next.
    Deleted(Vec<DeletedTask>),
    /// These tasks have to end first.
    Open(Vec<TaskId>),
    /// This conversation has to be deleted first.
    InConversation(ConversationId),
}

#[derive(Clone, Debug)]
pub struct ExpiredTasks {
    pub deleted: Vec<DeletedTask>,
    /// Whether some had to stay, for their children, an open ancestor or a waiting webhook.
    pub has_spared: bool,
    pub next: ExpiryCursor,
}

#[async_trait]
pub trait ErasureStore: Send + Sync + 'static {
    /// Deletes a batch of tasks, but no turns. PostgreSQL may pass a small `limit`. `None` if none
    /// follows the cursor.
    async fn expire_tasks(
        &self,
        ended_before: Timestamp,
        after: ExpiryCursor,
        limit: usize,
    ) -> StoreResult<Option<ExpiredTasks>>;
    /// The open tasks among a task, its ancestors and its descendants.
    async fn open_relatives(&self, task: TaskId) -> StoreResult<Vec<TaskId>>;
    /// `None` once none is left.
    async fn erase_tasks(&self, selection: TaskSelection) -> StoreResult<Option<TaskBatch>>;
    /// Notes what the responses that older nodes have stored are about, so that erasure finds them.
    async fn index_responses(&self) -> StoreResult<()>;

    /// Records an erasure, bans its agents and revokes its credentials. Returns the revoked
    /// credentials.
    async fn begin_erasure(
        &self,
        subject: Subject,
        now: Timestamp,
    ) -> StoreResult<Result<Vec<CredentialId>, Unsettled>>;
    async fn pending_erasures(&self) -> StoreResult<Vec<Subject>>;
    async fn end_erasure(&self, subject: Subject) -> StoreResult<()>;
    /// A user comes after their agents.
    async fn accounts_of(&self, subject: Subject) -> StoreResult<Vec<AccountId>>;
    /// Some of the open tasks that they have given or taken, without inputs.
    async fn open_tasks_of(&self, accounts: Vec<AccountId>) -> StoreResult<Vec<Task>>;
    /// Returns who is out of which team; nobody once it is done.
    async fn leave_teams(&self, accounts: Vec<AccountId>) -> StoreResult<Vec<(TeamId, AgentId)>>;
    /// Returns whether more may be left.
    async fn erase_account_rows(&self, accounts: Vec<AccountId>) -> StoreResult<bool>;
    /// Removes users' text from an account's entries in the ledger.
    async fn erase_references(&self, account: AccountId) -> StoreResult<()>;
    /// Whether any agent lists a capability.
    async fn is_offered(&self, normalized_capability: String) -> StoreResult<bool>;
    /// Deletes accounts. No row may refer to them any more.
    async fn delete_accounts(&self, accounts: Vec<AccountId>)
    -> StoreResult<Result<(), Unsettled>>;

    /// Empties the embedded store's journals, which may hold copies of deleted rows.
    async fn clear_journals(&self) -> StoreResult<()>;
    /// Gives a little of the embedded store's free room back. Returns whether there was any.
    async fn shrink(&self) -> StoreResult<bool>;
}
