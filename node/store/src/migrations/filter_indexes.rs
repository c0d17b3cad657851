//! Creates the indexes for listing dead letters, and for listing tasks by capability or by end
//! user. The indexes are optional, because building them would block a large store for seconds.
//! PostgreSQL builds them in the background, and a large embedded store builds them only on
//! request.

use crate::sql::{Dialect, Sql, SqlFailure};

const INDEXES: [(&str, &str); 3] = [
    ("dead_letters_by_task", "dead_letters (task)"),
    ("tasks_by_capability", "tasks (lower(capability), id)"),
    (
        "tasks_by_external_client",
        "tasks (external_client, id) WHERE external_client IS NOT NULL",
    ),
];

async fn is_usable(sql: &Sql<'_>, name: &str) -> Result<bool, SqlFailure> {
    let query = match sql.dialect() {
        Dialect::Sqlite => "SELECT 1 FROM sqlite_schema WHERE name = ?1",
        Dialect::Postgres => {
            "SELECT 1 FROM pg_index WHERE indexrelid = to_regclass(?1) AND indisvalid"
        }
    };
    sql.exists(query, &[name.into()]).await
}

pub async fn exist(sql: &Sql<'_>) -> Result<bool, SqlFailure> {
    for (name, _) in INDEXES {
        if !is_usable(sql, name).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Creates the indexes. All writes to tasks are blocked meanwhile.
pub async fn create(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    for (name, columns) in INDEXES {
        sql.execute_batch(&format!("CREATE INDEX IF NOT EXISTS {name} ON {columns}"))
            .await?;
    }
    Ok(())
}

/// Creates the indexes if the store has few tasks. Returns whether the indexes exist.
pub async fn create_if_quick(sql: &Sql<'_>) -> Result<bool, SqlFailure> {
    if !sql
        .exists("SELECT 1 FROM tasks LIMIT 1 OFFSET 100000", &[])
        .await?
    {
        create(sql).await?;
    }
    exist(sql).await
}

/// Creates the indexes without blocking writes. `sql` must be a PostgreSQL session without
/// timeouts. If another session is already building the indexes, this function does nothing.
pub async fn create_concurrently(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    // Take an advisory lock (its key is `index` in ASCII), and give up if another session holds it.
    // Waiting would cause a deadlock, because the other session's concurrent index build waits for
    // running statements, including this one.
    if !sql
        .exists("SELECT 1 WHERE pg_try_advisory_lock(452823836024)", &[])
        .await?
    {
        return Ok(());
    }

    for (name, columns) in INDEXES {
        if !is_usable(sql, name).await? {
            tracing::info!(index = name, "building an index in the background");
            // A build that was interrupted leaves an index that cannot be used.
            sql.execute_batch(&format!("DROP INDEX CONCURRENTLY IF EXISTS {name}"))
                .await?;
            sql.execute_batch(&format!("CREATE INDEX CONCURRENTLY {name} ON {columns}"))
                .await?;
        }
    }

    Ok(())
}
