//! Builds the webhook events for changes of tasks and agents, movements of money, disputes,
//! undeliverable messages, deleted schedules and escalations.
//!
//! Two events have a second name. `task.claimed` is sent with every `task.in_progress`.
//! `task.disputed` is sent with every `payment.disputed`, for receivers that know only the name
//! `task.disputed`.
//!
//! `payment.confirmed` contains the gross amount and the fee, and goes to the payer, the payee and
//! their owners. Credits and debits go to the account's holder. `message.dead_letter` goes to the
//! sender and the recipient.
//!
//! A *dead letter* is a task or message that ran out of tries. A *payment channel* holds the
//! deposits with which two agents pay each other.

use serde::Serialize;
use sha2::{Digest, Sha256};

use super::{OUTPUT_BYTES_MAX, WebhookEventKind};
use crate::agents::agent::Agent;
use crate::base::amount::Amount;
use crate::base::ids::{AgentId, DeliveryId, LedgerEntryId, ScheduleId, TaskId, UserId, WebhookId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::messages::message::{AgentMessage, MessageStatus};
use crate::money::ledger::{LedgerAccount, LedgerEntry, LedgerEntryKind};
use crate::money::payment_channel::{ChannelStatus, PaymentChannelRecord};
use crate::tasks::lifecycle::event::{JobEffect, ProgressReport};
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::{Task, TaskStatus, TaskView};
use crate::teams::{Team, TeamLogEntry};

/// An event to deliver to webhooks.
#[derive(Clone, Debug)]
pub struct WebhookEvent {
    pub event: WebhookEventKind,
    /// The id of the affected record. The delivery id is derived from this id, the event and the
    /// time.
    pub subject: [u8; 16],
    /// The agents that the event concerns. The webhooks of these agents and of their owners receive
    /// it.
    pub agents: Vec<AgentId>,
    pub users: Vec<UserId>,
    pub data: Json,
    pub at: Timestamp,
}

impl WebhookEvent {
    /// Returns the events for a task that was created or has changed status.
    #[must_use]
    pub fn for_task(task: &Task, is_new: bool) -> Vec<Self> {
        let kinds = match (is_new, task.status) {
            (true, TaskStatus::Pending) => vec![WebhookEventKind::TaskCreated],
            (true, status) => vec![
                WebhookEventKind::TaskCreated,
                WebhookEventKind::from_task_status(status),
            ],
            (false, TaskStatus::InProgress) => {
                vec![
                    WebhookEventKind::TaskClaimed,
                    WebhookEventKind::TaskInProgress,
                ]
            }
            (false, status) => vec![WebhookEventKind::from_task_status(status)],
        };
        Self::for_task_event_kinds(task, kinds)
    }

    /// Returns the events for the changes that were just made to a job (a task's entry in a queue).
    #[must_use]
    pub fn for_job(job: &Job) -> Vec<Self> {
        // The child's own event reports the question of a question turn.
        let Some(task) = job.task().filter(|_| !job.state.waits.is_question_turn) else {
            return Vec::new();
        };

        // Usually every claim by a worker produces an event. The exception is a task that is
        // addressed to one agent and has no lease. Its client is not told when the task moves
        // between that agent's workers, so only the first claim produces an event.
        let shows_claims = job.state.policy.are_claims_visible();
        let event_kinds = |effect: &JobEffect| match effect {
            JobEffect::Claimed(_)
                if shows_claims || job.state.is_first_attempt() && !task.status.is_final() =>
            {
                vec![
                    WebhookEventKind::TaskClaimed,
                    WebhookEventKind::TaskInProgress,
                ]
            }
            JobEffect::Requeued(..) if shows_claims => vec![WebhookEventKind::TaskRequeued],
            JobEffect::Ended(ending, _) => vec![WebhookEventKind::from_task_status(ending.status)],
            JobEffect::Asked(..)
            | JobEffect::Reported(ProgressReport {
                input_needed: Some(true),
                ..
            }) => {
                vec![WebhookEventKind::TaskInputNeeded]
            }
            JobEffect::DeadLetter => vec![WebhookEventKind::TaskDeadLetter],
            JobEffect::Refunded(_) => vec![WebhookEventKind::TaskRefunded],
            JobEffect::DisputeOpened => vec![WebhookEventKind::TaskDisputeOpened],
            JobEffect::DisputeClosed => vec![WebhookEventKind::TaskDisputeClosed],
            _ => Vec::new(),
        };

        // `as_created` is set only if the task is new.
        let mut events = job
            .as_created
            .as_deref()
            .map(|created| Self::for_task(created, true))
            .unwrap_or_default();

        // A new task can be blocked, which means that it must first wait, for example for an
        // earlier task. Do not notify its provider yet, because the provider would start working on
        // it. The provider gets its own `task.created` event when the task can run.
        if job.as_created.as_deref().is_some_and(Task::is_blocked) {
            for event in &mut events {
                event.agents.retain(|agent| *agent != task.provider);
            }
        }

        // A task becomes runnable when its wait ends (`Woken`), or when its owner's limits allow it
        // to start (`AllowedByRules`). A conversation turn (the task for one chat message) also
        // becomes runnable when the turns before it have ended. So does a task whose prerequisite is
        // met, or whose hold is released.
        let was_blocked = task.conversation_if_turn().is_some()
            || job.had_prerequisite()
            || job.effects.contains(&JobEffect::HoldReleased);
        let becomes_runnable = |effect: &JobEffect| {
            matches!(effect, JobEffect::Woken | JobEffect::AllowedByRules)
                || *effect == JobEffect::BecameAvailable && was_blocked
        };
        let may_start = job.state.policy.has_named_provider && !job.is_blocked_by_rule();
        if may_start && job.effects.iter().any(becomes_runnable) {
            let created =
                Self::for_task_event_kinds(task, vec![WebhookEventKind::TaskCreated]).pop();
            events.extend(created.map(|event| Self {
                agents: vec![task.provider],
                users: Vec::new(),
                ..event
            }));
        }

        for effect in &job.effects {
            // A provider is told of a blocked task only when the task can run.
            if let JobEffect::Reassigned {
                provider,
                former_provider,
                ..
            } = effect
                && !task.is_blocked()
            {
                // A later event of the same batch may have reassigned the task again.
                let assigned = Task {
                    provider: *provider,
                    ..task.clone()
                };
                events.extend(Self::for_reassignment(&assigned, *former_provider));
            }
        }

        if job.effects.contains(&JobEffect::AskedProvider)
            && let Some(side) = task.asked_provider()
        {
            events.push(Self {
                event: WebhookEventKind::TaskInputNeeded,
                subject: *task.id.as_bytes(),
                agents: vec![side.agent],
                users: Vec::new(),
                data: task_data(task.worker_view()),
                at: task.updated_at,
            });
        }

        if !job.effects.is_empty() {
            events.extend(Self::for_task_event_kinds(
                task,
                job.effects.iter().flat_map(event_kinds).collect(),
            ));
        }

        events
    }

    /// If the job's task is a child task that has just asked a question, returns the id of its
    /// top-level ancestor (the root task).
    #[must_use]
    pub fn root_to_notify(job: &Job) -> Option<TaskId> {
        let root_id = job.task()?.root()?;
        let has_asked_question = job
            .effects
            .iter()
            .any(|effect| matches!(effect, JobEffect::Asked(..)));
        has_asked_question.then_some(root_id)
    }

    /// Builds the event for a question that a child task asks after its top-level (root) task has
    /// ended. The event goes to the root task's client.
    ///
    /// Returns `None` while the root task is still open. The question is then copied to the root
    /// task, and the root task's own event reports it.
    #[must_use]
    pub fn for_background_question(job: &Job, root: &Task) -> Option<Self> {
        let task = job
            .task()
            .filter(|task| task.client_owner.is_some() && task.client_owner == root.client_owner)?;
        if !root.status.is_final() {
            return None;
        }

        let event =
            Self::for_task_event_kinds(task, vec![WebhookEventKind::TaskInputNeeded]).pop()?;
        Some(Self {
            agents: vec![root.client],
            users: Vec::new(),
            ..event
        })
    }

    fn for_task_event_kinds(task: &Task, kinds: Vec<WebhookEventKind>) -> Vec<Self> {
        let build_event = |event, agents: Vec<AgentId>, data: &Json| Self {
            event,
            subject: *task.id.as_bytes(),
            users: client_users(task, &agents),
            agents,
            data: data.clone(),
            at: task.updated_at,
        };

        let data = task_data(task.view());
        if task.max_price.is_none() {
            let event_for_both =
                |event| build_event(event, vec![task.client, task.provider], &data);
            return kinds.into_iter().map(event_for_both).collect();
        }

        // The client and the provider get separate versions of the event, because only the client
        // may see `max_price`. If one user owns both agents, that user's webhook receives only the
        // first version in the list. The client's version comes first, so that this user sees
        // `max_price`.
        let client_data = task_data(task.client_view());
        let event_for_each_party = |event| {
            [
                build_event(event, vec![task.client], &client_data),
                build_event(event, vec![task.provider], &data),
            ]
        };
        kinds.into_iter().flat_map(event_for_each_party).collect()
    }

    /// Returns the events for a reassigned task. The old provider sees a cancellation, and the new
    /// provider sees a new task. Their WebSockets receive the same events.
    #[must_use]
    pub fn for_reassignment(task: &Task, previous_provider: AgentId) -> Vec<Self> {
        if previous_provider == task.provider {
            return Vec::new();
        }

        let data = task_data(task.view());
        let build_event = |event, agent| Self {
            event,
            subject: *task.id.as_bytes(),
            agents: vec![agent],
            users: Vec::new(),
            data: data.clone(),
            at: task.updated_at,
        };
        vec![
            build_event(WebhookEventKind::TaskCancelled, previous_provider),
            build_event(WebhookEventKind::TaskCreated, task.provider),
        ]
    }

    /// Returns the events for a task whose provider has been offline since `since`.
    #[must_use]
    pub fn for_stalled_task(task: &Task, since: Timestamp, at: Timestamp) -> Vec<Self> {
        Self::for_provider_absence(WebhookEventKind::TaskStalled, task, since, at)
    }

    /// Returns the events for a task whose provider is back after going offline at `since`.
    #[must_use]
    pub fn for_resumed_task(task: &Task, since: Timestamp, at: Timestamp) -> Vec<Self> {
        Self::for_provider_absence(WebhookEventKind::TaskResumed, task, since, at)
    }

    fn for_provider_absence(
        event: WebhookEventKind,
        task: &Task,
        since: Timestamp,
        at: Timestamp,
    ) -> Vec<Self> {
        #[derive(Serialize)]
        struct Data<'a> {
            since: Timestamp,
            task: TaskView<'a>,
        }
        let null = Json::null();
        let build_event = |agents: Vec<AgentId>, view: TaskView<'_>| Self {
            event,
            subject: *task.id.as_bytes(),
            users: client_users(task, &agents),
            agents,
            data: Json::from_value(&Data {
                since,
                task: TaskView {
                    input: &null,
                    ..view
                },
            }),
            at,
        };

        if task.max_price.is_none() {
            return vec![build_event(vec![task.client, task.provider], task.view())];
        }

        vec![
            build_event(vec![task.client], task.client_view()),
            build_event(vec![task.provider], task.view()),
        ]
    }

    /// Returns the event for a change of an agent's status.
    #[must_use]
    pub fn for_agent_status(agent: &Agent) -> Self {
        let data = serde_json::json!({
            "agent": { "id": agent.id, "did": agent.did, "name": agent.name, "status": agent.status.as_str() },
        });
        Self {
            event: WebhookEventKind::AgentStatusChanged,
            subject: *agent.id.as_bytes(),
            agents: vec![agent.id],
            users: Vec::new(),
            data: Json::from_value(&data),
            at: agent.updated_at,
        }
    }

    /// Whether entries of this kind can produce an event. If not, the caller can skip the webhook
    /// lookup.
    #[must_use]
    pub const fn may_have_event(kind: LedgerEntryKind) -> bool {
        kind.may_be_payment() || matches!(kind, LedgerEntryKind::Credit | LedgerEntryKind::Debit)
    }

    /// Returns the event for a ledger entry. A payment's event goes to the payer and the payee. The
    /// event for the operator's credit or debit goes to the account's holder.
    #[must_use]
    pub fn for_ledger_entry(entry: &LedgerEntry) -> Option<Self> {
        let (event, agents, users, payment) = match entry.kind {
            LedgerEntryKind::Credit | LedgerEntryKind::Debit => {
                let (agent, user, delta) =
                    entry
                        .postings
                        .iter()
                        .find_map(|posting| match posting.account {
                            LedgerAccount::Agent(agent) => Some((Some(agent), None, posting.delta)),
                            LedgerAccount::User(user) => Some((None, Some(user), posting.delta)),
                            _ => None,
                        })?;

                let event = match entry.kind {
                    LedgerEntryKind::Credit => WebhookEventKind::PaymentDeposited,
                    _ => WebhookEventKind::WithdrawalProcessed,
                };
                let amount = Amount::from_micros(delta.0.saturating_abs())?;
                let payment = PaymentData {
                    agent_id: agent,
                    user_id: user,
                    ..PaymentData::new(entry, amount)
                };

                (
                    event,
                    agent.into_iter().collect(),
                    user.into_iter().collect(),
                    payment,
                )
            }
            _ => {
                let paid = entry.payment()?;
                let payment = PaymentData {
                    fee: Some(paid.fee),
                    from_agent_id: Some(paid.from),
                    to_agent_id: Some(paid.to),
                    ..PaymentData::new(entry, paid.amount)
                };
                (
                    WebhookEventKind::PaymentConfirmed,
                    vec![paid.from, paid.to],
                    Vec::new(),
                    payment,
                )
            }
        };

        let data = Json::from_value(&serde_json::json!({ "payment": payment }));
        Some(Self {
            event,
            subject: *entry.id.as_bytes(),
            agents,
            users,
            data,
            at: entry.at,
        })
    }

    /// Returns the events for a payment channel that has just been disputed, and no events for a
    /// channel in any other status. A dispute is reported only once, because a disputed channel
    /// does not change again until the dispute is resolved.
    #[must_use]
    pub fn for_payment_channel(channel: &PaymentChannelRecord) -> Vec<Self> {
        let is_disputed = channel.status == ChannelStatus::Disputed;
        let dispute = match &channel.dispute {
            Some(dispute) if is_disputed => dispute,
            _ => return Vec::new(),
        };

        // Omit the evidence, which may be large. The parties can read it from the channel.
        let data = Json::from_value(&serde_json::json!({
            "channel": {
                "id": channel.id, "status": channel.status, "nonce": channel.nonce, "agent_a": channel.agent_a,
                "agent_b": channel.agent_b, "balance_a": channel.balance_a, "balance_b": channel.balance_b,
            },
            "dispute": { "agent_id": dispute.agent_id, "reason": dispute.reason, "at": dispute.at },
        }));

        let build_event = |event| Self {
            event,
            subject: *channel.id.as_bytes(),
            agents: vec![channel.agent_a, channel.agent_b],
            users: Vec::new(),
            data: data.clone(),
            at: dispute.at,
        };
        [
            WebhookEventKind::PaymentDisputed,
            WebhookEventKind::TaskDisputed,
        ]
        .map(build_event)
        .into()
    }

    /// Returns the event for a message that ran out of retries. The event omits the payload, which
    /// the sender and the recipient can fetch by id.
    #[must_use]
    pub fn for_dead_letter(message: &AgentMessage, at: Timestamp) -> Self {
        let kind = WebhookEventKind::MessageDeadLetter;
        Self::for_lost_message(kind, MessageStatus::Failed, message, at)
    }

    /// Builds the event for a message that expired while it was waiting for its recipient.
    #[must_use]
    pub fn for_expired_message(message: &AgentMessage, at: Timestamp) -> Self {
        let kind = WebhookEventKind::MessageExpired;
        Self::for_lost_message(kind, MessageStatus::Expired, message, at)
    }

    fn for_lost_message(
        event: WebhookEventKind,
        status: MessageStatus,
        message: &AgentMessage,
        at: Timestamp,
    ) -> Self {
        let data = serde_json::json!({
            "message": {
                "id": message.id, "type": message.kind, "from_agent_id": message.from, "to_agent_id": message.to,
                "status": status, "retry_count": message.retries, "protocol_version": message.version,
                "delivery_guarantee": message.guarantee, "inserted_at": message.inserted_at,
            },
        });

        Self {
            event,
            subject: *message.id.as_bytes(),
            agents: vec![message.from, message.to],
            users: Vec::new(),
            data: Json::from_value(&data),
            at,
        }
    }

    /// Builds the event for a schedule that was deleted with its conversation. The event has only the
    /// schedule's id, because a later erasure of the end user could not find anything else in it.
    #[must_use]
    pub fn for_deleted_schedule(schedule: ScheduleId, client: AgentId, at: Timestamp) -> Self {
        Self {
            event: WebhookEventKind::ScheduleDeletedWithConversation,
            subject: *schedule.as_bytes(),
            agents: vec![client],
            users: Vec::new(),
            data: Json::from_value(&serde_json::json!({ "schedule": { "id": schedule } })),
            at,
        }
    }

    /// Builds the event that tells a team's owner of an escalation. The event has only ids, because
    /// it can outlast the erasure of the team or of the escalation's author.
    #[must_use]
    pub fn for_escalation(team: &Team, entry: &TeamLogEntry) -> Self {
        let data =
            serde_json::json!({ "team": { "id": team.id }, "escalation": { "id": entry.id } });
        Self {
            event: WebhookEventKind::TeamEscalated,
            subject: *entry.id.as_bytes(),
            agents: vec![team.owner],
            users: Vec::new(),
            data: Json::from_value(&data),
            at: entry.inserted_at,
        }
    }

    /// Returns the id of this event's delivery to a webhook. The id is deterministic, so that the
    /// same event is never queued twice.
    #[must_use]
    pub fn delivery_id(&self, webhook: WebhookId) -> DeliveryId {
        let mut hash = Sha256::new();
        hash.update(webhook.as_bytes());
        hash.update(self.event.as_str().as_bytes());
        hash.update(self.subject);
        hash.update(self.at.unix_ms().to_be_bytes());
        let mut id = [0; 16];
        id.copy_from_slice(hash.finalize().get(..16).unwrap_or(&[0; 16]));
        DeliveryId::from_bytes(id)
    }
}

/// Returns the user who owns the task's client agent, but only if that agent is in `agents`.
/// Otherwise, returns an empty list.
fn client_users(task: &Task, agents: &[AgentId]) -> Vec<UserId> {
    match task.client_owner {
        Some(owner) if agents.contains(&task.client) => vec![owner],
        _ => Vec::new(),
    }
}

/// The payload of a payment event. Fields that do not apply to its kind are omitted.
#[derive(Serialize)]
struct PaymentData<'a> {
    id: LedgerEntryId,
    kind: LedgerEntryKind,
    /// The gross amount, including the fee.
    amount: Amount,
    #[serde(skip_serializing_if = "Option::is_none")]
    fee: Option<Amount>,
    #[serde(skip_serializing_if = "Option::is_none")]
    from_agent_id: Option<AgentId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    to_agent_id: Option<AgentId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    agent_id: Option<AgentId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user_id: Option<UserId>,
    /// The task or payment channel id, or the operator's reference.
    reference: Option<&'a str>,
    at: Timestamp,
}

impl<'a> PaymentData<'a> {
    fn new(entry: &'a LedgerEntry, amount: Amount) -> Self {
        Self {
            id: entry.id,
            kind: entry.kind,
            amount,
            fee: None,
            from_agent_id: None,
            to_agent_id: None,
            agent_id: None,
            user_id: None,
            reference: entry.reference.as_deref(),
            at: entry.at,
        }
    }
}

/// Redacts the payload of a `task.cancelled` event whose task is being erased. The payload has the
/// same fields as before, but those that may contain the task's content are null.
#[must_use]
pub fn without_content(data: &Json) -> Json {
    const RETAINED_FIELDS: [&str; 12] = [
        "id",
        "status",
        "capability",
        "client_agent_id",
        "provider_agent_id",
        "parent_task_id",
        "retry_of",
        "attempt",
        "escrow",
        "created_at",
        "updated_at",
        "completed_at",
    ];

    let data: serde_json::Value = data.parse().unwrap_or_default();
    let fields = data
        .get("task")
        .and_then(serde_json::Value::as_object)
        .into_iter()
        .flatten();

    let redact = |(name, value): (&String, &serde_json::Value)| {
        (
            name.clone(),
            if RETAINED_FIELDS.contains(&name.as_str()) {
                value.clone()
            } else {
                serde_json::Value::Null
            },
        )
    };
    let mut task: serde_json::Map<_, _> = fields.map(redact).collect();
    task.insert("error".into(), serde_json::json!({ "type": "cancelled" }));
    Json::from_value(&serde_json::json!({ "task": task, "output_omitted": false }))
}

/// The payload of a task event. Omits the input, which the client knows, and any large output.
fn task_data(view: TaskView<'_>) -> Json {
    #[derive(Serialize)]
    struct Data<'a> {
        task: TaskView<'a>,
        output_omitted: bool,
    }
    let is_output_too_large = view
        .output
        .is_some_and(|output| output.as_bytes().len() > OUTPUT_BYTES_MAX);
    let null = Json::null();
    let output = if is_output_too_large {
        None
    } else {
        view.output
    };
    Json::from_value(&Data {
        task: TaskView {
            input: &null,
            output,
            ..view
        },
        output_omitted: is_output_too_large,
    })
}
