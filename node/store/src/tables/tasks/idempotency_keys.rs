//! Looks up the idempotency keys of new tasks. The column `tasks.request` holds the hash of the key.
//! An expired key stays there until a new task needs it.

use std::collections::HashSet;

use muster_protocol::base::idempotency::KEY_RETENTION_MS;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::payment::RequestHash;

use super::columns::{WITHOUT_INPUT, read_task};
use crate::sql::{Row, Sql, SqlFailure, values};

/// Returns the keys that stored tasks already use. An expired key is released for reuse instead.
pub async fn find_used(
    sql: &Sql<'_>,
    keys: &[RequestHash],
    now: Timestamp,
) -> Result<HashSet<RequestHash>, SqlFailure> {
    let keys: Vec<_> = keys.iter().map(|key| Vec::from(values![key])).collect();
    let query = "SELECT request, created_at, parent IS NOT NULL FROM tasks WHERE request IN (?1)";
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?, row.take()?));
    let found: Vec<(RequestHash, Timestamp, bool)> = sql.query_for_each(query, &keys, read).await?;

    let mut used_keys = HashSet::new();
    for (key, created_at, is_child) in found {
        // Most repeated requests are recent or create a child, so their tasks need not be read.
        let may_have_expired = !is_child && now.ms_since(created_at) > KEY_RETENTION_MS;
        if may_have_expired && Box::pin(has_expired(sql, key, now)).await? {
            let release_key =
                "UPDATE tasks SET request = NULL WHERE request = ?1 AND created_at = ?2";
            sql.execute(release_key, &values![&key, created_at]).await?;
        } else {
            used_keys.insert(key);
        }
    }

    Ok(used_keys)
}

/// A key also counts as expired if another transaction has just released it, or has deleted its task.
async fn has_expired(sql: &Sql<'_>, key: RequestHash, now: Timestamp) -> Result<bool, SqlFailure> {
    let query = format!(
        "SELECT (SELECT owner FROM agents WHERE agents.id = tasks.provider), {} FROM tasks WHERE request = ?1",
        *WITHOUT_INPUT
    );
    let read = |row: &mut Row<'_>| Ok((row.take()?, read_task(row)?));
    let holder = sql.optional(&query, &values![&key], read).await?;
    Ok(holder.is_none_or(|(provider_owner, task)| !task.holds_key(provider_owner, now)))
}
