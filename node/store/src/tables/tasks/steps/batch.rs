//! Reads and writes step records for a batch.
//!
//! This file also handles the table `answered_questions`. When a person answers a task's question,
//! the task's row keeps a fingerprint (a hash) of the answer, so that a repeated answer can be
//! recognised. The older fingerprints are moved to that table to keep the row small.

use std::collections::{HashMap, HashSet};

use muster_protocol::base::ids::TaskId;
use muster_protocol::queues::batch::Batch;
use muster_protocol::step_records::record::{StepKind, StepStatus};
use muster_protocol::tasks::lifecycle::event::{JobEffect, JobEvent, WorkerAction};
use muster_protocol::tasks::lifecycle::job::Job;

use crate::append::steps::{self, hash_of};
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::types::TaskSteps;

/// Loads the data that the locked jobs need for the batch's events. One part is the
/// older answers. The other is a summary of a task's steps, which is needed if an event may end the
/// task's current attempt (one run by a worker).
pub async fn load_step_data(
    sql: &Sql<'_>,
    batch: &Batch,
    jobs: &mut [Job],
) -> Result<(), SqlFailure> {
    let mut jobs: HashMap<TaskId, &mut Job> = jobs.iter_mut().map(|job| (job.id, job)).collect();
    let mut ending_attempts = HashSet::new();
    for (id, event) in &batch.events {
        let Some(job) = jobs.get_mut(id).filter(|job| job.task().is_some()) else {
            continue;
        };

        // Check whether the task has run. Usually its attempt count shows that. But an agent can
        // work on a task that is addressed to it without claiming the task, which leaves the count
        // at 0. In that case, the agent's request to wait proves that the task has run.
        let has_run = job.state.attempt > 0
            || matches!(event, JobEvent::WorkerCall(_, _, WorkerAction::Wait(_)));
        if !job.state.status().is_final() && has_run && job.state.may_end_attempt(event, batch.now)
        {
            ending_attempts.insert(*id);
        }
        if job.state.waits.has_stored_answers {
            Box::pin(load_stored_answers(sql, job, &event.question_ids())).await?;
        }
    }

    if ending_attempts.is_empty() {
        return Ok(());
    }

    // For each task, count the completed steps and find the last attempt that wrote a record. A
    // record of the kind `handler` describes the handler itself rather than one of its operations,
    // so it does not count.
    let query = "SELECT task, count(*) FILTER (WHERE status = 'completed' AND kind NOT IN ('sleep', 'handler')),
        max(CASE WHEN kind = 'handler' THEN 0 ELSE attempt END) FROM steps WHERE task = ANY(?1) GROUP BY task";
    let read = |row: &mut Row<'_>| Ok((row.take()?, (row.take()?, row.take()?)));
    let counts = sql
        .many(query, &[Value::ids(ending_attempts.iter().copied())], read)
        .await?;
    let mut counts: HashMap<TaskId, (u32, u32)> = counts.into_iter().collect();

    // The query counted only the stored step records. A worker can also send new records along with
    // its request to wait, and those are in this batch but not stored yet. Add them to the counts,
    // provided that they come from the task's current attempt.
    for (id, event) in batch
        .events
        .iter()
        .filter(|(id, _)| ending_attempts.contains(id))
    {
        if let JobEvent::WorkerCall(_, attempt, WorkerAction::Wait(wait)) = event
            && jobs
                .get(id)
                .is_some_and(|job| attempt.is_none_or(|attempt| job.state.attempt == attempt))
            && let Some(writes) = wait
                .steps
                .as_ref()
                .filter(|writes| !writes.records.is_empty())
        {
            let completed = writes
                .records
                .iter()
                .filter(|record| record.status == StepStatus::Completed);
            let (_, last_writing_attempt) =
                counts.entry(*id).or_insert((completed.count() as u32, 0));
            let operations = writes
                .records
                .iter()
                .filter(|record| record.kind != StepKind::Handler);
            *last_writing_attempt = operations
                .map(|record| record.attempt)
                .fold(*last_writing_attempt, u32::max);
        }
    }

    for (id, (completed, last_writing_attempt)) in counts {
        if let Some(job) = jobs.get_mut(&id) {
            job.record_step_progress(completed, last_writing_attempt, batch.now);
        }
    }
    Ok(())
}

/// Loads the fingerprints of the stored answers to these questions into the job.
async fn load_stored_answers(sql: &Sql<'_>, job: &mut Job, ids: &[&str]) -> Result<(), SqlFailure> {
    if ids.is_empty() {
        return Ok(());
    }

    let ids: HashMap<[u8; 16], &str> = ids.iter().map(|id| (hash_of(id), *id)).collect();
    let query = "SELECT question, fingerprint FROM answered_questions WHERE task = ?1 AND question = ANY(?2)";
    let params = [job.id.into(), Value::ids(ids.keys().copied())];
    let found: Vec<([u8; 16], u64)> = sql
        .many(query, &params, |row| Ok((row.take()?, row.take()?)))
        .await?;
    let with_question_id = |(hash, fingerprint)| Some(((*ids.get(&hash)?).to_owned(), fingerprint));
    job.restore_answer_fingerprints(found.into_iter().filter_map(with_question_id).collect());
    Ok(())
}

/// Saves step records and older answers. This function also removes those answers from the jobs, so
/// call it before saving the jobs.
pub async fn write(sql: &Sql<'_>, batch: &Batch, jobs: &mut [Job]) -> Result<(), SqlFailure> {
    let mut all_steps = Vec::new();
    let mut answers = Vec::new();
    for job in jobs {
        for effect in &job.effects {
            if let JobEffect::Steps(agent, writes) = effect {
                let log_lines_max = batch.limits.log_lines_per_task_max;
                all_steps.push(TaskSteps {
                    task: job.id,
                    agent: *agent,
                    writes: writes.clone(),
                    log_lines_max,
                });
            }
        }

        for (id, fingerprint) in job.take_excess_answer_fingerprints() {
            answers.push(Vec::from(values![job.id, hash_of(&id), fingerprint]));
        }
    }

    steps::save(sql, &all_steps.iter().collect::<Vec<_>>()).await?;
    let insert = "INSERT INTO answered_questions (task, question, fingerprint) VALUES (?1, ?2, ?3) ON CONFLICT (task, question) DO NOTHING";
    sql.defer_each(insert, &answers).await
}
