//! Scheduled method calls of hosted agents.

use muster_actors::ports::store::{DueTimer, NewTimer, StoreError};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::timer::Timer;
use smol_str::SmolStr;

use super::instances::fence;
use crate::damage::Damage;
use crate::sql::{Failure, Row, Sql, Value, values};
use crate::tables::row_counts;

/// `None` if it is damaged, which must not stop the timers that are read with it.
fn read_timer(row: &mut Row<'_>) -> Result<Option<Timer>, Failure> {
    row.cell()?
        .document_unless(Damage::somewhere_in("hosted_timers"))
}

/// Stores a timer, or returns an existing equivalent one.
pub async fn set(sql: &Sql<'_>, key: &Key, epoch: u64, set: &NewTimer) -> Result<Timer, Failure> {
    fence(sql, key, epoch).await?;
    let class = &*key.class;
    let name = &*key.name;
    let likeness = set.timer.likeness();
    if set.is_idempotent {
        let alike = "SELECT body FROM hosted_timers WHERE class = ?1 AND name = ?2 AND likeness = ?3 AND id <> ?4 LIMIT 1";
        let ending = set.ending.as_deref().unwrap_or_default();
        if let Some(known) = sql
            .optional(alike, &values![class, name, &likeness, ending], |row| {
                row.document()
            })
            .await?
        {
            return Ok(known);
        }
    }

    let replaced = "SELECT 1 FROM hosted_timers WHERE class = ?1 AND name = ?2 AND id = ?3";
    if row_counts::of(
        sql,
        row_counts::HOSTED_TIMERS,
        format!("{class}/{name}").as_bytes(),
    )
    .await?
        >= set.most
        && !sql
            .exists(replaced, &values![class, name, &*set.timer.id])
            .await?
    {
        return Err(StoreError::LimitReached.into());
    }

    let timer = &set.timer;
    let insert = "INSERT INTO hosted_timers (class, name, id, at, number, wakes_at, likeness, body)
        VALUES (?1, ?2, ?3, ?4, ?5, ?4, ?6, ?7)
        ON CONFLICT (class, name, id) DO UPDATE SET at = excluded.at, number = excluded.number,
            wakes_at = excluded.wakes_at, likeness = excluded.likeness, body = excluded.body";
    let values = values![
        class,
        name,
        &*timer.id,
        timer.at,
        set.number,
        &likeness,
        Json::of(timer)
    ];
    sql.execute(insert, &values).await?;
    Ok(timer.clone())
}

/// Timers of an instance.
pub async fn list(
    sql: &Sql<'_>,
    key: &Key,
    id: Option<&str>,
    skip: u32,
    most: usize,
) -> Result<Vec<Timer>, Failure> {
    let all =
        "SELECT body FROM hosted_timers WHERE class = ?1 AND name = ?2 AND (?3::text IS NULL OR id = ?3)
        ORDER BY at, number LIMIT ?4 OFFSET ?5";
    let timers = sql
        .many(
            all,
            &values![&*key.class, &*key.name, id, most, skip],
            read_timer,
        )
        .await?;
    Ok(timers.into_iter().flatten().collect())
}

pub async fn cancel(sql: &Sql<'_>, key: &Key, epoch: u64, id: &str) -> Result<bool, Failure> {
    fence(sql, key, epoch).await?;
    let cancel = "DELETE FROM hosted_timers WHERE class = ?1 AND name = ?2 AND id = ?3";
    Ok(sql
        .execute(cancel, &values![&*key.class, &*key.name, id])
        .await?
        > 0)
}

/// Selects each instance's earliest due timer, unless another of its timers is running.
const DUE: &str = "FROM hosted_timers t WHERE t.wakes_at <= ?1 AND t.class = ANY(?2)
    AND NOT EXISTS (SELECT 1 FROM hosted_timers o WHERE o.class = t.class AND o.name = t.name AND (o.at, o.number) < (t.at, t.number))
    AND NOT EXISTS (SELECT 1 FROM hosted_timers o WHERE o.class = t.class AND o.name = t.name AND o.wakes_at > o.at AND o.wakes_at > ?1)";

fn texts(classes: &[SmolStr]) -> Value<'_> {
    Value::Texts(classes.iter().map(SmolStr::as_str).collect())
}

pub async fn is_any_due(
    sql: &Sql<'_>,
    classes: &[SmolStr],
    now: Timestamp,
) -> Result<bool, Failure> {
    sql.exists(
        &format!("SELECT 1 {DUE} LIMIT 1"),
        &[now.into(), texts(classes)],
    )
    .await
}

/// Leases the timers that are due.
pub async fn take(
    sql: &Sql<'_>,
    classes: &[SmolStr],
    now: Timestamp,
    until: Timestamp,
    most: usize,
) -> Result<Vec<DueTimer>, Failure> {
    let due = format!(
        "SELECT t.ctid {DUE} ORDER BY t.wakes_at LIMIT ?3 FOR NO KEY UPDATE OF t SKIP LOCKED"
    );
    let take = format!(
        "UPDATE hosted_timers SET wakes_at = ?4 WHERE ctid = ANY(ARRAY({due})) RETURNING class, name, number, body"
    );
    let values = [now.into(), texts(classes), most.into(), until.into()];
    let read = |row: &mut Row<'_>| {
        let key = Key {
            class: row.take::<&str>()?.into(),
            name: row.take::<&str>()?.into(),
        };
        let number = row.take()?;
        Ok(read_timer(row)?.map(|timer| DueTimer { key, number, timer }))
    };

    Ok(sql
        .many(&take, &values, read)
        .await?
        .into_iter()
        .flatten()
        .collect())
}

/// Extends the leases of timers.
pub async fn keep<'a>(
    sql: &Sql<'_>,
    taken: &'a [DueTimer],
    until: Timestamp,
) -> Result<(), Failure> {
    // Matching on `at` skips a timer that has run and been rescheduled.
    let keep = "UPDATE hosted_timers SET wakes_at = ?6
        WHERE class = ?1 AND name = ?2 AND id = ?3 AND number = ?4 AND at = ?5";
    let row = |DueTimer { key, timer, number }: &'a DueTimer| {
        values![
            key.class.as_str(),
            key.name.as_str(),
            timer.id.as_str(),
            *number,
            timer.at,
            until
        ]
        .to_vec()
    };
    let rows: Vec<_> = taken.iter().map(row).collect();
    sql.each(keep, &rows).await?;
    Ok(())
}

pub async fn end(sql: &Sql<'_>, taken: &DueTimer, next: Option<&Timer>) -> Result<(), Failure> {
    let class = &*taken.key.class;
    let name = &*taken.key.name;
    let id = &*taken.timer.id;
    let number = taken.number;
    if let Some(next) = next {
        let again = "UPDATE hosted_timers SET at = ?5, wakes_at = ?5, body = ?6
            WHERE class = ?1 AND name = ?2 AND id = ?3 AND number = ?4";
        sql.execute(
            again,
            &values![class, name, id, number, next.at, Json::of(next)],
        )
        .await?;
    } else {
        let drop =
            "DELETE FROM hosted_timers WHERE class = ?1 AND name = ?2 AND id = ?3 AND number = ?4";
        sql.execute(drop, &values![class, name, id, number]).await?;
    }

    Ok(())
}
