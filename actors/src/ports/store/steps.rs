//! Reads of step records and of handlers' logs. Appends and batches write them.

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, TaskId, UserId};
use muster_protocol::step_records::log::LogLine;
use muster_protocol::step_records::record::{RecordPage, StepRecord};
use muster_protocol::tasks::cleanups::{CleanupId, CleanupTotals, CleanupView};
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::steps::view::EndedWait;

use super::{Page, PageRequest, StoreResult};

/// Which of a task's steps to list. The handler's own record is never among them.
#[derive(Clone, Copy, Debug)]
pub enum StepSelection {
    /// Up to `limit`, from this number on.
    From { number: u32, limit: usize },
    /// The newest `limit`, and as many of those that failed or were left behind.
    Notable { limit: usize },
}

/// Records without their keys and documents, by their numbers.
#[derive(Debug, Default)]
pub struct StepList {
    pub steps: Vec<(StepRecord, Option<EndedWait>)>,
    /// All of the task's steps.
    pub total: u64,
}

#[async_trait]
pub trait StepStore: Send + Sync + 'static {
    /// A page of whole records from a number on, with the outcomes that waiting ones have not taken
    /// yet.
    async fn step_records(
        &self,
        task: TaskId,
        from: u32,
        only_waiting: bool,
    ) -> StoreResult<RecordPage>;
    async fn step_record(&self, task: TaskId, number: u32) -> StoreResult<StepRecord>;
    async fn steps(&self, task: TaskId, selection: StepSelection) -> StoreResult<StepList>;
    /// All records, with only what a retry is planned from.
    async fn step_outlines(&self, task: TaskId) -> StoreResult<Vec<StepRecord>>;
    async fn step_bytes(&self, task: TaskId) -> StoreResult<usize>;
    /// The cleanups that the task has deferred, oldest first.
    async fn cleanups(&self, task: TaskId) -> StoreResult<Vec<CleanupView>>;
    /// Counts the task's cleanups, and looks for the one with this id.
    async fn cleanup_totals(&self, task: TaskId, id: CleanupId) -> StoreResult<CleanupTotals>;
    /// The retry that carries this task's work on, usually the last of its chain. It may have been
    /// deleted since.
    async fn current_retry(&self, task: TaskId) -> StoreResult<Option<TaskId>>;
    /// The child that a retry's record continues.
    async fn former_child(&self, task: TaskId, number: u32) -> StoreResult<Option<TaskId>>;
    /// Whether a record of one of these tasks names this child.
    async fn is_recorded_child(&self, parents: Vec<TaskId>, child: TaskId) -> StoreResult<bool>;
    /// Whether the worker holds a retry that has taken this ended child over from an earlier task.
    async fn is_kept_child(&self, child: TaskId, worker: AgentId) -> StoreResult<bool>;
    /// A task's log with each line's writer, oldest first; with a key, only the lines of that
    /// record.
    async fn log_lines(
        &self,
        task: TaskId,
        key: Option<String>,
    ) -> StoreResult<Vec<(AgentId, LogLine)>>;
    /// Tasks that wait after an attempt, and that this agent has held or its owner's agents have
    /// submitted; newest first.
    async fn parked_tasks(
        &self,
        agent: AgentId,
        owner: Option<UserId>,
        page: PageRequest,
    ) -> StoreResult<Page<Task>>;
}
