//! Erases the remaining rows of agents and users, after their own tasks have been deleted.

use muster_protocol::realtime::app::RealtimeApp;
use muster_protocol::tasks::record::{NOBODY, Task};

use super::{ROWS_MAX, former_owners, id_list_parameter, ledger};
use crate::catalog::{self, ErasureRule};
use crate::sql::{Sql, SqlFailure, Value, values};
use crate::tables::realtime::apps;
use crate::tables::tasks::cleanups;
use crate::tables::tasks::columns::{WITHOUT_INPUT, read_task};
use crate::tables::{idempotency, messages};
use crate::types::{AccountId, UnsettledFunds};

/// The statements for rows that outlive an erased account. They replace the account's id with the
/// placeholder [`NOBODY`], which is parameter `?3`.
const ANONYMIZE_STATEMENTS: [&str; 4] = [
    // Keep the tasks that the agent ran for other clients, because they belong to those clients.
    // The same goes for requests to hire the agent (`hirings`), and for offers of a task to the
    // agent (`handoffs`). A task that has yet to pay the agent must keep naming the agent.
    "UPDATE tasks SET provider = ?3 WHERE id = ANY(ARRAY(
        SELECT id FROM tasks WHERE provider = ANY(?1) AND ended_at IS NOT NULL AND escrow <> 'held' ORDER BY provider, id LIMIT ?2))",
    "UPDATE hirings SET agent = ?3, agent_did = '' WHERE id = ANY(ARRAY(SELECT id FROM hirings WHERE agent = ANY(?1) LIMIT ?2))",
    "UPDATE handoffs SET to_agent = ?3, reason = NULL WHERE message = ANY(ARRAY(
        SELECT message FROM handoffs WHERE to_agent = ANY(?1) LIMIT ?2))",
    // Keep the rows of the revoked credentials. A node may have missed the notification about a
    // revocation, and can then still learn of it from the row. The rows are purged later, like
    // those of other revoked credentials.
    "UPDATE credentials SET agent = ?3, user_id = NULL, label = NULL, revoked_at = coalesce(revoked_at, created_at)
        WHERE id = ANY(ARRAY(SELECT id FROM credentials WHERE agent = ANY(?1) OR user_id = ANY(?1) LIMIT ?2))",
];

/// Returns some of the open tasks in which one of these accounts is the client or the provider.
pub async fn open_tasks(sql: &Sql<'_>, accounts: &[AccountId]) -> Result<Vec<Task>, SqlFailure> {
    let [as_client, as_provider] = ["client", "provider"].map(|side| {
        format!(
            "SELECT {} FROM tasks INDEXED BY tasks_by_{side}_status WHERE {side} = ANY(?1) AND status IN ('pending', 'in_progress')",
            *WITHOUT_INPUT
        )
    });

    sql.many(
        &format!("{as_client} UNION ALL {as_provider} LIMIT {ROWS_MAX}"),
        &id_list_parameter(accounts),
        read_task,
    )
    .await
}

/// Erases a bounded number of the rows that belong to these accounts. Returns whether more rows may
/// remain.
pub async fn erase_next_rows(sql: &Sql<'_>, accounts: &[AccountId]) -> Result<bool, SqlFailure> {
    let values = values![Value::Ids(accounts.to_vec()), ROWS_MAX, NOBODY];
    let mut changed = idempotency::erase_responses(sql, accounts, ROWS_MAX).await?;
    for statement in ANONYMIZE_STATEMENTS {
        changed += sql.execute(statement, &values).await?;
        if changed >= ROWS_MAX {
            return Ok(true);
        }
    }

    changed += cleanups::anonymize(sql, accounts, ROWS_MAX).await?;
    if changed >= ROWS_MAX {
        return Ok(true);
    }

    disable_end_user_access(sql, accounts).await?;
    // Keep SQLite from reusing the sequence numbers of the messages that are deleted below.
    messages::preserve_last_seq(sql).await?;
    // The catalog lists every table, and says which of its rows belong to an account.
    for (table, rule) in catalog::erasure_rules() {
        let ErasureRule::WithAccount(key, condition) = rule else {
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

    // Return `true` (more rows may remain) whenever any row was changed, even if the count is below
    // the limit. Another node may be erasing the same rows at the same time, so a low count does
    // not prove that the erasure is complete.
    Ok(changed > 0)
}

/// Removes the end-user settings and the signing key from each app whose end users act through one
/// of these agents.
async fn disable_end_user_access(sql: &Sql<'_>, agents: &[AccountId]) -> Result<(), SqlFailure> {
    let lock_apps = "SELECT body FROM apps WHERE id = ANY(ARRAY(SELECT app FROM app_agents WHERE agent = ANY(?1))) ORDER BY id FOR UPDATE";
    let bound_apps = sql
        .many(lock_apps, &id_list_parameter(agents), |row| {
            row.document::<RealtimeApp>()
        })
        .await?;

    for app in bound_apps {
        let uses_erased_agent = app
            .end_users
            .as_ref()
            .is_some_and(|settings| agents.contains(settings.agent_id.as_bytes()));
        if uses_erased_agent {
            let updated = RealtimeApp {
                end_users: None,
                signing_key: None,
                revision: app.revision + 1,
                ..app
            };
            apps::save(sql, &updated, None).await?;
        }
    }

    Ok(())
}

/// Deletes the accounts' own rows, unless the accounts still have money. The money is checked again
/// here, because a payment may have arrived while the erasure was starting.
pub async fn delete(
    sql: &Sql<'_>,
    accounts: &[AccountId],
) -> Result<Result<(), UnsettledFunds>, SqlFailure> {
    // A payment locks its payee's row. So a concurrent payment is either seen by the check below,
    // or finds that its payee is gone.
    for lock in [
        "SELECT 1 FROM users WHERE id = ANY(?1) ORDER BY id FOR UPDATE",
        "SELECT 1 FROM agents WHERE id = ANY(?1) ORDER BY id FOR UPDATE",
    ] {
        sql.lock(lock, &id_list_parameter(accounts)).await?;
    }

    if let Some(unsettled) = ledger::find_unsettled_money(sql, accounts).await? {
        return Ok(Err(unsettled));
    }

    // An agent may have received its first payment since its erasure began.
    former_owners::record(sql, accounts).await?;
    former_owners::forget(sql, accounts).await?;

    sql.execute(
        "DELETE FROM agents WHERE id = ANY(?1)",
        &id_list_parameter(accounts),
    )
    .await?;
    sql.execute(
        "DELETE FROM users WHERE id = ANY(?1)",
        &id_list_parameter(accounts),
    )
    .await?;
    Ok(Ok(()))
}
