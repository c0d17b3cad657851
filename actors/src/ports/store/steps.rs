//! Reads the step records and the logs of task handlers. A step record stores the result of one
//! step or wait of a handler. If the handler runs again, it can then skip that step or wait. The
//! records are written together with stream chunks, or by the queues' transactions.

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::step_records::log::LogLine;
use muster_protocol::step_records::record::{RecordPage, StepRecord};
use muster_protocol::tasks::cleanups::progress::StoredCleanup;
use muster_protocol::tasks::cleanups::stopping::{LateResult, StoppingAttempt};
use muster_protocol::tasks::cleanups::{CleanupId, CleanupTotals};
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::steps::view::EndedWait;

use super::{PageRequest, ResultPage, StoreResult};

/// Selects which of a task's steps to list. The record that describes the handler itself is never
/// listed.
#[derive(Clone, Copy, Debug)]
pub enum StepSelection {
    /// Up to `limit` steps, starting at this number.
    From { number: u32, limit: usize },
    /// The newest `limit` steps, and up to `limit` steps that failed or were abandoned.
    Notable { limit: usize },
}

/// A list of step records in the order of their numbers, without their keys and JSON documents.
#[derive(Debug, Default)]
pub struct StepList {
    pub steps: Vec<(StepRecord, Option<EndedWait>)>,
    /// The total number of the task's steps.
    pub total: u64,
}

#[async_trait]
pub trait StepStore: Send + Sync + 'static {
    /// Reads a page of complete records, starting at number `from`. For a step that is still
    /// waiting, the page includes the outcome of the wait if one has arrived.
    async fn step_records(
        &self,
        task: TaskId,
        from: u32,
        only_waiting: bool,
    ) -> StoreResult<RecordPage>;
    async fn step_record(&self, task: TaskId, number: u32) -> StoreResult<StepRecord>;
    async fn steps(&self, task: TaskId, selection: StepSelection) -> StoreResult<StepList>;
    /// Reads all records, with only the fields that are needed to plan a retry.
    async fn step_outlines(&self, task: TaskId) -> StoreResult<Vec<StepRecord>>;
    async fn step_bytes(&self, task: TaskId) -> StoreResult<usize>;
    /// Lists the task's cleanups, oldest first. A cleanup is a separate task that starts after this
    /// task has ended.
    async fn cleanups(&self, task: TaskId) -> StoreResult<Vec<StoredCleanup>>;
    /// Counts the task's cleanups, and the undos below `counted_in`. Also looks for the cleanup with this id.
    async fn cleanup_totals(
        &self,
        task: TaskId,
        id: CleanupId,
        counted_in: Option<TaskId>,
    ) -> StoreResult<CleanupTotals>;
    /// Returns the number and the name of the step record with this key.
    async fn step_with_key(&self, task: TaskId, key: String) -> StoreResult<Option<(u32, String)>>;
    /// Records that the steps of an ended attempt are still running, so that cleanups wait for them.
    async fn mark_stopping(&self, attempt: StoppingAttempt, now: Timestamp) -> StoreResult<()>;
    /// Records that the attempt's steps have stopped, and stores the results that their undos need.
    /// If `interrupted_at` is set, a step's request may still arrive, so cleanups wait briefly and
    /// then warn.
    async fn mark_stopped(
        &self,
        attempt: StoppingAttempt,
        results: Vec<LateResult>,
        interrupted_at: Option<Timestamp>,
    ) -> StoreResult<()>;
    /// Returns the id of the retry that continues this task's work. If there were several retries,
    /// this is usually the last one. The retry may have been deleted since.
    async fn current_retry(&self, task: TaskId) -> StoreResult<Option<TaskId>>;
    /// When a task is retried, the retry inherits its step records, but the child tasks that those
    /// steps started still belong to the earlier task. Given the retry `task`, this returns the
    /// child that the inherited step `number` started.
    async fn former_child(&self, task: TaskId, number: u32) -> StoreResult<Option<TaskId>>;
    /// Finds the descendants of `task` that have an answered approval, by following the child ids
    /// in step records. Each descendant comes with the number of `task`'s record that leads to it.
    async fn descendants_with_approvals(&self, task: TaskId) -> StoreResult<Vec<(u32, TaskId)>>;
    /// Returns whether a step record of one of these tasks refers to this child.
    async fn is_recorded_child(&self, parents: Vec<TaskId>, child: TaskId) -> StoreResult<bool>;
    /// Returns whether `worker` has inherited the task `child`. When a task is retried, the retry
    /// inherits the finished children of the original task. So the result is `true` if `worker` is
    /// running a retry of the task that started `child`.
    async fn is_inherited_child(&self, child: TaskId, worker: AgentId) -> StoreResult<bool>;
    /// Reads a task's log, oldest line first, with the agent that wrote each line. If `key` is
    /// given, only the lines of that step are returned.
    async fn log_lines(
        &self,
        task: TaskId,
        key: Option<String>,
    ) -> StoreResult<Vec<(AgentId, LogLine)>>;
    /// Lists parked tasks, newest first. These tasks have run before, and are now waiting without a
    /// worker. A task is listed if `agent` has worked on it, or if one of `owner`'s agents
    /// submitted it.
    async fn parked_tasks(
        &self,
        agent: AgentId,
        owner: Option<UserId>,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Task>>;
}
