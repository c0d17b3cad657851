//! Stores the timers of hosted agents. A timer is a scheduled call of one of an instance's methods.
//!
//! The column `at` is the time for which the call is scheduled. `wakes_at` starts with the same
//! value. A node that runs the timer *leases* it, which reserves the timer for a limited time. The
//! node moves `wakes_at` to the end of that time, so the timer becomes due again if the node dies.
//!
//! The column `likeness` is a hash by which equivalent timers are recognized. By an instance's
//! `epoch`, the store can reject a node that no longer owns it.

use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::files::references::MentionedFiles;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::timer::HostedTimer;
use smol_str::SmolStr;

use super::file_holds;
use super::instances::lock_at_epoch;
use crate::StoreError;
use crate::damage::Damage;
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::row_counts;
use crate::types::{DueTimer, NewTimer};

/// Reads a timer. Returns `None` if it is damaged, so that the other timers in the result still
/// run.
fn read_timer(row: &mut Row<'_>) -> Result<Option<HostedTimer>, SqlFailure> {
    row.cell()?
        .document_or_report(Damage::somewhere_in("hosted_timers"))
}

/// Stores a timer. If the request is idempotent and an equivalent timer exists, returns that timer
/// instead.
pub async fn set(
    sql: &Sql<'_>,
    key: &InstanceKey,
    epoch: u64,
    new_timer: &NewTimer,
) -> Result<HostedTimer, SqlFailure> {
    lock_at_epoch(sql, key, epoch).await?;
    let class = &*key.class;
    let name = &*key.name;
    let likeness = new_timer.timer.deduplication_key();

    if new_timer.is_idempotent {
        let select_equivalent = "SELECT body FROM hosted_timers WHERE class = ?1 AND name = ?2 AND likeness = ?3 AND id <> ?4
            AND (?5::text IS NULL OR id = ?5) LIMIT 1";
        let required_id = new_timer.needs_same_id.then_some(&*new_timer.timer.id);
        // A timer whose final run is in progress is about to be deleted, so it cannot be reused.
        let finishing_timer_id = new_timer.finishing_timer_id.as_deref().unwrap_or_default();
        if let Some(Some(existing)) = sql
            .optional(
                select_equivalent,
                &values![class, name, &likeness, finishing_timer_id, required_id],
                read_timer,
            )
            .await?
        {
            return Ok(existing);
        }
    }

    let select_same_id = "SELECT 1 FROM hosted_timers WHERE class = ?1 AND name = ?2 AND id = ?3";
    let timer_count = row_counts::read_count(
        sql,
        row_counts::HOSTED_TIMERS,
        format!("{class}/{name}").as_bytes(),
    )
    .await?;
    // At the limit, a timer may still replace the timer with the same id.
    if timer_count >= new_timer.timers_max
        && !sql
            .exists(select_same_id, &values![class, name, &*new_timer.timer.id])
            .await?
    {
        return Err(StoreError::LimitReached.into());
    }

    let timer = &new_timer.timer;
    let insert = "INSERT INTO hosted_timers (class, name, id, at, number, wakes_at, likeness, body)
        VALUES (?1, ?2, ?3, ?4, ?5, ?4, ?6, ?7)
        ON CONFLICT (class, name, id) DO UPDATE SET at = excluded.at, number = excluded.number,
            wakes_at = excluded.wakes_at, likeness = excluded.likeness, body = excluded.body";
    let values = values![
        class,
        name,
        &*timer.id,
        timer.at,
        new_timer.number,
        &likeness,
        Json::from_value(timer)
    ];

    sql.execute(insert, &values).await?;
    file_holds::add(sql, key, &MentionedFiles::in_documents([&timer.payload])).await?;
    Ok(timer.clone())
}

/// Returns a page of an instance's timers in the order in which they fire, or only the timer `id`.
pub async fn list(
    sql: &Sql<'_>,
    key: &InstanceKey,
    id: Option<&str>,
    skip: u32,
    limit: usize,
) -> Result<Vec<HostedTimer>, SqlFailure> {
    let query =
        "SELECT body FROM hosted_timers WHERE class = ?1 AND name = ?2 AND (?3::text IS NULL OR id = ?3)
        ORDER BY at, number LIMIT ?4 OFFSET ?5";
    let timers = sql
        .many(
            query,
            &values![&*key.class, &*key.name, id, limit, skip],
            read_timer,
        )
        .await?;
    Ok(timers.into_iter().flatten().collect())
}

pub async fn cancel(
    sql: &Sql<'_>,
    key: &InstanceKey,
    epoch: u64,
    id: &str,
) -> Result<bool, SqlFailure> {
    lock_at_epoch(sql, key, epoch).await?;
    let cancel = "DELETE FROM hosted_timers WHERE class = ?1 AND name = ?2 AND id = ?3";
    let deleted = sql
        .execute(cancel, &values![&*key.class, &*key.name, id])
        .await?;
    Ok(deleted > 0)
}

/// Selects each instance's earliest due timer, unless another of its timers is running.
const FROM_DUE_TIMERS: &str = "FROM hosted_timers t WHERE t.wakes_at <= ?1 AND t.class = ANY(?2)
    AND NOT EXISTS (SELECT 1 FROM hosted_timers o WHERE o.class = t.class AND o.name = t.name AND (o.at, o.number) < (t.at, t.number))
    AND NOT EXISTS (SELECT 1 FROM hosted_timers o WHERE o.class = t.class AND o.name = t.name AND o.wakes_at > o.at AND o.wakes_at > ?1)";

fn class_names_parameter(classes: &[SmolStr]) -> Value<'_> {
    Value::Texts(classes.iter().map(SmolStr::as_str).collect())
}

pub async fn is_any_due(
    sql: &Sql<'_>,
    classes: &[SmolStr],
    now: Timestamp,
) -> Result<bool, SqlFailure> {
    sql.exists(
        &format!("SELECT 1 {FROM_DUE_TIMERS} LIMIT 1"),
        &[now.into(), class_names_parameter(classes)],
    )
    .await
}

fn read_instance_key(row: &mut Row<'_>) -> Result<InstanceKey, SqlFailure> {
    Ok(InstanceKey {
        class: row.take::<&str>()?.into(),
        name: row.take::<&str>()?.into(),
    })
}

/// Returns the instances of up to `limit` timers that were due at `before`.
pub async fn overdue(
    sql: &Sql<'_>,
    except_classes: &[SmolStr],
    before: Timestamp,
    limit: usize,
) -> Result<Vec<InstanceKey>, SqlFailure> {
    let query =
        "SELECT class, name FROM hosted_timers WHERE wakes_at <= ?1 AND NOT (class = ANY(?2))
        ORDER BY wakes_at LIMIT ?3";
    let values = [
        before.into(),
        class_names_parameter(except_classes),
        limit.into(),
    ];
    sql.many(query, &values, read_instance_key).await
}

/// Leases up to `limit` due timers until the time `until`.
pub async fn lease_due_timers(
    sql: &Sql<'_>,
    classes: &[SmolStr],
    now: Timestamp,
    until: Timestamp,
    limit: usize,
) -> Result<Vec<DueTimer>, SqlFailure> {
    let due = format!(
        "SELECT t.ctid {FROM_DUE_TIMERS} ORDER BY t.wakes_at LIMIT ?3 FOR NO KEY UPDATE OF t SKIP LOCKED"
    );
    let lease = format!(
        "UPDATE hosted_timers SET wakes_at = ?4 WHERE ctid = ANY(ARRAY({due})) RETURNING class, name, id, number, body"
    );
    let values = [
        now.into(),
        class_names_parameter(classes),
        limit.into(),
        until.into(),
    ];
    let read = |row: &mut Row<'_>| {
        let key = read_instance_key(row)?;
        let id: SmolStr = row.take()?;
        let number: u64 = row.take()?;
        Ok((key, id, number, read_timer(row)?))
    };

    let mut due_timers = Vec::new();
    for (key, id, number, timer) in sql.many(&lease, &values, read).await? {
        match timer {
            Some(timer) => due_timers.push(DueTimer { key, timer, number }),
            None => set_aside(sql, &key, &id).await?,
        }
    }
    Ok(due_timers)
}

/// Moves a damaged timer behind all others, which would otherwise wait for it forever. The row is
/// kept, so that `muster doctor` goes on reporting it.
async fn set_aside(sql: &Sql<'_>, key: &InstanceKey, id: &str) -> Result<(), SqlFailure> {
    let update = "UPDATE hosted_timers SET at = ?4, wakes_at = ?4 WHERE class = ?1 AND name = ?2 AND id = ?3";
    sql.execute(update, &values![&*key.class, &*key.name, id, i64::MAX])
        .await?;
    Ok(())
}

/// Extends the leases of these timers to `until`.
pub async fn extend_leases<'a>(
    sql: &Sql<'_>,
    leased: &'a [DueTimer],
    until: Timestamp,
) -> Result<(), SqlFailure> {
    // Matching on `at` skips a timer that has run and been rescheduled.
    let update = "UPDATE hosted_timers SET wakes_at = ?6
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

    let rows: Vec<_> = leased.iter().map(row).collect();
    sql.execute_for_each(update, &rows).await?;
    Ok(())
}

/// Finishes a timer that has fired. The timer is replaced by `next`, or deleted if `next` is
/// `None`. If a new timer with the same id has been set in the meantime, it has a different
/// `number` and is left alone.
pub async fn finish_run(
    sql: &Sql<'_>,
    leased: &DueTimer,
    next: Option<&HostedTimer>,
) -> Result<(), SqlFailure> {
    let class = &*leased.key.class;
    let name = &*leased.key.name;
    let id = &*leased.timer.id;
    let number = leased.number;

    if let Some(next) = next {
        let reschedule = "UPDATE hosted_timers SET at = ?5, wakes_at = ?5, body = ?6
            WHERE class = ?1 AND name = ?2 AND id = ?3 AND number = ?4";
        sql.execute(
            reschedule,
            &values![class, name, id, number, next.at, Json::from_value(next)],
        )
        .await?;
    } else {
        let delete =
            "DELETE FROM hosted_timers WHERE class = ?1 AND name = ?2 AND id = ?3 AND number = ?4";
        sql.execute(delete, &values![class, name, id, number])
            .await?;
    }

    Ok(())
}
