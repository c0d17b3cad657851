//! Stores how much tasks have used, such as tokens or money.
//!
//! Many usage reports share one transaction (see `reports`). Each report adds rows for its task. It
//! also updates the owner's usage rules and the budget that apply to that task, and returns a
//! *verdict* that tells the worker whether the usage was counted. A budget covers a *tree*, which
//! is a task and its descendants.
//!
//! `sums` adds up the rows when totals are requested. Stored bytes are counted in `tables::storage`
//! instead.

pub mod deleted;
mod exact_sum;
mod gaps;
mod pages;
mod reports;
mod sums;
pub mod uncounted;

use std::sync::Arc;

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::amounts::MeterAmounts;
use muster_protocol::tasks::record::{Task, TaskReader};
use muster_protocol::usage::report::{TreeBudget, UsageVerdict};
use muster_protocol::usage::view::{TaskUsage, UsageQuery, UsageTotals};

use crate::sql::locks::LockPolicy;
use crate::sql::{Execution, Transaction, TypedExecution, transaction};
use crate::tables::tasks::jobs::paid_budgets;
use crate::types::TaskUsageReport;
use crate::{Backend, Store, StoreResult};

impl Store {
    /// Checks the reports in order, and adds their amounts to the totals of their tasks, budgets
    /// and rules. A report fails with `Locked` if another transaction holds a lock that the report
    /// needs.
    pub async fn report_usage(
        &self,
        reports: Vec<TaskUsageReport>,
        now: Timestamp,
    ) -> StoreResult<Vec<StoreResult<UsageVerdict>>> {
        let reports = Arc::new(reports);
        let statements = |locks| {
            let reports = reports.clone();
            let cache = self.rules.clone();
            let record: Transaction<Vec<StoreResult<UsageVerdict>>> =
                transaction!(
                    |sql| reports::record_reports(sql, &cache, &reports, locks, now).await
                );
            record.statements
        };

        let execution: Execution<'_> = match &self.database {
            Backend::Embedded(database) => database.write(Vec::new(), statements(LockPolicy::Wait)),
            Backend::Postgres(database) => Box::pin(database.contention.write_shared(
                &database.append_pool,
                now,
                &statements,
            )),
        };
        TypedExecution::new(execution).await
    }

    /// Checks the price of a new task against the budgets that apply to it. If a budget would be
    /// exceeded, returns that budget, whose usage then includes the price.
    ///
    /// Each budget is configured either to fail or to wait when it is exceeded. If budgets of both
    /// kinds would be exceeded, the returned budget is one that is configured to fail.
    pub async fn exceeded_budget(&self, task: Arc<Task>) -> StoreResult<Option<TreeBudget>> {
        self.read(transaction!(
            |sql| paid_budgets::exceeded_by(sql, &task).await
        ))
        .await
    }

    /// Reads a task's usage, without filling in `budget`. Descendants are included only if
    /// `with_tree` is set. `steps` has only the steps that the reader's side has reported.
    pub async fn task_usage(
        &self,
        task: TaskId,
        with_tree: bool,
        reader: TaskReader,
    ) -> StoreResult<TaskUsage> {
        self.read(transaction!(|sql| sums::task_totals(
            sql, task, with_tree, reader
        )
        .await))
            .await
    }

    /// Returns the combined usage of the tasks with this tag id and their descendants.
    pub async fn usage_of_tagged_trees(&self, tag: [u8; 16]) -> StoreResult<MeterAmounts> {
        let roots = "id = ANY(ARRAY(SELECT task FROM task_tags WHERE tag = ?1))";
        self.read_scan(transaction!(|sql| sums::tree_totals(
            sql,
            roots,
            tag.into()
        )
        .await))
            .await
    }

    /// Adds up the usage of one owner's tasks, or of all tasks if `owner` is `None`. The owner is a
    /// user, or an agent without a user. Fails with `LimitReached` if the result would have too
    /// many rows.
    pub async fn usage_sums(
        &self,
        owner: Option<[u8; 16]>,
        query: UsageQuery,
    ) -> StoreResult<UsageTotals> {
        sums::grouped_totals(self, owner, query).await
    }

    /// Deletes up to `rows_max` of the hourly totals of deleted tasks that are older than `before`.
    /// Returns the number deleted.
    pub async fn purge_deleted_usage(
        &self,
        before: Timestamp,
        rows_max: usize,
    ) -> StoreResult<usize> {
        self.write(transaction!(
            |sql| deleted::purge(sql, before, rows_max).await
        ))
        .await
    }
}
