//! Detects that the rules have changed since a batch copied them. The statement that saves jobs
//! reads this version too.

use muster_actors::ports::store::StoreError;

use crate::sql::Failure;

/// The version of all rules. Its `FOR SHARE` locks no row, but makes [`change`] wait for the
/// transaction's end. So a change finds every claim that was made without it.
pub const VERSION: &str = "coalesce((SELECT max(version) FROM rule_sets), (SELECT version FROM rule_sets WHERE false FOR SHARE), 0)";

/// Fails with `Conflict` if the rules have changed since the batch's copy.
pub fn check_version(stored: i64, known: i64) -> Result<(), Failure> {
    if stored == known {
        Ok(())
    } else {
        Err(StoreError::Conflict.into())
    }
}
