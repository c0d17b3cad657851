//! Stores interventions. An intervention is a question to a person from a program in a realtime
//! app. The question is addressed to `peer`. A question is called *settled* once it is no longer
//! waiting for an answer.

use muster_protocol::base::idempotency::Hash;
use muster_protocol::base::ids::{AppId, InterventionId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::intervention::Intervention;

use super::apps;
use crate::damage::Damage;
use crate::sql::{Row, Sql, SqlFailure, transaction, values};
use crate::tables::row_counts;
use crate::{Store, StoreError, StoreResult};

/// Adds a question, or returns the existing one with the same idempotency key.
pub async fn ask(
    sql: &Sql<'_>,
    app: AppId,
    question: &Intervention,
    key: Option<&Hash>,
    open_max: usize,
) -> Result<Intervention, SqlFailure> {
    // The app is locked, so that concurrent requests neither exceed the limit nor duplicate a key.
    apps::lock_app(sql, app).await?;

    let key = key.map(|key| key.to_vec());
    let select_by_key = "SELECT body FROM interventions WHERE app = ?1 AND key = ?2";
    if key.is_some()
        && let Some(existing) = sql
            .optional(select_by_key, &values![app, key.clone()], |row| {
                row.document()
            })
            .await?
    {
        return Ok(existing);
    }

    if row_counts::read_count(sql, row_counts::OPEN_INTERVENTIONS, app.as_bytes()).await?
        >= open_max
    {
        return Err(StoreError::LimitReached.into());
    }

    let insert = "INSERT INTO interventions (id, app, peer, key, ends_at, body) VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
    let values = values![
        question.id,
        app,
        &question.to,
        key,
        question.deadline,
        Json::from_value(question)
    ];
    sql.execute(insert, &values).await?;
    Ok(question.clone())
}

/// Stores a question's outcome. Fails with `Conflict` if the question is already settled.
pub async fn settle(sql: &Sql<'_>, app: AppId, question: &Intervention) -> Result<(), SqlFailure> {
    let update = "UPDATE interventions SET settled_at = ?3, body = ?4 WHERE id = ?1 AND app = ?2 AND settled_at IS NULL";
    let values = values![
        question.id,
        app,
        question.settled,
        Json::from_value(question)
    ];
    if sql.execute(update, &values).await? == 0 {
        Err(StoreError::Conflict.into())
    } else {
        Ok(())
    }
}

/// Returns an app's open questions, oldest first.
pub async fn list_open(
    sql: &Sql<'_>,
    app: AppId,
    peer: Option<&str>,
    after: Option<InterventionId>,
    limit: usize,
) -> Result<Vec<Intervention>, SqlFailure> {
    let matches_peer = if peer.is_some() {
        "peer = ?3"
    } else {
        "?3::text IS NULL"
    };
    let query = format!(
        "SELECT body FROM interventions WHERE app = ?1 AND {matches_peer} AND id > ?4 AND settled_at IS NULL ORDER BY id LIMIT ?2"
    );
    let after = after.map_or([0; 16], |after| *after.as_bytes());
    sql.many(&query, &values![app, limit, peer, after], |row| {
        row.document()
    })
    .await
}

pub async fn get_intervention(
    sql: &Sql<'_>,
    app: AppId,
    id: InterventionId,
) -> Result<Intervention, SqlFailure> {
    let find = "SELECT body FROM interventions WHERE app = ?1 AND id = ?2";
    sql.one(find, &values![app, id], |row| row.document()).await
}

/// Returns the open questions whose deadline has passed, each with its app. A damaged question
/// is rebuilt from its other columns, so that it still expires.
pub async fn list_overdue(
    sql: &Sql<'_>,
    now: Timestamp,
    limit: usize,
) -> Result<Vec<(AppId, Intervention)>, SqlFailure> {
    let query = "SELECT app, id, peer, ends_at, body FROM interventions WHERE settled_at IS NULL AND ends_at <= ?1 ORDER BY ends_at LIMIT ?2";
    let read = |row: &mut Row<'_>| {
        let app: AppId = row.take()?;
        let id: InterventionId = row.take()?;
        let peer: String = row.take()?;
        let deadline: Timestamp = row.take()?;
        let question = row
            .cell()?
            .document_or_report(Damage::somewhere_in("interventions"))?
            .unwrap_or_else(|| Intervention::damaged(id, peer, deadline));
        Ok((app, question))
    };

    sql.many(query, &values![now, limit], read).await
}

/// Deletes questions settled before the cutoff.
pub async fn purge(
    sql: &Sql<'_>,
    settled_before: Timestamp,
    rows_max: usize,
) -> Result<usize, SqlFailure> {
    let purge = "DELETE FROM interventions WHERE id = ANY(ARRAY(
        SELECT id FROM interventions WHERE settled_at < ?1 LIMIT ?2 FOR UPDATE SKIP LOCKED))";
    sql.execute(purge, &values![settled_before, rows_max]).await
}

impl Store {
    /// Adds a question, unless the app already has `open_max` open questions. If the idempotency
    /// key has been used before, returns the original question instead.
    pub async fn create_intervention(
        &self,
        app: AppId,
        question: Intervention,
        key: Option<Hash>,
        open_max: usize,
    ) -> StoreResult<Intervention> {
        self.write(transaction!(|sql| ask(
            sql,
            app,
            &question,
            key.as_ref(),
            open_max
        )
        .await))
            .await
    }

    pub async fn intervention(&self, app: AppId, id: InterventionId) -> StoreResult<Intervention> {
        self.read(transaction!(|sql| get_intervention(sql, app, id).await))
            .await
    }

    /// Lists an app's open questions, oldest first. If `peer` is given, only the questions for that
    /// client are listed.
    pub async fn open_interventions(
        &self,
        app: AppId,
        peer: Option<String>,
        after: Option<InterventionId>,
        limit: usize,
    ) -> StoreResult<Vec<Intervention>> {
        self.read(transaction!(|sql| list_open(
            sql,
            app,
            peer.as_deref(),
            after,
            limit
        )
        .await))
            .await
    }

    /// Stores a question's outcome. Fails with `Conflict` if the question already has one.
    pub async fn settle_intervention(&self, app: AppId, settled: Intervention) -> StoreResult<()> {
        self.write(transaction!(|sql| settle(sql, app, &settled).await))
            .await
    }

    /// Lists the open questions whose deadline has passed, each with its app.
    pub async fn due_interventions(
        &self,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<(AppId, Intervention)>> {
        self.read(transaction!(|sql| list_overdue(sql, now, limit).await))
            .await
    }

    /// Deletes up to `rows_max` questions settled before `settled_before`. Returns the number
    /// deleted.
    pub async fn purge_interventions(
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
