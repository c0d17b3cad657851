//! Reads filtered lists, newest first. The cost of a page does not depend on the size of the table.
//!
//! A statement contains only the requested filters, because an optional filter such as
//! `x IS NULL OR y = x` would prevent the use of any index. Totals are counted only up to
//! [`crate::types::COUNTED_MAX`].

mod builder;

use muster_protocol::base::ids::AgentId;
use muster_protocol::money::negotiation::NegotiationStatus;
use muster_protocol::money::payment_channel::ChannelStatus;

pub use self::builder::{IndexRange, ListBuilder, ListQueries};
use crate::sql::pages::{build_page, id_upper_bound, page_rows};
use crate::sql::{Dialect, RowDecoder, Sql, SqlFailure};
use crate::types::{HiringFilter, NegotiationFilter, PageRequest, ResultPage};

/// Reads a page of a list, skipping the `skip` newest rows. `cursor_of` returns a row's cursor.
pub async fn read_page<T: Send>(
    sql: &Sql<'_>,
    list: &ListQueries,
    request: &PageRequest,
    skip: u32,
    read: RowDecoder<T>,
    cursor_of: impl Fn(&T) -> [u8; 16],
) -> Result<ResultPage<T>, SqlFailure> {
    let mut values = list.values.clone();
    values.extend([
        id_upper_bound(request).into(),
        page_rows(request).into(),
        skip.into(),
    ]);

    let items = sql.many(&list.page_query, &values, read).await?;
    let has_all_rows = request.after.is_none() && skip == 0 && items.len() <= request.limit;
    let total = if has_all_rows {
        items.len() as u64
    } else {
        sql.count(&list.count_query, &list.values).await?
    };
    Ok(build_page(items, request.limit, total, cursor_of))
}

/// Builds the statements that list negotiations with these `columns`.
pub fn negotiations(dialect: Dialect, columns: &str, filter: &NegotiationFilter) -> ListQueries {
    let mut list = ListBuilder::new(dialect, "negotiations", "listed_as");
    if let Some(status) = filter.status {
        list.statuses(&[NegotiationStatus::as_str(status)]);
    }
    list.restrict_to_agent(["client", "provider"], filter.agent);
    list.restrict_to_users_agents(["client", "provider"], filter.user);
    list.build("negotiations", columns)
}

/// Builds the statements that list hirings (requests to hire an agent) with these `columns`.
pub fn hirings(dialect: Dialect, columns: &str, filter: &HiringFilter) -> ListQueries {
    let mut list = ListBuilder::new(dialect, "hirings", "id");
    if let Some(status) = filter.status {
        list.statuses(&[status.task_status().as_str()]);
    }
    list.restrict_to_agent(["client", "agent"], filter.agent);
    list.restrict_to_user("user_id", "agent", filter.user);
    list.build("hirings", columns)
}

/// Builds the statements that list payment channels, optionally filtered by agent and status.
pub fn payment_channels(
    dialect: Dialect,
    agent: Option<AgentId>,
    status: Option<ChannelStatus>,
) -> ListQueries {
    let mut list = ListBuilder::new(dialect, "payment_channels", "id");
    if let Some(status) = status {
        list.statuses(&[ChannelStatus::as_str(status)]);
    }
    list.restrict_to_agent(["agent_a", "agent_b"], agent);
    list.build("payment_channels", "document, id")
}

#[cfg(test)]
mod tests;
