//! Adds up the column `amount` in SQL, without an overflow.

use muster_protocol::tasks::record::amounts::MICROS_PER_UNIT;

use crate::sql::{Row, SqlFailure};

/// Sums the amounts in two columns, one for the whole units and one for the millionths. A single
/// sum could overflow, which makes the query fail.
pub(super) const SUM: &str = "sum(amount / 1000000)::bigint, sum(amount % 1000000)::bigint";

pub(super) fn read_sum(row: &mut Row<'_>) -> Result<i64, SqlFailure> {
    Ok(row
        .take::<i64>()?
        .saturating_mul(MICROS_PER_UNIT)
        .saturating_add(row.take()?))
}
