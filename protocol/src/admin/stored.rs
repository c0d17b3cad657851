//! The rows of the admin lists that are read from the store. They contain no secrets. They also
//! omit full inputs and payloads, which can be large.

use serde::Serialize;
use utoipa::ToSchema;

use super::AgentRef;
use super::payment::TaskPayment;
use super::schedule::ScheduleRow;
use crate::agents::account::{CredentialKind, Scope};
use crate::agents::agent::AgentStatus;
use crate::agents::handlers::Handlers;
use crate::base::amount::Amount;
use crate::base::ids::{
    AgentId, AgreementId, AppId, ConversationId, CredentialId, LedgerEntryId, MessageId,
    NegotiationId, PaymentChannelId, TaskId, TeamId, UserId, WebhookId,
};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::messages::message::MessageStatus;
use crate::money::ledger::{LedgerEntry, LedgerEntryKind};
use crate::money::negotiation::NegotiationStatus;
use crate::money::payment_channel::ChannelStatus;
use crate::realtime::app::AppPermission;
use crate::rules::rule::RuleView;
use crate::tasks::record::TaskStatus;
use crate::tasks::record::dispute::TaskDispute;
use crate::tasks::record::hold_view::HoldView;
use crate::tasks::record::tags::Tags;

#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum StoredRow {
    Agent(AgentRow),
    Task(Box<TaskRow>),
    Queue(QueueRow),
    Rule(Box<RuleView>),
    Schedule(Box<ScheduleRow>),
    Failure(FailureRow),
    Message(MessageRow),
    Team(TeamRow),
    Negotiation(NegotiationRow),
    Balance(BalanceRow),
    Transaction(TransactionRow),
    Payment(PaymentRow),
    StrandedMoney(StrandedMoneyRow),
    PaymentChannel(PaymentChannelRow),
    Webhook(WebhookRow),
    Key(KeyRow),
    App(AppRow),
    AppKey(AppKeyRow),
    Instance(InstanceRow),
    Storage(StorageRow),
}

impl StoredRow {
    /// Returns the row's references to agents, so that the caller can fill in their names.
    pub fn agent_refs_mut(&mut self) -> Vec<&mut AgentRef> {
        match self {
            Self::Task(task) => {
                let others = task.provider.iter_mut().chain(&mut task.sender);
                others.chain([&mut task.client]).collect()
            }
            Self::Team(team) => vec![&mut team.owner],
            Self::Schedule(schedule) => vec![&mut schedule.client],
            Self::Message(message) => vec![&mut message.from, &mut message.to],
            Self::Negotiation(negotiation) => {
                vec![&mut negotiation.client, &mut negotiation.provider]
            }
            Self::Payment(payment) => vec![&mut payment.from, &mut payment.to],
            Self::PaymentChannel(channel) => vec![&mut channel.agent_a, &mut channel.agent_b],
            Self::StrandedMoney(stranded) => stranded.payer.iter_mut().collect(),
            Self::Webhook(webhook) => webhook.agent.iter_mut().collect(),
            _ => Vec::new(),
        }
    }
}

/// One owner's storage usage.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct StorageRow {
    /// Null in the row that totals all agents without an owner and all anonymous instances.
    pub user_id: Option<UserId>,
    pub name: Option<String>,
    /// The last measured size, plus an estimate of the data added since.
    pub stored_bytes: u64,
    pub counted_at: Option<Timestamp>,
    /// The quota. Null if storage is unlimited.
    pub quota_bytes: Option<u64>,
}

/// An agent and its load.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct AgentRow {
    pub id: AgentId,
    pub name: String,
    pub did: String,
    pub owner: Option<UserId>,
    pub status: AgentStatus,
    pub capabilities: Vec<String>,
    pub online: bool,
    /// When its oldest connection opened, if known.
    pub online_since: Option<Timestamp>,
    pub last_seen_at: Option<Timestamp>,
    /// The pending and running tasks that are assigned to the agent.
    pub open_tasks: u64,
    pub tasks_completed: u64,
    pub tasks_failed: u64,
    /// From 0 to 5.
    pub reputation: f64,
    pub base_price: Amount,
    /// The handlers that the agent's workers declared, with options such as the price.
    #[schema(value_type = Object)]
    pub handlers: Handlers,
}

/// A task without its input and output.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct TaskRow {
    pub id: TaskId,
    /// The task that created this task as its child. Null for a top-level task.
    pub parent_task_id: Option<TaskId>,
    pub status: TaskStatus,
    pub capability: String,
    pub client: AgentRef,
    /// The agent that runs the task. Null until a worker takes the task.
    pub provider: Option<AgentRef>,
    /// The agent whose message, offer or vote the task handles. The `client` of such a task is the recipient.
    pub sender: Option<AgentRef>,
    /// The id of the realtime peer whose direct message the task handles.
    pub sender_peer_id: Option<String>,
    /// Whether it waits in a queue for a worker.
    pub waiting: bool,
    /// What the task is waiting for: `input`, `tasks`, `time`, `rule`, `budget`, `event`, `turn`, `steps` or `cleanup`.
    /// The value `turn` means that the task waits for an earlier turn of its conversation, or for
    /// an earlier cleanup. With `steps`, a cleanup waits for the steps of the ended task to stop. With
    /// `cleanup`, a retry waits for a cleanup. Waiting for a worker is not listed here.
    pub waiting_for: Vec<String>,
    /// The name of the rule that keeps the task from starting. A rule is a limit that an owner puts
    /// on tasks.
    pub held_by: Option<String>,
    /// Present while running the task could repeat, skip or mismatch an effect.
    pub hold: Option<HoldView>,
    pub tags: Tags,
    /// Whether the task is stuck. A task is stuck if it has been pending for
    /// `limits.provider_absent_ms`, or if its provider has been offline for that long.
    pub stuck: bool,
    /// The first words of its input.
    pub preview: String,
    /// The end user for whom the task was submitted.
    pub external_client: Option<String>,
    /// The conversation that the task belongs to, if the task answers a message in a conversation.
    pub conversation_id: Option<ConversationId>,
    /// Null if it costs nothing.
    pub payment: Option<TaskPayment>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dispute: Option<TaskDispute>,
    /// Attempts that failed or were lost.
    pub tries: u32,
    /// The time from the task's creation to its end. Null while the task is open.
    pub duration_ms: Option<i64>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

/// Failed tasks with the same capability, error and step.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct FailureRow {
    pub capability: String,
    /// The error type. For a task that ran out of tries, this is the type of its last error.
    pub error_type: Option<String>,
    pub failed_step: Option<String>,
    pub count: u64,
    /// The newest task in the group.
    pub task_id: TaskId,
    /// The beginning of that task's error message.
    pub message: Option<String>,
    pub created_at: Timestamp,
}

/// The open tasks of one capability.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct QueueRow {
    pub capability: String,
    /// The version that a worker needs for these tasks.
    pub version: Option<u32>,
    pub waiting: u64,
    /// Tasks that are scheduled for later, or wait for a retry.
    pub delayed: u64,
    /// Tasks that are held, or that may not start yet because of a rule, which is a limit that an
    /// owner puts on tasks.
    pub held: u64,
    pub running: u64,
    /// When the oldest task started waiting.
    pub oldest_at: Option<Timestamp>,
    /// The number of the caller's workers for this capability. A worker asks for tasks either over
    /// a socket or with a request that waits for a task. Each such socket or request counts as one
    /// worker.
    pub workers: usize,
    pub free_slots: usize,
    /// The names of up to 20 workers for this capability. Absent if the row describes only one
    /// handler version.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub worker_names: Vec<String>,
}

/// A message without its payload.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct MessageRow {
    pub id: MessageId,
    pub from: AgentRef,
    pub to: AgentRef,
    /// The message's `type`.
    pub kind: String,
    pub status: MessageStatus,
    pub retries: u32,
    pub reason: Option<String>,
    pub created_at: Timestamp,
}

/// A team of agents.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct TeamRow {
    pub id: TeamId,
    pub name: String,
    /// The agent that created the team.
    pub owner: AgentRef,
    pub members: usize,
    pub open_votes: usize,
    pub created_at: Timestamp,
}

/// A negotiation with its latest offer and its result.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct NegotiationRow {
    pub id: NegotiationId,
    pub client: AgentRef,
    pub provider: AgentRef,
    pub status: NegotiationStatus,
    pub offers: usize,
    pub last_offer: Option<Amount>,
    /// The amount of the agreement, which can differ from every offer. Null without an agreement.
    pub agreed_price: Option<Amount>,
    pub agreement_id: Option<AgreementId>,
    pub updated_at: Timestamp,
}

/// The money of an agent, a user or the platform.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct BalanceRow {
    pub account: AccountRef,
    pub available: Amount,
    /// The amount in escrow for tasks and payment channels.
    pub held: Amount,
}

/// Money that nothing will ever move, because its task, payment channel, agent or user no longer exists.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct StrandedMoneyRow {
    /// The id of the missing task, payment channel, agent or user.
    pub id: String,
    /// `escrow`, `channel`, `agent` or `user`.
    pub kind: String,
    pub amount: Amount,
    /// The agent that put the money in escrow. Null for the other kinds.
    pub payer: Option<AgentRef>,
}

/// A ledger account.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct AccountRef {
    /// `agent`, `user`, `escrow`, `channel`, `fees` or `external`.
    pub kind: String,
    /// The id of the agent, user, task or payment channel.
    pub id: String,
    pub name: Option<String>,
}

/// A ledger entry.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct TransactionRow {
    pub id: LedgerEntryId,
    pub kind: String,
    pub reference: Option<String>,
    pub at: Timestamp,
    /// The entry's postings. Users see only postings to their own account and their agents' accounts.
    pub postings: Vec<PostingRow>,
}

/// A payment from one agent to another, or the refund of one.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct PaymentRow {
    /// The id of the ledger entry.
    pub id: LedgerEntryId,
    /// For a `reversal`, the money went back from `to` to `from`.
    pub kind: LedgerEntryKind,
    /// The payer.
    pub from: AgentRef,
    /// The payee.
    pub to: AgentRef,
    /// The amount, including `fee`.
    pub amount: Amount,
    /// The platform's part of the amount.
    pub fee: Amount,
    /// The id of the task, the payment channel or the rewarded team entry.
    pub reference: Option<String>,
    pub at: Timestamp,
}

impl PaymentRow {
    /// Returns `None` if the entry moves no money between two agents.
    #[must_use]
    pub fn for_ledger_entry(entry: LedgerEntry) -> Option<Self> {
        let payment = entry.payment().or_else(|| entry.reversed_payment())?;
        Some(Self {
            id: entry.id,
            kind: entry.kind,
            from: payment.from.into(),
            to: payment.to.into(),
            amount: payment.amount,
            fee: payment.fee,
            reference: entry.reference,
            at: entry.at,
        })
    }
}

/// A change of one account.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct PostingRow {
    pub account: AccountRef,
    /// A signed decimal amount.
    pub delta: String,
}

/// A payment channel.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct PaymentChannelRow {
    pub id: PaymentChannelId,
    pub status: ChannelStatus,
    pub agent_a: AgentRef,
    pub agent_b: AgentRef,
    pub balance_a: Amount,
    pub balance_b: Amount,
    pub nonce: u64,
    /// Null unless the channel waits for the operator's resolution.
    pub dispute: Option<DisputeRow>,
}

/// Why a payment channel is disputed.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct DisputeRow {
    /// The party that has raised the dispute.
    pub agent_id: AgentId,
    pub reason: String,
    /// The first 2,000 characters of the evidence, as JSON. `GET /admin/payment-channels` returns it in full.
    pub evidence: String,
    pub at: Timestamp,
}

/// A webhook and its delivery status.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct WebhookRow {
    pub id: WebhookId,
    pub agent: Option<AgentRef>,
    pub user_id: Option<UserId>,
    pub url: String,
    /// `active`, `failing` or `disabled`.
    pub status: String,
    /// Deliveries that have not succeeded yet.
    pub waiting: u64,
    /// The number of events that the webhook has lost.
    pub lost: u64,
    /// The last five attempts, newest first.
    pub attempts: Vec<AttemptRow>,
}

/// One call of a webhook.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct AttemptRow {
    pub event: String,
    pub at: Timestamp,
    /// The receiver's HTTP status.
    pub status: Option<u16>,
    pub error: Option<String>,
    pub duration_ms: u64,
    /// `delivered`, `retry` or `dead`.
    pub outcome: String,
}

/// An agent's key or a user's token.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct KeyRow {
    pub id: CredentialId,
    pub kind: CredentialKind,
    pub label: Option<String>,
    pub agent_id: Option<AgentId>,
    pub user_id: Option<UserId>,
    /// The name of the agent or user.
    pub holder: String,
    pub scopes: Vec<Scope>,
    pub created_at: Timestamp,
    pub expires_at: Option<Timestamp>,
    pub revoked_at: Option<Timestamp>,
}

/// An app of the realtime API at `/v1`, which offers pub/sub channels.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct AppRow {
    pub id: AppId,
    pub name: String,
    pub owner: UserId,
    pub created_at: Timestamp,
}

/// A key of an app.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct AppKeyRow {
    /// `sk_id_…` or `pk_live_…`.
    pub id: String,
    pub app_id: AppId,
    pub app_name: String,
    pub label: Option<String>,
    pub channel_patterns: Vec<String>,
    pub actions: Vec<AppPermission>,
    pub created_at: Timestamp,
    pub revoked_at: Option<Timestamp>,
}

/// An instance of a hosted agent that is awake or has stored something.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct InstanceRow {
    pub class: String,
    pub name: String,
    pub state_bytes: u64,
    pub database_bytes: u64,
    pub timer_count: u64,
    /// When it last woke.
    pub started_at: Timestamp,
}

/// An instance with its state and timers.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct InstanceView {
    #[serde(flatten)]
    pub row: InstanceRow,
    /// Null for a Durable Object, which keeps its state in its database.
    pub state: Option<Json>,
    /// The next 100 timers that will run.
    pub timers: Vec<Json>,
}
