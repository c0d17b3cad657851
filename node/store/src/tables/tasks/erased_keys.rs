//! Remembers the idempotency keys of erased tasks and conversation turns until those keys expire,
//! so that a repeated request is rejected instead of doing the work again.
//!
//! The hashes of the keys are stored in `keyed_requests`, whose rows are purged after the same period.
//! A row is recognized by a `fingerprint` that equals its `key`, which no HTTP request can have.

use muster_protocol::base::idempotency::{KEY_RETENTION_MS, KeyState};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;

use crate::sql::{Dialect, Sql, SqlFailure, Value, values};

/// Finds a row if an erased task had the key `?1`, and was created at the time `?2` or later.
pub const SELECT_REMEMBERED: &str = "SELECT 1 FROM keyed_requests k WHERE k.key IN (?1) AND k.fingerprint = k.key AND k.created_at >= ?2";

/// Remembers the keys of these tasks, which must be locked. The key of a child task is left out,
/// because only its parent can use it.
pub async fn remember(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<(), SqlFailure> {
    let keys = "request, request, request, ?2::text, created_at, 0 FROM tasks
        WHERE id = ANY(?1) AND request IS NOT NULL AND parent IS NULL";
    insert(sql, keys, tasks).await
}

/// Remembers the keys of the turns among these tasks. Call this before deleting their rows of `turns`.
pub async fn remember_turns(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<(), SqlFailure> {
    let key = match sql.dialect() {
        Dialect::Sqlite => "turns.key",
        Dialect::Postgres => "uuid_send(turns.key)",
    };
    let keys = format!(
        "{key}, {key}, {key}, ?2::text, coalesce((SELECT t.created_at FROM tasks t WHERE t.id = turns.task), 0), 0
        FROM turns WHERE turns.task = ANY(?1) AND turns.key IS NOT NULL"
    );
    insert(sql, &keys, tasks).await
}

/// `keys` is the text after `SELECT` of a query for the new rows. `?1` is `tasks`, and `?2` is the state.
async fn insert(sql: &Sql<'_>, keys: &str, tasks: &[TaskId]) -> Result<(), SqlFailure> {
    let insert = format!(
        "INSERT INTO keyed_requests (key, fingerprint, attempt, state, created_at, lease_until) SELECT {keys}
        ON CONFLICT (key) DO UPDATE SET created_at = excluded.created_at
            WHERE keyed_requests.fingerprint = keyed_requests.key"
    );
    let parameters = values![
        Value::ids(tasks.iter().copied()),
        KeyState::Completed.as_str()
    ];
    sql.defer(&insert, &parameters).await
}

/// Returns those of these keys that erased turns had, and that have not expired.
pub async fn of_erased_turns(
    sql: &Sql<'_>,
    keys: &[[u8; 16]],
    now: Timestamp,
) -> Result<Vec<[u8; 16]>, SqlFailure> {
    let oldest_valid = now.plus_ms(-KEY_RETENTION_MS);
    let rows: Vec<_> = keys
        .iter()
        .map(|key| Vec::from(values![key, oldest_valid]))
        .collect();
    let query =
        format!("SELECT ?1::bytea FROM (SELECT 1) AS one WHERE ({SELECT_REMEMBERED}) IS NOT NULL");
    sql.query_for_each(&query, &rows, |row| row.take()).await
}
