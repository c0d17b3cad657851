//! Stores idempotency keys with their responses, so that a repeated request gets the first response
//! and does not run again.
//!
//! The table `keyed_requests` has a row for each key. The row's `fingerprint` is a hash of the
//! request. Only one run of the request may store the response, and `attempt` identifies that run.
//! The run is assumed to be in progress until `lease_until`.
//!
//! `response_subjects` indexes each response by its *subjects*, the ids of the tasks, agents and
//! other records that it mentions. An erasure uses this index to find the responses that it must
//! erase.

use std::collections::BTreeSet;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::idempotency;
use muster_protocol::base::idempotency::{
    ERASED_BODY, Hash, IdempotencyRecord, KeyDecision, KeyState, LEASE_MS, StoredResponse,
};
use muster_protocol::base::referenced_records::ReferencedRecords;
use muster_protocol::base::time::Timestamp;

use crate::sql::{Row, Sql, SqlFailure, Value, transaction, values};
use crate::types::KeyedRequest;
use crate::{Store, StoreResult};

fn read_record(row: &mut Row<'_>) -> Result<IdempotencyRecord, SqlFailure> {
    let record = IdempotencyRecord {
        fingerprint: row.take()?,
        state: row.parse_name(KeyState::parse)?,
        created_at: row.take()?,
        lease_until: row.take()?,
        response: None,
    };

    let status: Option<u16> = row.take()?;
    let body: Option<Vec<u8>> = row.take()?;
    Ok(IdempotencyRecord {
        response: status.map(|status| StoredResponse { status, body }),
        ..record
    })
}

/// Decides whether to run a request or replay its stored response.
pub async fn begin(
    sql: &Sql<'_>,
    request: &KeyedRequest,
    now: Timestamp,
) -> Result<Result<KeyDecision, Refusal>, SqlFailure> {
    const INSERT: &str =
        "INSERT INTO keyed_requests (key, fingerprint, attempt, state, created_at, lease_until)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6) ON CONFLICT (key) DO";
    let pending = KeyState::Pending.as_str();
    let lease_until = now.plus_ms(LEASE_MS);
    let values = values![
        &request.key,
        &request.fingerprint,
        &request.attempt,
        pending,
        now,
        lease_until
    ];

    // If requests with the same key run concurrently, one inserts the row. The others block until
    // that transaction commits, and then read the row.
    if sql.execute(&format!("{INSERT} NOTHING"), &values).await? == 1 {
        return Ok(Ok(KeyDecision::Run));
    }

    let query =
        "SELECT fingerprint, state, created_at, lease_until, status, body FROM keyed_requests
        WHERE key = ?1 FOR UPDATE";
    let record = sql
        .optional(query, &values![&request.key], read_record)
        .await?;

    let decision = idempotency::decide(
        record.as_ref(),
        &request.fingerprint,
        request.is_repeatable,
        now,
    );
    if decision == Ok(KeyDecision::Run) {
        let restart = "UPDATE SET fingerprint = excluded.fingerprint, attempt = excluded.attempt, state = excluded.state,
            created_at = excluded.created_at, lease_until = excluded.lease_until, status = NULL, body = NULL";
        sql.execute(&format!("{INSERT} {restart}"), &values).await?;
    }
    Ok(decision)
}

/// Stores the response to a request.
pub async fn store_response(
    sql: &Sql<'_>,
    request: &KeyedRequest,
    response: &StoredResponse,
    subjects: &ReferencedRecords,
) -> Result<(), SqlFailure> {
    let mut body = response.body.as_deref();

    // The task may already be gone, because a client can erase it right after the worker's final
    // request. The response contains the task's content, so in that case store a placeholder
    // instead.
    if let Some(task) = subjects.task
        && !sql
            .exists(
                "SELECT 1 FROM tasks WHERE id = ?1 FOR KEY SHARE",
                &values![task],
            )
            .await?
    {
        body = Some(ERASED_BODY);
    }

    let update = "UPDATE keyed_requests SET state = ?1, status = ?2, body = ?3
        WHERE key = ?4 AND attempt = ?5 RETURNING created_at";
    let state = response.key_state().as_str();
    let values = values![state, response.status, body, &request.key, &request.attempt];
    match sql.optional(update, &values, |row| row.take()).await? {
        Some(created_at) if body.is_some() => {
            index_response(sql, &request.key, created_at, subjects).await
        }
        _ => Ok(()),
    }
}

async fn index_response(
    sql: &Sql<'_>,
    key: &Hash,
    created_at: Timestamp,
    subjects: &ReferencedRecords,
) -> Result<(), SqlFailure> {
    let insert = "INSERT INTO response_subjects (subject, key, created_at) VALUES (?1, ?2, ?3)
        ON CONFLICT (subject, key) DO UPDATE SET created_at = excluded.created_at";
    let rows: Vec<_> = subjects
        .ids
        .iter()
        .map(|id| Vec::from(values![*id, key, created_at]))
        .collect();
    sql.execute_for_each(insert, &rows).await.map(drop)
}

/// Erases the stored responses that mention any of these ids. Returns the number of index rows that
/// it removed. The idempotency keys remain, so a repeated request still does not run again.
pub async fn erase_responses(
    sql: &Sql<'_>,
    subjects: &[[u8; 16]],
    rows_max: usize,
) -> Result<usize, SqlFailure> {
    let delete_index_rows = "DELETE FROM response_subjects WHERE (subject, key) IN (
        SELECT subject, key FROM response_subjects WHERE subject = ANY(?1) LIMIT ?2) RETURNING key";
    let keys: Vec<Hash> = sql
        .many(
            delete_index_rows,
            &values![Value::Ids(subjects.to_vec()), rows_max],
            |row| row.take(),
        )
        .await?;

    let rows: Vec<_> = BTreeSet::from_iter(&keys)
        .into_iter()
        .map(|key| Vec::from(values![key, ERASED_BODY]))
        .collect();
    sql.execute_for_each(
        "UPDATE keyed_requests SET body = ?2 WHERE key IN (?1)",
        &rows,
    )
    .await?;
    Ok(keys.len())
}

/// Deletes the requests that were made before `before`, and their index rows. Returns the larger of
/// the two counts.
pub async fn purge(sql: &Sql<'_>, before: Timestamp, rows_max: usize) -> Result<usize, SqlFailure> {
    let delete_requests = "DELETE FROM keyed_requests WHERE key = ANY(ARRAY(
        SELECT key FROM keyed_requests WHERE created_at < ?1 LIMIT ?2 FOR UPDATE SKIP LOCKED))";
    let delete_subjects = "DELETE FROM response_subjects WHERE (subject, key) IN (
        SELECT subject, key FROM response_subjects WHERE created_at < ?1 LIMIT ?2 FOR UPDATE SKIP LOCKED)";
    let values = values![before, rows_max];

    let deleted_requests = sql.execute(delete_requests, &values).await?;
    let deleted_subjects = sql.execute(delete_subjects, &values).await?;
    Ok(deleted_requests.max(deleted_subjects))
}

impl Store {
    /// Decides whether a request with an idempotency key should run. If several attempts of the
    /// request arrive at once, only one runs. The decision is made by
    /// `muster_protocol::base::idempotency::decide`.
    pub async fn begin_request(
        &self,
        request: KeyedRequest,
        now: Timestamp,
    ) -> StoreResult<Result<KeyDecision, Refusal>> {
        self.write(transaction!(|sql| begin(sql, &request, now).await))
            .await
    }

    /// Stores the response, unless another attempt has begun since.
    pub async fn end_request(
        &self,
        request: KeyedRequest,
        response: StoredResponse,
        subjects: ReferencedRecords,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| store_response(
            sql, &request, &response, &subjects
        )
        .await))
            .await
    }

    /// Deletes up to `rows_max` keys first used before `before`. Returns the number deleted.
    pub async fn purge_requests(&self, before: Timestamp, rows_max: usize) -> StoreResult<usize> {
        self.write(transaction!(|sql| purge(sql, before, rows_max).await))
            .await
    }
}
