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
    /// Returns the status after an action.
    ///
    /// # Errors
    /// Fails with [`ErrorCode::TaskNotActive`] if the task has ended. Also fails when reassigning a
    /// task that has started, because the task already has output from its first provider.
    pub fn after(self, action: TaskAction) -> Result<Self, Refusal> {
        use TaskAction::{Emit, Reassign};
        match (self, action) {
            (Self::Pending | Self::InProgress, Emit) => Ok(Self::InProgress),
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

/// An action that only some statuses allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskAction {
    /// The provider writes a chunk of output.
    Emit,
    /// The client assigns the task to another provider.
    Reassign,
}
