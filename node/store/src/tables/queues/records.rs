//! A queue round's effects on other tables: tasks, timelines, streams, reputations, ledger and webhooks.

use std::collections::BTreeMap;

use futures_util::future::{try_join, try_join5};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::queues::event::Effect;
use muster_protocol::tasks::queues::job::Job;
use muster_protocol::tasks::queues::matching::barred_until;
use muster_protocol::tasks::queues::terms::QueueAudience;
use muster_protocol::tasks::task::{Task, TaskStatus};
use muster_protocol::webhooks::WebhookEvent;

use super::rows::Open;
use crate::sql::{Failure, Sql, Value, values};
use crate::tables::{agents, ledger, task_channels, webhooks};

type Rows<'a> = Vec<Vec<Value<'a>>>;

/// Loads the progress of earlier attempts into retried jobs.
pub async fn read_progress(sql: &Sql<'_>, all: &mut [Open]) -> Result<(), Failure> {
    for Open { job, .. } in all {
        if job.work.attempt > 1
            && job.task().is_some()
            && matches!(job.effects.last(), Some(Effect::Claimed(_)))
        {
            let (last, id) = ("SELECT last_seq FROM streams WHERE task = ?1", values![job.id]);
            let read = try_join(
                sql.optional(last, &id, |row| row.take::<u64>()),
                task_channels::checkpoint(sql, job.id),
            );
            let (last_seq, checkpoint) = read.await?;
            (job.last_seq, job.checkpoint) = (last_seq.unwrap_or(0), checkpoint);
        }
    }
    Ok(())
}

#[derive(Default)]
struct Changes<'a> {
    tasks: Rows<'a>,
    timeline: Rows<'a>,
    hirings: Rows<'a>,
    ended: Rows<'a>,
    dead: Rows<'a>,
    restarted: Rows<'a>,
    /// Completed and failed tasks by agent.
    outcomes: BTreeMap<AgentId, (u64, u64)>,
    /// Per agent, for tasks open to any worker: whether it completed one, and its strikes since.
    strikes: BTreeMap<AgentId, (bool, u32)>,
}

impl<'a> Changes<'a> {
    fn note(&mut self, job: &'a Job, task: &'a Task) {
        let progress = task.progress.as_ref();
        self.tasks.push(Vec::from(values![
            task.id,
            task.status.as_str(),
            task.provider,
            task.output.as_ref(),
            task.error.as_ref(),
            task.updated_at,
            task.ended_at,
            task.payment.escrow.as_str(),
            progress.map(|progress| progress.percent.get()),
            progress.and_then(|progress| progress.message.as_ref()),
            Json::of(&task.queue),
        ]));
        self.hirings
            .extend(task.hiring.map(|hiring| Vec::from(values![hiring, task.provider, task.updated_at])));
        let is_for_anybody =
            job.standing().is_some_and(|standing| standing.terms.circle == QueueAudience::Anybody);
        for (nth, effect) in (1_u32..).zip(&job.effects) {
            let mut line = |event: &'static str, agent: Option<AgentId>| {
                self.timeline.push(Vec::from(values![task.id, nth, task.updated_at, event, agent]));
            };
            match effect {
                Effect::Claimed(agent) if job.work.rules.is_named && job.work.attempt == 1 => {
                    line("task_started", Some(*agent))
                }
                Effect::Claimed(agent) => line("task_claimed", Some(*agent)),
                Effect::Requeued(agent, ..) => line("task_requeued", Some(*agent)),
                Effect::Reassigned(_) => line("task_reassigned", Some(task.client)),
                Effect::Ended(ending, by) => {
                    line(ending.timeline_event(), *by);
                    self.ended.push(Vec::from(values![task.id]));
                    // Only outcomes that the worker reports count; otherwise a client could ruin any reputation with
                    // short deadlines.
                    match (ending.status, by) {
                        (TaskStatus::Completed, Some(agent)) => {
                            self.outcomes.entry(*agent).or_default().0 += 1;
                            self.strikes.extend(is_for_anybody.then_some((*agent, (true, 0))));
                        }
                        (TaskStatus::Failed, Some(agent)) => self.outcomes.entry(*agent).or_default().1 += 1,
                        _ => {}
                    }
                }
                Effect::Strike(agent) if is_for_anybody => self.strikes.entry(*agent).or_default().1 += 1,
                Effect::DeadLetter => self.dead.push(Vec::from(values![task.client, task.id])),
                Effect::OutputRestarted => self.restarted.push(Vec::from(values![task.id])),
                _ => {}
            }
        }
    }
}

pub async fn save(sql: &Sql<'_>, all: &[Open], now: Timestamp) -> Result<(), Failure> {
    let jobs: Vec<&Job> = all.iter().map(|open| &open.job).filter(|job| job.is_changed).collect();
    if jobs.is_empty() {
        return Ok(());
    }
    let mut changes = Changes::default();
    for job in &jobs {
        job.task().into_iter().for_each(|task| changes.note(job, task));
    }
    let tasks = "UPDATE tasks SET status = ?2, provider = ?3, output = ?4, error = ?5, updated_at = ?6, ended_at = ?7, escrow = ?8,
        progress_percent = ?9, progress_message = ?10, queue = ?11 WHERE id = ?1";
    let timeline = "INSERT INTO timeline (task, entry, at, event, agent)
        VALUES (?1, (SELECT coalesce(max(entry), 0) FROM timeline WHERE task = ?1) + ?2, ?3, ?4, ?5)";
    let hirings = "UPDATE hirings SET agent = ?2, agent_did = (SELECT did FROM agents WHERE agents.id = ?2),
        updated_at = greatest(?3, updated_at) WHERE id = ?1";
    try_join5(
        sql.each(tasks, &changes.tasks),
        sql.each(timeline, &changes.timeline),
        sql.each(hirings, &changes.hirings),
        sql.each("UPDATE streams SET closed = true WHERE task = ?1", &changes.ended),
        sql.each("INSERT INTO dead_letters (client, task) VALUES (?1, ?2)", &changes.dead),
    )
    .await?;
    sql.each("DELETE FROM task_channel_chunks WHERE task = ?1 AND direction = 1", &changes.restarted).await?;
    sql.each("DELETE FROM task_channel_streams WHERE task = ?1 AND direction = 1", &changes.restarted)
        .await?;
    agents::count_outcomes(sql, &changes.outcomes).await?;
    count_strikes(sql, &changes.strikes, now).await?;
    let entries: Vec<_> = jobs.iter().filter_map(|job| job.settlement.as_ref()).collect();
    ledger::post_all(sql, &entries).await?;
    webhooks::queue_all(sql, || jobs.iter().flat_map(|job| WebhookEvent::of_job(job)).collect()).await
}

async fn count_strikes(
    sql: &Sql<'_>,
    strikes: &BTreeMap<AgentId, (bool, u32)>,
    now: Timestamp,
) -> Result<(), Failure> {
    if strikes.is_empty() {
        return Ok(());
    }
    let lock = "SELECT 1 FROM work_strikes WHERE agent = ANY(?1) ORDER BY agent FOR UPDATE";
    sql.lock(lock, &[Value::ids(strikes.keys().copied())]).await?;
    let cleared = strikes.iter().filter(|(_, (has_completed, _))| *has_completed);
    let cleared: Rows<'_> = cleared.map(|(agent, _)| Vec::from(values![*agent])).collect();
    sql.each("UPDATE work_strikes SET in_a_row = 0 WHERE agent = ?1 AND in_a_row > 0", &cleared).await?;
    for (agent, (_, more)) in strikes {
        for _ in 0..*more {
            // Claims lost during a ban predate it and do not count, so one crash with many slots is not penalised
            // repeatedly.
            let count = "INSERT INTO work_strikes (agent, in_a_row, barred_until) VALUES (?1, 1, 0) ON CONFLICT (agent)
                DO UPDATE SET in_a_row = work_strikes.in_a_row + 1 WHERE work_strikes.barred_until <= ?2 RETURNING in_a_row";
            let Some(in_a_row) = sql.optional(count, &values![*agent, now], |row| row.take()).await? else {
                break;
            };
            if let Some(until) = barred_until(in_a_row, now) {
                sql.execute(
                    "UPDATE work_strikes SET barred_until = ?2 WHERE agent = ?1",
                    &values![*agent, until],
                )
                .await?;
            }
        }
    }
    Ok(())
}
