//! The rules for webhooks: the events, their payloads, the retry schedule and the permitted
//! addresses. The code does no I/O, and the time and randomness are arguments.
//!
//! A *delivery* is one event for one webhook. A failed delivery is retried for
//! `webhooks.keep_trying_ms`, with a last attempt at the end of that period. The limit on the
//! number of attempts is only a safeguard, which the default schedule never reaches.

pub mod address;
mod events;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::agents::account::CredentialOwner;
use crate::base::backoff::Backoff;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::derive_id;
use crate::base::ids::{CredentialId, DeliveryId, WebhookId};
use crate::base::json::Json;
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;
use crate::tasks::record::TaskStatus;

pub use self::events::{WebhookEvent, without_content};

text_forms! {
    /// The events to which a webhook can subscribe. A variant's position determines its bit in
    /// stored subscriptions, so new variants must go at the end.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum WebhookEventKind {
        /// A task was created.
        TaskCreated = "task.created",
        /// A provider has claimed a task, which starts the task.
        TaskClaimed = "task.claimed",
        /// A task has begun. Sent together with `task.claimed`.
        TaskInProgress = "task.in_progress",
        /// A task was completed.
        TaskCompleted = "task.completed",
        /// A task has failed.
        TaskFailed = "task.failed",
        /// A task's client has cancelled the task.
        TaskCancelled = "task.cancelled",
        /// A payment channel is disputed. Sent together with `payment.disputed`, for receivers that
        /// know only this name.
        TaskDisputed = "task.disputed",
        /// One agent has paid another. For example, an escrow was released, a payment channel
        /// transfer was executed, or a channel's payout differed from its balances.
        PaymentConfirmed = "payment.confirmed",
        /// The operator put money into an account.
        PaymentDeposited = "payment.deposited",
        /// The operator took money out of an account.
        WithdrawalProcessed = "withdrawal.processed",
        /// The operator changed an agent's status.
        AgentStatusChanged = "agent.status_changed",
        /// A message ran out of retries without being acknowledged.
        MessageDeadLetter = "message.dead_letter",
        /// The webhook's owner has requested a test. Sent regardless of the webhook's
        /// subscriptions.
        Test = "webhook.test",
        /// A payment channel is disputed.
        PaymentDisputed = "payment.disputed",
        /// The provider of an open task has been offline for a long time.
        TaskStalled = "task.stalled",
        /// The provider of a stalled task is back online, or work on the task has continued.
        TaskResumed = "task.resumed",
        /// A task has returned to its queue.
        TaskRequeued = "task.requeued",
        /// A task has run out of tries or time.
        TaskDeadLetter = "task.dead_letter",
        /// A task has questions for its client.
        TaskInputNeeded = "task.input_needed",
        /// All or part of a task's payment went back to the client.
        TaskRefunded = "task.refunded",
        /// A task's client has disputed the task.
        TaskDisputeOpened = "task.dispute_opened",
        /// A task's dispute was closed.
        TaskDisputeClosed = "task.dispute_closed",
        /// A message expired while it was waiting for its recipient.
        MessageExpired = "message.expired",
        /// A schedule was deleted together with its conversation.
        ScheduleDeletedWithConversation = "schedule.deleted_with_conversation",
        /// A member of a team has escalated a problem to the team's owner.
        TeamEscalated = "team.escalated",
    }
}

impl WebhookEventKind {
    /// The event's bit in [`WebhookEventSet`].
    #[must_use]
    pub const fn bit(self) -> u32 {
        1 << self as u32
    }

    const fn from_task_status(status: TaskStatus) -> Self {
        match status {
            TaskStatus::Pending => Self::TaskCreated,
            TaskStatus::InProgress => Self::TaskInProgress,
            TaskStatus::Completed => Self::TaskCompleted,
            TaskStatus::Failed => Self::TaskFailed,
            TaskStatus::Cancelled => Self::TaskCancelled,
        }
    }
}

/// A set of events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WebhookEventSet(u32);

impl WebhookEventSet {
    /// Parses event names; an empty list means all. Fails on an unknown name.
    pub fn parse(names: &[String]) -> Result<Self, Refusal> {
        if names.is_empty() {
            return Ok(Self(u32::MAX));
        }

        let mut bits = 0;
        for name in names {
            let kind = WebhookEventKind::parse(name)
                .filter(|kind| *kind != WebhookEventKind::Test)
                .ok_or_else(|| {
                    let names: Vec<_> = Self(u32::MAX).names();
                    Refusal::field(
                        ErrorCode::InvalidPayload,
                        "events",
                        "must contain only known event names",
                    )
                    .with_detail("events", &names)
                })?;
            bits |= kind.bit();
        }

        Ok(Self(bits))
    }

    /// Returns the bit mask that the store saves.
    #[must_use]
    pub const fn bits(self) -> u32 {
        self.0
    }

    #[must_use]
    pub const fn from_bits(bits: u32) -> Self {
        Self(bits)
    }

    #[must_use]
    pub fn names(self) -> Vec<&'static str> {
        let subscribed = WebhookEventKind::ALL
            .iter()
            .filter(|kind| **kind != WebhookEventKind::Test && self.0 & kind.bit() != 0);
        subscribed.map(|kind| kind.as_str()).collect()
    }
}

#[derive(Clone, PartialEq, Eq)]
pub struct Webhook {
    pub id: WebhookId,
    /// The webhook receives the events that concern this owner.
    pub owner: CredentialOwner,
    /// The credential that created the webhook. Revoking that credential deletes the webhook. This
    /// is `None` for webhooks from releases that did not record it.
    pub creator_credential: Option<CredentialId>,
    pub url: String,
    /// The secret is stored unhashed, because it is needed to sign deliveries.
    pub secret: String,
    pub events: WebhookEventSet,
    pub created_at: Timestamp,
    /// The time since which every delivery to this webhook has failed. `None` if the webhook is not
    /// failing.
    pub failing_since: Option<Timestamp>,
    pub disabled_at: Option<Timestamp>,
    pub lost_events: Option<LostEvents>,
}

/// The events that a webhook will never receive, because its queue was full, their deliveries
/// kept failing, or their tasks were erased.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct LostEvents {
    /// How many events were lost since the webhook was created.
    pub count: u64,
    /// The `created_at` of the oldest lost event.
    pub first_at: Timestamp,
    /// The `created_at` of the newest lost event.
    pub last_at: Timestamp,
}

impl LostEvents {
    /// Describes the loss of one event.
    #[must_use]
    pub const fn one(created_at: Timestamp) -> Self {
        Self {
            count: 1,
            first_at: created_at,
            last_at: created_at,
        }
    }

    /// Counts another lost event.
    pub fn include(&mut self, created_at: Timestamp) {
        self.count += 1;
        self.first_at = self.first_at.min(created_at);
        self.last_at = self.last_at.max(created_at);
    }
}

impl std::fmt::Debug for Webhook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the secret, and the URL, which may contain one.
        f.debug_struct("Webhook")
            .field("id", &self.id)
            .field("owner", &self.owner)
            .finish_non_exhaustive()
    }
}

/// The number of partitions in a webhook's delivery queue. The first ten bits of a delivery's id
/// select its partition, so deliveries are spread evenly. The queue's size limit is enforced for
/// each partition, because counting one partition is cheaper than counting the whole queue.
const PARTITIONS: usize = 1_024;
/// The maximum number of pending deliveries in one partition. Further events are lost. A webhook
/// with 100,000 pending deliveries has 98 in an average partition, and almost never a full one.
pub const PENDING_PER_PARTITION_MAX: usize = 160;
/// The number of attempts that each webhook's log retains.
pub const LOGGED_ATTEMPTS_MAX: usize = 100;
/// Larger task output is omitted from the payload.
pub const OUTPUT_BYTES_MAX: usize = 16 * 1024;
/// Allowed length of a user-chosen secret.
pub const SECRET_CHARS: std::ops::RangeInclusive<usize> = 8..=256;
pub const URL_BYTES_MAX: usize = 2_048;

/// Returns the first and last id of the partition that contains a delivery.
#[must_use]
pub fn partition_range(delivery: DeliveryId) -> ([u8; 16], [u8; 16]) {
    let id = u128::from_be_bytes(*delivery.as_bytes());
    let bits_within_partition = u128::MAX >> PARTITIONS.ilog2();
    let first = id & !bits_within_partition;
    let last = id | bits_within_partition;
    (first.to_be_bytes(), last.to_be_bytes())
}

/// Returns the due time to store for a delivery's first attempt. A receiver may keep rejecting some
/// events, and their retries must not delay new events. Deliveries are sent in order of due time,
/// so this time is deliberately far in the past. Every first attempt is then sent before any retry.
#[must_use]
pub fn first_attempt_due_ms(created_at: Timestamp) -> i64 {
    created_at.unix_ms().saturating_sub(1 << 52)
}

/// An event on its way to a webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebhookDelivery {
    /// The id is the same in every attempt.
    pub id: DeliveryId,
    pub event: String,
    /// See [`WebhookEvent::subject`]. `None` for a test.
    pub subject: Option<[u8; 16]>,
    pub data: Json,
    pub created_at: Timestamp,
    /// Attempts made so far.
    pub attempts: u32,
}

impl WebhookDelivery {
    /// Returns an id that is the same for every webhook that receives this event. With it, a receiver
    /// can recognize duplicates while it has two webhooks, for example to replace a secret.
    #[must_use]
    pub fn event_id(&self) -> DeliveryId {
        let Some(subject) = &self.subject else {
            return self.id;
        };
        let time = self.created_at.unix_ms().to_be_bytes();
        DeliveryId::from_bytes(derive_id(&[self.event.as_bytes(), subject, &time]))
    }

    /// Builds the body of the HTTP request. This is the text that is signed with the webhook's
    /// secret. `lost_events` tells the receiver what its webhook has lost so far.
    #[must_use]
    pub fn body(&self, lost_events: Option<LostEvents>) -> Json {
        #[derive(Serialize)]
        struct Body<'a> {
            id: DeliveryId,
            event_id: DeliveryId,
            event: &'a str,
            created_at: Timestamp,
            data: &'a Json,
            #[serde(skip_serializing_if = "Option::is_none")]
            lost_events: Option<LostEvents>,
        }

        Json::from_value(&Body {
            id: self.id,
            event_id: self.event_id(),
            event: &self.event,
            created_at: self.created_at,
            data: &self.data,
            lost_events,
        })
    }
}

/// Settings of webhooks, under `[webhooks]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WebhookSettings {
    /// The private networks that webhooks are allowed to call, in CIDR notation.
    pub allow_private: Vec<String>,
    /// The timeout for one delivery attempt.
    pub timeout_ms: u64,
    /// The delay before the first retry. The delay doubles with each retry, and varies randomly by
    /// up to 25%.
    pub retry_base_ms: u64,
    /// The maximum delay between retries.
    pub retry_max_ms: u64,
    /// The maximum number of times that the node tries to deliver one event. The node also gives up
    /// after `webhooks.keep_trying_ms`. With the default settings, that time limit is reached
    /// first.
    pub attempts_max: u32,
    /// How long the node keeps retrying a delivery. The last attempt is made at the end of this
    /// period. If it fails too, Muster raises the alert `webhook_events_lost`.
    pub keep_trying_ms: i64,
    /// If all deliveries to a webhook fail for this long, the webhook is disabled.
    pub disable_after_ms: i64,
    /// How often the node checks for deliveries that are due.
    pub poll_ms: u64,
    /// The maximum number of webhook requests that one node sends at once. Each user is limited to
    /// a quarter of this number. In a cluster, a user's requests on all nodes count towards that
    /// quarter. Each webhook receives one request at a time.
    pub in_flight_max: usize,
}

impl Default for WebhookSettings {
    fn default() -> Self {
        Self {
            allow_private: Vec::new(),
            timeout_ms: 10_000,
            retry_base_ms: 1_000,
            retry_max_ms: 3_600_000,
            attempts_max: 60,
            keep_trying_ms: 86_400_000,
            disable_after_ms: 3 * 86_400_000,
            poll_ms: 500,
            in_flight_max: 256,
        }
    }
}

/// The result of a delivery attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliveryAttempt {
    pub at: Timestamp,
    /// The HTTP status, if there was a response.
    pub status: Option<u16>,
    /// Why there was no response.
    pub error: Option<String>,
    pub duration_ms: u64,
}

impl DeliveryAttempt {
    /// Whether the response was 2xx. Redirects are not followed and count as failures.
    #[must_use]
    pub fn is_success(&self) -> bool {
        self.status
            .is_some_and(|status| (200..300).contains(&status))
    }
}

/// A delivery's state after an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WebhookAttemptOutcome {
    Delivered,
    /// Retry at this time.
    Retry(Timestamp),
    /// No more retries.
    Dead,
}

impl WebhookAttemptOutcome {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Delivered => "delivered",
            Self::Retry(_) => "retry",
            Self::Dead => "dead",
        }
    }
}

/// Decides what happens after a delivery attempt. Returns the delivery's next state, the time since
/// which the webhook has been failing, and whether to disable the webhook.
///
/// `wait_ms` is a delay that the receiver requested, which is honoured up to
/// `webhooks.retry_max_ms`. `random_byte` supplies the jitter.
#[must_use]
pub fn after_attempt(
    settings: &WebhookSettings,
    webhook: &Webhook,
    delivery: &WebhookDelivery,
    attempted: &DeliveryAttempt,
    wait_ms: Option<u64>,
    now: Timestamp,
    random_byte: u8,
) -> (WebhookAttemptOutcome, Option<Timestamp>, bool) {
    if attempted.is_success() {
        return (WebhookAttemptOutcome::Delivered, None, false);
    }

    let failing_since = webhook.failing_since.unwrap_or(attempted.at);
    let should_disable = now.ms_since(failing_since) >= settings.disable_after_ms;
    let attempts = delivery.attempts.saturating_add(1);
    let backoff = Backoff {
        first_ms: settings.retry_base_ms,
        max_ms: settings.retry_max_ms,
    };

    let delay_ms = backoff.jittered_ms(attempts - 1, 75..=125, random_byte);
    let delay_ms = delay_ms.max(wait_ms.unwrap_or_default().min(settings.retry_max_ms));
    let give_up_at = delivery.created_at.plus_ms(settings.keep_trying_ms);
    let retry_at = now
        .plus_ms(i64::try_from(delay_ms.max(1)).unwrap_or(i64::MAX))
        .min(give_up_at);

    let is_exhausted = attempts >= settings.attempts_max || now >= give_up_at;
    let next = if is_exhausted || should_disable {
        WebhookAttemptOutcome::Dead
    } else {
        WebhookAttemptOutcome::Retry(retry_at)
    };
    (next, Some(failing_since), should_disable)
}

#[cfg(test)]
mod tests;
