//! The console's list of the schedules of all clients. The list is ordered by id. A schedule's id
//! is a hash, so the order is not chronological.

use muster_protocol::admin::schedule::ScheduleRow;
use muster_protocol::admin::stored::StoredRow;
use muster_protocol::schedules::schedule::QUIET_DELAY_MS;

use super::AdminPageResult;
use super::select::{AdminSelect, SortColumn};
use crate::sql::{Row, Sql, SqlFailure};
use crate::tables::schedules::{COLUMNS, read_schedule};
use crate::types::AdminQuery;

const STATUS: &str =
    "CASE WHEN s.is_paused THEN 'paused' WHEN s.next_at IS NULL THEN 'ended' ELSE 'active' END";

fn read_row(row: &mut Row<'_>) -> Result<StoredRow, SqlFailure> {
    let schedule = read_schedule(row)?;
    Ok(StoredRow::Schedule(Box::new(ScheduleRow::new(
        &schedule,
        row.take()?,
    ))))
}

pub async fn schedules(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    let filter = &query.filter;
    let mut select = AdminSelect::from("schedules s");
    select.restrict_to_owners(filter, &[], &["s.client"]);
    if let Some(id) = filter.searched_id()
        && let Some(text) = filter.text.clone()
    {
        // The search text is a valid id, but the name of a schedule or an end user may look like an
        // id too. Search for both.
        let by_name = select.bind("s.name = ? OR s.external_client = ?", text);
        let by_id = select.bind("s.id = ?", id);
        select.and(&format!("{by_id} OR {by_name}"));
    } else {
        select.search(filter, "s.id = ?", &["s.name", "s.external_client"]);
    }

    // A failing schedule also has one of the other statuses.
    if filter.status.as_deref() == Some("failing") {
        let has_lost_run = select.bind("s.failing_until > ?", query.now);
        let is_overdue = select.bind("s.due_at < ?", query.now.plus_ms(-QUIET_DELAY_MS));
        select.and(&format!("{has_lost_run} OR {is_overdue}"));
    } else {
        select.and_if_some(&format!("{STATUS} = ?"), filter.status.clone());
    }

    let columns =
        format!("{COLUMNS}, (SELECT c.id FROM conversations c WHERE c.id = s.conversation)");
    select
        .page(sql, SortColumn::Id("s.id"), &query.page, &columns, read_row)
        .await
}
