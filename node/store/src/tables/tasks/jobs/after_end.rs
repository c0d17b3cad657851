//! Updates other tables when a task ends:
//!
//! * A task can wait for a negotiation or a vote. That wait is a row of `deal_waits`. The row
//!   becomes due now, so that the wait gets closed.
//! * A task can be created to answer a price offer or a vote. If it fails to, it gets a due row in
//!   `deal_waits`, so that the negotiation gets rejected or the vote stops waiting for the member.
//! * The task stops counting against its owner's limits on open tasks.
//! * A task can be created to handle a message (its `trigger`). The message now gets its final
//!   status (the `verdict`), unless it expired first. If the handler was removed, the message
//!   returns to its mailbox instead.
//! * A worker may still be running the task's steps. Its attempt is recorded as stopping, so that
//!   cleanups wait for it. This also happens when a worker loses its claim on a task that goes on.

use muster_protocol::agents::handlers::{ON_VOTE, is_offer_handler};
use muster_protocol::base::time::Timestamp;
use muster_protocol::messages::handling;
use muster_protocol::rules::open_tasks::counting_owner;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::{Task, TaskStatus};

use crate::sql::{CombinedWrites, values};
use crate::tables::tasks::stopping;

/// The value of `deal_waits.team` for a deal whose handler has failed. No team has this id.
pub const FAILED_HANDLER_TEAM: [u8; 16] = [0xff; 16];

fn has_failed_to_answer_deal(task: &Task, now: Timestamp) -> bool {
    if task
        .trigger()
        .is_none_or(|trigger| trigger.expires_at <= now)
    {
        return false;
    }

    // A member that has cancelled its vote handler may still cast its ballot in another way.
    if task.capability == ON_VOTE {
        return task.status == TaskStatus::Failed;
    }
    task.status != TaskStatus::Completed && is_offer_handler(&task.capability)
}

pub fn write(jobs: &[Job], now: Timestamp, writes: &mut CombinedWrites<'_>) {
    let ended = || {
        jobs.iter()
            .filter(|job| job.has_just_ended())
            .filter_map(Job::task)
    };
    writes.add(
        "UPDATE deal_waits SET due_at = ?2, revision = revision + 1 WHERE task IN (?1)",
        ended().map(|task| Vec::from(values![task.id, now])),
    );

    writes.add(
        "INSERT INTO deal_waits (deal, team, task, agent, ends_at, due_at, revision) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)
            ON CONFLICT DO NOTHING",
        ended()
            .filter(|task| has_failed_to_answer_deal(task, now))
            .map(|task| Vec::from(values![task.id, FAILED_HANDLER_TEAM, task.id, task.client, now, now, 0_i64])),
    );

    writes.add(
        stopping::INSERT,
        jobs.iter()
            .filter_map(Job::interrupted_attempt)
            .map(|attempt| stopping::row(attempt, now)),
    );
    writes.add(
        stopping::DELETE_RESUMED,
        jobs.iter().filter_map(|job| {
            let attempt = job.resumed_attempt()?;
            Some(Vec::from(values![job.id, attempt]))
        }),
    );

    writes.add(
        "DELETE FROM rule_open_tasks WHERE task IN (?1)",
        ended()
            .filter(|task| counting_owner(task).is_some())
            .map(|task| Vec::from(values![task.id])),
    );

    writes.add(
        "DELETE FROM handled_messages WHERE task IN (?1)",
        ended()
            .filter(|task| task.trigger().is_some())
            .map(|task| Vec::from(values![task.id])),
    );

    writes.add(
        "UPDATE messages SET status = 'queued', open = true, retries = 0, delivered_at = NULL, reason = ?2
            WHERE id IN (?1) AND status = 'delivered'",
        ended()
            .filter_map(handling::returned_message)
            .map(|id| Vec::from(values![id, handling::RETURNED_REASON])),
    );

    // A message is open here only if it has returned to its mailbox and its task was then retried.
    writes.add(
        "UPDATE messages SET status = ?2, open = false, lost = nullif(?2, 'acknowledged'), reason = ?3, acknowledged_at = ?4 WHERE id IN (?1)",
        ended().filter_map(handling::verdict_from_task).map(|(id, verdict)| {
            Vec::from(values![id, verdict.status().as_str(), verdict.reason().map(str::to_owned), now])
        }),
    );
}
