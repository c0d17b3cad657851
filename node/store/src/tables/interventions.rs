//! Interventions: requests for human input, and their answers.

use async_trait::async_trait;
use muster_actors::ports::store::{InterventionStore, StoreError, StoreResult};
use muster_protocol::base::idempotency::Hash;
use muster_protocol::base::ids::{AppId, InterventionId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::intervention::Intervention;

use super::{apps, row_counts};
use crate::SqlStore;
use crate::damage::Damage;
use crate::sql::{Failure, Row, Sql, transaction, values};

/// Adds a question, or returns the existing one with the same idempotency key.
pub async fn ask(
    sql: &Sql<'_>,
    app: AppId,
    asked: &Intervention,
    key: Option<&Hash>,
    open_max: usize,
) -> Result<Intervention, Failure> {
    // Locked, so that concurrent requests neither exceed the limit nor duplicate a key.
    apps::hold(sql, app).await?;
    let key = key.map(|key| key.to_vec());
    let known = "SELECT body FROM interventions WHERE app = ?1 AND key = ?2";
    if key.is_some()
        && let Some(known) = sql
            .optional(known, &values![app, key.clone()], |row| row.document())
            .await?
    {
        return Ok(known);
    }

    if row_counts::of(sql, row_counts::OPEN_INTERVENTIONS, app.as_bytes()).await? >= open_max {
        return Err(StoreError::LimitReached.into());
    }

    let insert = "INSERT INTO interventions (id, app, peer, key, ends_at, body) VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
    let values = values![
        asked.id,
        app,
        &asked.to,
        key,
        asked.deadline,
        Json::of(asked)
    ];
    sql.execute(insert, &values).await?;
    Ok(asked.clone())
}

/// Stores a question's outcome; `Conflict` if it is already settled.
pub async fn settle(sql: &Sql<'_>, app: AppId, settled: &Intervention) -> Result<(), Failure> {
    let settle = "UPDATE interventions SET settled_at = ?3, body = ?4 WHERE id = ?1 AND app = ?2 AND settled_at IS NULL";
    let values = values![settled.id, app, settled.settled, Json::of(settled)];
    if sql.execute(settle, &values).await? == 0 {
        Err(StoreError::Conflict.into())
    } else {
        Ok(())
    }
}

/// Open questions of an app, oldest first.
pub async fn open(
    sql: &Sql<'_>,
    app: AppId,
    peer: Option<&str>,
    after: Option<InterventionId>,
    most: usize,
) -> Result<Vec<Intervention>, Failure> {
    let of = if peer.is_some() {
        "peer = ?3"
    } else {
        "?3::text IS NULL"
    };
    let open = format!(
        "SELECT body FROM interventions WHERE app = ?1 AND {of} AND id > ?4 AND settled_at IS NULL ORDER BY id LIMIT ?2"
    );
    sql.many(
        &open,
        &values![
            app,
            most,
            peer,
            after.map_or([0; 16], |after| *after.as_bytes())
        ],
        |row| row.document(),
    )
    .await
}

pub async fn one(sql: &Sql<'_>, app: AppId, id: InterventionId) -> Result<Intervention, Failure> {
    let find = "SELECT body FROM interventions WHERE app = ?1 AND id = ?2";
    sql.one(find, &values![app, id], |row| row.document()).await
}

/// Open questions past their deadline, with their apps.
pub async fn due(
    sql: &Sql<'_>,
    now: Timestamp,
    most: usize,
) -> Result<Vec<(AppId, Intervention)>, Failure> {
    let due = "SELECT app, body FROM interventions WHERE settled_at IS NULL AND ends_at <= ?1 ORDER BY ends_at LIMIT ?2";
    let read = |row: &mut Row<'_>| {
        let app: AppId = row.take()?;
        Ok(row
            .cell()?
            .document_unless(Damage::somewhere_in("interventions"))?
            .map(|asked| (app, asked)))
    };
    Ok(sql
        .many(due, &values![now, most], read)
        .await?
        .into_iter()
        .flatten()
        .collect())
}

/// Deletes questions settled before the cutoff.
pub async fn purge(
    sql: &Sql<'_>,
    settled_before: Timestamp,
    rows_max: usize,
) -> Result<usize, Failure> {
    let purge = "DELETE FROM interventions WHERE id = ANY(ARRAY(
        SELECT id FROM interventions WHERE settled_at < ?1 LIMIT ?2 FOR UPDATE SKIP LOCKED))";
    sql.execute(purge, &values![settled_before, rows_max]).await
}

#[async_trait]
impl InterventionStore for SqlStore {
    async fn ask(
        &self,
        app: AppId,
        asked: Intervention,
        key: Option<Hash>,
        open_max: usize,
    ) -> StoreResult<Intervention> {
        self.write(transaction!(|sql| ask(
            sql,
            app,
            &asked,
            key.as_ref(),
            open_max
        )
        .await))
            .await
    }

    async fn intervention(&self, app: AppId, id: InterventionId) -> StoreResult<Intervention> {
        self.read(transaction!(|sql| one(sql, app, id).await)).await
    }

    async fn open_interventions(
        &self,
        app: AppId,
        peer: Option<String>,
        after: Option<InterventionId>,
        limit: usize,
    ) -> StoreResult<Vec<Intervention>> {
        self.read(transaction!(|sql| open(
            sql,
            app,
            peer.as_deref(),
            after,
            limit
        )
        .await))
            .await
    }

    async fn settle_intervention(&self, app: AppId, settled: Intervention) -> StoreResult<()> {
        self.write(transaction!(|sql| settle(sql, app, &settled).await))
            .await
    }

    async fn due_interventions(
        &self,
        now: Timestamp,
        most: usize,
    ) -> StoreResult<Vec<(AppId, Intervention)>> {
        self.read(transaction!(|sql| due(sql, now, most).await))
            .await
    }

    async fn purge_interventions(
        &self,
        settled_before: Timestamp,
        rows_max: usize,
    ) -> StoreResult<usize> {
        self.write(transaction!(
            |sql| purge(sql, settled_before, rows_max).await
        ))
        .await
    }
}
