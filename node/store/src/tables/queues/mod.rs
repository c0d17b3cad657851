//! The SQL for the task queues. The table `work` stores the jobs, and its column `turn` is the
//! position in the lane. Most changes are made by a batch. Each node caches the rules. A *limit
//! counter* tracks how much of a rule's limit is in use.
//!
//! A search for available work skips locked rows. In contrast, an operation on a specific task
//! waits for its locks. To avoid deadlocks, it takes them in this order: limits on open tasks,
//! conversation, stream, root task, task, row in `work`, the counters of other limits, agents,
//! payment budgets, ledger accounts.

mod batch;
mod blocked;
mod consumer_groups;
mod firings;
mod progress_owners;
mod reads;
mod reassignments;
mod workers;

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::ids::{AgentId, AppId, TaskId, TeamId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::batch::{Batch, BatchResult};
use muster_protocol::queues::matching::CandidateAgent;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::queue_record::{Lane, QueueAudience};
use smol_str::SmolStr;

use super::messages::handoffs;
use super::tasks::jobs::disputes;
use super::tasks::{hirings, writes};
use crate::sql::locks::LockPolicy;
use crate::sql::pages::capped_count_query;
use crate::sql::{
    ErasedOutput, ErasedTransaction, Execution, Transaction, TypedExecution, transaction, values,
};
use crate::types::{
    ChildOrigin, ConsumerGroup, DueWork, LaneCount, OrphanedClaim, PageRequest, ResultPage,
};
use crate::{Backend, Store, StoreError, StoreResult, postgres};

/// The maximum number of times that a batch is repeated because of conflicting idempotency keys.
/// After that, the batch fails and its tasks are stored one by one.
const KEY_CONFLICTS_MAX: usize = 3;

impl Store {
    async fn run_batch_with_current_rules(
        &self,
        batch: Arc<Batch>,
        origin: Option<Arc<ChildOrigin>>,
    ) -> StoreResult<BatchResult> {
        // Try up to three times. A `Conflict` means that the cached rules or webhooks were out of
        // date. The second attempt reloads both, and locks the rules. It can still conflict if the
        // store's first webhook is added at that moment, which is why there is a third attempt.
        for must_reload_rules in [false, true] {
            match self
                .run_batch_once(batch.clone(), origin.clone(), must_reload_rules)
                .await
            {
                Err(StoreError::Conflict) => {}
                result => return result,
            }
        }

        self.run_batch_once(batch, origin, true).await
    }

    async fn run_batch_once(
        &self,
        batch: Arc<Batch>,
        origin: Option<Arc<ChildOrigin>>,
        must_reload_rules: bool,
    ) -> StoreResult<BatchResult> {
        // Collect the tasks whose streams this batch may end. The embedded store must first move
        // these streams' chunks out of its journal (a shared buffer for new chunks). Otherwise, the
        // store would check later appends against an outdated copy of a stream's state.
        let affected_tasks = batch.affected_tasks(|_| true).collect();
        let statements = |locks| {
            let batch = batch.clone();
            let origin = origin.clone();
            let cache = self.rules.clone();
            let apply: Transaction<BatchResult> = transaction!(|sql| {
                let rules = if must_reload_rules {
                    Box::pin(cache.refresh(sql)).await?
                } else {
                    cache.get()
                };
                let context = batch::BatchContext {
                    rules: &rules,
                    cache: &cache,
                    locks,
                };
                // A firing is a run of a schedule that has become due, and creates a task.
                if !batch.firings.is_empty() {
                    return Box::pin(firings::apply(sql, &batch, context)).await;
                }

                let result = Box::pin(batch::apply(sql, &batch, context)).await?;
                if result.event_results.iter().any(Result::is_err) {
                    return Ok(result);
                }

                // If a hiring (a request to hire an agent) or a handoff (an offer of a task)
                // created the child task, store that record in the same transaction as the child.
                match origin.as_deref() {
                    Some(ChildOrigin::Hiring(hiring)) => {
                        Box::pin(hirings::insert_hiring(sql, hiring)).await?
                    }
                    Some(ChildOrigin::Handoff(sent)) => {
                        Box::pin(handoffs::add_to_task(sql, &sent.0, &sent.1)).await?
                    }
                    None => {}
                }
                Ok(result)
            });
            apply.statements
        };

        let execution: Execution<'_> = match &self.database {
            Backend::Embedded(database) => {
                database.write(affected_tasks, statements(LockPolicy::Wait))
            }
            Backend::Postgres(database) => {
                Box::pin(write_to_postgres(database, &batch, &statements))
            }
        };
        TypedExecution::new(execution).await
    }
}

async fn write_to_postgres(
    database: &postgres::PostgresDatabase,
    batch: &Batch,
    statements: &(dyn Fn(LockPolicy) -> ErasedTransaction + Sync),
) -> StoreResult<ErasedOutput> {
    let contention = &database.contention;
    let pool = &database.append_pool;

    // Collect the tasks that this batch may end, because their chunks must first be moved out of
    // the journal (a shared buffer for new chunks). Leave out a task that has only housekeeping
    // events, such as a worker renewing its claim on the task. Also leave out the locked tasks that
    // the previous batch postponed.
    let tasks_that_may_end = batch
        .affected_tasks(|event| !event.is_housekeeping())
        .filter(|task| !batch.deferred.contains(task));
    let detached = database.appends.detach(tasks_that_may_end.collect());
    // If `may_defer` is set, the batch may skip locked tasks and leave them to a later batch. If it
    // is not set, the batch must wait for its locks.
    if !batch.may_defer {
        detached.await?;
        return contention
            .write_retrying_locks(pool, contention.lock_wait, batch.now, statements)
            .await;
    }

    match tokio::time::timeout(contention.lock_wait, detached).await {
        Ok(detached) => detached?,
        Err(_) => contention.begin_skipping(batch.now),
    }
    contention.write_shared(pool, batch.now, statements).await
}

impl Store {
    /// Stores a new task in its own transaction, as `create_task` does. Build `job` with
    /// [`Job::new_task`]. `floor` is a lower bound on the positions in the job's lane.
    /// Returns the job's position if the job is now waiting for a worker.
    pub async fn queue_task(&self, mut job: Box<Job>, floor: i64) -> StoreResult<Option<i64>> {
        // The queue can share workers fairly among groups of tasks, such as one group per customer.
        // The groups are defined by a tag, which the owner can choose in a rule. Apply that rule,
        // if there is one.
        self.rules.get().set_fair_tag(&mut job);
        let task = job.as_created.clone().ok_or(StoreError::NotFound)?;
        self.write_submission(
            task,
            transaction!(|sql| writes::create_job(sql, Job::clone(&job), floor).await),
        )
        .await
    }

    /// Locks the rows that a batch affects, lets the `Assigner` of `muster-protocol` decide which
    /// workers get which jobs, and writes the result. The same transaction also ends tasks and
    /// settles payments.
    pub async fn apply_batch(&self, batch: Arc<Batch>) -> StoreResult<BatchResult> {
        // `AlreadyExists` means that another node has just created one of the batch's
        // conversations, or used one of its idempotency keys. The next attempt sees that row, so
        // each conversation or key causes at most one conflict. That bounds the number of attempts.
        let key_count = batch
            .new_jobs
            .iter()
            .filter_map(|job| job.task()?.payment.request_hash)
            .count();

        let conflicts_max =
            batch.new_turns.len() + batch.firings.len() + key_count.min(KEY_CONFLICTS_MAX);
        for _ in 0..conflicts_max {
            match self.run_batch_with_current_rules(batch.clone(), None).await {
                Err(StoreError::AlreadyExists) => {}
                result => return result,
            }
        }

        self.run_batch_with_current_rules(batch, None).await
    }

    /// Applies a batch that adds one child, and also stores `origin` if the parent accepts the
    /// child.
    pub async fn apply_batch_with_origin(
        &self,
        batch: Arc<Batch>,
        origin: ChildOrigin,
    ) -> StoreResult<BatchResult> {
        self.run_batch_with_current_rules(batch, Some(Arc::new(origin)))
            .await
    }

    /// Returns the oldest `limit` tasks with an open dispute, each with its client and provider.
    pub async fn disputed_tasks(&self, limit: usize) -> StoreResult<Vec<(TaskId, [AgentId; 2])>> {
        self.read(transaction!(|sql| disputes::list_open(sql, limit).await))
            .await
    }

    pub async fn work_due(&self, before: Timestamp, limit: usize) -> StoreResult<DueWork> {
        self.read(transaction!(|sql| reads::due_work(sql, before, limit).await))
            .await
    }

    /// Returns the tasks that are still claimed by the workers of dead nodes. Also deletes the
    /// heartbeat row (the *holder*) of each dead node that has no claims left.
    ///
    /// A holder counts as dead if its last heartbeat was before `before`. A holder with the node
    /// name `node_name` counts as dead too, because it belongs to an earlier process of the calling
    /// node. The caller's current holder, `own_holder_id`, never counts as dead.
    pub async fn orphaned_claims(
        &self,
        own_process_id: u64,
        before: Timestamp,
        node_name: SmolStr,
        limit: usize,
    ) -> StoreResult<Vec<OrphanedClaim>> {
        let (dead_processes, orphans) = self
            .read(transaction!(|sql| workers::find_orphaned_claims(
                sql,
                own_process_id,
                before,
                &node_name,
                limit
            )
            .await))
            .await?;

        // The row of a dead process can be deleted once none of its claims are left.
        if orphans.is_empty() && !dead_processes.is_empty() {
            self.write(transaction!(|sql| workers::delete_dead_processes(
                sql,
                &dead_processes
            )
            .await))
                .await?;
        }

        Ok(orphans)
    }

    /// Returns the lowest position of a waiting job in each of `lanes`. Lanes without waiting jobs
    /// are left out.
    pub async fn lowest_positions(&self, lanes: Vec<Lane>) -> StoreResult<Vec<(Lane, i64)>> {
        let positions = self
            .read(transaction!(
                |sql| reads::lowest_positions(sql, &lanes).await
            ))
            .await?;
        Ok(positions
            .into_iter()
            .filter_map(|(lane, position)| Some((lane, position?)))
            .collect())
    }

    /// A page of the lanes that have waiting work, without the lanes of single agents.
    pub async fn lanes_after(&self, after: Lane, limit: usize) -> StoreResult<Vec<Lane>> {
        self.read(transaction!(
            |sql| reads::lanes_after(sql, after, limit).await
        ))
        .await
    }

    /// The tasks at the front of a lane.
    pub async fn front_of(&self, lane: Lane, limit: usize) -> StoreResult<Vec<Task>> {
        self.read(transaction!(
            |sql| reads::first_tasks(sql, lane, limit).await
        ))
        .await
    }

    /// Counts the jobs that wait at `min_position` or later, up to [`super::COUNTED_MAX`].
    pub async fn count_waiting(&self, lane: Lane, floor: i64) -> StoreResult<u64> {
        let count = capped_count_query("work WHERE lane = ?1 AND turn >= ?2");
        self.read(transaction!(|sql| sql
            .count(&count, &values![lane, floor])
            .await))
            .await
    }

    /// Counts the open jobs of an owner, which is a user, an agent without a user, or an app.
    pub async fn count_open(&self, owner: [u8; 16]) -> StoreResult<u64> {
        self.read(transaction!(|sql| {
            sql.count(
                "SELECT count(*) FROM work WHERE owner = ?1",
                &values![owner],
            )
            .await
        }))
        .await
    }

    /// Returns the counts for `lanes`, and for the lanes in which `owner` has tasks. Empty lanes
    /// are omitted, and so are the lanes of tasks that are addressed to one agent.
    pub async fn lane_counts(
        &self,
        owner: [u8; 16],
        lanes: Vec<Lane>,
        page: PageRequest,
    ) -> StoreResult<ResultPage<LaneCount>> {
        self.read(transaction!(|sql| reads::lane_counts(
            sql, owner, &lanes, &page
        )
        .await))
            .await
    }

    /// Reads these agents, with the facts that determine which tasks they may claim.
    pub async fn candidates(
        &self,
        agents: Vec<AgentId>,
        now: Timestamp,
    ) -> StoreResult<HashMap<AgentId, CandidateAgent>> {
        self.read_shared(transaction!(
            |sql| workers::candidates(sql, &agents, now).await
        ))
        .await
    }

    /// Filters `agents` to those in the audience.
    pub async fn agents_within(
        &self,
        audience: QueueAudience,
        agents: Vec<AgentId>,
    ) -> StoreResult<Vec<AgentId>> {
        self.read_shared(transaction!(|sql| workers::agents_in_audience(
            sql, audience, &agents
        )
        .await))
            .await
    }

    /// Returns the tasks that these agents have claimed, each with its agent and capability. Tasks
    /// that are addressed to one agent are left out.
    pub async fn claims_of(
        &self,
        agents: Vec<AgentId>,
    ) -> StoreResult<Vec<(TaskId, AgentId, String)>> {
        self.read(transaction!(|sql| workers::claims_of(sql, &agents).await))
            .await
    }

    /// Returns up to `limit` of the agents that have this capability, whether online or not.
    pub async fn agents_with_capability(
        &self,
        normalized_capability: String,
        limit: usize,
    ) -> StoreResult<Vec<AgentId>> {
        self.read(transaction!(|sql| workers::agents_with_capability(
            sql,
            &normalized_capability,
            limit
        )
        .await))
            .await
    }

    /// Filters `agents` to those that hold a lease, which is a claim without a socket.
    pub async fn agents_with_leases(&self, agents: Vec<AgentId>) -> StoreResult<Vec<AgentId>> {
        self.read(transaction!(|sql| workers::agents_with_leases(
            sql, &agents
        )
        .await))
            .await
    }

    /// Returns the tasks that an agent has claimed on this socket, each with its attempt number.
    pub async fn claims_of_socket(
        &self,
        agent: AgentId,
        socket: u64,
    ) -> StoreResult<Vec<(TaskId, u32)>> {
        self.read(transaction!(|sql| workers::claims_of_socket(
            sql, agent, socket
        )
        .await))
            .await
    }

    /// Records that a member has joined its team's channel. Returns `true` the first time.
    pub async fn record_team_worker(&self, team: TeamId, agent: AgentId) -> StoreResult<bool> {
        const EXISTS: &str = "SELECT 1 FROM team_workers WHERE agent = ?1 AND team = ?2";
        const INSERT: &str =
            "INSERT INTO team_workers (agent, team) VALUES (?1, ?2) ON CONFLICT DO NOTHING";

        let is_recorded = self
            .read(transaction!(|sql| sql
                .exists(EXISTS, &values![agent, team])
                .await))
            .await?;
        if is_recorded {
            return Ok(false);
        }

        self.write(transaction!(|sql| {
            let inserted_rows = sql.execute(INSERT, &values![agent, team]).await?;
            Ok(inserted_rows > 0)
        }))
        .await
    }

    /// Lists the tasks of a client, or of a user's agents, that ran out of tries or time and have
    /// not been retried.
    pub async fn dead_letters(
        &self,
        owner: CredentialOwner,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Task>> {
        self.read_list(transaction!(
            |sql| reads::dead_letters(sql, owner, &page).await
        ))
        .await
    }

    /// Records that a consumer group has a member. Fails with `LimitReached` if the group is new
    /// and its app already has `groups_max` groups.
    pub async fn use_group(
        &self,
        app: AppId,
        group: ConsumerGroup,
        groups_max: usize,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| consumer_groups::record_use(
            sql, app, group, groups_max
        )
        .await))
            .await
    }

    /// Lists the consumer groups that have had a member since this time.
    pub async fn groups_since(&self, since: Timestamp) -> StoreResult<Vec<ConsumerGroup>> {
        self.read(transaction!(
            |sql| consumer_groups::used_since(sql, since).await
        ))
        .await
    }
}
