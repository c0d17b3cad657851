//! Keeps a reassignment from repeating work.
//!
//! A task's *progress* is its step records and its checkpoint. They may contain secrets, so they
//! stay only if the task goes to the agent that already has them. Any other agent would start from
//! the beginning, which the client must ask for.

use super::Job;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::AgentId;
use crate::tasks::lifecycle::event::JobEffect;
use crate::tasks::record::queue_record::{QueueAudience, QueueRecord};

/// What a task would lose if it started from the beginning. A later variant loses more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SavedProgress {
    Nothing,
    /// A checkpoint, or a record of work that may have had an effect.
    Work,
    WorkWithUndos,
}

/// Returns whether a task keeps its progress when it is reassigned to `provider`.
pub(super) fn keeps_progress(record: &QueueRecord, provider: AgentId, starts_over: bool) -> bool {
    let has_progress_already = record.options.audience == QueueAudience::Provider(provider)
        || record.recent_workers.first() == Some(&provider);
    has_progress_already && !starts_over
}

impl Job {
    /// Rejects a reassignment that would discard progress, unless the client has asked to start over.
    /// Undos run only when their task ends, so a task that has any can never start over. Nor can one
    /// that has asked a question, because the new work would get the answer about the old work.
    pub(super) fn check_discarding_progress(&self, starts_over: bool) -> Result<(), Refusal> {
        // An earlier event of this transaction may have saved progress that is not stored yet.
        let unstored = self.effects.iter().map(|effect| match effect {
            JobEffect::Cleanup(_) => SavedProgress::WorkWithUndos,
            JobEffect::Steps(..) | JobEffect::Checkpoint(_) => SavedProgress::Work,
            _ => SavedProgress::Nothing,
        });

        let progress = unstored.fold(self.saved_progress, SavedProgress::max);
        let is_discarding = progress != SavedProgress::Nothing || self.state.has_step_records();

        match progress {
            SavedProgress::WorkWithUndos => Err(Refusal::with_message(
                ErrorCode::TaskNotActive,
                "this task cannot be reassigned, because its work must be undone before it is repeated. \
                 Cancel the task, which runs its undos, and submit a new task to the other agent",
            )),
            _ if is_discarding && self.state.waits.times_asked > 0 => Err(Refusal::with_message(
                ErrorCode::TaskNotActive,
                "this task cannot be reassigned, because it has asked a question about its work so far. \
                 Cancel the task, and submit a new task to the other agent",
            )),
            SavedProgress::Work if !starts_over => Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "from",
                "is required, because the new provider cannot continue the work that this task has begun. \
                 Set `from` to \"start\" to run the whole task again, which may repeat its effects",
            )),
            SavedProgress::Work | SavedProgress::Nothing => Ok(()),
        }
    }

    /// Completes the effect of a reassignment. Call this before the task gets its new provider.
    pub(super) fn note_former_provider(&self, effects: &mut [JobEffect]) {
        let Some(task) = self.task() else { return };
        for effect in effects {
            if let JobEffect::Reassigned {
                former_provider, ..
            } = effect
            {
                *former_provider = task.provider;
            }
        }
    }

    /// Returns whether this transaction has reassigned the task, and must delete what the former
    /// provider has saved.
    #[must_use]
    pub const fn restarts_after_reassignment(&self) -> bool {
        self.has_discarded_progress
    }
}
