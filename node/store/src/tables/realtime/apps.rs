//! Stores realtime apps, their keys and their usage counters. An agent can be *bound* to at most
//! one app.

use muster_protocol::base::ids::{AgentId, AppId, AppKeyId, CredentialId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::app::{AppKey, RealtimeApp};

use super::app_history;
use crate::sql::pages::{build_page, page_rows};
use crate::sql::{Row, Sql, SqlFailure, transaction, values};
use crate::tables::owners;
use crate::types::{AppUsage, PageRequest, ResultPage};
use crate::{Store, StoreError, StoreResult};

/// Adds an app, unless its owner already has `apps_max`.
pub async fn create(sql: &Sql<'_>, app: &RealtimeApp, apps_max: usize) -> Result<(), SqlFailure> {
    // The owner is locked, so that concurrent inserts cannot exceed the limit.
    owners::lock_user(sql, app.owner).await?;
    let app_count = sql
        .count(
            "SELECT count(*) FROM apps WHERE owner = ?1",
            &values![app.owner],
        )
        .await?;
    if app_count >= apps_max as u64 {
        return Err(StoreError::LimitReached.into());
    }

    let insert = "INSERT INTO apps (id, owner, body) VALUES (?1, ?2, ?3)";
    sql.execute(insert, &values![app.id, app.owner, Json::from_value(app)])
        .await?;
    Ok(())
}

/// Finds an app, optionally restricted to an owner.
pub async fn app(
    sql: &Sql<'_>,
    owner: Option<UserId>,
    id: AppId,
) -> Result<RealtimeApp, SqlFailure> {
    let query = "SELECT body FROM apps WHERE id = ?1 AND (?2::uuid IS NULL OR owner = ?2)";
    sql.one(query, &values![id, owner], |row| row.document())
        .await
}

/// Returns a page of the apps of one user, or of all users, oldest first.
pub async fn apps(
    sql: &Sql<'_>,
    owner: Option<UserId>,
    request: &PageRequest,
) -> Result<ResultPage<RealtimeApp>, SqlFailure> {
    let from_clause = "apps WHERE (?1::uuid IS NULL OR owner = ?1)";
    let total = sql
        .count(
            &format!("SELECT count(*) FROM {from_clause}"),
            &values![owner],
        )
        .await?;
    let list = format!("SELECT body FROM {from_clause} AND id > ?2 ORDER BY id LIMIT ?3");
    let values = values![owner, request.after.unwrap_or_default(), page_rows(request)];
    let items = sql.many(&list, &values, |row| row.document()).await?;
    Ok(build_page(
        items,
        request.limit,
        total,
        |app: &RealtimeApp| *app.id.as_bytes(),
    ))
}

/// Saves an app. If `agents` is given, they replace the agents that are bound to the app. Fails
/// with `Conflict` if the app has changed concurrently, and with `AlreadyExists` if an agent is
/// bound to another app.
pub async fn save(
    sql: &Sql<'_>,
    app: &RealtimeApp,
    agents: Option<&[AgentId]>,
) -> Result<(), SqlFailure> {
    let lock_row = "SELECT body FROM apps WHERE id = ?1 FOR UPDATE";
    let stored: RealtimeApp = sql
        .one(lock_row, &values![app.id], |row| row.document())
        .await?;
    if stored.revision + 1 != app.revision {
        return Err(StoreError::Conflict.into());
    }

    sql.execute(
        "UPDATE apps SET body = ?2 WHERE id = ?1",
        &values![app.id, Json::from_value(app)],
    )
    .await?;

    let Some(agents) = agents else { return Ok(()) };
    sql.execute("DELETE FROM app_agents WHERE app = ?1", &values![app.id])
        .await?;

    for agent in agents {
        let bind =
            "INSERT INTO app_agents (agent, app) VALUES (?1, ?2) ON CONFLICT (agent) DO NOTHING";
        if sql.execute(bind, &values![*agent, app.id]).await? == 0 {
            return Err(StoreError::AlreadyExists.into());
        }
    }

    Ok(())
}

/// Returns the agents that are bound to an app.
pub async fn bound_agents(sql: &Sql<'_>, app: AppId) -> Result<Vec<AgentId>, SqlFailure> {
    let list = "SELECT agent FROM app_agents WHERE app = ?1 ORDER BY agent";
    sql.many(list, &values![app], |row| row.take()).await
}

/// Returns the app that an agent is bound to.
pub async fn find_by_agent(sql: &Sql<'_>, agent: AgentId) -> Result<RealtimeApp, SqlFailure> {
    let find =
        "SELECT apps.body FROM app_agents JOIN apps ON apps.id = app_agents.app WHERE agent = ?1";
    sql.one(find, &values![agent], |row| row.document()).await
}

/// Locks an app's row, which serializes changes to its keys.
pub async fn lock_app(sql: &Sql<'_>, id: AppId) -> Result<(), SqlFailure> {
    sql.one(
        "SELECT 1 FROM apps WHERE id = ?1 FOR UPDATE",
        &values![id],
        |_| Ok(()),
    )
    .await
}

async fn revoke(sql: &Sql<'_>, key: &AppKey, now: Timestamp) -> Result<(), SqlFailure> {
    let revoked = AppKey {
        revoked_at: key.revoked_at.or(Some(now)),
        ..key.clone()
    };
    let update = "UPDATE app_keys SET revoked_at = ?2, body = ?3 WHERE id = ?1";
    sql.execute(
        update,
        &values![key.id, revoked.revoked_at, Json::from_value(&revoked)],
    )
    .await?;
    Ok(())
}

/// Deletes an app, and returns the keys that were revoked as a result.
pub async fn delete(sql: &Sql<'_>, id: AppId, now: Timestamp) -> Result<Vec<AppKeyId>, SqlFailure> {
    lock_app(sql, id).await?;
    let unrevoked_keys: Vec<AppKey> = keys(sql, id)
        .await?
        .into_iter()
        .filter(|key| key.revoked_at.is_none())
        .collect();

    for key in &unrevoked_keys {
        revoke(sql, key, now).await?;
    }

    // `interventions` holds the questions that the app's programs have asked people.
    for table in ["app_usage", "app_agents", "interventions"] {
        sql.execute(&format!("DELETE FROM {table} WHERE app = ?1"), &values![id])
            .await?;
    }

    // Keep the keys' rows, so that other nodes learn that the keys are revoked. Those nodes need
    // only the ids, so erase the contents.
    sql.execute(
        "UPDATE app_keys SET body = '{}' WHERE app = ?1",
        &values![id],
    )
    .await?;

    app_history::expire_app_history(sql, id).await?;
    sql.execute("DELETE FROM apps WHERE id = ?1", &values![id])
        .await?;
    Ok(unrevoked_keys.into_iter().map(|key| key.id).collect())
}

/// Adds a key, unless the app already has `keys_max` unrevoked keys.
pub async fn create_key(
    sql: &Sql<'_>,
    key: &AppKey,
    made_by: Option<CredentialId>,
    keys_max: usize,
) -> Result<(), SqlFailure> {
    owners::lock_issuer(sql, made_by).await?;
    lock_app(sql, key.app).await?;
    let count_unrevoked = "SELECT count(*) FROM app_keys WHERE app = ?1 AND revoked_at IS NULL";
    if sql.count(count_unrevoked, &values![key.app]).await? >= keys_max as u64 {
        return Err(StoreError::LimitReached.into());
    }

    let insert = "INSERT INTO app_keys (id, app, body, made_by) VALUES (?1, ?2, ?3, ?4)";
    sql.execute(
        insert,
        &values![key.id, key.app, Json::from_value(key), made_by],
    )
    .await?;
    Ok(())
}

/// Returns a key and its app. Fails with `Suspended` if the app's owner is suspended.
pub async fn key(sql: &Sql<'_>, id: AppKeyId) -> Result<(AppKey, RealtimeApp), SqlFailure> {
    let query = "SELECT app_keys.body, apps.body FROM app_keys JOIN apps ON apps.id = app_keys.app WHERE app_keys.id = ?1";
    let (key, app): (AppKey, RealtimeApp) = sql
        .one(query, &values![id], |row| {
            Ok((row.document()?, row.document()?))
        })
        .await?;
    owners::require_active(sql, app.owner).await?;
    Ok((key, app))
}

/// Returns the keys of an app, oldest first.
pub async fn keys(sql: &Sql<'_>, app: AppId) -> Result<Vec<AppKey>, SqlFailure> {
    sql.many(
        "SELECT body FROM app_keys WHERE app = ?1 ORDER BY id",
        &values![app],
        |row| row.document(),
    )
    .await
}

pub async fn revoke_key(
    sql: &Sql<'_>,
    app: AppId,
    id: AppKeyId,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    let query = "SELECT body FROM app_keys WHERE app = ?1 AND id = ?2 FOR UPDATE";
    let key: AppKey = sql
        .one(query, &values![app, id], |row| row.document())
        .await?;
    revoke(sql, &key, now).await
}

/// Revokes the app keys that were created with a user's token. Returns their ids as credential ids.
pub async fn revoke_keys_made_by(
    sql: &Sql<'_>,
    token: CredentialId,
    now: Timestamp,
) -> Result<Vec<CredentialId>, SqlFailure> {
    let lock_unrevoked = "SELECT body FROM app_keys WHERE made_by = ?1 AND revoked_at IS NULL ORDER BY id FOR UPDATE";
    let keys: Vec<AppKey> = sql
        .many(lock_unrevoked, &values![token], |row| row.document())
        .await?;
    for key in &keys {
        revoke(sql, key, now).await?;
    }
    Ok(keys.iter().map(AppKey::credential).collect())
}

/// Adds `messages` to an app's usage in a month, and raises its peak number of connections
/// (`connections_most`). Returns the month's totals, which are zero for a deleted app.
pub async fn add_usage(
    sql: &Sql<'_>,
    app: AppId,
    month: Timestamp,
    messages: u64,
    connections: u64,
) -> Result<AppUsage, SqlFailure> {
    let upsert = "INSERT INTO app_usage (app, month, messages, connections_most)
        SELECT id, ?2::bigint, ?3::bigint, ?4::bigint FROM apps WHERE id = ?1
        ON CONFLICT (app, month) DO UPDATE SET messages = app_usage.messages + excluded.messages,
            connections_most = greatest(app_usage.connections_most, excluded.connections_most)
        RETURNING messages, connections_most";
    let read = |row: &mut Row<'_>| {
        Ok(AppUsage {
            messages: row.take()?,
            peak_connections: row.take()?,
        })
    };

    let totals = sql
        .optional(upsert, &values![app, month, messages, connections], read)
        .await?;
    Ok(totals.unwrap_or_default())
}

impl Store {
    /// Adds an app, unless its owner already has `apps_max`.
    pub async fn create_app(&self, app: RealtimeApp, apps_max: usize) -> StoreResult<()> {
        self.write(transaction!(|sql| create(sql, &app, apps_max).await))
            .await
    }

    /// Looks up an app, restricted to `owner` if given.
    pub async fn app(&self, owner: Option<UserId>, id: AppId) -> StoreResult<RealtimeApp> {
        self.read(transaction!(|sql| app(sql, owner, id).await))
            .await
    }

    /// Lists apps oldest first, restricted to `owner` if given.
    pub async fn apps(
        &self,
        owner: Option<UserId>,
        page: PageRequest,
    ) -> StoreResult<ResultPage<RealtimeApp>> {
        self.read(transaction!(|sql| apps(sql, owner, &page).await))
            .await
    }

    /// Updates an app and, if given, the agents that may connect to it. Fails with `Conflict` if
    /// the app has changed since it was read, and with `AlreadyExists` if an agent belongs to
    /// another app.
    pub async fn save_app(
        &self,
        app: RealtimeApp,
        agents: Option<Vec<AgentId>>,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| save(sql, &app, agents.as_deref()).await))
            .await
    }

    /// Returns the agents that may connect to an app's realtime channels.
    pub async fn app_agents(&self, app: AppId) -> StoreResult<Vec<AgentId>> {
        self.read(transaction!(|sql| bound_agents(sql, app).await))
            .await
    }

    /// The app that an agent is bound to.
    pub async fn app_of_agent(&self, agent: AgentId) -> StoreResult<RealtimeApp> {
        self.read(transaction!(|sql| find_by_agent(sql, agent).await))
            .await
    }

    /// Deletes an app and revokes its keys. Returns the ids of the keys.
    pub async fn delete_app(&self, id: AppId, now: Timestamp) -> StoreResult<Vec<AppKeyId>> {
        self.write(transaction!(|sql| delete(sql, id, now).await))
            .await
    }

    /// Adds a key, unless the app already has `keys_max` live ones.
    pub async fn create_app_key(
        &self,
        key: AppKey,
        made_by: Option<CredentialId>,
        keys_max: usize,
    ) -> StoreResult<()> {
        self.write(transaction!(
            |sql| create_key(sql, &key, made_by, keys_max).await
        ))
        .await
    }

    /// Reads a key and its app. Fails with `Suspended` if the app's owner is suspended.
    pub async fn app_key(&self, id: AppKeyId) -> StoreResult<(AppKey, RealtimeApp)> {
        self.read(transaction!(|sql| key(sql, id).await)).await
    }

    /// Keys of an app, oldest first.
    pub async fn app_keys(&self, app: AppId) -> StoreResult<Vec<AppKey>> {
        self.read(transaction!(|sql| keys(sql, app).await)).await
    }

    pub async fn revoke_app_key(
        &self,
        app: AppId,
        id: AppKeyId,
        now: Timestamp,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| revoke_key(sql, app, id, now).await))
            .await
    }

    /// Records usage for the month starting at `month`. Returns the month's totals.
    pub async fn count_app_usage(
        &self,
        app: AppId,
        month: Timestamp,
        messages: u64,
        connections: u64,
    ) -> StoreResult<AppUsage> {
        self.write(transaction!(|sql| add_usage(
            sql,
            app,
            month,
            messages,
            connections
        )
        .await))
            .await
    }
}
