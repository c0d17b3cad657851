//! What the retention and the erasure of data select and report.

use std::collections::BTreeMap;

use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::{
    AgentId, AppId, ConversationId, FileId, PaymentChannelId, ScheduleId, TaskId, UserId,
};
use muster_protocol::base::time::Timestamp;
use serde::Serialize;
use smol_str::SmolStr;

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
