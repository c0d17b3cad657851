//! Keeps new features off during a rolling upgrade. A [`Feature`] is allowed once every running
//! node supports it, and the operator can no longer roll back to an older release.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::cluster::feature::Feature;

use crate::ports::store::{Store, StoreResult};

pub struct UpgradeGate {
    store: Arc<dyn Store>,
    is_single_node: bool,
    /// The features that are known to be allowed, with one bit for each. A bit is never cleared,
    /// because an older node cannot start once the upgrade is finalized.
    allowed_features: AtomicU64,
}

impl UpgradeGate {
    #[must_use]
    pub fn new(store: Arc<dyn Store>, is_single_node: bool) -> Self {
        Self {
            store,
            is_single_node,
            allowed_features: AtomicU64::new(0),
        }
    }

    /// Returns whether the feature may be used. Each call queries the store until the feature is
    /// allowed. After that, the result is cached.
    pub async fn allows(&self, feature: Feature) -> StoreResult<bool> {
        if !self.has_allowed(feature) {
            if self
                .store
                .is_feature_blocked(feature, self.is_single_node)
                .await?
            {
                return Ok(false);
            }
            self.allowed_features
                .fetch_or(1 << feature as u8, Ordering::Relaxed);
        }

        Ok(true)
    }

    /// Fails with `upgrade_pending` unless every running node supports the feature.
    pub async fn require(&self, feature: Feature) -> Result<(), Refusal> {
        if self.allows(feature).await? {
            Ok(())
        } else {
            Err(ErrorCode::UpgradePending.into())
        }
    }

    /// Returns whether an earlier check allowed the feature. This is for callers that cannot wait
    /// for the store.
    #[must_use]
    pub fn has_allowed(&self, feature: Feature) -> bool {
        self.allowed_features.load(Ordering::Relaxed) & (1 << feature as u8) != 0
    }
}
