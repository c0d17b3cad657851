//! Checks whether held tasks may start. A *hold* keeps a cleanup waiting for the steps of the task
//! that has ended, or a retry waiting for the cleanups of earlier tasks.
//!
//! The checks take no locks. What they wait for only ever ends, so an outdated answer merely keeps a
//! task waiting until its next check.

use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::cleanups::progress::progress_of;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::hold::Hold;

use super::{cleanups, stopping};
use crate::sql::{Sql, SqlFailure};

/// Renews or lifts the holds of those `jobs` that are held.
pub async fn review(sql: &Sql<'_>, jobs: &mut [Job], now: Timestamp) -> Result<(), SqlFailure> {
    let mut reviews = Vec::new();
    for job in jobs {
        if let Some(hold) = job.open_hold().cloned() {
            reviews.push(review_one(sql, job, hold, now));
        }
    }
    sql.pipelined(reviews).await.map(drop)
}

async fn review_one(
    sql: &Sql<'_>,
    job: &mut Job,
    hold: Hold,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    match hold {
        Hold::Steps(ended_task) => {
            let work = stopping::running_work(sql, ended_task).await?;
            job.review_steps_hold(&work, now);
        }
        Hold::Cleanups(wait) => {
            let mut awaited = Vec::new();
            for task in wait.tasks {
                awaited.extend(cleanups::list(sql, task).await?);
            }
            job.review_cleanups_hold(progress_of(&awaited, wait.needs_undos), now);
        }
    }
    Ok(())
}
