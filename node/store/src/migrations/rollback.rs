//! Conditions that are never true, because a migration now raises the oldest release.

use crate::sql::{Sql, SqlFailure};

pub async fn can_roll_back_before(_: &Sql<'_>, _: usize) -> Result<bool, SqlFailure> {
    Ok(false)
}

pub fn or_can_roll_back_before(condition: String, _: usize) -> String {
    condition
}
