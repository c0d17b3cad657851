//! Detects that the rules have changed since a node cached them, by comparing version numbers. The
//! statement that saves a batch's tasks also reads the version.

use crate::StoreError;
use crate::sql::SqlFailure;

/// An SQL expression for the version number of all rules (the owners' limits on tasks).
///
/// The `FOR SHARE` subquery matches no row, and exists only to take a lock on the table. With that
/// lock held, a change of the rules has to wait until this transaction ends. The change then sees
/// all tasks that workers have claimed under the old rules.
pub const VERSION: &str = "coalesce((SELECT max(version) FROM rule_sets), (SELECT version FROM rule_sets WHERE false FOR SHARE), 0)";

/// Fails with `Conflict` if the cached rules are not the stored ones.
pub fn check_version(stored: i64, cached: i64) -> Result<(), SqlFailure> {
    if stored == cached {
        Ok(())
    } else {
        Err(StoreError::Conflict.into())
    }
}
