//! The service that records what tasks use, such as tokens, and stops a task when its budget is
//! spent. A budget belongs to a root task, and also covers that task's descendants.
//!
//! A budget's `waits` list the tasks that sleep until the budget is raised, and `grants` counts how
//! often it has been raised.

mod writer;

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId, UserId};
use muster_protocol::tasks::lifecycle::event::{JobEvent, Signal};
use muster_protocol::tasks::position::owner_of_client;
use muster_protocol::tasks::record::budget::{BlockedPurchase, BudgetChange};
use muster_protocol::tasks::record::{NOBODY, Task, TaskReader};
use muster_protocol::usage::report::{
    RELEASE_WAIT_MS, TreeBudget, UsageReport, UsageResponse, UsageVerdict,
};
use muster_protocol::usage::uncounted::meters_of_rule_budgets;
use muster_protocol::usage::view::{TaskUsage, UsageQuery, UsageTotals};
use muster_store::types::{ROW_BYTES, TaskUsageReport};
use muster_store::{StoreError, StoreResult, if_found};

use self::writer::UsageWriter;
use crate::context::Context;
use crate::queues::{Queues, into_task};

/// How long a task sleeps while it waits for a spent budget to be raised. This timeout is only a
/// fallback, because the root task wakes the sleeping task as soon as the budget is raised.
const UNTIL_WOKEN_MS: i64 = 3_600_000;
/// How long a task sleeps if the root task cannot wake it, because the root's list of sleeping
/// tasks is full.
const POLL_MS: i64 = 60_000;

pub struct UsageService {
    context: Arc<Context>,
    queues: Arc<Queues>,
    writer: UsageWriter,
}

impl UsageService {
    pub(crate) fn new(context: &Arc<Context>, queues: &Arc<Queues>) -> Self {
        Self {
            context: context.clone(),
            queues: queues.clone(),
            writer: UsageWriter::start(context),
        }
    }

    /// Handles a worker's usage report. `owner` is the user who owns the reporting agent.
    pub async fn report(
        &self,
        agent: AgentId,
        owner: Option<UserId>,
        task_id: TaskId,
        report: UsageReport,
    ) -> Result<UsageResponse, Refusal> {
        let report = report.validated()?;
        let context = &self.context;

        let task = self.context.store.task_without_input(task_id).await?;
        report.check_worker(&task, agent)?;

        let has_same_owner =
            agent == task.client || (owner.is_some() && owner == task.client_owner);
        // `foreign_owner` is set if the worker and the task's client belong to different owners.
        let report = UsageReport {
            foreign_owner: (!has_same_owner).then(|| owner_of_client(agent, owner)),
            ..report
        };
        context
            .quotas
            .admit_for_running_task(task.client_owner, ROW_BYTES * report.amounts.iter().count())
            .await?;

        let reported = TaskUsageReport {
            task: task_id,
            agent,
            report,
        };
        match self.writer.record(reported).await? {
            UsageVerdict::Counted { is_spent } => Ok(UsageResponse {
                wait_ms: 0,
                is_spent,
            }),
            UsageVerdict::Wait(wait_ms) => Ok(UsageResponse {
                wait_ms,
                is_spent: true,
            }),
            UsageVerdict::WaitForTreeBudget(tree) => Ok(UsageResponse {
                wait_ms: self.stop_for_budget(task_id, &tree, None).await?,
                is_spent: true,
            }),
            UsageVerdict::AskOwner(question) => {
                self.queues
                    .calls
                    .apply_and_sync_stream(
                        task_id,
                        JobEvent::Signal(Signal::AskToRaiseRule(question)),
                    )
                    .await?;
                Ok(UsageResponse {
                    wait_ms: RELEASE_WAIT_MS,
                    is_spent: true,
                })
            }
            UsageVerdict::Refused(refusal) => Err(refusal),
        }
    }

    /// Handles a child that was rejected because its price exceeds a budget. Returns how long the
    /// parent should sleep before it tries again, or `None` if the parent should get the error.
    pub(crate) async fn stop_for_price(&self, child: &Arc<Task>) -> Result<Option<i64>, Refusal> {
        // Only a budget in the child's own tree makes the parent wait. A cleanup must not be held up
        // by the budget of the task that registered it.
        let is_ancestor = |task: &Task| child.queue.links.ancestors.contains(&task.id);

        match self.context.store.exceeded_budget(child.clone()).await? {
            // The budget is no longer exceeded, because it was raised or a payment was refunded.
            // Sleep for only 1 ms, so that the parent tries again at once.
            None => Ok(Some(1)),
            Some(tree) if is_ancestor(&tree.root) && tree.root.waits_if_spent() => {
                let parent = child.parent().ok_or(ErrorCode::Internal)?;
                let purchase = self.describe_purchase(child).await?;
                self.stop_for_budget(parent, &tree, Some(&purchase))
                    .await
                    .map(Some)
            }
            Some(_) => Ok(None),
        }
    }

    async fn describe_purchase(&self, child: &Task) -> StoreResult<BlockedPurchase> {
        // An agent's name is free text from the seller, so the question shows the DID instead.
        let seller = if child.provider == NOBODY {
            format!("a seller of '{}'", child.capability)
        } else {
            self.context.store.agent(child.provider).await?.did
        };
        Ok(BlockedPurchase {
            seller,
            price: child.payment.price.unwrap_or_default(),
        })
    }

    /// Adds a task to the list of tasks that are waiting for a budget to be raised. Returns
    /// how long the task should sleep, in milliseconds.
    async fn stop_for_budget(
        &self,
        task_id: TaskId,
        tree: &TreeBudget,
        purchase: Option<&BlockedPurchase>,
    ) -> Result<i64, Refusal> {
        let TreeBudget { root, used } = tree;
        let (budget, waits) = root.budget().ok_or(ErrorCode::Internal)?;
        if waits.stopped_tasks.contains(&task_id) {
            return Ok(UNTIL_WOKEN_MS);
        }

        let grants = waits.grants;
        let signal = Signal::StoppedByBudget {
            task: task_id,
            grants,
            request: budget
                .increase_request(root.id, waits, used, purchase)
                .map(Box::new),
        };
        let (job, _) = self
            .queues
            .calls
            .apply_and_sync_stream(root.id, JobEvent::Signal(signal))
            .await?;

        let waits = &job.state.waits.budget;
        if waits.stopped_tasks.contains(&task_id) {
            return Ok(UNTIL_WOKEN_MS);
        }

        let is_list_full = waits.grants == grants && !waits.stopped_tasks.is_empty();
        if is_list_full {
            return Ok(POLL_MS);
        }

        // The task was not added to the list, because things have changed in the meantime. Either
        // someone has answered the request to raise the budget, or the root task has ended. So the
        // task should try again at once.
        Ok(1)
    }

    pub async fn change_budget(
        &self,
        task: &Task,
        change: &BudgetChange,
    ) -> Result<TaskUsage, Refusal> {
        let message = "cannot be changed, because the task was submitted without a budget";
        let (budget, waits) =
            task.budget()
                .ok_or(Refusal::field(ErrorCode::InvalidPayload, "budget", message))?;
        if task.status.is_final() {
            return Err(Refusal::wrong_status(
                ErrorCode::TaskNotActive,
                task.status.as_str(),
            ));
        }

        let signal = Signal::ChangeBudget(budget.totals_after_change(waits, change)?);
        let applied = self
            .queues
            .calls
            .apply_and_sync_stream(task.id, JobEvent::Signal(signal))
            .await?;
        let root = into_task(applied)?;
        let client = TaskReader::Account(root.client_viewer());
        Ok(self.task_usage(&root, client).await?)
    }

    /// Returns a task's usage. The reader gets the usage by step only for its own side's steps.
    pub async fn task_usage(&self, task: &Task, reader: TaskReader) -> StoreResult<TaskUsage> {
        let has_children = task.queue.links.has_children;
        let usage = self
            .context
            .store
            .task_usage(task.id, has_children, reader)
            .await?;
        Ok(TaskUsage {
            budget: task.budget().map(|(budget, waits)| budget.total(waits)),
            ..usage
        })
    }

    /// Returns the meters that the budgets of the reader's own side limit for a task.
    pub async fn limited_meters(
        &self,
        task: &Task,
        reader: TaskReader,
    ) -> StoreResult<BTreeSet<String>> {
        let store = &self.context.store;
        let rules = store.rulebook().await?;
        let now = self.context.environment.now();
        if let TaskReader::Account(viewer) = reader
            && !reader.is_on(task.client_side())
        {
            let limits_of = |seller| rules.seller_limits_for(seller, task, now);
            let meters = meters_of_rule_budgets(viewer.owner.and_then(limits_of));
            return Ok(BTreeSet::from_iter(meters));
        }

        let mut meters = BTreeSet::from_iter(meters_of_rule_budgets(rules.limits_for(task, now)));
        if let Some(id) = task.budget_task_id()
            && let Some(root) = if_found(store.task_without_input(id).await)?
            && let Some((budget, waits)) = root.budget()
        {
            let total = budget.total(waits);
            meters.extend(total.iter().map(|(meter, _)| meter.to_owned()));
        }
        Ok(meters)
    }

    pub async fn sums(
        &self,
        owner: Option<[u8; 16]>,
        query: UsageQuery,
    ) -> Result<UsageTotals, Refusal> {
        match self.context.store.usage_sums(owner, query).await {
            Err(StoreError::LimitReached) => Err(Refusal::with_message(
                ErrorCode::LimitReached,
                "the query would return too many rows. Request a shorter period",
            )),
            sums => Ok(sums?),
        }
    }
}
