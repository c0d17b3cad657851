//! A *prerequisite* keeps a new task from starting while earlier work may still have effects. A
//! cleanup waits for the steps of its original task to stop, a retry waits for the cleanups of the
//! task that it retries, and a turn for those of the previous turn.
//!
//! Such a task is a delayed task. Whenever the delay ends, the store checks the
//! prerequisite, and the task either starts or is delayed again. No notification is involved, so none can
//! be lost.

use serde::{Deserialize, Serialize};

use crate::base::ids::TaskId;
use crate::base::time::Timestamp;

/// The delay before the first check of a prerequisite.
pub(crate) const FIRST_CHECK_MS: i64 = 20;

/// What a new task waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Prerequisite {
    /// The task is a cleanup. The steps and cancelled children of this ended task must stop first.
    Steps(TaskId),
    /// The task is a cleanup of this ended task, and the cleanup ahead of it was cancelled. That
    /// cleanup, or one further ahead, may still be running.
    CleanupsAhead(TaskId),
    /// The task is a retry.
    Cleanups(CleanupWait),
    /// The task is a turn.
    EarlierTurn(EndedTurn),
    /// The task's provider may run it without a claim, and must not hear of it before the queue has
    /// applied the rules. The first check ends this wait.
    Rules,
}

/// A turn that has ended, and whose cleanups may still be open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedTurn {
    pub task: TaskId,
    /// When later turns stop waiting. A stuck cleanup must not block the conversation.
    pub awaited_until: Timestamp,
}

/// A retry's wait for the cleanups of earlier tasks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CleanupWait {
    /// The tasks whose cleanups must end.
    pub tasks: Vec<TaskId>,
    /// Whether the undos among those cleanups must also complete. This is false if the client chose
    /// the step at which the retry starts.
    pub needs_undos: bool,
    /// The result of the latest check.
    pub progress: CleanupProgress,
}

/// How far the cleanups that a retry waits for have come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CleanupProgress {
    Open(AwaitedCleanup),
    /// An undo has failed or was cancelled. The text explains this, and names the remedies.
    UndoFailed(String),
    Ended,
}

/// The cleanup that a retry is waiting for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AwaitedCleanup {
    /// The cleanup's own task.
    pub task_id: TaskId,
    pub capability: String,
    /// Whether the cleanup belongs to another owner than the retry, whose readers then do not see it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(ignore)]
    pub is_private: bool,
}

impl Prerequisite {
    #[must_use]
    pub const fn cleanup_wait(&self) -> Option<&CleanupWait> {
        match self {
            Self::Cleanups(wait) => Some(wait),
            Self::Steps(_) | Self::CleanupsAhead(_) | Self::EarlierTurn(_) | Self::Rules => None,
        }
    }

    /// Returns why the task must never start, if an undo that the task needs has failed.
    #[must_use]
    pub fn undo_failure(&self) -> Option<&str> {
        match &self.cleanup_wait()?.progress {
            CleanupProgress::UndoFailed(message) => Some(message),
            CleanupProgress::Open(_) | CleanupProgress::Ended => None,
        }
    }
}
