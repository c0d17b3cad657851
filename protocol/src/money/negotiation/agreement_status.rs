//! Whether an agreement can still pay for a task.
//!
//! The seller can limit an unused agreement in two ways: by a lifetime, and by withdrawing the
//! agreement. Neither affects a task that was already created with the agreement.

use serde::Serialize;

use super::agreement::Agreement;
use crate::base::ids::AgreementId;
use crate::base::time::Timestamp;

/// What has happened to an agreement since it was concluded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgreementUse {
    Unused,
    Used,
    Withdrawn(Timestamp),
}

/// The status of an agreement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum AgreementStatus {
    /// The agreement can pay for a new task.
    Unused,
    /// The agreement belongs to a task.
    Used,
    /// The agreement's lifetime has ended.
    Expired,
    /// The seller has withdrawn the agreement.
    Withdrawn,
}

/// Whether an agreement can still pay for a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct AgreementStatusView {
    pub id: AgreementId,
    pub status: AgreementStatus,
    /// From this time on, no new task can use the agreement. `null` if the agreement never expires.
    #[schema(required)]
    pub expires_at: Option<Timestamp>,
    /// When the seller withdrew the agreement.
    #[schema(required)]
    pub withdrawn_at: Option<Timestamp>,
}

impl Agreement {
    #[must_use]
    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.expires_at.is_some_and(|expires_at| expires_at <= now)
    }

    #[must_use]
    pub fn status_view(&self, usage: AgreementUse, now: Timestamp) -> AgreementStatusView {
        let (status, withdrawn_at) = match usage {
            AgreementUse::Withdrawn(at) => (AgreementStatus::Withdrawn, Some(at)),
            AgreementUse::Used => (AgreementStatus::Used, None),
            AgreementUse::Unused if self.has_expired(now) => (AgreementStatus::Expired, None),
            AgreementUse::Unused => (AgreementStatus::Unused, None),
        };
        AgreementStatusView {
            id: self.id,
            status,
            expires_at: self.expires_at,
            withdrawn_at,
        }
    }
}
