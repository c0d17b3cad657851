//! The indexes for listing dead letters, and tasks by capability and by end user. A store works
//! without them, because building them would block a large one for seconds: PostgreSQL builds them
//! in the background, and a large embedded store only on request.

use crate::sql::{Dialect, Failure, Sql};

const INDEXES: [(&str, &str); 3] = [
    ("dead_letters_by_task", "dead_letters (task)"),
    ("tasks_by_capability", "tasks (lower(capability), id)"),
    (
        "tasks_by_external_client",
        "tasks (external_client, id) WHERE external_client IS NOT NULL",
    ),
];

async fn is_usable(sql: &Sql<'_>, name: &str) -> Result<bool, Failure> {
    let query = match sql.dialect() {
        Dialect::Sqlite => "SELECT 1 FROM sqlite_schema WHERE name = ?1",
        Dialect::Postgres => {
            "SELECT 1 FROM pg_index WHERE indexrelid = to_regclass(?1) AND indisvalid"
        }
    };
    sql.exists(query, &[name.into()]).await
}

pub async fn exist(sql: &Sql<'_>) -> Result<bool, Failure> {
    for (name, _) in INDEXES {
        if !is_usable(sql, name).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Blocks all writes of tasks meanwhile.
pub async fn create(sql: &Sql<'_>) -> Result<(), Failure> {
    for (name, columns) in INDEXES {
        sql.batch(&format!("CREATE INDEX IF NOT EXISTS {name} ON {columns}"))
            .await?;
    }
    Ok(())
}

/// Returns whether the indexes exist.
pub async fn create_if_quick(sql: &Sql<'_>) -> Result<bool, Failure> {
    if !sql
        .exists("SELECT 1 FROM tasks LIMIT 1 OFFSET 100000", &[])
        .await?
    {
        create(sql).await?;
    }
    exist(sql).await
}

/// For a PostgreSQL session without timeouts. Does nothing while another session builds them.
pub async fn create_concurrently(sql: &Sql<'_>) -> Result<(), Failure> {
    // The key is `index` in ASCII. Waiting for this lock would keep the other session's build from
    // ending.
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
            sql.batch(&format!("DROP INDEX CONCURRENTLY IF EXISTS {name}"))
                .await?;
            sql.batch(&format!("CREATE INDEX CONCURRENTLY {name} ON {columns}"))
                .await?;
        }
    }

    Ok(())
}
