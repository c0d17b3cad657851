//! Records the oldest release that can run on a store. A migration that stops older nodes raises
//! the record before it changes anything, and every program checks the record when it starts.
//!
//! The record is a row of `meta`, such as `0058 0.1.0`. It consists of the number of the last such
//! migration, and the version of the release that applied it. Released programs read this form.

use super::{STORE_MIGRATIONS, Step};
use crate::sql::{Sql, SqlFailure};
use crate::{StoreError, StoreResult};

pub(super) const READ_RECORD: &str = "SELECT value FROM meta WHERE key = 'oldest_release'";
const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Returns the migration number in a record, or 0 without a record. Fails unless this program may
/// run on the store. `is_newer` says whether the store has migrations that this program lacks.
pub(super) fn check_record(record: Option<&[u8]>, is_newer: bool) -> StoreResult<usize> {
    let own_number = STORE_MIGRATIONS.len();
    let text = String::from_utf8_lossy(record.unwrap_or_default());
    let (number, release) = text.split_once(' ').unwrap_or_default();
    let needed = match number.parse::<usize>() {
        Ok(number) if number <= own_number => return Ok(number),
        Ok(number) => format!("needs Muster {release} (schema {number}) or later"),
        Err(_) if !is_newer => return Ok(0),
        Err(_) => "does not record which releases can run on it".to_owned(),
    };

    Err(StoreError::Unavailable(format!(
        "the store {needed}, and this program is Muster {RELEASE} (schema {own_number}). Use a newer \
         release, or restore a backup from before the upgrade"
    )))
}

/// Fails unless this program may use or migrate a store of this version. Returns the migration
/// number in the store's record.
pub(super) async fn admit(
    sql: &Sql<'_>,
    version: usize,
    steps: &[Step],
) -> Result<usize, SqlFailure> {
    if version == 0 {
        return Ok(0);
    }

    // That setting applied a test migration, whose number a real migration has since taken.
    let was_drilled = "SELECT 1 FROM meta WHERE key = 'drilled_at'";
    if sql.exists(was_drilled, &[]).await? {
        let problem = "this store cannot be upgraded, because the test setting `drills.next_release` has \
            changed its schema. Restore a backup from before you used that setting";
        return Err(StoreError::Unavailable(problem.into()).into());
    }

    let record: Option<Vec<u8>> = sql.optional(READ_RECORD, &[], |row| row.take()).await?;
    Ok(check_record(record.as_deref(), version > steps.len())?)
}

/// Returns the last pending step that stops older nodes, unless the record, whose migration number
/// is `recorded`, already keeps them out. An empty database has no table for the record yet.
pub(super) fn last_stopping_step(steps: &[Step], version: usize, recorded: usize) -> Option<Step> {
    if version == 0 {
        return None;
    }
    let mut pending = steps.iter().skip(version);
    let last = pending.rfind(|step| step.migration.stops_older_nodes)?;
    (last.number > recorded).then_some(*last)
}

/// Keeps all releases that lack this step from starting on the store.
pub(super) async fn raise(sql: &Sql<'_>, step: Step) -> Result<(), SqlFailure> {
    let record = format!("{:04} {RELEASE}", step.number).into_bytes();
    let upsert = "INSERT INTO meta (key, value) VALUES ('oldest_release', ?1)
        ON CONFLICT (key) DO UPDATE SET value = excluded.value";
    sql.execute(upsert, &[record.into()]).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_store_admits_this_program_only_with_a_readable_record_up_to_its_own_schema() {
        assert_eq!(check_record(Some(b"0058 0.1.0"), true), Ok(58));
        for record in [None, Some(""), Some("58"), Some("x 1.0.0")] {
            let record = record.map(str::as_bytes);
            assert!(check_record(record, true).is_err(), "{record:?}");
            assert_eq!(check_record(record, false), Ok(0), "{record:?}");
        }
    }

    #[test]
    fn a_newer_release_keeps_this_program_out_before_it_has_changed_the_version() {
        assert!(check_record(Some(b"9999 9.0.0"), false).is_err());
    }
}
