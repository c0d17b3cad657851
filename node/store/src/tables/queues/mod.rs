//! Work queues. An operation on a given task waits for its locks, in this order: limits on open
//! tasks, conversation, stream, root, task, work row, allowances, agents, budgets for prices,
//! accounts. A claim for the next available work skips locked rows.

mod batch;
mod blocked;
mod firings;
mod groups;
mod keys;
mod reads;
mod workers;

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use muster_actors::ports::store::{
    ChildOrigin, DueWork, LaneCount, Orphan, Page, PageRequest, StoreError, StoreResult, WorkGroup,
    WorkStore,
};
use muster_protocol::agents::account::Owner;
use muster_protocol::base::ids::{AgentId, AppId, TaskId, TeamId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::batch::{Batch, BatchResult};
use muster_protocol::queues::matching::Candidate;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::position::START;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::terms::{Lane, QueueAudience};
use smol_str::SmolStr;

use super::handoffs;
use super::tasks::{hirings, writes};
use crate::sql::locks::Locks;
use crate::sql::pages::counting;
use crate::sql::{Execution, Output, Statements, Transaction, Typed, transaction, values};
use crate::{Database, SqlStore, postgres};

/// A batch that meets more fails, and its tasks are stored one by one.
const KEY_CONFLICTS_MAX: usize = 3;

impl SqlStore {
    async fn try_batch(
        &self,
        batch: Arc<Batch>,
        origin: Option<Arc<ChildOrigin>>,
    ) -> StoreResult<BatchResult> {
        // The rules cannot change once a try has read them, but a first webhook can still be added.
        for has_stale_rules in [false, true] {
            match self
                .try_batch_with(batch.clone(), origin.clone(), has_stale_rules)
                .await
            {
                Err(StoreError::Conflict) => {}
                result => return result,
            }
        }

        self.try_batch_with(batch, origin, true).await
    }

    async fn try_batch_with(
        &self,
        batch: Arc<Batch>,
        origin: Option<Arc<ChildOrigin>>,
        has_stale_rules: bool,
    ) -> StoreResult<BatchResult> {
        // The journal checks appends against cached heads, so first settle the streams that may
        // end.
        let named = batch.affected_tasks(|_| true).collect();
        let statements = |locks| {
            let batch = batch.clone();
            let origin = origin.clone();
            let cache = self.rules.clone();
            let apply: Transaction<BatchResult> = transaction!(|sql| {
                let rules = if has_stale_rules {
                    Box::pin(cache.refresh(sql)).await?
                } else {
                    cache.get()
                };
                let setting = batch::Setting {
                    rules: &rules,
                    cache: &cache,
                    locks,
                };
                if !batch.firings.is_empty() {
                    return Box::pin(firings::apply(sql, &batch, setting)).await;
                }
                let result = Box::pin(batch::apply(sql, &batch, setting)).await?;
                match origin
                    .as_deref()
                    .filter(|_| result.answers.iter().all(Result::is_ok))
                {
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
            Database::Embedded(database) => database.write(named, statements(Locks::Wait)),
            Database::Postgres(database) => {
                Box::pin(write_to_postgres(database, &batch, &statements))
            }
        };
        Typed::new(execution).await
    }
}

async fn write_to_postgres(
    database: &postgres::Database,
    batch: &Batch,
    statements: &(dyn Fn(Locks) -> Statements + Sync),
) -> StoreResult<Output> {
    let contention = &database.contention;
    let pool = &database.append_pool;
    let may_end = batch
        .affected_tasks(|event| !event.is_upkeep())
        .filter(|task| !batch.deferred.contains(task));
    let detached = database.appends.detach(may_end.collect());
    if !batch.may_defer {
        detached.await?;
        return contention
            .write_in_turns(pool, contention.lock_wait, batch.now, statements)
            .await;
    }

    match tokio::time::timeout(contention.lock_wait, detached).await {
        Ok(detached) => detached?,
        Err(_) => contention.begin_skipping(batch.now),
    }
    contention.write_shared(pool, batch.now, statements).await
}

#[async_trait]
impl WorkStore for SqlStore {
    async fn queue_task(&self, mut job: Box<Job>, floor: i64) -> StoreResult<Option<i64>> {
        self.rules.get().set_fair_tag(&mut job);
        let task = job.as_created.clone().ok_or(StoreError::NotFound)?;
        self.write_submission(
            task,
            transaction!(|sql| writes::create_job(sql, Job::clone(&job), floor).await),
        )
        .await
    }

    async fn apply_batch(&self, batch: Arc<Batch>) -> StoreResult<BatchResult> {
        // Each time that another node was first to create a conversation or to use a key, one fewer
        // is new.
        let keyed = batch
            .new_jobs
            .iter()
            .filter_map(|job| job.task()?.payment.request)
            .count();

        for _ in 0..batch.new_turns.len() + batch.firings.len() + keyed.min(KEY_CONFLICTS_MAX) {
            match self.try_batch(batch.clone(), None).await {
                Err(StoreError::AlreadyExists) => {}
                result => return result,
            }
        }

        self.try_batch(batch, None).await
    }

    async fn apply_batch_with_origin(
        &self,
        batch: Arc<Batch>,
        origin: ChildOrigin,
    ) -> StoreResult<BatchResult> {
        self.try_batch(batch, Some(Arc::new(origin))).await
    }

    async fn work_due(&self, before: Timestamp, limit: usize) -> StoreResult<DueWork> {
        self.read(transaction!(|sql| reads::due(sql, before, limit).await))
            .await
    }

    async fn orphans(
        &self,
        me: u64,
        before: Timestamp,
        name: SmolStr,
        limit: usize,
    ) -> StoreResult<Vec<Orphan>> {
        let (holders, orphans) = self
            .read(transaction!(|sql| workers::orphans(
                sql, me, before, &name, limit
            )
            .await))
            .await?;
        if orphans.is_empty() && !holders.is_empty() {
            self.write(transaction!(
                |sql| workers::forget_holders(sql, &holders).await
            ))
            .await?;
        }

        Ok(orphans)
    }

    async fn lowest_positions(
        &self,
        lanes: Vec<Lane>,
        named: bool,
    ) -> StoreResult<Vec<(Lane, i64)>> {
        let positions = self
            .read(transaction!(
                |sql| reads::lowest_positions(sql, &lanes).await
            ))
            .await?;
        let mut found: Vec<_> = positions
            .iter()
            .filter_map(|(lane, position)| Some((*lane, (*position)?)))
            .collect();
        if named && found.len() < positions.len() {
            let empty: Vec<_> = positions
                .iter()
                .filter(|(_, position)| position.is_none())
                .map(|(lane, _)| *lane)
                .collect();
            let read = transaction!(|sql| reads::with_direct_tasks(sql, &empty).await);
            let providers = match &self.database {
                Database::Embedded(_) => self.read(read).await?,
                Database::Postgres(database) => {
                    Typed::new(database.read_by_key(read.statements)).await?
                }
            };
            found.extend(providers.into_iter().map(|provider| (provider, START.0)));
        }

        Ok(found)
    }

    async fn lanes_after(&self, after: Lane, limit: usize) -> StoreResult<Vec<Lane>> {
        self.read(transaction!(
            |sql| reads::lanes_after(sql, after, limit).await
        ))
        .await
    }

    async fn front_of(&self, lane: Lane, limit: usize) -> StoreResult<Vec<Task>> {
        self.read(transaction!(|sql| reads::front(sql, lane, limit).await))
            .await
    }

    async fn count_waiting(&self, lane: Lane, floor: i64) -> StoreResult<u64> {
        let count = counting("work WHERE lane = ?1 AND turn >= ?2");
        self.read(transaction!(|sql| sql
            .count(&count, &values![lane, floor])
            .await))
            .await
    }

    async fn count_open(&self, owner: [u8; 16]) -> StoreResult<u64> {
        self.read(transaction!(|sql| {
            sql.count(
                "SELECT count(*) FROM work WHERE owner = ?1",
                &values![owner],
            )
            .await
        }))
        .await
    }

    async fn lane_counts(
        &self,
        owner: [u8; 16],
        lanes: Vec<Lane>,
        page: PageRequest,
    ) -> StoreResult<Page<LaneCount>> {
        self.read(transaction!(|sql| reads::lane_counts(
            sql, owner, &lanes, &page
        )
        .await))
            .await
    }

    async fn candidates(
        &self,
        agents: Vec<AgentId>,
        now: Timestamp,
    ) -> StoreResult<HashMap<AgentId, Candidate>> {
        self.read_shared(transaction!(
            |sql| workers::candidates(sql, &agents, now).await
        ))
        .await
    }

    async fn agents_within(
        &self,
        audience: QueueAudience,
        agents: Vec<AgentId>,
    ) -> StoreResult<Vec<AgentId>> {
        self.read_shared(transaction!(
            |sql| workers::within(sql, audience, &agents).await
        ))
        .await
    }

    async fn claims_of(&self, agents: Vec<AgentId>) -> StoreResult<Vec<(TaskId, AgentId, String)>> {
        self.read(transaction!(|sql| workers::claims_of(sql, &agents).await))
            .await
    }

    async fn note_team_worker(&self, team: TeamId, agent: AgentId) -> StoreResult<bool> {
        const KNOWN: &str = "SELECT 1 FROM team_workers WHERE agent = ?1 AND team = ?2";
        if self
            .read(transaction!(|sql| sql
                .exists(KNOWN, &values![agent, team])
                .await))
            .await?
        {
            return Ok(false);
        }

        const NOTE: &str =
            "INSERT INTO team_workers (agent, team) VALUES (?1, ?2) ON CONFLICT DO NOTHING";
        self.write(transaction!(|sql| Ok(sql
            .execute(NOTE, &values![agent, team])
            .await?
            > 0)))
            .await
    }

    async fn dead_letters(&self, of: Owner, page: PageRequest) -> StoreResult<Page<Task>> {
        self.read_list(transaction!(|sql| reads::dead_letters(sql, of, &page).await))
            .await
    }

    async fn use_group(&self, app: AppId, group: WorkGroup, groups_max: usize) -> StoreResult<()> {
        self.write(transaction!(|sql| groups::note_use(
            sql, app, group, groups_max
        )
        .await))
            .await
    }

    async fn groups_since(&self, since: Timestamp) -> StoreResult<Vec<WorkGroup>> {
        self.read(transaction!(|sql| groups::since(sql, since).await))
            .await
    }
}
