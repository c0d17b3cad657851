//! The list of hosted agents' instances.

use muster_actors::ports::store::{AdminQuery, Page};
use muster_protocol::admin::stored::{InstanceRow, StoredRow};
use muster_protocol::base::ids::UserId;
use muster_protocol::hosted::PAGE_BYTES;
use muster_protocol::hosted::names::Key;

use super::Rows;
use super::select::Select;
use crate::sql::pages::{counting, page_rows, place_after, place_bytes};
use crate::sql::{Failure, Row, Sql};

/// An epoch is the time of its claim.
const COLUMNS: &str = "i.class, i.name, CAST(coalesce(length(i.state), 0) AS bigint), i.pages,
    (SELECT count(*) FROM hosted_timers t WHERE t.class = i.class AND t.name = i.name), i.epoch";

fn read(row: &mut Row<'_>) -> Result<InstanceRow, Failure> {
    Ok(InstanceRow {
        class: row.take()?,
        name: row.take()?,
        state_bytes: row.take()?,
        database_bytes: row.take::<u64>()? * PAGE_BYTES as u64,
        timer_count: row.take()?,
        started_at: row.take()?,
    })
}

fn select(user: Option<UserId>) -> Select {
    let owned = "i.class IN (SELECT class FROM hosted_classes c
        WHERE c.owner = ? OR c.owner IN (SELECT id FROM agents a WHERE a.owner = ?))";
    let mut select = Select::from("hosted_instances i");
    select.with(owned, user);
    select
}

/// Paged by offset, since a name does not fit into a cursor.
pub async fn instances(sql: &Sql<'_>, query: &AdminQuery) -> Rows {
    let mut select = select(query.filter.user);
    if let Some(text) = &query.filter.text {
        select.with_any_case("strpos(lower(i.class || '/' || i.name), ?) > 0", text);
    }
    let total = sql.count(&counting(&select.rows), &select.values).await?;
    let skipped = query.page.after.map_or(0, |_| place_after(&query.page));
    let (limit, offset) = (select.bind("?", page_rows(&query.page)), select.bind("?", skipped));
    let list = format!(
        "SELECT {COLUMNS} FROM {} ORDER BY i.class, i.name LIMIT {limit} OFFSET {offset}",
        select.rows
    );
    let rows = sql.many(&list, &select.values, read).await?;
    let limit = query.page.limit;
    let next = (rows.len() > limit).then(|| place_bytes(skipped.unsigned_abs() + limit as u64));
    Ok(Page { total, next, items: rows.into_iter().take(limit).map(StoredRow::Instance).collect() })
}

pub async fn instance(
    sql: &Sql<'_>,
    key: &Key,
    user: Option<UserId>,
) -> Result<Option<InstanceRow>, Failure> {
    let mut select = select(user);
    select.with("i.class = ?", Some(key.class.to_string()));
    select.with("i.name = ?", Some(key.name.to_string()));
    sql.optional(&format!("SELECT {COLUMNS} FROM {}", select.rows), &select.values, read).await
}
