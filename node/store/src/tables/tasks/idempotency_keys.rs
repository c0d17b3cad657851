//! Looks up the idempotency keys of new queued tasks.
//! The column `tasks.request` holds the hash of the key.

use std::collections::{HashMap, HashSet};

use muster_protocol::base::idempotency::KEY_RETENTION_MS;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::lifecycle::job::{FormerKeyHolder, Job};
use muster_protocol::tasks::record::payment::RequestHash;

use super::erased_keys::SELECT_REMEMBERED;
use crate::sql::{Row, Sql, SqlFailure, values};

/// The keys of new tasks that stored tasks already had.
#[derive(Default)]
pub struct KnownKeys {
    pub used: HashSet<RequestHash>,
    /// The keys that were released for reuse, each with the task that had the key.
    pub expired: HashMap<RequestHash, FormerKeyHolder>,
}

/// Finds the keys that stored tasks already have, and releases the expired ones for reuse. The key
/// of a child task never expires.
pub async fn look_up(
    sql: &Sql<'_>,
    new_jobs: &[Job],
    now: Timestamp,
) -> Result<KnownKeys, SqlFailure> {
    let keys = new_jobs
        .iter()
        .filter_map(|job| job.task()?.payment.request_hash.as_ref());
    let oldest_valid = now.plus_ms(-KEY_RETENTION_MS);
    let keys: Vec<_> = keys
        .map(|key| Vec::from(values![key, oldest_valid]))
        .collect();

    // One statement looks in both tables, because most tasks have keys. It returns no task for the
    // key of an erased task, and no time for the key of a child.
    let query = format!(
        "SELECT ?1::bytea, (SELECT id FROM tasks WHERE request = ?1),
            (SELECT CASE WHEN parent IS NULL THEN created_at END FROM tasks WHERE request = ?1)
        FROM (SELECT 1) AS one
        WHERE coalesce((SELECT 1 FROM tasks WHERE request IN (?1)), ({SELECT_REMEMBERED})) IS NOT NULL"
    );
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?, row.take()?));
    let found: Vec<(RequestHash, Option<TaskId>, Option<Timestamp>)> =
        sql.query_for_each(&query, &keys, read).await?;

    let mut known_keys = KnownKeys::default();
    for (key, task, created_at) in found {
        match (task, created_at) {
            (None, _) => {
                known_keys.expired.insert(key, FormerKeyHolder::Erased);
            }
            (Some(task), Some(created_at)) if created_at < oldest_valid => {
                let release_key =
                    "UPDATE tasks SET request = NULL WHERE request = ?1 AND created_at = ?2";
                sql.execute(release_key, &values![&key, created_at]).await?;
                known_keys.expired.insert(key, FormerKeyHolder::Old(task));
            }
            (Some(_), _) => {
                known_keys.used.insert(key);
            }
        }
    }

    Ok(known_keys)
}
