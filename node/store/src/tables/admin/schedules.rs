//! The console's list of the schedules of all clients. The list is ordered by id. A schedule's id
//! is a hash, so the order is not chronological.

use muster_actors::ports::store::AdminQuery;
use muster_protocol::admin::schedule::ScheduleRow;
use muster_protocol::admin::stored::StoredRow;

use super::Rows;
use super::select::{Order, Select};
use crate::sql::{Failure, Row, Sql};
use crate::tables::schedules::{COLUMNS, read};

const STATUS: &str =
    "CASE WHEN s.is_paused THEN 'paused' WHEN s.next_at IS NULL THEN 'ended' ELSE 'active' END";

fn read_row(row: &mut Row<'_>) -> Result<StoredRow, Failure> {
    let schedule = read(row)?;
    Ok(StoredRow::Schedule(Box::new(ScheduleRow::new(
        &schedule,
        row.take()?,
    ))))
}

pub async fn schedules(sql: &Sql<'_>, query: &AdminQuery) -> Rows {
    let filter = &query.filter;
    let mut select = Select::from("schedules s");
    select.belonging(filter, &[], &["s.client"]);
    if let Some(id) = filter.id()
        && let Some(text) = filter.text.clone()
    {
        // The name of a schedule or an end user may look like an id.
        let by_name = select.bind("s.name = ? OR s.external_client = ?", text);
        let by_id = select.bind("s.id = ?", id);
        select.and(&format!("{by_id} OR {by_name}"));
    } else {
        select.search(filter, "s.id = ?", &["s.name", "s.external_client"]);
    }

    select.with(&format!("{STATUS} = ?"), filter.status.clone());
    let columns =
        format!("{COLUMNS}, (SELECT c.id FROM conversations c WHERE c.id = s.conversation)");
    select
        .page(sql, Order::Id("s.id"), &query.page, &columns, read_row)
        .await
}
