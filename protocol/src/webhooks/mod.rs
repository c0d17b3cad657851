//! Webhooks: subscribable events, payloads, the retry schedule and permitted addresses. Pure: time
//! and randomness are arguments.
//!
//! A delivery is retried for `webhooks.keep_trying_ms`, with a last attempt at the end of that
//! period. The limit on attempts is a backstop: by default it is higher than the schedule reaches.

pub mod address;
mod events;

use serde::{Deserialize, Serialize};

use crate::agents::account::Owner;
use crate::base::backoff::Backoff;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{CredentialId, DeliveryId, WebhookId};
use crate::base::json::Json;
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;
use crate::tasks::record::TaskStatus;

pub use self::events::{WebhookEvent, without_content};

text_forms! {
    /// What a webhook can be told of.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum EventKind {
        /// A task was created.
        TaskCreated = "task.created",
        /// A task's provider has taken the task on, which begins it.
        TaskClaimed = "task.claimed",
        /// A task has begun. Sent together with `task.claimed`.
        TaskInProgress = "task.in_progress",
        /// A task was completed.
        TaskCompleted = "task.completed",
        /// A task has failed.
        TaskFailed = "task.failed",
        /// A task's client has cancelled the task.
        TaskCancelled = "task.cancelled",
        /// A payment channel is disputed: told with `payment.disputed`, for receivers that know the
        /// public API's names alone.
        TaskDisputed = "task.disputed",
        /// One agent has paid another: an escrow was released, a transfer executed, or a payment
        /// channel paid out otherwise than it stood.
        PaymentConfirmed = "payment.confirmed",
        /// The operator put money into an account.
        PaymentDeposited = "payment.deposited",
        /// The operator took money out of an account.
        WithdrawalProcessed = "withdrawal.processed",
        /// The operator changed an agent's status.
        AgentStatusChanged = "agent.status_changed",
        /// A message was given up.
        MessageDeadLetter = "message.dead_letter",
        /// A webhook's owner tries the webhook out. Sent regardless of its subscriptions.
        Test = "webhook.test",
        /// A payment channel is disputed. Behind the others, whose bits are stored.
        PaymentDisputed = "payment.disputed",
        /// The provider of an open task is gone for long.
        TaskStalled = "task.stalled",
        /// A stalled task's provider is back, or the task's work goes on.
        TaskResumed = "task.resumed",
        /// A task waits in its queue again.
        TaskRequeued = "task.requeued",
        /// A task has run out of tries or time.
        TaskDeadLetter = "task.dead_letter",
        /// A task has questions for its client.
        TaskInputNeeded = "task.input_needed",
    }
}

impl EventKind {
    /// The event's bit in [`Events`].
    #[must_use]
    pub const fn bit(self) -> u32 {
        1 << self as u32
    }

    const fn of_status(status: TaskStatus) -> Self {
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
pub struct Events(u32);

impl Events {
    /// Parses event names; an empty list means all. Fails on an unknown name.
    pub fn of(names: &[String]) -> Result<Self, Refusal> {
        if names.is_empty() {
            return Ok(Self(u32::MAX));
        }

        let mut bits = 0;
        for name in names {
            let known = EventKind::parse(name)
                .filter(|kind| *kind != EventKind::Test)
                .ok_or_else(|| {
                    let names: Vec<_> = Self(u32::MAX).names();
                    Refusal::field(
                        ErrorCode::InvalidPayload,
                        "events",
                        "must contain only known event names",
                    )
                    .with("events", &names)
                })?;
            bits |= known.bit();
        }

        Ok(Self(bits))
    }

    /// The events as the store's column holds them.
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
        let named = EventKind::ALL
            .iter()
            .filter(|kind| **kind != EventKind::Test && self.0 & kind.bit() != 0);
        named.map(|kind| kind.as_str()).collect()
    }
}

#[derive(Clone, PartialEq, Eq)]
pub struct Webhook {
    pub id: WebhookId,
    /// The webhook receives the events that concern this owner.
    pub owner: Owner,
    /// The credential that created it, with which it ends. `None` for webhooks that predate this
    /// field.
    pub made_by: Option<CredentialId>,
    /// When the credential that made the webhook expires.
    pub ends_at: Option<Timestamp>,
    pub url: String,
    /// Signs deliveries, so it is stored unhashed.
    pub secret: String,
    pub events: Events,
    pub created_at: Timestamp,
    /// The start of the current run of failures.
    pub failing_since: Option<Timestamp>,
    pub disabled_at: Option<Timestamp>,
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

/// Partitions of a webhook's queue, by the uniformly distributed first byte of the delivery id.
/// Enqueueing counts one partition instead of the whole queue.
const PARTS: usize = 256;
/// Pending deliveries per partition; further events are dropped.
pub const PART_MAX: usize = 64;
/// Maximum pending deliveries per webhook. Below 10,000, partitions rarely overflow.
pub const WAITING_MAX: usize = PARTS * PART_MAX;
/// Attempts kept in each webhook's log.
pub const ATTEMPTS_KEPT: usize = 100;
/// Larger task output is omitted from the payload.
pub const OUTPUT_BYTES_MAX: usize = 16 * 1024;
/// Allowed length of a user-chosen secret.
pub const SECRET_CHARS: std::ops::RangeInclusive<usize> = 8..=256;
pub const URL_BYTES_MAX: usize = 2_048;

/// The id range of a delivery's partition.
#[must_use]
pub fn part_of(delivery: DeliveryId) -> ([u8; 16], [u8; 16]) {
    let [part, ..] = *delivery.as_bytes();
    let mut first = [0; 16];
    let mut last = [u8::MAX; 16];
    first[0] = part;
    last[0] = part;
    (first, last)
}

/// The stored due time of a first attempt. It sorts before all retries, so a receiver that rejects
/// one kind of event still gets the others promptly.
#[must_use]
pub fn first_due(created_at: Timestamp) -> i64 {
    created_at.unix_ms().saturating_sub(1 << 52)
}

/// An event on its way to a webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// Stable across retries.
    pub id: DeliveryId,
    pub event: String,
    pub data: Json,
    pub created_at: Timestamp,
    /// Attempts made so far.
    pub attempts: u32,
}

impl Delivery {
    /// The body, which is what is signed.
    #[must_use]
    pub fn body(&self) -> Json {
        #[derive(Serialize)]
        struct Body<'a> {
            id: DeliveryId,
            event: &'a str,
            created_at: Timestamp,
            data: &'a Json,
        }

        Json::of(&Body {
            id: self.id,
            event: &self.event,
            created_at: self.created_at,
            data: &self.data,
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
    /// period.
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
pub struct Attempted {
    pub at: Timestamp,
    /// The HTTP status, if there was a response.
    pub status: Option<u16>,
    /// Why there was no response.
    pub error: Option<String>,
    pub duration_ms: u64,
}

impl Attempted {
    /// Whether the response was 2xx. Redirects are not followed and count as failures.
    #[must_use]
    pub fn arrived(&self) -> bool {
        self.status
            .is_some_and(|status| (200..300).contains(&status))
    }
}

/// A delivery's state after an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    Delivered,
    /// Retry at this time.
    Retry(Timestamp),
    /// No more retries.
    Dead,
}

impl Next {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Delivered => "delivered",
            Self::Retry(_) => "retry",
            Self::Dead => "dead",
        }
    }
}

/// Returns the delivery's next state, since when its webhook has been failing, and whether to
/// disable the webhook. `wait_ms` is the receiver's requested delay, honoured up to the maximum
/// backoff. `chance` supplies the jitter.
#[must_use]
pub fn after_attempt(
    settings: &WebhookSettings,
    webhook: &Webhook,
    delivery: &Delivery,
    attempted: &Attempted,
    wait_ms: Option<u64>,
    now: Timestamp,
    chance: u8,
) -> (Next, Option<Timestamp>, bool) {
    if attempted.arrived() {
        return (Next::Delivered, None, false);
    }

    let since = webhook.failing_since.unwrap_or(attempted.at);
    let disabled = now.ms_since(since) >= settings.disable_after_ms;
    let attempts = delivery.attempts.saturating_add(1);
    let backoff = Backoff {
        first_ms: settings.retry_base_ms,
        max_ms: settings.retry_max_ms,
    };
    let pause = backoff.jittered_ms(attempts - 1, 75..=125, chance);
    let pause = pause.max(wait_ms.unwrap_or_default().min(settings.retry_max_ms));
    let end = delivery.created_at.plus_ms(settings.keep_trying_ms);
    let due = now
        .plus_ms(i64::try_from(pause.max(1)).unwrap_or(i64::MAX))
        .min(end);
    let over = attempts >= settings.attempts_max || now >= end;
    let next = if over || disabled {
        Next::Dead
    } else {
        Next::Retry(due)
    };
    (next, Some(since), disabled)
}

#[cfg(test)]
mod tests;
