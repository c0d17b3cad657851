//! The console's lists of agents, apps and their keys.

use muster_protocol::admin::AgentRef;
use muster_protocol::admin::stored::{AgentRow, AppKeyRow, AppRow, KeyRow, StoredRow};
use muster_protocol::agents::account::{CredentialKind, Scopes};
use muster_protocol::agents::agent::{AgentStatus, reputation};
use muster_protocol::agents::capability::normalized;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::realtime::app::{AppKey, RealtimeApp};
use muster_protocol::tasks::record::NOBODY;

use super::AdminPageResult;
use super::select::{AdminSelect, SortColumn};
use crate::sql::{Dialect, Row, Sql, SqlFailure, Value};
use crate::tables::agents::{read_capabilities, read_handlers};
use crate::types::AdminQuery;

pub async fn agents(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    let filter = &query.filter;
    let mut select = AdminSelect::from("agents a");
    select.and_if_some("a.id <> ?", Some(NOBODY));
    select.and_if_some("a.owner = ?", filter.user);
    select.and_if_some("a.id = ?", filter.agent);
    let by_id = "a.id IN (SELECT ?::uuid UNION ALL SELECT id FROM agents WHERE owner = ?
        UNION ALL SELECT agent FROM team_members WHERE team = ?)";
    select.search(filter, by_id, &["a.name", "a.did"]);

    let has_capability =
        // The column `folded` holds the normalized name of the capability.
        "EXISTS (SELECT 1 FROM agent_capabilities c WHERE c.folded = ? AND c.agent = a.id)";
    select.and_if_some(has_capability, filter.capability.as_deref().map(normalized));

    let online_ids = || Some(Value::ids(query.online.iter().copied()));
    match (filter.status.as_deref(), sql.dialect()) {
        (Some("online"), Dialect::Sqlite) => select.and_if_some("a.id = ANY(?)", online_ids()),
        (Some("offline"), Dialect::Sqlite) => select.and_if_some("a.id <> ALL(?)", online_ids()),
        // On PostgreSQL, pass the ids through a subquery, because the server then puts them into a
        // hash table. With a plain array, the server may search the array again for every row.
        (Some("online"), Dialect::Postgres) => {
            select.and_if_some("a.id IN (SELECT unnest(?::uuid[]))", online_ids())
        }
        (Some("offline"), Dialect::Postgres) => select.and_if_some(
            "NOT EXISTS (SELECT 1 FROM unnest(?::uuid[]) AS o (id) WHERE o.id = a.id)",
            online_ids(),
        ),
        _ => select.and_if_some("a.status = ?", filter.status.clone()),
    }

    let columns = &format!(
        "{}, a.id, a.name, a.did, a.owner, a.status, a.capabilities, a.last_seen_at,
        (SELECT count(*) FROM tasks t WHERE t.provider = a.id AND t.status IN ('pending', 'in_progress')),
        a.base_price, a.handlers",
        crate::tables::agents::outcomes::columns("a")
    );

    let read = |row: &mut Row<'_>| {
        let (tasks_completed, tasks_failed): (u64, u64) = (row.take()?, row.take()?);
        Ok(StoredRow::Agent(AgentRow {
            id: row.take()?,
            name: row.take()?,
            did: row.take()?,
            owner: row.take()?,
            status: row.parse_name(AgentStatus::parse)?,
            capabilities: read_capabilities(row)?,
            last_seen_at: row.take()?,
            open_tasks: row.take()?,
            base_price: row.take()?,
            handlers: read_handlers(row)?,
            tasks_completed,
            tasks_failed,
            reputation: reputation(tasks_completed, tasks_failed),
            online: false,
            online_since: None,
        }))
    };

    select
        .page(sql, SortColumn::Id("a.id"), &query.page, columns, read)
        .await
}

/// Returns the names of these agents. With a `user`, the result has only that user's agents and
/// active public agents.
pub async fn agent_names(
    sql: &Sql<'_>,
    agents: &[AgentId],
    user: Option<UserId>,
) -> Result<Vec<AgentRef>, SqlFailure> {
    let query = "SELECT id, name, owner FROM agents WHERE id = ANY(?1)
        AND (?2::uuid IS NULL OR owner = ?2 OR visible_to = 'everybody' AND status = 'active')";
    let read = |row: &mut Row<'_>| {
        Ok(AgentRef {
            id: row.take()?,
            name: row.take()?,
            own: user.is_none() || user == row.take()?,
            online: None,
        })
    };

    sql.many_with(
        query,
        &[Value::ids(agents.iter().copied()), user.into()],
        read,
    )
    .await
}

pub async fn keys(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    let mut select = AdminSelect::from("credentials c");
    select.and("c.kind <> 'session'");

    // Leave out the keys of erased accounts.
    select.and_if_some("c.agent IS NULL OR c.agent <> ?", Some(NOBODY));
    select.restrict_to_owners(&query.filter, &["c.user_id"], &["c.agent"]);
    select.search(&query.filter, "c.id = ? OR c.user_id = ?", &["c.label"]);

    let columns = "c.id, c.kind, c.label, c.agent, c.user_id,
        (SELECT name FROM agents WHERE id = c.agent UNION ALL SELECT name FROM users WHERE id = c.user_id),
        c.scopes, c.created_at, c.expires_at, c.revoked_at";
    let read = |row: &mut Row<'_>| {
        Ok(StoredRow::Key(KeyRow {
            id: row.take()?,
            kind: row.parse_name(CredentialKind::parse)?,
            label: row.take()?,
            agent_id: row.take()?,
            user_id: row.take()?,
            holder: row.take()?,
            scopes: Scopes::from_bits(row.take()?).list(),
            created_at: row.take()?,
            expires_at: row.take()?,
            revoked_at: row.take()?,
        }))
    };

    select
        .page(sql, SortColumn::Id("c.id"), &query.page, columns, read)
        .await
}

pub async fn apps(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    let mut select = AdminSelect::from("apps");
    select.and_if_some("owner = ?", query.filter.user);
    select.search(&query.filter, "id = ? OR owner = ?", &[]);
    let read = |row: &mut Row<'_>| {
        let RealtimeApp {
            id,
            name,
            owner,
            created_at,
            ..
        } = row.document()?;

        Ok(StoredRow::App(AppRow {
            id,
            name,
            owner,
            created_at,
        }))
    };

    select
        .page(sql, SortColumn::Id("id"), &query.page, "body", read)
        .await
}

pub async fn app_keys(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    let mut select = AdminSelect::from("app_keys k JOIN apps a ON a.id = k.app");
    select.and_if_some("a.owner = ?", query.filter.user);
    select.search(&query.filter, "k.id = ? OR k.app = ?", &[]);
    let read = |row: &mut Row<'_>| {
        let key: AppKey = row.document()?;
        let app: RealtimeApp = row.document()?;

        Ok(StoredRow::AppKey(AppKeyRow {
            id: key.name(),
            app_id: app.id,
            app_name: app.name,
            channel_patterns: key.channel_patterns.sources().to_vec(),
            label: key.label,
            actions: key.actions.list(),
            created_at: key.created_at,
            revoked_at: row.take()?,
        }))
    };

    select
        .page(
            sql,
            SortColumn::Id("k.id"),
            &query.page,
            "k.body, a.body, k.revoked_at",
            read,
        )
        .await
}
