//! Storage of webhooks and their deliveries. A delivery is queued in the transaction that causes
//! its event, such as `create_task` or `finish_task`.
//!
//! A *delivery* is one event that is to be sent to one webhook. A *tenant* is the customer that
//! owns the webhook.

use async_trait::async_trait;
use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::ids::{DeliveryId, UserId, WebhookId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::webhooks::{DeliveryAttempt, Webhook, WebhookAttemptOutcome, WebhookDelivery};

use super::{PageRequest, ResultPage, StoreResult};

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

/// Webhooks, their pending deliveries and their attempt logs.
#[async_trait]
pub trait WebhookStore: Send + Sync + 'static {
    /// Adds a webhook, unless its owner already has `webhooks_max`. Fails with `NotFound` if the
    /// creating credential is revoked, or if its agent is suspended or banned.
    async fn create_webhook(&self, webhook: Webhook, webhooks_max: usize) -> StoreResult<Webhook>;
    /// Webhooks, oldest first.
    async fn webhooks(
        &self,
        scope: WebhookScope,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Webhook>>;
    async fn webhook(&self, scope: WebhookScope, id: WebhookId) -> StoreResult<Webhook>;
    /// Makes a disabled webhook receive events again, and returns it. Any other webhook is unchanged.
    async fn enable_webhook(&self, scope: WebhookScope, id: WebhookId) -> StoreResult<Webhook>;
    /// Deletes a webhook and its pending deliveries. Returns the number of those deliveries.
    async fn delete_webhook(&self, scope: WebhookScope, id: WebhookId) -> StoreResult<u64>;
    /// Deletes what is left of removed and disabled webhooks. Gives up on the events of suspended
    /// accounts that have waited since `ended_before`. Returns the number of changed rows, which is
    /// 0 once nothing is left to do.
    async fn purge_webhooks(&self, ended_before: Timestamp, rows_max: usize) -> StoreResult<usize>;
    /// Queues a delivery for one webhook, regardless of its subscriptions.
    async fn queue_delivery(
        &self,
        webhook: WebhookId,
        delivery: WebhookDelivery,
    ) -> StoreResult<()>;
    /// Reserves deliveries for the caller to send, up to `limit` in total. A reservation is called
    /// a *lease*. For each webhook that has no lease yet, the oldest due delivery is leased. No
    /// tenant gets more than `per_tenant_max` leases at once. The leases have the id `lease`, and
    /// expire at `until`.
    async fn claim_deliveries(
        &self,
        now: Timestamp,
        lease: u64,
        until: Timestamp,
        limit: usize,
        per_tenant_max: usize,
    ) -> StoreResult<Vec<LeasedDelivery>>;
    /// Returns whether a leased delivery should still be sent. That is the case if the webhook is
    /// live, the delivery is pending, and no other sender has taken over the lease.
    async fn is_claimed(
        &self,
        webhook: WebhookId,
        delivery: DeliveryId,
        lease: u64,
        now: Timestamp,
    ) -> StoreResult<bool>;
    /// Records an attempt and releases the lease. Fails with `Conflict` if another sender has taken
    /// over the lease, in which case that sender records its own result.
    async fn settle_delivery(
        &self,
        webhook: WebhookId,
        lease: u64,
        result: DeliveryResult,
    ) -> StoreResult<()>;
    /// Recent attempts, newest first.
    async fn attempts_of(&self, webhook: WebhookId, limit: usize)
    -> StoreResult<Vec<AttemptEntry>>;
}
