//! Remembers the idempotency keys of erased tasks until those keys expire, so that a new task with
//! such a key gets a warning.
//!
//! The hashes of the keys are stored in `keyed_requests`, whose rows are purged after the same period.
//! A row is recognized by a `fingerprint` that equals its `key`, which no HTTP request can have.

use muster_protocol::base::idempotency::KeyState;
use muster_protocol::base::ids::TaskId;

use crate::sql::{Sql, SqlFailure, Value, values};

/// Finds a row if an erased task had the key `?1`, and was created at the time `?2` or later.
pub const SELECT_REMEMBERED: &str = "SELECT 1 FROM keyed_requests k WHERE k.key IN (?1) AND k.fingerprint = k.key AND k.created_at >= ?2";

/// Remembers the keys of these tasks, which must be locked. The key of a child task is left out,
/// because only its parent can use it.
pub async fn remember(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<(), SqlFailure> {
    let insert =
        "INSERT INTO keyed_requests (key, fingerprint, attempt, state, created_at, lease_until)
        SELECT request, request, request, ?2::text, created_at, 0 FROM tasks
        WHERE id = ANY(?1) AND request IS NOT NULL AND parent IS NULL
        ON CONFLICT (key) DO UPDATE SET created_at = excluded.created_at
            WHERE keyed_requests.fingerprint = keyed_requests.key";
    let parameters = values![
        Value::ids(tasks.iter().copied()),
        KeyState::Completed.as_str()
    ];
    sql.defer(insert, &parameters).await
}
