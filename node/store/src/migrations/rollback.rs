//! Records the oldest release that can run on a store.
//!
//! Migrations only add tables and columns, so an older release can run on a newer schema until a
//! feature writes data that the older release would misread. Such features stay off until the
//! operator finalizes the upgrade, which records the new release as the oldest allowed one.
//!
//! The record is a row of `meta`, such as `0058 0.1.0`. It consists of the number of the release's
//! last migration file, and the release's version. The number is the same for both databases, so it
//! stays valid in a copy. It is padded with zeros, so that SQL can compare it as text.

use muster_actors::ports::store::{StoreError, StoreResult};

use super::{STORE_MIGRATIONS, all_migrations, drill, newest_version, stored_version};
use crate::sql::{Sql, SqlFailure};

pub(super) const READ_RECORD: &str = "SELECT value FROM meta WHERE key = 'oldest_release'";
const INSERT_RECORD: &str =
    "INSERT INTO meta (key, value) VALUES ('oldest_release', ?1) ON CONFLICT (key)";
const RELEASE: &str = env!("CARGO_PKG_VERSION");
/// The lowest valid schema number in a store's record of the oldest allowed release. Releases with
/// a lower schema number did not write that record.
const FIRST_RECORDED: usize = 58;

fn own_schema() -> usize {
    all_migrations().count()
}

fn own_record() -> Vec<u8> {
    format!("{:04} {RELEASE}", own_schema()).into_bytes()
}

/// Converts a PostgreSQL schema version (`format`) to the number of the migration file that creates
/// that version. The numbers differ, because some migration files apply only to SQLite, and the
/// PostgreSQL version does not count them.
fn schema_number_of_format(format: usize) -> usize {
    let mut numbered = (1_usize..)
        .zip(STORE_MIGRATIONS)
        .filter(|(_, step)| step.postgres.is_some());
    numbered
        .nth(format.saturating_sub(1))
        .map_or(STORE_MIGRATIONS.len() + 1, |(number, _)| number)
}

/// Parses the record that names the oldest release allowed on this store, and returns that
/// release's schema number. Fails unless the record allows this program to run.
pub(super) fn check_record(record: Option<&[u8]>) -> StoreResult<usize> {
    let text = String::from_utf8_lossy(record.unwrap_or_default());
    let (schema, release) = text.split_once(' ').unwrap_or_default();
    let needed = match schema.parse::<usize>() {
        Ok(schema) if schema <= own_schema() => return Ok(schema),
        Ok(schema) => format!("needs Muster {release} (schema {schema}) or later"),
        Err(_) => "does not record which releases can run on it".to_owned(),
    };

    Err(StoreError::Unavailable(format!(
        "the store {needed}, and this program is Muster {RELEASE} (schema {}). Use a newer release, or \
         restore a backup from before the upgrade",
        own_schema()
    )))
}

/// Reads the record of the oldest allowed release from the store, and passes it to
/// [`check_record`].
pub(super) async fn check(sql: &Sql<'_>) -> Result<usize, SqlFailure> {
    let record: Option<Vec<u8>> = sql.optional(READ_RECORD, &[], |row| row.take()).await?;
    Ok(check_record(record.as_deref())?)
}

/// Checks that a node may run on a migrated store, and returns whether the upgrade to this release
/// is finalized.
///
/// If the store has not recorded an oldest allowed release, the upgrade is finalized immediately,
/// because no rollback is possible. Such a store is either new, or comes from a release that
/// rejects newer schemas.
pub async fn admit_node(sql: &Sql<'_>) -> Result<bool, SqlFailure> {
    drill::check_store(sql).await?;
    sql.execute(
        &format!("{INSERT_RECORD} DO NOTHING"),
        &[own_record().into()],
    )
    .await?;

    let is_finalized = check(sql).await? == own_schema();
    if !is_finalized {
        tracing::warn!(
            "some new features are disabled so that this upgrade can still be rolled back. When you no \
             longer need to roll back, enable the features with `muster store finalize`"
        );
    }

    Ok(is_finalized)
}

/// Returns whether the store can still be rolled back to a release whose PostgreSQL schema version
/// is lower than `format`.
pub async fn can_roll_back_before(sql: &Sql<'_>, format: usize) -> Result<bool, SqlFailure> {
    let query = format!("{READ_RECORD} AND value < ?1");
    let schema = format!("{:04}", schema_number_of_format(format)).into_bytes();
    sql.exists(&query, &[schema.into()]).await
}

/// Returns SQL for "`condition` is true, or the store can still be rolled back to a release older
/// than `format`". The second part is the same check as [`can_roll_back_before`].
pub fn or_can_roll_back_before(condition: String, format: usize) -> String {
    match schema_number_of_format(format) {
        ..=FIRST_RECORDED => condition,
        schema => format!("({condition} OR EXISTS ({READ_RECORD} AND value < '{schema:04}'))"),
    }
}

/// Makes this release the oldest that can run on the store.
pub async fn finalize(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    if stored_version(sql).await? != newest_version(sql.dialect()) {
        let problem = "this program and the store's schema are from different releases of Muster. Finish \
            upgrading the nodes. Then run this command with the `muster` binary that the nodes use";
        return Err(StoreError::Unavailable(problem.into()).into());
    }
    let update_record = format!(
        "{INSERT_RECORD} DO UPDATE SET value = excluded.value WHERE meta.value < excluded.value"
    );
    sql.execute(&update_record, &[own_record().into()])
        .await
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_readable_record_up_to_the_own_schema_admits_this_program() {
        assert_eq!(check_record(Some("0058 0.1.0".as_bytes())), Ok(58));
        for record in [
            None,
            Some(""),
            Some("58"),
            Some("x 1.0.0"),
            Some("9999 9.0.0"),
        ] {
            assert!(
                check_record(record.map(str::as_bytes)).is_err(),
                "{record:?}"
            );
        }
    }

    #[test]
    fn only_conditions_about_later_formats_read_the_record() {
        assert_eq!(or_can_roll_back_before("false".into(), 54), "false");
        assert!(or_can_roll_back_before("false".into(), 55).contains("value < '0059'"));
    }
}
