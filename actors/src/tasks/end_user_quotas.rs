//! Limits the stored bytes and the open turns of each end user, so that one end user cannot use up
//! the quota of the whole app.

use std::sync::Arc;

use muster_platform::cache::Cache;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::CredentialId;
use muster_protocol::conversations::end_user::EndUser;
use muster_protocol::conversations::end_user_quota::{
    EndUserQuota, EndUserUsage, EndUserUsageEstimate,
};
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::context::Context;
use crate::queues::Queues;

const CACHED_END_USERS_MAX: usize = 65_536;

/// A lock on an end user's usage estimate. Hold it until the new data is stored. Otherwise, a
/// concurrent request could recount the end user's usage in the store, and miss the new data.
pub(crate) type EndUserQuotaGuard = OwnedMutexGuard<EndUserUsageEstimate>;

/// The estimated usage of each end user. An estimate is locked while the store counts that end
/// user's usage.
pub(crate) struct EndUserEstimates(Cache<CredentialId, Arc<Mutex<EndUserUsageEstimate>>>);

impl Default for EndUserEstimates {
    fn default() -> Self {
        Self(Cache::new(CACHED_END_USERS_MAX))
    }
}

pub struct EndUserQuotas {
    pub(crate) context: Arc<Context>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) estimates: EndUserEstimates,
}

impl EndUserQuotas {
    /// Records additional usage for an end user, or rejects it if it exceeds the end user's limits.
    pub(crate) async fn admit(
        &self,
        user: &EndUser,
        added_usage: EndUserUsage,
    ) -> Result<EndUserQuotaGuard, Refusal> {
        let quota = self
            .context
            .quotas
            .limit_for(user.agent.owner)
            .map(|limit| limit.value);
        let limits = EndUserQuota::new(&user.settings, quota, self.queues.quota.open_max);
        let estimate = self
            .estimates
            .0
            .upsert(user.identity.credential(), |estimate| estimate.clone());
        let mut estimate = estimate.lock_owned().await;
        let now_ms = self.context.environment.monotonic_ms();
        if estimate.needs_count(&limits, added_usage, now_ms) {
            let counted = self
                .context
                .store
                .end_user_usage(user.agent.id, user.identity.sub.clone())
                .await?;
            estimate.set_count(counted, now_ms, self.context.environment.monotonic_ms());
        }

        estimate.add(&limits, added_usage).map(|()| estimate)
    }
}
