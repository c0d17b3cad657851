//! Looks up the idempotency keys of the new tasks in a batch (one transaction that stores many
//! tasks). The column `tasks.request` holds the hash of the key.

use std::collections::{HashMap, HashSet};

use muster_protocol::base::idempotency::KEY_RETENTION_MS;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::batch::Batch;
use muster_protocol::tasks::record::payment::RequestHash;

use crate::sql::{Row, Sql, SqlFailure, values};

/// The keys of a batch that stored tasks already had.
#[derive(Default)]
pub struct KnownKeys {
    pub used: HashSet<RequestHash>,
    /// The keys that were released for reuse, each with the task that had the key.
    pub expired: HashMap<RequestHash, TaskId>,
}

/// Finds the keys that stored tasks already have, and releases the expired ones for reuse. The key
/// of a child task never expires.
pub async fn look_up(sql: &Sql<'_>, batch: &Batch) -> Result<KnownKeys, SqlFailure> {
    let keys = batch
        .new_jobs
        .iter()
        .filter_map(|job| job.task()?.payment.request_hash.as_ref());
    let keys: Vec<_> = keys.map(|key| Vec::from(values![key])).collect();
    let query =
        "SELECT request, id, created_at, parent IS NOT NULL FROM tasks WHERE request IN (?1)";
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?, row.take()?, row.take()?));
    let found: Vec<(RequestHash, TaskId, Timestamp, bool)> =
        sql.query_for_each(query, &keys, read).await?;

    let mut known_keys = KnownKeys::default();
    for (key, task, created_at, is_child) in found {
        if is_child || batch.now.ms_since(created_at) <= KEY_RETENTION_MS {
            known_keys.used.insert(key);
        } else {
            let release_key =
                "UPDATE tasks SET request = NULL WHERE request = ?1 AND created_at = ?2";
            sql.execute(release_key, &values![&key, created_at]).await?;
            known_keys.expired.insert(key, task);
        }
    }

    Ok(known_keys)
}
