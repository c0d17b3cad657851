//! Erases the rows of agents and users whose own tasks are gone.

use muster_actors::ports::store::erasure::{AccountId, Unsettled};
use muster_protocol::base::ids::AgentId;
use muster_protocol::realtime::app::App;
use muster_protocol::tasks::record::{NOBODY, Task};

use super::{ROWS_MAX, ledger, list, tasks};
use crate::catalog::{self, Erased};
use crate::sql::{Failure, Sql, Value, values};
use crate::tables::tasks::columns::{WITHOUT_INPUT, read_task};
use crate::tables::{apps, idempotency, messages};

/// Rows that stay, and then name nobody (`?3`).
const REASSIGNED: [&str; 4] = [
    // What an agent did for other clients is theirs.
    "UPDATE tasks SET provider = ?3 WHERE id = ANY(ARRAY(
        SELECT id FROM tasks WHERE provider = ANY(?1) AND ended_at IS NOT NULL ORDER BY provider, id LIMIT ?2))",
    "UPDATE hirings SET agent = ?3, agent_did = '' WHERE id = ANY(ARRAY(SELECT id FROM hirings WHERE agent = ANY(?1) LIMIT ?2))",
    "UPDATE handoffs SET to_agent = ?3, reason = NULL WHERE message = ANY(ARRAY(
        SELECT message FROM handoffs WHERE to_agent = ANY(?1) LIMIT ?2))",
    // A node that has missed the revocation finds it here. They expire like other revoked
    // credentials.
    "UPDATE credentials SET agent = ?3, user_id = NULL, label = NULL, revoked_at = coalesce(revoked_at, created_at)
        WHERE id = ANY(ARRAY(SELECT id FROM credentials WHERE agent = ANY(?1) OR user_id = ANY(?1) LIMIT ?2))",
];

pub async fn open_tasks(sql: &Sql<'_>, accounts: &[AccountId]) -> Result<Vec<Task>, Failure> {
    let [given, taken] = ["client", "provider"].map(|side| {
        format!(
            "SELECT {} FROM tasks INDEXED BY tasks_by_{side}_status WHERE {side} = ANY(?1) AND status IN ('pending', 'in_progress')",
            *WITHOUT_INPUT
        )
    });

    sql.many(
        &format!("{given} UNION ALL {taken} LIMIT {ROWS_MAX}"),
        &list(accounts),
        read_task,
    )
    .await
}

/// Returns whether more may be left.
pub async fn erase_some(sql: &Sql<'_>, accounts: &[AccountId]) -> Result<bool, Failure> {
    let values = values![Value::Ids(accounts.to_vec()), ROWS_MAX, NOBODY];
    let mut changed = idempotency::erase_responses(sql, accounts, ROWS_MAX).await?;
    for reassign in REASSIGNED {
        changed += sql.execute(reassign, &values).await?;
        if changed >= ROWS_MAX {
            return Ok(true);
        }
    }

    close_apps_to_end_users(sql, accounts).await?;
    messages::keep_last_seq(sql).await?;
    for (table, rule) in catalog::erasure_rules() {
        let Erased::WithAccount(key, condition) = rule else {
            continue;
        };
        let delete = format!(
            "DELETE FROM {table} WHERE ({key}) IN (SELECT {key} FROM {table} WHERE {condition} LIMIT ?2)"
        );
        changed += sql.execute(&delete, &values[..2]).await?;
        if changed >= ROWS_MAX {
            return Ok(true);
        }
    }

    // Another node may have taken some of the same rows, so only a transaction that finds none
    // shows the end.
    Ok(changed > 0)
}

/// For the apps whose end users act through one of these agents.
async fn close_apps_to_end_users(sql: &Sql<'_>, agents: &[AccountId]) -> Result<(), Failure> {
    let bound = "SELECT body FROM apps WHERE id = ANY(ARRAY(SELECT app FROM app_agents WHERE agent = ANY(?1))) ORDER BY id FOR UPDATE";
    for app in sql
        .many(bound, &list(agents), |row| row.document::<App>())
        .await?
    {
        if app
            .end_users
            .as_ref()
            .is_some_and(|settings| agents.contains(settings.agent_id.as_bytes()))
        {
            apps::save(
                sql,
                &App {
                    end_users: None,
                    signing_key: None,
                    revision: app.revision + 1,
                    ..app
                },
                None,
            )
            .await?;
        }
    }

    Ok(())
}

/// Money is checked again, because some may have arrived while the erasure began.
pub async fn delete(
    sql: &Sql<'_>,
    accounts: &[AccountId],
) -> Result<Result<(), Unsettled>, Failure> {
    if let Some(unsettled) = ledger::unsettled(sql, accounts).await? {
        return Ok(Err(unsettled));
    }
    let ids: Vec<_> = accounts.iter().copied().map(AgentId::from_bytes).collect();
    tasks::erase_older_deliveries(sql, &ids).await?;
    sql.execute("DELETE FROM agents WHERE id = ANY(?1)", &list(accounts))
        .await?;
    sql.execute("DELETE FROM users WHERE id = ANY(?1)", &list(accounts))
        .await?;
    Ok(Ok(()))
}
