//! The statuses of a task, and the actions that change them.

use serde::{Deserialize, Serialize};

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::text_forms::text_forms;

text_forms! {
    /// The status of a task.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum TaskStatus {
        /// Created; the provider has not begun.
        Pending = "pending",
        /// The provider has emitted something.
        InProgress = "in_progress",
        /// Done; final.
        Completed = "completed",
        /// Given up by the provider; final.
        Failed = "failed",
        /// Withdrawn by the client; final.
        Cancelled = "cancelled",
    }
}

impl TaskStatus {
    /// The status after an action.
    ///
    /// # Errors
    /// [`ErrorCode::TaskNotActive`] with the current status. Final states never change, and a started task cannot be
    /// reassigned because it already has the first provider's output.
    pub fn after(self, action: TaskAction) -> Result<Self, Refusal> {
        use TaskAction::{Cancel, Complete, Emit, Fail, Reassign};
        match (self, action) {
            (Self::Pending | Self::InProgress, Emit) => Ok(Self::InProgress),
            (Self::Pending | Self::InProgress, Complete) => Ok(Self::Completed),
            (Self::Pending | Self::InProgress, Fail) => Ok(Self::Failed),
            (Self::Pending | Self::InProgress, Cancel) => Ok(Self::Cancelled),
            (Self::Pending, Reassign) => Ok(Self::Pending),
            _ => Err(Refusal::wrong_status(
                ErrorCode::TaskNotActive,
                self.as_str(),
            )),
        }
    }

    #[must_use]
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Completed | Self::Failed | Self::Cancelled)
    }
}

/// What can happen to a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskAction {
    /// The provider emits a chunk.
    Emit,
    /// The provider completes it.
    Complete,
    /// The provider reports failure.
    Fail,
    /// The client cancels it.
    Cancel,
    /// The client gives it to another provider.
    Reassign,
}
