//! Stores the changes that the task state machine has made to jobs.
//!
//! Every new task and every change of a task's status is written by [`save`]. It also writes the
//! task's timeline (its history of status changes), queue entry, counters, payments and webhooks.
//!
//! `job.as_created` is set only if this transaction creates the task. `job.last_seq` is the last
//! sequence number of the task's output stream, if that number is known.

pub(crate) mod after_end;
pub mod disputes;
pub mod locks;
pub mod paid_budgets;
pub mod positions;
mod price_errors;
mod prices;
pub mod queue_entries;
mod strikes;
mod tag_index;

use std::collections::HashMap;

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::batch::ClaimHeartbeat;
use muster_protocol::tasks::lifecycle::event::JobEffect;
use muster_protocol::tasks::lifecycle::history;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::Task;
use muster_protocol::webhooks::WebhookEvent;

use super::{cleanups, columns, events, reads, retries, retry_overlaps, rules_version, steps};
use crate::append::checkpoints;
use crate::logs::journals;
use crate::sql::{CombinedWrites, Dialect, Sql, SqlFailure, values};
use crate::tables::agents::outcomes;
use crate::tables::agents::outcomes::OutcomeSnapshot;
use crate::tables::money::ledger;
use crate::tables::webhooks;
use crate::types::CREATED_EPOCH;

/// Additional data that a queue transaction saves together with its jobs.
#[derive(Default)]
pub struct QueueWriteContext<'a> {
    /// The queue positions of the newly queued jobs.
    pub positions: HashMap<TaskId, i64>,
    /// This node's heartbeat, which keeps the claims of its connected workers valid.
    pub heartbeat: Option<&'a ClaimHeartbeat>,
    /// What the caller has assumed about the rules and webhooks, based on its cache. The write
    /// verifies these assumptions. If this is `None`, the write reads whether any webhook exists,
    /// which costs an extra round trip. It must then only create tasks, because the check of the
    /// rules' version also keeps a change of the rules from counting a task that is ending.
    pub assumptions: Option<CachedAssumptions>,
    pub outcomes: OutcomeSnapshot,
}

/// The cached facts on which a batch (a queue transaction) based its decisions. The transaction
/// fails with `Conflict` if they are out of date.
#[derive(Clone, Copy)]
pub struct CachedAssumptions {
    pub rules_version: i64,
    /// Whether any webhook exists, according to the cache. The transaction verifies only the value
    /// `false`. A wrong `false` would lose webhook events, while a wrong `true` only costs a
    /// lookup.
    pub has_webhooks: bool,
}

/// Writes jobs, each of which must be new or already locked by the caller. This function takes
/// further locks, in this order: agents, payment budgets, ledger accounts.
pub async fn save(
    sql: &Sql<'_>,
    jobs: &mut [Job],
    queue: &QueueWriteContext<'_>,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    // The stream of an ended task may still have chunks in a journal (a buffer that many streams
    // share). Before the stream is closed, detach it, which moves those chunks to the stream's own
    // rows.
    let maybe_in_journal = changed_tasks(jobs)
        .filter(|(job, _)| job.has_just_ended() && job.last_seq.is_none())
        .map(|(job, _)| job.id)
        .collect();
    Box::pin(journals::detach(sql, maybe_in_journal)).await?;

    disputes::record_terms(sql, jobs).await?;
    let has_webhooks = Box::pin(write_common_rows(sql, jobs, queue, now)).await?;
    Box::pin(write_rare_rows(sql, jobs, now)).await?;
    disputes::update_index(sql, jobs).await?;
    // An agent gets a strike when it loses or gives up a job that it had claimed (taken to work
    // on). After too many strikes in a row, the agent cannot claim jobs for a while.
    Box::pin(strikes::record_strikes(
        sql,
        &history::strike_changes(jobs),
        now,
    ))
    .await?;
    Box::pin(prices::record_prices_and_refunds(sql, jobs)).await?;
    Box::pin(post_ledger_entries(sql, jobs)).await?;
    if has_webhooks {
        Box::pin(queue_webhooks(sql, jobs)).await?;
    }
    Ok(())
}

fn changed_tasks(jobs: &[Job]) -> impl Iterator<Item = (&Job, &Task)> {
    jobs.iter()
        .filter(|job| job.is_changed)
        .filter_map(|job| Some((job, job.task()?)))
}

/// Writes the rows that most tasks need, in one statement. Returns whether any webhook may exist.
async fn write_common_rows(
    sql: &Sql<'_>,
    jobs: &[Job],
    queue: &QueueWriteContext<'_>,
    now: Timestamp,
) -> Result<bool, SqlFailure> {
    let mut writes = CombinedWrites::default();
    outcomes::record_outcomes(
        sql,
        history::outcome_counts(jobs),
        &queue.outcomes,
        &mut writes,
    )
    .await?;
    write_tasks(sql.dialect(), jobs, &mut writes);
    write_timelines(jobs, &mut writes);
    after_end::write(jobs, now, &mut writes);
    queue_entries::write(jobs, &queue.positions, now, &mut writes);

    // The table `holders` has a row for each server process whose connected workers hold claims.
    writes.add(
        "INSERT INTO holders (id, node, seen_at) VALUES (?1, ?2, ?3) ON CONFLICT (id) DO UPDATE SET seen_at = excluded.seen_at",
        queue.heartbeat.map(|beat| Vec::from(values![beat.holder_id, beat.node.as_str(), now])),
    );

    let Some(CachedAssumptions {
        rules_version,
        has_webhooks,
    }) = queue.assumptions
    else {
        let query = format!("SELECT EXISTS ({})", webhooks::SELECT_ANY_WEBHOOK);
        let has_webhooks: Option<bool> = writes.run_with(sql, &query, |row| row.take()).await?;
        return Ok(has_webhooks.unwrap_or(false));
    };

    let mut condition = format!("{} = ?1", rules_version::VERSION);
    if !has_webhooks {
        condition.push_str(&format!(
            " AND NOT EXISTS ({})",
            webhooks::SELECT_ANY_WEBHOOK
        ));
    }
    writes
        .run_if(sql, Some((&condition, rules_version)))
        .await?;
    Ok(has_webhooks)
}

/// Returns whether the job has only two kinds of change: charges by its provider (the agent that
/// does the work) and new step records. There must be at least one charge.
fn has_only_charged(job: &Job) -> bool {
    !job.charges.is_empty()
        && job
            .effects
            .iter()
            .all(|effect| matches!(effect, JobEffect::Charge(_) | JobEffect::Steps(..)))
}

fn write_tasks<'a>(dialect: Dialect, jobs: &'a [Job], writes: &mut CombinedWrites<'a>) {
    // On PostgreSQL, create the stream's row together with every open task. A batch must lock a
    // task's stream before the task itself, and can only lock a row that exists.
    let has_stream = |job: &Job| {
        job.last_seq.is_some() || dialect == Dialect::Postgres && !job.state.status().is_final()
    };
    let new_tasks = || changed_tasks(jobs).filter(|(job, _)| job.as_created.is_some());
    let existing_tasks = || changed_tasks(jobs).filter(|(job, _)| job.as_created.is_none());
    writes.add(
        &columns::INSERT,
        new_tasks().map(|(job, task)| columns::insert_values(task, has_stream(job))),
    );

    let (charged, others): (Vec<_>, Vec<_>) =
        existing_tasks().partition(|(job, _)| has_only_charged(job));
    writes.add(
        &columns::UPDATE,
        others
            .iter()
            .map(|(job, task)| columns::update_values(task, job.last_seq == Some(0))),
    );

    writes.add(
        columns::UPDATE_CHARGED,
        charged.iter().map(|(_, task)| columns::charge_values(task)),
    );

    tag_index::write(jobs, writes);

    // The column `epoch` tells which node may write to the stream. A node that later takes over the
    // stream gets a higher epoch, so the store then rejects writes from the node that created the
    // stream.
    writes.add(
        "INSERT INTO streams (task, epoch, first_seq, last_seq, producer_node, closed) VALUES (?1, ?2, 1, 0, ?3, ?4)",
        new_tasks().filter(|(job, _)| has_stream(job)).map(|(job, task)| {
            let owner = job.stream_owner.as_deref();
            let epoch = owner.map_or(0, |_| CREATED_EPOCH);
            Vec::from(values![job.id, epoch, owner, task.status.is_final()])
        }),
    );

    writes.add(
        "UPDATE streams SET closed = true WHERE task IN (?1)",
        existing_tasks()
            .filter(|(job, _)| job.has_just_ended())
            .map(|(job, _)| Vec::from(values![job.id])),
    );
}

/// Adds the jobs' timeline entries. When a worker claims a task, the entry has no message, so the
/// column `message` stores the worker's name instead.
fn write_timelines<'a>(jobs: &'a [Job], writes: &mut CombinedWrites<'a>) {
    let mut new_task_rows = Vec::new();
    let mut existing_task_rows = Vec::new();
    for job in jobs {
        let rows = if job.as_created.is_some() {
            &mut new_task_rows
        } else {
            &mut existing_task_rows
        };

        for (entry_number, event) in (1_u32..).zip(history::timeline_events(job)) {
            rows.push(Vec::from(values![
                job.id,
                entry_number,
                event.at,
                event.name,
                event.agent,
                event.reason,
                event.message.or(event.worker_name)
            ]));
        }
    }

    writes.add("INSERT INTO timeline (task, entry, at, event, agent, reason, message) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)", new_task_rows);
    writes.add(EXTEND_TIMELINE, existing_task_rows);
}

/// Appends an entry to an existing timeline. `?2` numbers the entries that one statement adds to a
/// task, starting at 1.
pub const EXTEND_TIMELINE: &str = "INSERT INTO timeline (task, entry, at, event, agent, reason, message)
    VALUES (?1, (SELECT coalesce(max(entry), 0) FROM timeline WHERE task = ?1) + ?2, ?3, ?4, ?5, ?6, ?7)";

/// Writes the rows that only a few tasks need: for retries, hirings (requests to hire an agent),
/// reassignments, dead letters and restarted output.
async fn write_rare_rows(sql: &Sql<'_>, jobs: &[Job], now: Timestamp) -> Result<(), SqlFailure> {
    let mut hiring_updates = Vec::new();
    let mut retried_dead_letters = Vec::new();
    let mut new_dead_letters = Vec::new();
    let mut restarted_outputs = Vec::new();
    for (job, task) in changed_tasks(jobs) {
        if job.as_created.is_some() {
            let retry_of = job.record().and_then(|record| record.retry_of);
            // A retry inherits the step records of the task that it continues, and the cleanups
            // (work to run after the task ends) that those steps registered.
            if let Some(inheritance) = &job.inheritance {
                Box::pin(steps::retry::copy(sql, job.id, inheritance)).await?;
                if task.has_cleanups() {
                    Box::pin(cleanups::copy_to_retry(sql, inheritance.from, job.id)).await?;
                }
            }

            if let Some(retried_task) = retry_of {
                Box::pin(retries::add(sql, retried_task, job.id)).await?;
                if job.is_requested_retry {
                    Box::pin(retry_overlaps::check(sql, retried_task, task)).await?;
                }
                let continues_whole_task = job
                    .record()
                    .is_some_and(|record| record.continues.contains(&retried_task));
                if continues_whole_task {
                    Box::pin(checkpoints::copy_to_retry(sql, retried_task, job.id)).await?;
                }
                // A retry that any owner may claim must not get the callbacks of the last worker.
                let is_open_to_others = job.record().is_some_and(|record| {
                    record.options.audience.is_shared() && record.progress_owner.is_none()
                });
                if is_open_to_others {
                    Box::pin(events::delete_callbacks(sql, job.id)).await?;
                }
            }
            retried_dead_letters
                .extend(retry_of.map(|retried_task| Vec::from(values![task.client, retried_task])));
        } else if !job.has_only_been_warned() {
            // A task that ended earlier may still get a warning, after its hiring has moved on to
            // another agent.
            hiring_updates.extend(
                task.hiring
                    .map(|hiring| Vec::from(values![hiring, task.provider, now])),
            );
        }

        if job.restarts_after_reassignment() {
            Box::pin(events::delete_callbacks(sql, job.id)).await?;
        }

        if job.effects.contains(&JobEffect::DeadLetter) {
            new_dead_letters.push(Vec::from(values![task.client, task.id]));
        }
        if job.effects.contains(&JobEffect::OutputRestarted) {
            restarted_outputs.push(Vec::from(values![task.id]));
        }
    }

    let update_hiring =
        "UPDATE hirings SET agent = ?2, agent_did = (SELECT did FROM agents WHERE agents.id = ?2),
        updated_at = greatest(?3, updated_at) WHERE id = ?1";
    sql.defer_each(update_hiring, &hiring_updates).await?;
    sql.defer_each(
        "DELETE FROM dead_letters WHERE client = ?1 AND task = ?2",
        &retried_dead_letters,
    )
    .await?;

    sql.defer_each(
        "INSERT INTO dead_letters (client, task) VALUES (?1, ?2)",
        &new_dead_letters,
    )
    .await?;

    // If a task's output has been restarted, delete the output stream of the task's channel. (A
    // channel has two binary streams between the client and the provider. Direction 1 is the
    // output.)
    sql.defer_each(
        "DELETE FROM task_channel_chunks WHERE task = ?1 AND direction = 1",
        &restarted_outputs,
    )
    .await?;
    sql.defer_each(
        "DELETE FROM task_channel_streams WHERE task = ?1 AND direction = 1",
        &restarted_outputs,
    )
    .await?;
    Ok(())
}

async fn post_ledger_entries(sql: &Sql<'_>, jobs: &[Job]) -> Result<(), SqlFailure> {
    let escrow_entries: Vec<_> = jobs
        .iter()
        .filter_map(|job| job.as_created.as_deref())
        .flat_map(Task::entries_at_creation)
        .collect();
    let mut entries: Vec<_> = escrow_entries
        .iter()
        .chain(
            jobs.iter()
                .flat_map(|job| job.charges.iter().chain(&job.settlement)),
        )
        .collect();

    // Refunds come last, because a refund may take back what a settlement has just paid.
    for job in jobs {
        for refund in job.refunds() {
            entries.extend(&refund.entries);
        }
    }
    ledger::post_all(sql, &entries).await
}

async fn queue_webhooks(sql: &Sql<'_>, jobs: &mut [Job]) -> Result<(), SqlFailure> {
    locks::read_omitted_inputs(sql, jobs).await?;
    let mut events = Vec::new();
    for job in jobs {
        events.extend(WebhookEvent::for_job(job));
        // If a descendant asks a question after its root task has ended, notify the root's client.
        if let Some(root) = WebhookEvent::root_to_notify(job) {
            events.extend(WebhookEvent::for_background_question(
                job,
                &reads::without_input(sql, root).await?,
            ));
        }
    }

    webhooks::queue_each(sql, &events).await
}
