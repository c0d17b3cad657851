//! Runs a batch, which is one transaction that stores new tasks, applies workers' requests and
//! assigns waiting tasks to workers. The [`Assigner`] makes all decisions. This file reads the rows
//! that the assigner needs, and writes the results.
//!
//! A *scan* reads the next jobs of a lane for idle workers.
//!
//! `assigner.admission` applies the rules. If a limit blocks a job, the job is moved to a wait
//! lane.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use futures_util::future::{try_join, try_join4};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::assigner::{Assigner, ScanCursor};
use muster_protocol::queues::batch::{Batch, BatchResult};
use muster_protocol::queues::open_limits::tasks_to_check;
use muster_protocol::queues::planner::LaneScan;
use muster_protocol::queues::relations::MissingRecords;
use muster_protocol::rules::admission::RuleChanges;
use muster_protocol::rules::limit_counter::LimitCounterId;
use muster_protocol::rules::rulebook::Rulebook;
use muster_protocol::tasks::lifecycle::event::{JobEffect, JobEvent};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::position::LaneCursor;
use muster_protocol::tasks::record::TaskStatus;

use super::{blocked, progress_owners, reassignments, workers};
use crate::StoreError;
use crate::logs::journals;
use crate::sql::locks::LockPolicy;
use crate::sql::{Sql, SqlFailure};
use crate::tables::agents::outcomes::OutcomeSnapshot;
use crate::tables::rules::RuleCache;
use crate::tables::rules::batch::LimitCounterLoader;
use crate::tables::rules::limit_counters::LimitCounterAccess;
use crate::tables::tasks::jobs::{self, CachedAssumptions, QueueWriteContext, locks, positions};
use crate::tables::tasks::{
    cleanups, descendants, events, idempotency_keys, prerequisites, reads, steps, waits,
};
use crate::tables::usage::uncounted::warn_of_uncounted_usage;
use crate::tables::{conversations, rules};

/// The cached rules and the locking mode with which a batch runs.
#[derive(Clone, Copy)]
pub struct BatchContext<'a> {
    pub rules: &'a Rulebook,
    pub cache: &'a RuleCache,
    pub locks: LockPolicy,
}

/// Runs a batch. Fails with `Conflict` if the cached rules are out of date. It also does so if the
/// store's first webhook was added after the rules were cached.
pub async fn apply(
    sql: &Sql<'_>,
    batch: &Batch,
    BatchContext {
        rules,
        cache,
        locks,
    }: BatchContext<'_>,
) -> Result<BatchResult, SqlFailure> {
    let mut loader = LimitCounterLoader {
        counters: LimitCounterAccess::new(rules.version, batch.now),
        cache,
        locks,
    };

    // When skipping locks, postpone the tasks whose rows another transaction has locked.
    let mut unblocked_batch = None;
    let mut deferred = HashSet::new();
    if locks == LockPolicy::Skip {
        let blocked = Box::pin(blocked::find(sql, batch, rules)).await?;
        if !batch.may_defer && !blocked.tasks.is_empty() {
            return Err(StoreError::Locked.into());
        }
        unblocked_batch = Some(blocked.remove_from(batch));
        deferred = blocked.tasks;
    }

    let batch = unblocked_batch.as_ref().unwrap_or(batch);
    let open_task_counters = tasks_to_check(batch, rules)
        .iter()
        .flat_map(|task| rules::open_tasks::enforced_counters(rules, task))
        .collect();
    let open_limits = Box::pin(rules::open_tasks::lock_counters(
        sql,
        rules,
        open_task_counters,
        batch.now,
    ))
    .await?;

    let outcomes = Box::pin(OutcomeSnapshot::read(
        sql,
        agents_ending_tasks(batch),
        locks,
    ));
    let decisions = Box::pin(decide(sql, batch, rules, &mut loader, open_limits));
    let (outcomes, decided) = match locks {
        LockPolicy::Wait => try_join(outcomes, decisions).await?,
        // When skipping locks, `decide` may roll back to a savepoint. That would also undo any
        // concurrent statement, so read the outcomes first.
        LockPolicy::Skip => (outcomes.await?, decisions.await?),
    };

    let (mut jobs, mut rule_changes, result) = decided;
    let mut result = BatchResult { deferred, ..result };
    Box::pin(warn_originals_of_cleanups(sql, &mut jobs, batch.now)).await?;
    locks::read_omitted_inputs(sql, &mut jobs).await?;

    // The server itself writes some output items, such as questions and answers. These "server
    // parts" are appended to a task's stream when the task ends. Before that, the stream's newest
    // chunks must be moved out of the journal, a buffer that many streams share. Do this for all
    // the streams in one call, because each call may have to restart the transaction.
    let ended_with_server_parts = jobs.iter().filter(|job| {
        job.state.waits.server_part_count > 0 && job.has_just_ended() && job.last_seq.is_none()
    });
    let ended_with_server_parts = ended_with_server_parts.map(|job| job.id).collect();
    Box::pin(journals::detach(sql, ended_with_server_parts)).await?;
    Box::pin(steps::batch::write(sql, batch, &mut jobs)).await?;
    Box::pin(events::batch::insert_new_events(
        sql,
        &result.deliveries,
        batch.now,
    ))
    .await?;

    for job in &mut jobs {
        if job.may_have_completed_with_events() {
            Box::pin(events::batch::warn_of_unread_events(sql, job, batch.now)).await?;
        }
        if job.may_have_missed_ancestors_event() {
            Box::pin(events::batch::warn_of_ancestors_events(sql, job, batch.now)).await?;
        }
        events::inheritance::mark_received(sql, job).await?;
        waits::save(sql, job, batch.now).await?;
    }
    Box::pin(warn_of_uncounted_usage(sql, &mut jobs, rules, batch.now)).await?;

    conversations::batch::write(sql, &result.conversations, batch.now).await?;
    prepare_reclaimed_tasks(sql, &mut jobs).await?;
    // A cleanup is work that a handler has registered to run after its task ends. Queue the
    // cleanups of the tasks that have just ended.
    cleanups::save_changes(sql, &jobs).await?;
    let cleanups = Box::pin(cleanups::submission::submit(sql, &mut jobs, batch.now)).await?;
    jobs.extend(cleanups);

    let queue = QueueWriteContext {
        positions: positions::assign(sql, &jobs, &batch.min_positions, batch.now).await?,
        heartbeat: batch.heartbeat.as_ref(),
        assumptions: Some(CachedAssumptions {
            rules_version: rules.version,
            has_webhooks: cache.has_webhooks(),
        }),
        outcomes,
    };

    jobs::save(sql, &mut jobs, &queue, batch.now).await?;
    Box::pin(rules::open_tasks::add_new(sql, rules, &jobs)).await?;
    Box::pin(rules::batch::write(
        sql,
        &mut rule_changes,
        &loader.counters,
    ))
    .await?;

    result.counter_due_at = rule_changes.due_at();
    let new_messages = batch
        .new_jobs
        .iter()
        .filter_map(|job| Some((job.lane, job.position()?)));
    let unlimited = jobs.iter().filter(|job| !job.is_blocked_by_rule());
    let newly_queued =
        unlimited.filter_map(|job| Some((job.entry_lane(), *queue.positions.get(&job.id)?)));

    for (lane, position) in new_messages.chain(newly_queued) {
        let lowest = result
            .lowest_queued_positions
            .entry(lane)
            .or_insert(position);
        *lowest = position.min(*lowest);
    }

    result.jobs = jobs
        .into_iter()
        .map(|job| (job.id, Arc::new(job)))
        .collect();
    Ok(result)
}

/// Warns the tasks whose cleanups have failed or started early in this batch, and adds those tasks
/// to `jobs`. Each warning thus commits together with its cause.
async fn warn_originals_of_cleanups(
    sql: &Sql<'_>,
    jobs: &mut Vec<Job>,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    let mut warnings = Vec::new();
    for job in jobs.iter() {
        warnings.extend(job.warnings_for_original(now));
    }
    if warnings.is_empty() {
        return Ok(());
    }

    let mut missing_ids: Vec<TaskId> = warnings.iter().map(|(id, _)| *id).collect();
    missing_ids.retain(|id| jobs.iter().all(|job| job.id != *id));
    let originals = locks::lock_ended(sql, missing_ids).await?;
    jobs.extend(originals);

    for (id, warning) in warnings {
        // The original task may have been deleted.
        if let Some(original) = jobs.iter_mut().find(|job| job.id == id) {
            original.warn(warning, now);
        }
    }
    Ok(())
}

/// Returns the agents that complete or fail a task in this batch, which may change their
/// reputation.
fn agents_ending_tasks(batch: &Batch) -> Vec<AgentId> {
    let agents = batch.events.iter().filter_map(|(_, event)| match event {
        JobEvent::WorkerCall(worker, _, action) if action.reports_outcome() => Some(worker.agent),
        JobEvent::End {
            outcome,
            by,
            provider,
        } if outcome.status != TaskStatus::Cancelled => provider.or(*by),
        _ => None,
    });
    agents.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Locks and reads the rows that the assigner needs, and lets the assigner make its decisions.
async fn decide(
    sql: &Sql<'_>,
    batch: &Batch,
    rules: &Rulebook,
    loader: &mut LimitCounterLoader<'_>,
    open_limits: Vec<LimitCounterId>,
) -> Result<(Vec<Job>, RuleChanges, BatchResult), SqlFailure> {
    let claimants = batch.claimants();
    let agents_without_claim_count = claimants
        .iter()
        .copied()
        .filter(|agent| !batch.claim_counts.contains_key(agent))
        .collect();
    let (mut jobs, candidates, claims, used_keys) = try_join4(
        locks::lock_for_events(sql, batch),
        workers::candidates(sql, &claimants, batch.now),
        workers::count_claims(sql, agents_without_claim_count),
        idempotency_keys::look_up(sql, &batch.new_jobs, batch.now),
    )
    .await?;

    // Loading the step data can change a task, so first note how each task was found.
    let failover = batch.doubtful_failover();
    for job in &mut jobs {
        job.enter_era(failover);
    }
    Box::pin(steps::batch::load_step_data(sql, batch, &mut jobs)).await?;
    Box::pin(reassignments::load_progress(sql, batch, &mut jobs)).await?;
    if jobs.iter().any(Job::may_pass_to_other_owner) {
        Box::pin(progress_owners::record(sql, batch, &mut jobs)).await?;
    }
    if jobs.iter().any(|job| job.open_prerequisite().is_some()) {
        Box::pin(prerequisites::review(sql, &mut jobs, batch.now)).await?;
    }
    let inboxes = Box::pin(events::batch::read_inboxes(sql, batch, &jobs)).await?;

    let mut assigner = Assigner::new(batch, rules, candidates, claims);
    assigner.mark_duplicate_jobs(used_keys);
    assigner.inboxes = inboxes;
    apply_events(sql, batch, &mut assigner, loader, jobs, open_limits).await?;
    assigner.request_counters_after_events();
    if batch.has_due_counters {
        assigner
            .admission
            .request_due_counters(rules::batch::due_counters(sql, batch.now).await?);
    }

    // Read the first lane's jobs before loading the counters of the rules' limits. The counters
    // that these jobs need can then be locked in one step with all the others.
    let mut scans = batch.scans.iter();
    let mut scanned = read_scan(sql, &mut assigner, scans.next()).await?;
    load_limit_counters(sql, &mut assigner, loader).await?;
    assigner.release_freed_capacity();

    loop {
        if let Some(scanned) = scanned {
            assign_scanned(&mut assigner, loader.locks, scanned);
        }
        let Some(scan) = scans.next() else { break };
        scanned = read_scan(sql, &mut assigner, Some(scan)).await?;
        load_limit_counters(sql, &mut assigner, loader).await?;
    }

    if assigner.admission.has_counters() {
        Box::pin(rules::batch::serve_wait_lanes(sql, &mut assigner, loader)).await?;
    }

    assigner.assign_new();
    // A job is *leased* if its worker must keep renewing its claim on the job. Load the leased jobs
    // of each agent whose leases may need an update.
    for agent in assigner.agents_with_stale_leases() {
        assigner.add_jobs(locks::lock_leased(sql, agent).await?);
    }
    Ok(assigner.finish())
}

async fn load_limit_counters(
    sql: &Sql<'_>,
    assigner: &mut Assigner<'_>,
    loader: &mut LimitCounterLoader<'_>,
) -> Result<(), SqlFailure> {
    Box::pin(loader.load(sql, &mut assigner.admission)).await
}

async fn apply_events(
    sql: &Sql<'_>,
    batch: &Batch,
    assigner: &mut Assigner<'_>,
    loader: &mut LimitCounterLoader<'_>,
    mut jobs: Vec<Job>,
    open_limits: Vec<LimitCounterId>,
) -> Result<(), SqlFailure> {
    conversations::batch::lock_and_load(sql, batch, &jobs, &mut assigner.relations).await?;
    // Count the owners' open tasks only after the conversations are locked. A new turn may replace
    // open turns of its conversation, so the counts must include exactly the turns that were just
    // read.
    assigner.relations.open_counts = Box::pin(rules::open_tasks::read_counts(
        sql,
        assigner.admission.rules(),
        open_limits,
    ))
    .await?;

    assigner.request_counters_for_events(&jobs);
    if assigner.admission.has_requests() {
        // Lock the related tasks before the limit counters. The opposite order could deadlock with
        // a transaction that has locked one of these tasks and is waiting for a counter.
        Box::pin(locks::lock_relatives(
            sql,
            jobs.iter().flat_map(Job::relatives).collect(),
        ))
        .await?;
    }

    load_limit_counters(sql, assigner, loader).await?;
    while let Some(missing) = assigner.apply_events(std::mem::take(&mut jobs)) {
        match missing {
            MissingRecords::Jobs(ids) => jobs = locks::lock_relatives(sql, ids).await?,
            // The assigner needs a turn together with the messages that the user sent while that
            // turn ran.
            MissingRecords::SteeredTurn(id) => {
                assigner.relations.steered_turn =
                    Some(Box::pin(conversations::batch::steered_turn(sql, id)).await?);
            }
            MissingRecords::EndedTurn(id) => {
                assigner.relations.ended_turn =
                    Some(Box::pin(reads::without_input(sql, id)).await?);
            }
            MissingRecords::OpenDescendants(tree, signal) => {
                let open = Box::pin(descendants::topmost_open(sql, &tree)).await?;
                assigner.relations.send_to_all(open, &signal);
            }
        }
    }

    Ok(())
}

/// The jobs that were found and locked by a scan, which reads the next jobs of one queue.
struct ScannedJobs<'a> {
    scan: &'a LaneScan,
    cursor: ScanCursor<'a>,
    rows: Vec<(LaneCursor, Option<Job>)>,
}

/// Locks the next jobs of a lane. Returns `None` if there is no scan, or if the scan's workers are
/// all busy by now.
async fn read_scan<'a>(
    sql: &Sql<'_>,
    assigner: &mut Assigner<'a>,
    scan: Option<&'a LaneScan>,
) -> Result<Option<ScannedJobs<'a>>, SqlFailure> {
    let Some(scan) = scan else {
        return Ok(None);
    };
    let Some(cursor) = assigner.begin_scan(scan) else {
        return Ok(None);
    };

    let mut rows = locks::lock_next_in_lane(sql, scan, cursor.limit).await?;
    let unlocked_conversations = rows
        .iter()
        .filter_map(|(_, job)| assigner.relations.missing_conversation(job.as_ref()?))
        .collect();
    conversations::batch::try_lock(sql, unlocked_conversations, &mut assigner.relations).await?;

    for agent in assigner.agents_with_unknown_load(&cursor, &rows) {
        assigner.set_leased_load(agent, workers::leased_load(sql, agent).await?);
    }

    assigner.request_counters_for_rows(&mut rows);
    Ok(Some(ScannedJobs { scan, cursor, rows }))
}

fn assign_scanned(
    assigner: &mut Assigner<'_>,
    locks: LockPolicy,
    ScannedJobs {
        scan,
        mut cursor,
        mut rows,
    }: ScannedJobs<'_>,
) {
    // A job is skipped if another transaction has locked one of the job's limit counters. Such a
    // lock is normally brief, so the queue is then scanned again. With `LockPolicy::Skip`, however,
    // some transaction is known to be holding locks for a long time, so the skipped jobs wait for
    // the next regular poll.
    if let Some(position) = assigner.skip_rows_with_locked_counters(&mut rows)
        && locks == LockPolicy::Wait
    {
        assigner.scan_again(scan.lane, position);
    }

    assigner.assign_queued(&mut cursor, rows);
    assigner.end_scan(cursor);
}

/// A task that a worker has just claimed may have run before. For each such task, reads the stream
/// position and the checkpoint (the worker's saved state) that the earlier runs left behind.
async fn prepare_reclaimed_tasks(sql: &Sql<'_>, jobs: &mut [Job]) -> Result<(), SqlFailure> {
    let mut reads = Vec::new();
    for job in jobs {
        // A claim can be followed by warnings about that claim.
        let mut effects = job.effects.iter();
        let last_change = effects.rfind(|effect| !matches!(effect, JobEffect::Warned(_)));
        // A retry inherits the checkpoint of the task that it continues.
        let is_retry = job
            .record()
            .is_some_and(|record| !record.continues.is_empty());
        if (job.state.attempt > 1 || is_retry)
            && job.task().is_some()
            && matches!(last_change, Some(JobEffect::Claimed(_)))
        {
            reads.push(prepare_reclaimed_task(sql, job));
        }
    }
    sql.pipelined(reads).await.map(drop)
}

/// Reads one task's stream position and checkpoint. For a conversation turn, also deletes the
/// conversation state that an earlier attempt saved, which must not become visible.
async fn prepare_reclaimed_task(sql: &Sql<'_>, job: &mut Job) -> Result<(), SqlFailure> {
    let last_seq =
        waits::last_seq_with_server_parts(sql, job.id, job.state.waits.server_part_count);
    let (last_seq, checkpoint) = try_join(last_seq, waits::checkpoint(sql, job.id)).await?;
    job.last_seq = Some(last_seq);
    job.checkpoint = checkpoint;
    if job.conversation_if_turn().is_some() {
        conversations::states::delete(sql, job.id).await?;
    }
    Ok(())
}
