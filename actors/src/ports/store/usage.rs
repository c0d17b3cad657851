//! Storage of what tasks have used.

use std::sync::Arc;

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::amounts::Amounts;
use muster_protocol::usage::report::{UsageReport, Verdict};
use muster_protocol::usage::view::{TaskUsage, UsageQuery, UsageSum};

use super::StoreResult;

/// A report, with its task and its sender.
#[derive(Clone, Debug)]
pub struct Reported {
    pub task: TaskId,
    pub agent: AgentId,
    pub report: UsageReport,
}

#[async_trait]
pub trait UsageStore: Send + Sync + 'static {
    /// Decides about the reports in order, and counts them for their tasks, budgets and rules. One
    /// fails with `Locked` if another transaction keeps a lock that it needs.
    async fn report_usage(
        &self,
        reports: Vec<Reported>,
        now: Timestamp,
    ) -> StoreResult<Vec<StoreResult<Verdict>>>;

    /// A task whose budget has no room for the price of this new one. A budget that fails comes
    /// before one that waits.
    async fn exceeded_budget(&self, task: Arc<Task>) -> StoreResult<Option<Task>>;

    /// Leaves `budget` out. Without `with_tree`, no children are looked for.
    async fn task_usage(&self, task: TaskId, with_tree: bool) -> StoreResult<TaskUsage>;

    /// What the tasks with this tag id have used together with their descendants.
    async fn usage_of_tagged_trees(&self, tag: [u8; 16]) -> StoreResult<Amounts>;

    /// The usage of a user's tasks, of an ownerless agent's, or of everybody's. `LimitReached`: the
    /// sums are too many.
    async fn usage_sums(
        &self,
        owner: Option<[u8; 16]>,
        query: UsageQuery,
    ) -> StoreResult<Vec<UsageSum>>;
}
