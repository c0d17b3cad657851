//! Storage of webhooks and deliveries. A delivery is queued in the transaction that causes its event: see
//! `create_task`, `finish_task` and the like in the backends.

use async_trait::async_trait;
use muster_protocol::agents::account::Owner;
use muster_protocol::base::ids::{DeliveryId, UserId, WebhookId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::webhooks::{Attempted, Delivery, Next, Webhook, WebhookEvent};

use super::{Page, PageRequest, StoreResult};

/// Whose webhooks somebody may see and remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Whose {
    /// All there are: the operator.
    Everybody,
    /// An agent's, or a user's own.
    Of(Owner),
    /// A user's own, and those of their agents.
    Under(UserId),
}

/// A delivery that one sender has to itself until its lease ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    pub webhook: Webhook,
    pub delivery: Delivery,
    pub lease: u64,
}

/// What came of a claim.
#[derive(Clone, Debug)]
pub struct Settled {
    pub delivery: DeliveryId,
    /// Name of its event.
    pub event: String,
    /// Which try it was, from 1.
    pub attempt: u32,
    pub attempted: Attempted,
    /// What becomes of it.
    pub next: Next,
    /// Since when its webhook has been failing.
    pub failing_since: Option<Timestamp>,
    /// When the webhook was given up, if it is.
    pub disabled_at: Option<Timestamp>,
}

/// An entry of a webhook's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttemptEntry {
    pub delivery: DeliveryId,
    /// Name of its event.
    pub event: String,
    /// Which try it was, from 1.
    pub attempt: u32,
    pub attempted: Attempted,
    /// `delivered`, `retry` or `dead`.
    pub outcome: String,
}

/// Webhooks, what waits for them, and what came of it.
#[async_trait]
pub trait WebhookStore: Send + Sync + 'static {
    /// Adds a webhook, if its owner has fewer than so many; gives it as it is stored: it ends with what it was made
    /// with. Not found: that is not live any more, or its agent is stopped.
    async fn create_webhook(&self, webhook: Webhook, webhooks_max: usize) -> StoreResult<Webhook>;
    /// Webhooks, oldest first.
    async fn webhooks(&self, whose: Whose, page: PageRequest) -> StoreResult<Page<Webhook>>;
    async fn webhook(&self, whose: Whose, id: WebhookId) -> StoreResult<Webhook>;
    /// Removes a webhook, with all that waits for it.
    async fn delete_webhook(&self, whose: Whose, id: WebhookId) -> StoreResult<()>;
    /// Queues what happened for every webhook that it concerns.
    async fn queue_happening(&self, happening: WebhookEvent) -> StoreResult<()>;
    /// Queues something for one webhook, whatever it is subscribed to.
    async fn queue_delivery(&self, webhook: WebhookId, delivery: Delivery) -> StoreResult<()>;
    /// Claims what is due at `now`: of each webhook that no other claim holds the oldest, at most `limit` in all. The
    /// claims are named by `lease`, and end by themselves at `until`.
    async fn claim_deliveries(
        &self,
        now: Timestamp,
        lease: u64,
        until: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<Claim>>;
    /// Whether a claim still holds: its webhook has not ended, its delivery is still to be sent, and nobody else has
    /// it.
    async fn is_claimed(
        &self,
        webhook: WebhookId,
        delivery: DeliveryId,
        lease: u64,
        now: Timestamp,
    ) -> StoreResult<bool>;
    /// Notes what came of a claim, and gives the webhook free. `Conflict` when the claim has ended meanwhile: whoever
    /// has it now notes what came of theirs.
    async fn settle_delivery(&self, webhook: WebhookId, lease: u64, settled: Settled) -> StoreResult<()>;
    /// The attempts of late, newest first.
    async fn attempts_of(&self, webhook: WebhookId, limit: usize) -> StoreResult<Vec<AttemptEntry>>;
}
