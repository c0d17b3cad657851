//! Storage of the amounts that tasks have used, such as tokens.
//!
//! A *budget* limits the usage of one task and its descendants. A *rule* limits the usage of an
//! owner's tasks that have certain tags.

use std::sync::Arc;

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::amounts::MeterAmounts;
use muster_protocol::tasks::record::{Task, TaskReader};
use muster_protocol::usage::report::{TreeBudget, UsageReport, UsageVerdict};
use muster_protocol::usage::view::{TaskUsage, UsageQuery, UsageTotals};

use super::StoreResult;

/// A usage report, with its task and the agent that sent it.
#[derive(Clone, Debug)]
pub struct TaskUsageReport {
    pub task: TaskId,
    pub agent: AgentId,
    pub report: UsageReport,
}

#[async_trait]
pub trait UsageStore: Send + Sync + 'static {
    /// Checks the reports in order, and adds their amounts to the totals of their tasks, budgets
    /// and rules. A report fails with `Locked` if another transaction holds a lock that the report
    /// needs.
    async fn report_usage(
        &self,
        reports: Vec<TaskUsageReport>,
        now: Timestamp,
    ) -> StoreResult<Vec<StoreResult<UsageVerdict>>>;

    /// Checks the price of a new task against the budgets that apply to it. If a budget would be
    /// exceeded, returns that budget, whose usage then includes the price.
    ///
    /// Each budget is configured either to fail or to wait when it is exceeded. If budgets of both
    /// kinds would be exceeded, the returned budget is one that is configured to fail.
    async fn exceeded_budget(&self, task: Arc<Task>) -> StoreResult<Option<TreeBudget>>;

    /// Reads a task's usage, without filling in `budget`. Descendants are included only if
    /// `with_tree` is set. `steps` has only the steps that the reader's side has reported.
    async fn task_usage(
        &self,
        task: TaskId,
        with_tree: bool,
        reader: TaskReader,
    ) -> StoreResult<TaskUsage>;

    /// Returns the combined usage of the tasks with this tag id and their descendants.
    async fn usage_of_tagged_trees(&self, tag: [u8; 16]) -> StoreResult<MeterAmounts>;

    /// Adds up the usage of one owner's tasks, or of all tasks if `owner` is `None`. The owner is a
    /// user, or an agent without a user. Fails with `LimitReached` if the result would have too
    /// many rows.
    async fn usage_sums(
        &self,
        owner: Option<[u8; 16]>,
        query: UsageQuery,
    ) -> StoreResult<UsageTotals>;
    /// Deletes up to `rows_max` of the hourly totals of deleted tasks that are older than `before`.
    /// Returns the number deleted.
    async fn purge_deleted_usage(&self, before: Timestamp, rows_max: usize) -> StoreResult<usize>;
}
