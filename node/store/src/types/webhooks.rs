//! The deliveries of webhooks. A delivery is queued in the transaction that causes its event, such
//! as `create_task` or `apply_batch`.

use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::ids::{DeliveryId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::webhooks::{DeliveryAttempt, Webhook, WebhookAttemptOutcome, WebhookDelivery};

/// The webhooks that a caller may read and delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WebhookScope {
    /// All webhooks. This is the operator's scope.
    Everybody,
    /// The webhooks that this agent or user owns directly.
    OwnedBy(CredentialOwner),
    /// A user's own webhooks, and those of the user's agents.
    UserAndAgents(UserId),
}

/// A delivery leased exclusively to one sender.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeasedDelivery {
    pub webhook: Webhook,
    pub delivery: WebhookDelivery,
    pub lease: u64,
}

/// The result of attempting a claimed delivery.
#[derive(Clone, Debug)]
pub struct DeliveryResult {
    pub delivery: DeliveryId,
    pub event: String,
    /// The number of the attempt, starting at 1.
    pub attempt: u32,
    pub attempted: DeliveryAttempt,
    pub next: WebhookAttemptOutcome,
    /// When the webhook started failing.
    pub failing_since: Option<Timestamp>,
    /// Set if this attempt disables the webhook.
    pub disabled_at: Option<Timestamp>,
}

/// An entry of a webhook's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttemptEntry {
    pub delivery: DeliveryId,
    pub event: String,
    /// The number of the attempt, starting at 1.
    pub attempt: u32,
    pub attempted: DeliveryAttempt,
    /// `delivered`, `retry` or `dead`.
    pub outcome: String,
}
