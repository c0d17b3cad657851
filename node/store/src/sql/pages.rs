//! Helpers for cursor pagination, SQL integers and parameter lists.

use super::Dialect;
use crate::types::{COUNTED_MAX, PageRequest, ResultPage};

/// Converts to an SQL integer, saturating at `i64::MAX`.
pub fn saturating_i64<N>(number: N) -> i64
where
    i64: TryFrom<N>,
{
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Returns the number of rows to fetch for a page. One extra row reveals whether another page
/// follows.
#[must_use]
pub fn page_rows(request: &PageRequest) -> i64 {
    saturating_i64(request.limit).saturating_add(1)
}

/// Returns the exclusive upper bound of the ids on a page that lists the newest rows first.
#[must_use]
pub fn id_upper_bound(request: &PageRequest) -> [u8; 16] {
    request.after.unwrap_or([0xFF; 16])
}

/// Builds a page from the result of a query that was limited to [`page_rows`] rows.
pub fn build_page<T>(
    mut items: Vec<T>,
    limit: usize,
    total: u64,
    id: impl Fn(&T) -> [u8; 16],
) -> ResultPage<T> {
    let has_more = items.len() > limit;
    items.truncate(limit);
    let next = if has_more { items.last().map(id) } else { None };
    ResultPage { items, total, next }
}

/// Returns a query that counts up to [`COUNTED_MAX`] rows. `rows` is the SQL text after `FROM`.
#[must_use]
pub fn capped_count_query(rows: &str) -> String {
    format!("SELECT count(*) FROM (SELECT 1 FROM {rows} LIMIT {COUNTED_MAX}) AS counted")
}

/// Returns SQL that presents the list of ids in `?1` as a table named `wanted`, with the column
/// `value`.
#[must_use]
pub const fn id_list_table(dialect: Dialect) -> &'static str {
    match dialect {
        Dialect::Sqlite => "rarray(?1) AS wanted",
        Dialect::Postgres => "unnest(?1::uuid[]) AS wanted (value)",
    }
}

/// Encodes a sequence number as a pagination cursor.
#[must_use]
pub fn seq_to_cursor(seq: u64) -> [u8; 16] {
    u128::from(seq).to_be_bytes()
}

/// Returns the exclusive upper bound of the sequence numbers on a page that lists the newest rows
/// first.
#[must_use]
pub fn seq_upper_bound(request: &PageRequest) -> i64 {
    request
        .after
        .map_or(i64::MAX, |after| saturating_i64(u128::from_be_bytes(after)))
}

/// Returns the placeholders `?1, ?2, …`, one for each of the comma-separated `columns`.
#[must_use]
pub fn placeholders(columns: &str) -> String {
    let numbers = 1..=columns.split(',').count();
    numbers
        .map(|number| format!("?{number}"))
        .collect::<Vec<_>>()
        .join(", ")
}
