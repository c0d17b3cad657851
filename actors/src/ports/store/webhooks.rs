//! Storage of webhooks and deliveries. A delivery is queued in the transaction that causes its
//! event: see `create_task`, `finish_task` and the like in the backends.

use async_trait::async_trait;
use muster_protocol::agents::account::Owner;
use muster_protocol::base::ids::{DeliveryId, UserId, WebhookId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::webhooks::{Attempted, Delivery, Next, Webhook};

use super::{Page, PageRequest, StoreResult};

/// The webhooks that a caller may read and delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WebhookScope {
    /// All webhooks; for the operator.
    Everybody,
    /// An agent's, or a user's own.
    Of(Owner),
    /// A user's own webhooks, and those of the user's agents.
    Under(UserId),
}

/// A delivery leased exclusively to one sender.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    pub webhook: Webhook,
    pub delivery: Delivery,
    pub lease: u64,
}

/// The result of attempting a claimed delivery.
#[derive(Clone, Debug)]
pub struct Settled {
    pub delivery: DeliveryId,
    pub event: String,
    /// Starts at 1.
    pub attempt: u32,
    pub attempted: Attempted,
    pub next: Next,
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
    /// Starts at 1.
    pub attempt: u32,
    pub attempted: Attempted,
    /// `delivered`, `retry` or `dead`.
    pub outcome: String,
}

/// Webhooks, their pending deliveries and their attempt logs.
#[async_trait]
pub trait WebhookStore: Send + Sync + 'static {
    /// Adds a webhook, unless its owner has `webhooks_max`. Returns it as stored, with the expiry
    /// of the credential that created it. `NotFound`: that credential is no longer live, or its
    /// agent is stopped.
    async fn create_webhook(&self, webhook: Webhook, webhooks_max: usize) -> StoreResult<Webhook>;
    /// Webhooks, oldest first.
    async fn webhooks(&self, whose: WebhookScope, page: PageRequest) -> StoreResult<Page<Webhook>>;
    async fn webhook(&self, whose: WebhookScope, id: WebhookId) -> StoreResult<Webhook>;
    /// Deletes a webhook and its pending deliveries.
    async fn delete_webhook(&self, whose: WebhookScope, id: WebhookId) -> StoreResult<()>;
    /// Queues a delivery for one webhook, regardless of its subscriptions.
    async fn queue_delivery(&self, webhook: WebhookId, delivery: Delivery) -> StoreResult<()>;
    /// Claims the oldest due delivery of each unleased webhook, up to `limit` in total. No tenant
    /// gets more than `share` leases at once. The claims are identified by `lease` and expire at
    /// `until`.
    async fn claim_deliveries(
        &self,
        now: Timestamp,
        lease: u64,
        until: Timestamp,
        limit: usize,
        share: usize,
    ) -> StoreResult<Vec<Claim>>;
    /// Whether the webhook is still live, the delivery is still pending, and no other sender has
    /// claimed it.
    async fn is_claimed(
        &self,
        webhook: WebhookId,
        delivery: DeliveryId,
        lease: u64,
        now: Timestamp,
    ) -> StoreResult<bool>;
    /// Records an attempt and releases the lease. `Conflict`: the lease was lost; the new holder
    /// records its own result.
    async fn settle_delivery(
        &self,
        webhook: WebhookId,
        lease: u64,
        settled: Settled,
    ) -> StoreResult<()>;
    /// Recent attempts, newest first.
    async fn attempts_of(&self, webhook: WebhookId, limit: usize)
    -> StoreResult<Vec<AttemptEntry>>;
}
