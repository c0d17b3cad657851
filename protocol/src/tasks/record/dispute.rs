//! A client's objection to the result of a paid task. While the dispute is open, the task's price
//! stays in escrow, even after the review period (`review_ms`) has ended.

use serde::{Deserialize, Serialize};

use crate::base::amount::Amount;
use crate::base::time::Timestamp;

/// Whether a dispute is open, or what closed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TaskDisputeStatus {
    /// The money stays in escrow.
    Open,
    /// The client withdrew the dispute, and the provider was paid.
    Withdrawn,
    /// The provider refunded everything.
    Refunded,
    /// The operator divided the money.
    Decided,
}

/// The dispute of a task. A task can be disputed only once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TaskDispute {
    pub status: TaskDisputeStatus,
    /// What the client objects to. It is empty after the task's conversation was deleted.
    pub reason: String,
    pub opened_at: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub closed_at: Option<Timestamp>,
    /// The amount that the operator's decision returned to the client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub awarded: Option<Amount>,
    /// The staff member who decided the dispute. It is absent if the operator token was used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decided_by: Option<String>,
}
