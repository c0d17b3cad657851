//! The console's list of the instances of hosted agents. Each instance has a JSON state, a SQLite
//! database (stored as `pages`) and timers.

use muster_protocol::admin::stored::{InstanceRow, StoredRow};
use muster_protocol::base::ids::UserId;
use muster_protocol::hosted::PAGE_BYTES;
use muster_protocol::hosted::names::InstanceKey;

use super::AdminPageResult;
use super::select::AdminSelect;
use crate::sql::{Row, Sql, SqlFailure};
use crate::types::AdminQuery;

/// The columns of an [`InstanceRow`]. The start time is read from the column `epoch`, which a node
/// sets to the current time when it takes ownership of the instance.
const COLUMNS: &str = "i.class, i.name, CAST(coalesce(length(i.state), 0) AS bigint), i.pages,
    (SELECT count(*) FROM hosted_timers t WHERE t.class = i.class AND t.name = i.name), i.epoch";

fn read_instance_row(row: &mut Row<'_>) -> Result<InstanceRow, SqlFailure> {
    Ok(InstanceRow {
        class: row.take()?,
        name: row.take()?,
        state_bytes: row.take()?,
        database_bytes: row.take::<u64>()? * PAGE_BYTES as u64,
        timer_count: row.take()?,
        started_at: row.take()?,
    })
}

/// Selects all instances, or only those whose class belongs to `user` or to an agent of that user.
fn select_instances(user: Option<UserId>) -> AdminSelect {
    let is_owned_by_user = "i.class IN (SELECT class FROM hosted_classes c
        WHERE c.owner = ? OR c.owner IN (SELECT id FROM agents a WHERE a.owner = ?))";
    let mut select = AdminSelect::from("hosted_instances i");
    select.and_if_some(is_owned_by_user, user);
    select
}

pub async fn instances(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    let mut select = select_instances(query.filter.user);
    if let Some(text) = &query.filter.text {
        select.and_ignoring_case("strpos(lower(i.class || '/' || i.name), ?) > 0", text);
    }

    select
        .page_by_offset(sql, "i.class, i.name", &query.page, COLUMNS, |row| {
            read_instance_row(row).map(StoredRow::Instance)
        })
        .await
}

pub async fn instance(
    sql: &Sql<'_>,
    key: &InstanceKey,
    user: Option<UserId>,
) -> Result<Option<InstanceRow>, SqlFailure> {
    let mut select = select_instances(user);
    select.and_if_some("i.class = ?", Some(key.class.to_string()));
    select.and_if_some("i.name = ?", Some(key.name.to_string()));

    sql.optional(
        &format!("SELECT {COLUMNS} FROM {}", select.from_clause),
        &select.values,
        read_instance_row,
    )
    .await
}
