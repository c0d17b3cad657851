//! Idempotency keys and their stored responses.

use async_trait::async_trait;
use muster_actors::ports::store::{IdempotencyStore, KeyedRequest, StoreResult};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::idempotency;
use muster_protocol::base::idempotency::{Begun, KeptAnswer, KeyState, LEASE_MS, Record};
use muster_protocol::base::time::Timestamp;

use crate::SqlStore;
use crate::sql::{Failure, Row, Sql, values};

fn read_record(row: &mut Row<'_>) -> Result<Record, Failure> {
    let record = Record {
        fingerprint: row.take()?,
        state: row.named(KeyState::parse)?,
        created_at: row.take()?,
        lease_until: row.take()?,
        answer: None,
    };
    let (status, body): (Option<u16>, Option<Vec<u8>>) = (row.take()?, row.take()?);
    Ok(Record { answer: status.map(|status| KeptAnswer { status, body }), ..record })
}

/// Decides whether to run a request or replay its stored response.
pub async fn begin(
    sql: &Sql<'_>,
    request: &KeyedRequest,
    now: Timestamp,
) -> Result<Result<Begun, Refusal>, Failure> {
    const INSERT: &str =
        "INSERT INTO keyed_requests (key, fingerprint, attempt, state, created_at, lease_until)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6) ON CONFLICT (key) DO";
    let (pending, until) = (KeyState::Pending.as_str(), now.plus_ms(LEASE_MS));
    let values = values![&request.key, &request.fingerprint, &request.attempt, pending, now, until];
    // Of concurrent requests, one inserts; the others block until it commits, and then read its row.
    if sql.execute(&format!("{INSERT} NOTHING"), &values).await? == 1 {
        return Ok(Ok(Begun::Run));
    }
    let query = "SELECT fingerprint, state, created_at, lease_until, status, body FROM keyed_requests
        WHERE key = ?1 FOR UPDATE";
    let record = sql.optional(query, &values![&request.key], read_record).await?;
    let begun = idempotency::begin(record.as_ref(), &request.fingerprint, now);
    if begun == Ok(Begun::Run) {
        let again = "UPDATE SET fingerprint = excluded.fingerprint, attempt = excluded.attempt, state = excluded.state,
            created_at = excluded.created_at, lease_until = excluded.lease_until, status = NULL, body = NULL";
        sql.execute(&format!("{INSERT} {again}"), &values).await?;
    }
    Ok(begun)
}

/// Stores the response to a request.
pub async fn end(sql: &Sql<'_>, request: &KeyedRequest, answer: &KeptAnswer) -> Result<(), Failure> {
    let update =
        "UPDATE keyed_requests SET state = ?1, status = ?2, body = ?3 WHERE key = ?4 AND attempt = ?5";
    let state = KeyState::of_status(answer.status).as_str();
    let values = values![state, answer.status, answer.body.as_ref(), &request.key, &request.attempt];
    sql.execute(update, &values).await?;
    Ok(())
}

/// Deletes requests older than the cutoff.
pub async fn purge(sql: &Sql<'_>, before: Timestamp, rows_max: usize) -> Result<usize, Failure> {
    let purge = "DELETE FROM keyed_requests WHERE key = ANY(ARRAY(
        SELECT key FROM keyed_requests WHERE created_at < ?1 LIMIT ?2 FOR UPDATE SKIP LOCKED))";
    sql.execute(purge, &values![before, rows_max]).await
}

#[async_trait]
impl IdempotencyStore for SqlStore {
    async fn begin_request(
        &self,
        request: KeyedRequest,
        now: Timestamp,
    ) -> StoreResult<Result<Begun, Refusal>> {
        self.write(async move |sql| begin(sql, &request, now).await).await
    }

    async fn end_request(&self, request: KeyedRequest, answer: KeptAnswer) -> StoreResult<()> {
        self.write(async move |sql| end(sql, &request, &answer).await).await
    }

    async fn purge_requests(&self, before: Timestamp, rows_max: usize) -> StoreResult<usize> {
        self.write(async move |sql| purge(sql, before, rows_max).await).await
    }
}
