//! Implements the test setting `drills.next_release`. It makes this process behave like a future
//! release with one more migration, so that upgrades and rollbacks can be rehearsed.

use std::sync::atomic::{AtomicBool, Ordering};

use muster_actors::ports::store::StoreError;

use super::{Migration, STORE_MIGRATIONS};
use crate::sql::{Sql, SqlFailure};

const TEST_MIGRATION_SQL: &str = "CREATE TABLE drill_rows (id integer PRIMARY KEY);\nALTER TABLE tasks ADD COLUMN drill integer NOT NULL DEFAULT 0;";
static TEST_MIGRATION: Migration = Migration {
    sqlite: Some(TEST_MIGRATION_SQL),
    postgres: Some(TEST_MIGRATION_SQL),
};
static IS_ON: AtomicBool = AtomicBool::new(false);

/// Adds the test migration to every store that this process opens afterwards.
pub fn act_as_next_release() {
    IS_ON.store(true, Ordering::Relaxed);
}

pub(super) fn test_migration() -> Option<&'static Migration> {
    IS_ON.load(Ordering::Relaxed).then_some(&TEST_MIGRATION)
}

/// Prevents a store that was used to rehearse an upgrade from being upgraded for real. A rehearsal
/// applies a test migration, which takes the next migration number. A later release would assume
/// that its real migration with that number had already run, and would skip it.
///
/// So when the test migration is enabled, this function marks the store with the current schema
/// number. When a later release with more migrations finds that mark, this function fails.
pub(super) async fn check_store(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    let schema = format!("{:04}", STORE_MIGRATIONS.len()).into_bytes();
    if test_migration().is_some() {
        let mark =
            "INSERT INTO meta (key, value) VALUES ('drilled_at', ?1) ON CONFLICT (key) DO NOTHING";
        sql.execute(mark, &[schema.clone().into()]).await?;
    }

    if sql
        .exists(
            "SELECT 1 FROM meta WHERE key = 'drilled_at' AND value < ?1",
            &[schema.into()],
        )
        .await?
    {
        let problem = "this store cannot be upgraded, because the test setting `drills.next_release` has \
            changed its schema. Restore a backup from before you used that setting";
        return Err(StoreError::Unavailable(problem.into()).into());
    }

    Ok(())
}
