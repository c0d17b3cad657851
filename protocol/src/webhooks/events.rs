//! Webhook events: changes of tasks and agents, money movements, disputes and dead letters.
//!
//! `task.claimed` accompanies `task.in_progress`, because starting a task claims it.
//! `task.disputed` accompanies `payment.disputed`: only payment channels are disputed, but some
//! receivers know only the first name.
//!
//! `payment.confirmed` carries the gross amount and the fee, and goes to payer, payee and their
//! owners. Credits and debits go to the account's holder, `message.dead_letter` to sender and
//! recipient.

use serde::Serialize;
use sha2::{Digest, Sha256};

use super::{EventKind, OUTPUT_BYTES_MAX};
use crate::agents::agent::Agent;
use crate::base::amount::Amount;
use crate::base::ids::{AgentId, DeliveryId, LedgerEntryId, TaskId, UserId, WebhookId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::messages::message::{Message, MessageStatus};
use crate::money::ledger::{Account, Entry, EntryKind};
use crate::money::payment_channel::{Channel, ChannelStatus};
use crate::tasks::lifecycle::event::{Effect, Report};
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::{Task, TaskStatus, TaskView};

/// An event to deliver to webhooks.
#[derive(Clone, Debug)]
pub struct WebhookEvent {
    pub event: EventKind,
    /// The affected record's id. The delivery id derives from it, the event and the time.
    pub subject: [u8; 16],
    /// The agents that the event concerns, and through them their owners.
    pub agents: Vec<AgentId>,
    pub users: Vec<UserId>,
    pub data: Json,
    pub at: Timestamp,
}

impl WebhookEvent {
    /// The events for a task change: one, or two if the task starts or fails at creation.
    #[must_use]
    pub fn of_task(task: &Task, is_new: bool) -> Vec<Self> {
        let kinds = match (is_new, task.status) {
            (true, TaskStatus::Pending) => vec![EventKind::TaskCreated],
            (true, status) => vec![EventKind::TaskCreated, EventKind::of_status(status)],
            (false, TaskStatus::InProgress) => {
                vec![EventKind::TaskClaimed, EventKind::TaskInProgress]
            }
            (false, status) => vec![EventKind::of_status(status)],
        };
        Self::of_kinds(task, kinds)
    }

    /// The events for a job's changes.
    #[must_use]
    pub fn of_job(job: &Job) -> Vec<Self> {
        let Some(task) = job.task() else {
            return Vec::new();
        };

        let shows_claims = job.work.policy.shows_claims();
        let kinds = |effect: &Effect| match effect {
            Effect::Claimed(_)
                if shows_claims || job.work.is_first_attempt() && !task.status.is_final() =>
            {
                vec![EventKind::TaskClaimed, EventKind::TaskInProgress]
            }
            Effect::Requeued(..) if shows_claims => vec![EventKind::TaskRequeued],
            Effect::Ended(ending, _) => vec![EventKind::of_status(ending.status)],
            Effect::Asked(..)
            | Effect::Reported(Report {
                input_needed: Some(true),
                ..
            }) => {
                vec![EventKind::TaskInputNeeded]
            }
            Effect::DeadLetter => vec![EventKind::TaskDeadLetter],
            _ => Vec::new(),
        };

        let mut events = job
            .as_created
            .as_deref()
            .map(|created| Self::of_task(created, true))
            .unwrap_or_default();

        // A provider hears of a task only once it may work on the task.
        if job.as_created.as_deref().is_some_and(Task::is_withheld) {
            events
                .iter_mut()
                .for_each(|event| event.agents.retain(|agent| *agent != task.provider));
        }

        let is_offered = |effect: &Effect| {
            matches!(effect, Effect::Woken | Effect::Admitted)
                || *effect == Effect::Due && task.turn_of().is_some()
        };
        if job.work.policy.is_named && job.effects.iter().any(is_offered) {
            let created = Self::of_kinds(task, vec![EventKind::TaskCreated]).pop();
            events.extend(created.map(|event| Self {
                agents: vec![task.provider],
                users: Vec::new(),
                ..event
            }));
        }

        if !job.effects.is_empty() {
            events.extend(Self::of_kinds(
                task,
                job.effects.iter().flat_map(kinds).collect(),
            ));
        }

        events
    }

    /// The root of a job that has just asked a question.
    #[must_use]
    pub fn root_to_tell(job: &Job) -> Option<TaskId> {
        job.task()?.root().filter(|_| {
            job.effects
                .iter()
                .any(|effect| matches!(effect, Effect::Asked(..)))
        })
    }

    /// The event that tells a root's client of a descendant's question. An open root shows the
    /// question and has its own event.
    #[must_use]
    pub fn of_background_question(job: &Job, root: &Task) -> Option<Self> {
        let task = job
            .task()
            .filter(|task| task.client_owner.is_some() && task.client_owner == root.client_owner)?;
        let event = Self::of_kinds(task, vec![EventKind::TaskInputNeeded])
            .pop()
            .filter(|_| root.status.is_final())?;
        Some(Self {
            agents: vec![root.client],
            users: Vec::new(),
            ..event
        })
    }

    fn of_kinds(task: &Task, kinds: Vec<EventKind>) -> Vec<Self> {
        let happening = |event, agents: Vec<AgentId>, data: &Json| Self {
            event,
            subject: *task.id.as_bytes(),
            users: task
                .client_owner
                .into_iter()
                .filter(|_| agents.contains(&task.client))
                .collect(),
            agents,
            data: data.clone(),
            at: task.updated_at,
        };

        let data = task_data(task.view());
        if task.max_price.is_none() {
            let both = |event| happening(event, vec![task.client, task.provider], &data);
            return kinds.into_iter().map(both).collect();
        }

        // The client's fuller view comes first, because a webhook that covers both parties gets
        // only one.
        let clients = task_data(task.client_view());
        let each = |event| {
            [
                happening(event, vec![task.client], &clients),
                happening(event, vec![task.provider], &data),
            ]
        };
        kinds.into_iter().flat_map(each).collect()
    }

    /// A reassignment: cancelled for the old provider and created for the new one, as on their
    /// sockets.
    #[must_use]
    pub fn of_reassignment(task: &Task, before: AgentId) -> Vec<Self> {
        if before == task.provider {
            return Vec::new();
        }

        let data = task_data(task.view());
        let happening = |event, agent| Self {
            event,
            subject: *task.id.as_bytes(),
            agents: vec![agent],
            users: Vec::new(),
            data: data.clone(),
            at: task.updated_at,
        };
        vec![
            happening(EventKind::TaskCancelled, before),
            happening(EventKind::TaskCreated, task.provider),
        ]
    }

    /// The task's provider has been offline since `since`.
    #[must_use]
    pub fn of_stall(task: &Task, since: Timestamp, at: Timestamp) -> Vec<Self> {
        Self::of_absence(EventKind::TaskStalled, task, since, at)
    }

    /// The provider that went offline at `since` is back.
    #[must_use]
    pub fn of_return(task: &Task, since: Timestamp, at: Timestamp) -> Vec<Self> {
        Self::of_absence(EventKind::TaskResumed, task, since, at)
    }

    fn of_absence(event: EventKind, task: &Task, since: Timestamp, at: Timestamp) -> Vec<Self> {
        #[derive(Serialize)]
        struct Data<'a> {
            since: Timestamp,
            task: TaskView<'a>,
        }
        let null = Json::null();
        let happening = |agents: Vec<AgentId>, view: TaskView<'_>| Self {
            event,
            subject: *task.id.as_bytes(),
            users: task
                .client_owner
                .into_iter()
                .filter(|_| agents.contains(&task.client))
                .collect(),
            agents,
            data: Json::of(&Data {
                since,
                task: TaskView {
                    input: &null,
                    ..view
                },
            }),
            at,
        };

        if task.max_price.is_none() {
            return vec![happening(vec![task.client, task.provider], task.view())];
        }

        vec![
            happening(vec![task.client], task.client_view()),
            happening(vec![task.provider], task.view()),
        ]
    }

    /// An agent's status was changed.
    #[must_use]
    pub fn of_agent(agent: &Agent) -> Self {
        let data = serde_json::json!({
            "agent": { "id": agent.id, "did": agent.did, "name": agent.name, "status": agent.status.as_str() },
        });
        Self {
            event: EventKind::AgentStatusChanged,
            subject: *agent.id.as_bytes(),
            agents: vec![agent.id],
            users: Vec::new(),
            data: Json::of(&data),
            at: agent.updated_at,
        }
    }

    /// Whether entries of this kind can produce an event. If not, the caller can skip the webhook
    /// lookup.
    #[must_use]
    pub const fn tells_of(kind: EntryKind) -> bool {
        kind.may_pay() || matches!(kind, EntryKind::Credit | EntryKind::Debit)
    }

    /// The event for a ledger entry: for payer and payee, or for the holder of an account that the
    /// operator changed.
    #[must_use]
    pub fn of_entry(entry: &Entry) -> Option<Self> {
        let (event, agents, users, payment) = match entry.kind {
            EntryKind::Credit | EntryKind::Debit => {
                let (agent, user, delta) =
                    entry
                        .postings
                        .iter()
                        .find_map(|posting| match posting.account {
                            Account::Agent(agent) => Some((Some(agent), None, posting.delta)),
                            Account::User(user) => Some((None, Some(user), posting.delta)),
                            _ => None,
                        })?;

                let event = match entry.kind {
                    EntryKind::Credit => EventKind::PaymentDeposited,
                    _ => EventKind::WithdrawalProcessed,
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
                let paid = entry.paid()?;
                let payment = PaymentData {
                    fee: Some(paid.fee),
                    from_agent_id: Some(paid.from),
                    to_agent_id: Some(paid.to),
                    ..PaymentData::new(entry, paid.amount)
                };
                (
                    EventKind::PaymentConfirmed,
                    vec![paid.from, paid.to],
                    Vec::new(),
                    payment,
                )
            }
        };

        let data = Json::of(&serde_json::json!({ "payment": payment }));
        Some(Self {
            event,
            subject: *entry.id.as_bytes(),
            agents,
            users,
            data,
            at: entry.at,
        })
    }

    /// The events for a payment channel change: none unless it is now disputed. Any further change
    /// ends that state.
    #[must_use]
    pub fn of_channel(channel: &Channel) -> Vec<Self> {
        let Some(dispute) = channel
            .dispute
            .as_ref()
            .filter(|_| channel.status == ChannelStatus::Disputed)
        else {
            return Vec::new();
        };

        // Omit the evidence, which may be large. The parties can read it from the channel.
        let data = Json::of(&serde_json::json!({
            "channel": {
                "id": channel.id, "status": channel.status, "nonce": channel.nonce, "agent_a": channel.agent_a,
                "agent_b": channel.agent_b, "balance_a": channel.balance_a, "balance_b": channel.balance_b,
            },
            "dispute": { "agent_id": dispute.agent_id, "reason": dispute.reason, "at": dispute.at },
        }));

        let happening = |event| Self {
            event,
            subject: *channel.id.as_bytes(),
            agents: vec![channel.agent_a, channel.agent_b],
            users: Vec::new(),
            data: data.clone(),
            at: dispute.at,
        };
        [EventKind::PaymentDisputed, EventKind::TaskDisputed]
            .map(happening)
            .into()
    }

    /// The dead letter event, for sender and recipient, who can fetch the content by id.
    #[must_use]
    pub fn of_dead_letter(message: &Message, at: Timestamp) -> Self {
        let data = serde_json::json!({
            "message": {
                "id": message.id, "type": message.kind, "from_agent_id": message.from, "to_agent_id": message.to,
                "status": MessageStatus::Failed, "retry_count": message.retries, "protocol_version": message.version,
                "delivery_guarantee": message.guarantee, "inserted_at": message.inserted_at,
            },
        });

        Self {
            event: EventKind::MessageDeadLetter,
            subject: *message.id.as_bytes(),
            agents: vec![message.from, message.to],
            users: Vec::new(),
            data: Json::of(&data),
            at,
        }
    }

    /// The id of its delivery to a webhook. Deterministic, so that nothing is queued twice.
    #[must_use]
    pub fn delivery(&self, webhook: WebhookId) -> DeliveryId {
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

/// The payload of a payment event. Fields that do not apply to its kind are omitted.
#[derive(Serialize)]
struct PaymentData<'a> {
    id: LedgerEntryId,
    kind: EntryKind,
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
    fn new(entry: &'a Entry, amount: Amount) -> Self {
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

/// The payload of a `task.cancelled` event whose task is being erased. It keeps its shape, but only
/// the ids, times and status.
#[must_use]
pub fn without_content(data: &Json) -> Json {
    const KEPT: [&str; 12] = [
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

    let blank = |(name, value): (&String, &serde_json::Value)| {
        (
            name.clone(),
            if KEPT.contains(&name.as_str()) {
                value.clone()
            } else {
                serde_json::Value::Null
            },
        )
    };
    let mut task: serde_json::Map<_, _> = fields.map(blank).collect();
    task.insert("error".into(), serde_json::json!({ "type": "cancelled" }));
    Json::of(&serde_json::json!({ "task": task, "output_omitted": false }))
}

/// The payload of a task event. Omits the input, which the client knows, and any large output.
fn task_data(view: TaskView<'_>) -> Json {
    #[derive(Serialize)]
    struct Data<'a> {
        task: TaskView<'a>,
        output_omitted: bool,
    }
    let is_long = view
        .output
        .is_some_and(|output| output.as_bytes().len() > OUTPUT_BYTES_MAX);
    let null = Json::null();
    let output = view.output.filter(|_| !is_long);
    Json::of(&Data {
        task: TaskView {
            input: &null,
            output,
            ..view
        },
        output_omitted: is_long,
    })
}
