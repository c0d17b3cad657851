//! What a batch reads and writes of records and of older answers.

use std::collections::{HashMap, HashSet};

use muster_actors::ports::store::TaskSteps;
use muster_protocol::base::ids::TaskId;
use muster_protocol::queues::batch::Batch;
use muster_protocol::step_records::record::{StepKind, StepStatus};
use muster_protocol::tasks::lifecycle::event::{Act, Effect, Event};
use muster_protocol::tasks::lifecycle::job::Job;

use crate::append::steps::{self, hash_of};
use crate::sql::{Failure, Row, Sql, Value, values};

/// Tells the locked jobs what their events need to know.
pub async fn read(sql: &Sql<'_>, batch: &Batch, jobs: &mut [Job]) -> Result<(), Failure> {
    let mut jobs: HashMap<TaskId, &mut Job> = jobs.iter_mut().map(|job| (job.id, job)).collect();
    let mut ending = HashSet::new();
    for (id, event) in &batch.events {
        let Some(job) = jobs.get_mut(id).filter(|job| job.task().is_some()) else {
            continue;
        };

        // The provider that a task names may work on it, and park it, without a claim.
        let has_run = job.work.attempt > 0 || matches!(event, Event::Call(_, _, Act::Wait(_)));
        if !job.work.status().is_final() && has_run && job.work.may_end_attempt(event, batch.now) {
            ending.insert(*id);
        }
        if job.work.waits.has_stored_answers {
            Box::pin(recall_answers(sql, job, &event.question_ids())).await?;
        }
    }

    if ending.is_empty() {
        return Ok(());
    }

    let count = "SELECT task, count(*) FILTER (WHERE status = 'completed' AND kind NOT IN ('sleep', 'handler')),
        max(CASE WHEN kind = 'handler' THEN 0 ELSE attempt END) FROM steps WHERE task = ANY(?1) GROUP BY task";
    let read = |row: &mut Row<'_>| Ok((row.take()?, (row.take()?, row.take()?)));
    let counts = sql
        .many(count, &[Value::ids(ending.iter().copied())], read)
        .await?;
    let mut counts: HashMap<TaskId, (u32, u32)> = counts.into_iter().collect();

    // The task's first records may come with this very batch.
    for (id, event) in batch.events.iter().filter(|(id, _)| ending.contains(id)) {
        if let Event::Call(_, attempt, Act::Wait(wait)) = event
            && jobs
                .get(id)
                .is_some_and(|job| attempt.is_none_or(|attempt| job.work.attempt == attempt))
            && let Some(writes) = wait
                .steps
                .as_ref()
                .filter(|writes| !writes.records.is_empty())
        {
            let completed = writes
                .records
                .iter()
                .filter(|record| record.status == StepStatus::Completed);
            let (_, last_writer) = counts.entry(*id).or_insert((completed.count() as u32, 0));
            let operations = writes
                .records
                .iter()
                .filter(|record| record.kind != StepKind::Handler);
            *last_writer = operations
                .map(|record| record.attempt)
                .fold(*last_writer, u32::max);
        }
    }

    for (id, (completed, last_writer)) in counts {
        jobs.get_mut(&id)
            .into_iter()
            .for_each(|job| job.note_records(completed, last_writer, batch.now));
    }
    Ok(())
}

async fn recall_answers(sql: &Sql<'_>, job: &mut Job, ids: &[&str]) -> Result<(), Failure> {
    if ids.is_empty() {
        return Ok(());
    }

    let ids: HashMap<[u8; 16], &str> = ids.iter().map(|id| (hash_of(id), *id)).collect();
    let query = "SELECT question, fingerprint FROM answered_questions WHERE task = ?1 AND question = ANY(?2)";
    let asked = [job.id.into(), Value::ids(ids.keys().copied())];
    let found: Vec<([u8; 16], u64)> = sql
        .many(query, &asked, |row| Ok((row.take()?, row.take()?)))
        .await?;
    let named = |(hash, fingerprint)| Some(((*ids.get(&hash)?).to_owned(), fingerprint));
    job.recall_answers(found.into_iter().filter_map(named).collect());
    Ok(())
}

/// It must precede the jobs' own rows, from which it moves answers.
pub async fn write(sql: &Sql<'_>, batch: &Batch, jobs: &mut [Job]) -> Result<(), Failure> {
    let mut all_steps = Vec::new();
    let mut answers = Vec::new();
    for job in jobs {
        for effect in &job.effects {
            if let Effect::Steps(agent, writes) = effect {
                let log_lines_max = batch.limits.log_lines_per_task_max;
                all_steps.push(TaskSteps {
                    task: job.id,
                    agent: *agent,
                    writes: writes.clone(),
                    log_lines_max,
                });
            }
        }

        if batch.may_store_answers {
            let older = job.take_older_answers().into_iter();
            answers
                .extend(older.map(|(id, fingerprint)| {
                    Vec::from(values![job.id, hash_of(&id), fingerprint])
                }));
        }
    }

    steps::save(sql, &all_steps.iter().collect::<Vec<_>>()).await?;
    let store = "INSERT INTO answered_questions (task, question, fingerprint) VALUES (?1, ?2, ?3) ON CONFLICT (task, question) DO NOTHING";
    sql.defer_each(store, &answers).await
}
