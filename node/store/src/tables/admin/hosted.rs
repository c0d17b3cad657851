//! The console's list of the instances of hosted agents.

use muster_actors::ports::store::AdminQuery;
use muster_protocol::admin::stored::{InstanceRow, StoredRow};
use muster_protocol::base::ids::UserId;
use muster_protocol::hosted::PAGE_BYTES;
use muster_protocol::hosted::names::Key;

use super::Rows;
use super::select::Select;
use crate::sql::{Failure, Row, Sql};

/// The columns of an [`InstanceRow`]. `epoch` serves as the start time, because a node that takes
/// ownership of an instance sets the epoch to the current time.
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

/// Selects all instances, or only those whose class belongs to `user` or to an agent of that user.
fn select(user: Option<UserId>) -> Select {
    let is_owned_by_user = "i.class IN (SELECT class FROM hosted_classes c
        WHERE c.owner = ? OR c.owner IN (SELECT id FROM agents a WHERE a.owner = ?))";
    let mut select = Select::from("hosted_instances i");
    select.with(is_owned_by_user, user);
    select
}

pub async fn instances(sql: &Sql<'_>, query: &AdminQuery) -> Rows {
    let mut select = select(query.filter.user);
    if let Some(text) = &query.filter.text {
        select.with_any_case("strpos(lower(i.class || '/' || i.name), ?) > 0", text);
    }

    select
        .page_by_offset(sql, "i.class, i.name", &query.page, COLUMNS, |row| {
            read(row).map(StoredRow::Instance)
        })
        .await
}

pub async fn instance(
    sql: &Sql<'_>,
    key: &Key,
    user: Option<UserId>,
) -> Result<Option<InstanceRow>, Failure> {
    let mut select = select(user);
    select.with("i.class = ?", Some(key.class.to_string()));
    select.with("i.name = ?", Some(key.name.to_string()));

    sql.optional(
        &format!("SELECT {COLUMNS} FROM {}", select.rows),
        &select.values,
        read,
    )
    .await
}
