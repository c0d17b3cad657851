//! The column `tasks.flags`, which lets queries test facts of a task's record. A statement that
//! writes the record must write the flags too.

use muster_protocol::tasks::record::questions::Respondent;
use muster_protocol::tasks::record::queue_record::QueueRecord;

/// Each value is a stored bit, so never reuse one.
#[derive(Clone, Copy, Debug)]
pub enum TaskFlag {
    /// The task has an open question that only its owner may answer.
    AsksOwner = 1 << 0,
    /// The task has an open question.
    AsksQuestion = 1 << 1,
    /// The task cleans up after another task.
    Cleanup = 1 << 2,
    /// The task's content was erased with its conversation.
    Erased = 1 << 3,
    /// The turn was made from messages that were sent while an earlier turn was running.
    FollowUp = 1 << 4,
    /// The task descends from a task that another owner has submitted.
    ForeignAncestor = 1 << 5,
    /// The task handles a message, an offer or a vote of another owner.
    FromStranger = 1 << 6,
    /// The task might have cleanups.
    HasCleanups = 1 << 7,
    /// A worker has claimed the task. A task that ended before release 0.3.0 may lack this flag.
    HasWorkers = 1 << 8,
    /// Only the worker sees the turn's message.
    Instruction = 1 << 9,
    /// The task was cancelled because an ancestor failed.
    Orphaned = 1 << 10,
    /// The task's deadline is suspended.
    Paused = 1 << 11,
    Retry = 1 << 12,
    /// Each claim of the task wakes its parent.
    WakesParent = 1 << 13,
    /// The task needs no worker, because its provider runs it, or will begin it, without asking for a
    /// claim.
    RunsUnclaimed = 1 << 14,
}

impl TaskFlag {
    /// Returns the SQL condition that a row of `table` has this flag.
    pub fn is_set(self, table: &str) -> String {
        format!("(({table}.flags & {}) <> 0)", self as i64)
    }
}

/// Returns the value of the column for a task with this record.
pub fn of(record: &QueueRecord) -> i64 {
    let QueueRecord { links, waits, .. } = record;
    let asks_owner = waits
        .questions()
        .any(|question| question.to == Some(Respondent::Owner));
    let runs_unclaimed = record.has_unlimited_claim
        || record.attempt == 0 && record.options.policy.may_run_unclaimed;
    let facts = [
        (TaskFlag::AsksOwner, asks_owner),
        (TaskFlag::AsksQuestion, !waits.open_questions.is_empty()),
        (TaskFlag::Cleanup, record.cleanup_of.is_some()),
        (TaskFlag::Erased, record.is_erased),
        (TaskFlag::FollowUp, record.is_follow_up),
        (TaskFlag::ForeignAncestor, links.foreign_ancestor_count > 0),
        (TaskFlag::FromStranger, links.stranger.is_some()),
        (TaskFlag::HasCleanups, record.has_cleanups),
        (TaskFlag::HasWorkers, !record.recent_workers.is_empty()),
        (TaskFlag::Instruction, record.is_instruction),
        (TaskFlag::Orphaned, waits.is_orphaned),
        (TaskFlag::Paused, waits.paused_at.is_some()),
        (TaskFlag::Retry, record.retry_of.is_some()),
        (TaskFlag::RunsUnclaimed, runs_unclaimed),
        (TaskFlag::WakesParent, record.wakes_parent),
    ];
    facts
        .into_iter()
        .filter_map(|(flag, holds)| holds.then_some(flag as i64))
        .sum()
}
