//! Stores the state of each instance of a hosted agent, and the pages of its SQLite database. An
//! instance is identified by its class and its name.
//!
//! Every write by a node locks the instance's row and checks the epoch, so a former owner's writes
//! are rejected.

use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::hosted::PAGE_BYTES;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::storage::{ClaimedInstance, DatabasePages, InstanceChange};

use super::file_holds;
use crate::StoreError;
use crate::damage::{Damage, is_json};
use crate::sql::{Row, Sql, SqlFailure, values};

const MATCHES_INSTANCE: &str = "class = ?1 AND name = ?2";

/// Claims an instance with a new epoch and loads its data. Creates the instance if it does not
/// exist. The epoch is never less than the current timestamp, so it keeps rising even if the
/// instance is deleted and created again.
pub async fn claim(
    sql: &Sql<'_>,
    key: &InstanceKey,
    now: Timestamp,
    instances_max: usize,
) -> Result<ClaimedInstance, SqlFailure> {
    let class = &*key.class;
    let name = &*key.name;
    let claim = format!(
        "UPDATE hosted_instances SET epoch = greatest(epoch + 1, ?3) WHERE {MATCHES_INSTANCE} RETURNING epoch, state, pages"
    );
    let existing = sql
        .optional(&claim, &values![class, name, now], |row| {
            Ok((row.take()?, read_state(row)?, row.take()?))
        })
        .await?;

    let Some((epoch, state, page_count)) = existing else {
        return create(sql, key, now, instances_max).await;
    };

    let mut pages = DatabasePages {
        size: page_count,
        ..DatabasePages::default()
    };
    if page_count > 0 {
        pages.put.extend(all_pages(sql, key).await?);
    }

    let has_timers = sql
        .exists(
            &format!("SELECT 1 FROM hosted_timers WHERE {MATCHES_INSTANCE} LIMIT 1"),
            &values![class, name],
        )
        .await?;

    let instance = ClaimedInstance {
        epoch,
        state,
        pages,
        has_timers,
    };
    file_holds::review(sql, key, &instance).await?;
    Ok(instance)
}

async fn all_pages(sql: &Sql<'_>, key: &InstanceKey) -> Result<Vec<(u32, Vec<u8>)>, SqlFailure> {
    let all =
        format!("SELECT number, page FROM hosted_pages WHERE {MATCHES_INSTANCE} ORDER BY number");
    sql.many(&all, &values![&*key.class, &*key.name], |row| {
        Ok((row.take()?, row.take()?))
    })
    .await
}

pub async fn read_database_file(sql: &Sql<'_>, key: &InstanceKey) -> Result<Vec<u8>, SqlFailure> {
    let mut file = Vec::new();
    for (number, page) in all_pages(sql, key).await? {
        // SQLite does not always write free pages, so fill any gap with zeros.
        file.resize(number as usize * PAGE_BYTES, 0);
        file.extend(page);
    }
    Ok(file)
}

async fn create(
    sql: &Sql<'_>,
    key: &InstanceKey,
    now: Timestamp,
    instances_max: usize,
) -> Result<ClaimedInstance, SqlFailure> {
    let insert = "INSERT INTO hosted_instances (class, name, epoch) VALUES (?1, ?2, ?3) ON CONFLICT (class, name) DO NOTHING";
    let inserted = sql
        .execute(insert, &values![&*key.class, &*key.name, now])
        .await?;
    if inserted == 0 {
        return Err(StoreError::Conflict.into());
    }

    let increment_count =
        "UPDATE hosted_classes SET instances = instances + 1 WHERE class = ?1 AND instances < ?2";
    if sql
        .execute(increment_count, &values![&*key.class, instances_max])
        .await?
        == 0
    {
        return Err(StoreError::LimitReached.into());
    }

    Ok(ClaimedInstance {
        epoch: now.unix_ms_unsigned(),
        ..ClaimedInstance::default()
    })
}

pub async fn exists(sql: &Sql<'_>, key: &InstanceKey) -> Result<bool, SqlFailure> {
    sql.exists(
        &format!("SELECT 1 FROM hosted_instances WHERE {MATCHES_INSTANCE}"),
        &values![&*key.class, &*key.name],
    )
    .await
}

/// Returns an instance's epoch and state, or `None` if the instance does not exist.
pub async fn state(
    sql: &Sql<'_>,
    key: &InstanceKey,
) -> Result<Option<(u64, Option<Json>)>, SqlFailure> {
    let query = format!("SELECT epoch, state FROM hosted_instances WHERE {MATCHES_INSTANCE}");
    sql.optional(&query, &values![&*key.class, &*key.name], |row| {
        Ok((row.take()?, read_state(row)?))
    })
    .await
}

/// Reads an instance's state, and fails if it is damaged. A damaged state must not reach the host,
/// the process that runs the class's code. The host could not parse a message with invalid JSON,
/// and would lose its other instances too.
fn read_state(row: &mut Row<'_>) -> Result<Option<Json>, SqlFailure> {
    let cell = row.cell()?;
    if !cell.bytes().is_empty() && !is_json(cell.bytes()) {
        Damage::somewhere_in("hosted_instances").report();
        return Err(StoreError::Unavailable(
            "cannot load an instance of a hosted agent, because the instance's state is damaged"
                .into(),
        )
        .into());
    }
    cell.get()
}

/// Locks an instance's row, which blocks new claims until the transaction ends. Fails with `Fenced`
/// if `epoch` is outdated.
pub async fn lock_at_epoch(sql: &Sql<'_>, key: &InstanceKey, epoch: u64) -> Result<(), SqlFailure> {
    let lock = format!(
        "SELECT 1 FROM hosted_instances WHERE {MATCHES_INSTANCE} AND epoch = ?3 FOR UPDATE"
    );
    if sql
        .exists(&lock, &values![&*key.class, &*key.name, epoch])
        .await?
    {
        Ok(())
    } else {
        Err(StoreError::Fenced.into())
    }
}

pub async fn save<'a>(
    sql: &Sql<'_>,
    key: &'a InstanceKey,
    epoch: u64,
    change: &'a InstanceChange,
) -> Result<(), SqlFailure> {
    let class = &*key.class;
    let name = &*key.name;
    let update = format!(
        "UPDATE hosted_instances SET state = coalesce(?4, state), pages = coalesce(?5, pages) WHERE {MATCHES_INSTANCE} AND epoch = ?3"
    );
    let page_count = change.pages.as_ref().map(|pages| pages.size);
    let params = values![class, name, epoch, change.state.as_ref(), page_count];
    if sql.execute(&update, &params).await? == 0 {
        return Err(StoreError::Fenced.into());
    }

    let files = file_holds::files_in(change.state.as_ref(), change.pages.as_ref());
    file_holds::add(sql, key, &files).await?;

    let Some(pages) = &change.pages else {
        return Ok(());
    };

    sql.execute(
        &format!("DELETE FROM hosted_pages WHERE {MATCHES_INSTANCE} AND number >= ?3"),
        &values![class, name, pages.size],
    )
    .await?;

    let upsert_page = "INSERT INTO hosted_pages (class, name, number, page) VALUES (?1, ?2, ?3, ?4)
        ON CONFLICT (class, name, number) DO UPDATE SET page = excluded.page";
    let rows: Vec<_> = pages
        .put
        .iter()
        .map(|(number, page)| values![class, name, *number, page].to_vec())
        .collect();
    sql.execute_for_each(upsert_page, &rows).await.map(drop)
}

/// Deletes an instance that has no state, database or timers, unless it has been claimed again.
pub async fn delete_if_empty(
    sql: &Sql<'_>,
    key: &InstanceKey,
    epoch: u64,
) -> Result<(), SqlFailure> {
    let statement = format!(
        "DELETE FROM hosted_instances WHERE {MATCHES_INSTANCE} AND epoch = ?3 AND state IS NULL AND pages = 0
        AND NOT EXISTS (SELECT 1 FROM hosted_timers WHERE {MATCHES_INSTANCE})"
    );
    let deleted = sql
        .execute(&statement, &values![&*key.class, &*key.name, epoch])
        .await?;
    if deleted > 0 {
        file_holds::release(sql, &key.class, &[&key.name]).await?;
        decrement_instance_count(sql, key).await?;
    }
    Ok(())
}

pub async fn delete(sql: &Sql<'_>, key: &InstanceKey, epoch: u64) -> Result<(), SqlFailure> {
    lock_at_epoch(sql, key, epoch).await?;
    remove(sql, key).await
}

/// Deletes an instance and its data, regardless of which node has claimed it.
pub async fn remove(sql: &Sql<'_>, key: &InstanceKey) -> Result<(), SqlFailure> {
    let statement = format!("DELETE FROM hosted_instances WHERE {MATCHES_INSTANCE}");
    let deleted = sql
        .execute(&statement, &values![&*key.class, &*key.name])
        .await?;
    if deleted == 0 {
        return Err(StoreError::NotFound.into());
    }

    for table in ["hosted_pages", "hosted_timers"] {
        sql.execute(
            &format!("DELETE FROM {table} WHERE {MATCHES_INSTANCE}"),
            &values![&*key.class, &*key.name],
        )
        .await?;
    }

    file_holds::release(sql, &key.class, &[&key.name]).await?;
    decrement_instance_count(sql, key).await
}

async fn decrement_instance_count(sql: &Sql<'_>, key: &InstanceKey) -> Result<(), SqlFailure> {
    sql.execute(
        "UPDATE hosted_classes SET instances = instances - 1 WHERE class = ?1",
        &values![&*key.class],
    )
    .await
    .map(drop)
}
