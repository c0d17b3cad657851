//! Looks up the idempotency keys of new tasks.
//! The column `tasks.request` holds the hash of the key.

use std::collections::HashSet;

use muster_protocol::base::idempotency::KEY_RETENTION_MS;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::payment::RequestHash;

use super::erased_keys::SELECT_REMEMBERED;
use crate::sql::{Row, Sql, SqlFailure, values};

/// Returns the keys that stored tasks have, or that erased tasks had. Releases the expired keys for
/// reuse instead of returning them. The key of a child task never expires.
pub async fn look_up(
    sql: &Sql<'_>,
    new_jobs: &[Job],
    now: Timestamp,
) -> Result<HashSet<RequestHash>, SqlFailure> {
    let keys = new_jobs
        .iter()
        .filter_map(|job| job.task()?.payment.request_hash.as_ref());
    let oldest_valid = now.plus_ms(-KEY_RETENTION_MS);
    let keys: Vec<_> = keys
        .map(|key| Vec::from(values![key, oldest_valid]))
        .collect();

    // One statement looks in both tables, because most tasks have keys. It returns no time for the
    // key of an erased task or of a child.
    let query = format!(
        "SELECT ?1::bytea,
            (SELECT CASE WHEN parent IS NULL THEN created_at END FROM tasks WHERE request = ?1)
        FROM (SELECT 1) AS one
        WHERE coalesce((SELECT 1 FROM tasks WHERE request IN (?1)), ({SELECT_REMEMBERED})) IS NOT NULL"
    );
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
    let found: Vec<(RequestHash, Option<Timestamp>)> =
        sql.query_for_each(&query, &keys, read).await?;

    let mut used_keys = HashSet::new();
    for (key, created_at) in found {
        if let Some(created_at) = created_at.filter(|created_at| *created_at < oldest_valid) {
            let release_key =
                "UPDATE tasks SET request = NULL WHERE request = ?1 AND created_at = ?2";
            sql.execute(release_key, &values![&key, created_at]).await?;
        } else {
            used_keys.insert(key);
        }
    }

    Ok(used_keys)
}
