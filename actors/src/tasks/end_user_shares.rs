//! Holds each end user to their share of the store.

use std::sync::Arc;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::CredentialId;
use muster_protocol::conversations::end_user::EndUser;
use muster_protocol::conversations::share::{EndUserShare, EndUserUsage, ShareEstimate};
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::context::Context;
use crate::queues::Queues;
use crate::runtime::cache::Cache;

const END_USERS_MAX: usize = 65_536;

/// Held until what was admitted is stored. The count for another request of the same user would
/// miss it otherwise.
pub(crate) type Admitted = OwnedMutexGuard<ShareEstimate>;

/// An estimate is locked while its user is counted.
pub(crate) struct Estimates(Cache<CredentialId, Arc<Mutex<ShareEstimate>>>);

impl Default for Estimates {
    fn default() -> Self {
        Self(Cache::new(END_USERS_MAX))
    }
}

pub struct EndUserShares {
    pub(crate) context: Arc<Context>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) estimates: Estimates,
}

impl EndUserShares {
    /// Notes what an end user adds, or refuses it if it does not fit into their share.
    pub(crate) async fn admit(
        &self,
        user: &EndUser,
        more: EndUserUsage,
    ) -> Result<Admitted, Refusal> {
        let quota = self
            .context
            .quotas
            .of(user.agent.owner)
            .map(|limit| limit.value);
        let share = EndUserShare::new(&user.settings, quota, self.queues.quota.open_max);
        let estimate = self
            .estimates
            .0
            .upsert(user.identity.credential(), |known| known.clone());
        let mut estimate = estimate.lock_owned().await;
        let now_ms = self.context.environment.monotonic_ms();
        if estimate.needs_count(&share, more, now_ms) {
            let counted = self
                .context
                .store
                .end_user_usage(user.agent.id, user.identity.sub.clone())
                .await?;
            estimate.set_count(counted, now_ms, self.context.environment.monotonic_ms());
        }

        estimate.add(&share, more).map(|()| estimate)
    }
}
