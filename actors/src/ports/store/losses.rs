//! Storage of the records of lost deliveries. A *delivery* is one event for a webhook, or one
//! message for a durable group of a realtime app.

use async_trait::async_trait;
use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::ids::{AppId, UserId};
use muster_protocol::base::time::Timestamp;

use super::StoreResult;

/// The accounts whose deliveries are late or lost, or may go to somebody whose access has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TroubledAccounts {
    pub with_late_webhooks: Vec<CredentialOwner>,
    pub with_lost_events: Vec<CredentialOwner>,
    /// The accounts with an active webhook that was created by a credential that has expired.
    pub with_expired_webhook_makers: Vec<CredentialOwner>,
    pub with_lost_group_messages: Vec<UserId>,
}

#[async_trait]
pub trait LossStore: Send + Sync + 'static {
    /// Adds the deliveries that were dropped since the last call to the totals of their webhooks
    /// and apps.
    async fn total_lost_deliveries(&self, now: Timestamp) -> StoreResult<()>;
    /// Records that `count` messages were not queued for an app's durable groups.
    async fn record_lost_group_messages(
        &self,
        app: AppId,
        count: u64,
        now: Timestamp,
    ) -> StoreResult<()>;
    /// Returns up to `limit` accounts of each kind. A webhook is late if its events have been
    /// waiting since `late_before`. Losses before `lost_since` are ignored, unless the webhook is
    /// disabled.
    async fn troubled_accounts(
        &self,
        late_before: Timestamp,
        lost_since: Timestamp,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<TroubledAccounts>;
}
