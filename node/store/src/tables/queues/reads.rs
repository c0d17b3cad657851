//! Read-only queries on the task queues. They take no locks.
//!
//! The table `work` has a row for each job. Its column `lane` identifies the queue. Its column
//! `turn` is the job's position, and is null unless the job is waiting in that queue. Lane ids from
//! [`FIRST_WAIT_LANE`] up belong to wait lanes. Each provider also has a lane of its own, with the
//! agent's id.

use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::rules::rulebook::FIRST_WAIT_LANE;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::queue_record::Lane;

use crate::sql::pages::{build_page, capped_count_query, id_list_table, id_upper_bound, page_rows};
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::tasks::columns::{LIST_COLUMNS, WITHOUT_INPUT, read_task};
use crate::tables::tasks::reads;
use crate::types::{DueWork, LaneCount, PageRequest, ResultPage};

/// Returns the jobs whose timers are due by `before`. Also returns the earliest time at which one
/// of the rules' limits must be checked again, which is stored in the table `allowances`.
pub async fn due_work(
    sql: &Sql<'_>,
    before: Timestamp,
    limit: usize,
) -> Result<DueWork, SqlFailure> {
    let query =
        "SELECT * FROM (SELECT id, due_at FROM work WHERE due_at <= ?1 ORDER BY due_at LIMIT ?2) AS jobs
        UNION ALL SELECT NULL, min(due_at) FROM allowances WHERE due_at <= ?1";
    let rows: Vec<(Option<TaskId>, Option<Timestamp>)> = sql
        .many(query, &values![before, limit], |row| {
            Ok((row.take()?, row.take()?))
        })
        .await?;
    let mut jobs: Vec<_> = rows.iter().filter_map(|(id, at)| id.zip(*at)).collect();
    jobs.sort_by_key(|(_, at)| *at);
    Ok(DueWork {
        jobs,
        counter_due_at: rows
            .iter()
            .find(|(id, _)| id.is_none())
            .and_then(|(_, at)| *at),
    })
}

/// Returns the lowest position in each lane, or `None` for a lane in which no job is waiting.
pub async fn lowest_positions(
    sql: &Sql<'_>,
    lanes: &[Lane],
) -> Result<Vec<(Lane, Option<i64>)>, SqlFailure> {
    let query = format!(
        "SELECT wanted.value, (SELECT min(turn) FROM work WHERE lane = wanted.value AND turn IS NOT NULL) FROM {}",
        id_list_table(sql.dialect())
    );
    sql.many(&query, &[Value::Ids(lanes.to_vec())], |row| {
        Ok((row.take()?, row.take()?))
    })
    .await
}

/// Lists the lanes that have waiting jobs, except wait lanes and the providers' own lanes. The
/// recursive query jumps from lane to lane in the index, instead of reading every job.
pub async fn lanes_after(
    sql: &Sql<'_>,
    after: Lane,
    limit: usize,
) -> Result<Vec<Lane>, SqlFailure> {
    let query = "WITH RECURSIVE lanes (lane) AS (
            SELECT ?1::uuid UNION ALL
            SELECT (SELECT w.lane FROM work w WHERE w.lane > lanes.lane AND w.lane < ?3 AND w.turn IS NOT NULL ORDER BY w.lane LIMIT 1)
            FROM lanes WHERE lanes.lane IS NOT NULL
        ) SELECT lane FROM lanes WHERE lane > ?1 AND (SELECT 1 FROM agents WHERE agents.id = lanes.lane) IS NULL LIMIT ?2";
    sql.many(query, &values![after, limit, FIRST_WAIT_LANE], |row| {
        row.take()
    })
    .await
}

/// Returns the first tasks of a lane.
pub async fn first_tasks(sql: &Sql<'_>, lane: Lane, limit: usize) -> Result<Vec<Task>, SqlFailure> {
    let query = format!(
        "SELECT {} FROM tasks WHERE id = ANY(ARRAY(
            SELECT id FROM work WHERE lane = ?1 AND turn IS NOT NULL ORDER BY turn, id LIMIT ?2)) ORDER BY id",
        *WITHOUT_INPUT
    );
    sql.many(&query, &values![lane, limit], read_task).await
}

/// Counts the jobs in each queue (lane). Covers the queues that contain a job of `owner`, and the
/// queues in `lanes`. Queues that belong to a single agent are omitted.
pub async fn lane_counts(
    sql: &Sql<'_>,
    owner: [u8; 16],
    lanes: &[Lane],
    request: &PageRequest,
) -> Result<ResultPage<LaneCount>, SqlFailure> {
    let lanes_query = "SELECT lane FROM (SELECT lane FROM work WHERE owner = ?1 AND lane < ?3 UNION SELECT lane FROM work WHERE lane = ANY(?2)) AS used
        WHERE NOT EXISTS (SELECT 1 FROM agents WHERE id = lane) ORDER BY lane";
    let all_lanes: Vec<Lane> = sql
        .many(
            lanes_query,
            &[
                owner.into(),
                Value::Ids(lanes.to_vec()),
                FIRST_WAIT_LANE.into(),
            ],
            |row| row.take(),
        )
        .await?;

    let lanes_after_cursor = all_lanes
        .iter()
        .copied()
        .filter(|lane| Some(*lane) > request.after)
        .take(request.limit + 1)
        .collect();

    let ResultPage {
        items: lanes,
        total,
        next,
    } = build_page(
        lanes_after_cursor,
        request.limit,
        all_lanes.len() as u64,
        |lane| *lane,
    );
    let count_query = format!(
        "SELECT {}, waiting, later, claimed, oldest FROM (
            SELECT (SELECT w.id FROM work w WHERE w.lane = work.lane ORDER BY w.turn LIMIT 1) AS sample, count(turn) AS waiting,
                count(*) FILTER (WHERE phase = 'delayed') AS later, count(*) FILTER (WHERE phase = 'claimed') AS claimed,
                min(available_at) FILTER (WHERE turn IS NOT NULL) AS oldest
            FROM work WHERE lane = ANY(?1) AND phase <> 'in_review' GROUP BY lane
        ) AS counted JOIN tasks ON id = sample ORDER BY capability, id",
        *WITHOUT_INPUT
    );

    let read = |row: &mut Row<'_>| {
        Ok(LaneCount {
            sample: read_task(row)?,
            waiting: row.take()?,
            delayed: row.take()?,
            claimed: row.take()?,
            oldest_at: row.take()?,
        })
    };

    Ok(ResultPage {
        items: sql.many(&count_query, &[Value::Ids(lanes)], read).await?,
        total,
        next,
    })
}

pub async fn dead_letters(
    sql: &Sql<'_>,
    owner: CredentialOwner,
    request: &PageRequest,
) -> Result<ResultPage<Task>, SqlFailure> {
    let (id, source) = match owner {
        CredentialOwner::Agent(agent) => (*agent.as_bytes(), "dead_letters WHERE client = ?1"),
        CredentialOwner::User(user) => (
            *user.as_bytes(),
            "dead_letters WHERE client IN (SELECT id FROM agents WHERE owner = ?1)",
        ),
    };
    let total = sql.count(&capped_count_query(source), &values![id]).await?;
    let query = format!(
        "SELECT {} FROM tasks WHERE id = ANY(ARRAY(SELECT task FROM {source} AND task < ?2 ORDER BY task DESC LIMIT ?3))
        ORDER BY id DESC",
        *LIST_COLUMNS
    );

    let items = sql
        .many(
            &query,
            &values![id, id_upper_bound(request), page_rows(request)],
            read_task,
        )
        .await?;
    reads::load_large_tasks(
        sql,
        build_page(items, request.limit, total, |task| *task.id.as_bytes()),
    )
    .await
}
