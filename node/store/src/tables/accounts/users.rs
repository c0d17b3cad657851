//! Creates, reads, suspends and resumes users.

use muster_protocol::agents::account::User;
use muster_protocol::agents::agent::AgentStatus;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::time::Timestamp;

use crate::sql::pages::{build_page, id_upper_bound, page_rows};
use crate::sql::{Row, Sql, SqlFailure, values};
use crate::tables::{agents, owners};
use crate::types::{PageRequest, ResultPage, Suspension};

const SELECT_USERS: &str = "SELECT id, name, created_at, suspended_at FROM users";

/// A subquery for the unrevoked tokens and app keys of the users who were suspended at or after
/// `?1`. Its columns are `(suspended_at, id, owner)`.
pub const SUSPENDED_CREDENTIALS: &str = "(
    SELECT u.suspended_at, c.id, u.id AS owner FROM users u CROSS JOIN credentials c
        WHERE u.suspended_at >= ?1 AND c.user_id = u.id AND c.revoked_at IS NULL
    UNION ALL SELECT u.suspended_at, k.id, u.id FROM users u CROSS JOIN apps a CROSS JOIN app_keys k
        WHERE u.suspended_at >= ?1 AND a.owner = u.id AND k.app = a.id AND k.revoked_at IS NULL) AS suspended";

pub async fn create(sql: &Sql<'_>, user: &User) -> Result<(), SqlFailure> {
    let insert = "INSERT INTO users (id, name, created_at) VALUES (?1, ?2, ?3)";
    sql.execute(insert, &values![user.id, &user.name, user.created_at])
        .await?;

    sql.execute(
        "INSERT INTO storage_usage (owner) VALUES (?1)",
        &values![user.id],
    )
    .await
    .map(drop)
}

fn read_user(row: &mut Row<'_>) -> Result<User, SqlFailure> {
    Ok(User {
        id: row.take()?,
        name: row.take()?,
        created_at: row.take()?,
        suspended_at: row.take()?,
    })
}

pub async fn get_user(sql: &Sql<'_>, id: UserId) -> Result<User, SqlFailure> {
    sql.one(
        &format!("{SELECT_USERS} WHERE id = ?1"),
        &values![id],
        read_user,
    )
    .await
}

/// Returns a page of all users, newest first.
pub async fn list(sql: &Sql<'_>, request: &PageRequest) -> Result<ResultPage<User>, SqlFailure> {
    let total = sql.count("SELECT count(*) FROM users", &[]).await?;
    let list = format!("{SELECT_USERS} WHERE id < ?1 ORDER BY id DESC LIMIT ?2");
    let items = sql
        .many(
            &list,
            &values![id_upper_bound(request), page_rows(request)],
            read_user,
        )
        .await?;
    Ok(build_page(items, request.limit, total, |user| {
        *user.id.as_bytes()
    }))
}

/// Suspends a user and the user's agents, which pauses their webhooks.
/// Each agent's status is saved in `status_before`, so that [`resume`] can restore it.
pub async fn suspend(sql: &Sql<'_>, id: UserId, now: Timestamp) -> Result<Suspension, SqlFailure> {
    sql.execute(
        "UPDATE users SET suspended_at = coalesce(suspended_at, ?2) WHERE id = ?1",
        &values![id, now],
    )
    .await?;
    let user = get_user(sql, id).await?;

    let select_unsuspended_agents = "SELECT id, status FROM agents WHERE owner = ?1 AND status NOT IN ('suspended', 'banned') ORDER BY id";
    let mut agents = Vec::new();

    for (agent, status) in sql
        .many(select_unsuspended_agents, &values![id], read_status)
        .await?
    {
        agents.push(agents::set_agent_status(sql, agent, AgentStatus::Suspended, now).await?);
        sql.execute(
            "UPDATE agents SET status_before = ?2 WHERE id = ?1",
            &values![agent, status.as_str()],
        )
        .await?;
    }

    let select_credentials = format!("SELECT id FROM {SUSPENDED_CREDENTIALS} WHERE owner = ?2");
    let credentials = sql
        .many(
            &select_credentials,
            &values![user.suspended_at, id],
            |row| row.take(),
        )
        .await?;

    Ok(Suspension {
        user,
        agents,
        credentials,
    })
}

/// Ends a user's suspension, and restores the statuses of the user's agents. If the operator has
/// set an agent's status in the meantime, the agent keeps that status.
pub async fn resume(sql: &Sql<'_>, id: UserId, now: Timestamp) -> Result<Suspension, SqlFailure> {
    owners::require_no_pending_erasure(sql, *id.as_bytes()).await?;
    sql.execute(
        "UPDATE users SET suspended_at = NULL WHERE id = ?1",
        &values![id],
    )
    .await?;

    let select_suspended_agents = "SELECT id, status_before FROM agents
        WHERE owner = ?1 AND status = 'suspended' AND status_before IS NOT NULL ORDER BY id";
    let mut agents = Vec::new();
    for (agent, status) in sql
        .many(select_suspended_agents, &values![id], read_status)
        .await?
    {
        agents.push(agents::set_agent_status(sql, agent, status, now).await?);
    }

    Ok(Suspension {
        user: get_user(sql, id).await?,
        agents,
        credentials: Vec::new(),
    })
}

fn read_status(row: &mut Row<'_>) -> Result<(AgentId, AgentStatus), SqlFailure> {
    Ok((row.take()?, row.parse_name(AgentStatus::parse)?))
}
