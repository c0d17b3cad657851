//! Filtered lists, newest first, at a cost independent of the length of the history.
//!
//! A statement contains only the requested filters; `x IS NULL OR y = x` would defeat every index.
//! Totals stop at [`muster_actors::ports::store::COUNTED_MAX`].

mod builder;
pub mod tasks;

use muster_actors::ports::store::{HiringFilter, NegotiationFilter, Page, PageRequest};
use muster_protocol::base::ids::AgentId;
use muster_protocol::money::negotiation::Status;
use muster_protocol::money::payment_channel::ChannelStatus;

pub use self::builder::{Builder, List};
use super::negotiations;
use crate::sql::pages::{before, page, page_rows};
use crate::sql::{Decode, Dialect, Failure, Sql};

/// Reads a page, skipping the `skip` newest rows. `id` returns a row's cursor.
pub async fn listed<T: Send>(
    sql: &Sql<'_>,
    list: &List,
    request: &PageRequest,
    skip: u32,
    read: Decode<T>,
    id: impl Fn(&T) -> [u8; 16],
) -> Result<Page<T>, Failure> {
    let mut values = list.values.clone();
    values.extend([
        before(request).into(),
        page_rows(request).into(),
        skip.into(),
    ]);

    let items = sql.many(&list.listing, &values, read).await?;
    let is_whole = request.after.is_none() && skip == 0 && items.len() <= request.limit;
    let total = if is_whole {
        items.len() as u64
    } else {
        sql.count(&list.counting, &list.values).await?
    };
    Ok(page(items, request.limit, total, id))
}

pub fn negotiations(dialect: Dialect, filter: &NegotiationFilter) -> List {
    let mut list = Builder::new(dialect, "negotiations", "listed_as");
    filter
        .status
        .into_iter()
        .for_each(|status| list.statuses(&[Status::as_str(status)]));
    list.party(["client", "provider"], filter.agent);
    list.user_of_either(["client", "provider"], filter.user);
    list.build("negotiations", negotiations::COLUMNS)
}

/// The hiring list, selecting `columns`.
pub fn hirings(dialect: Dialect, columns: &str, filter: &HiringFilter) -> List {
    let mut list = Builder::new(dialect, "hirings", "id");
    filter
        .status
        .into_iter()
        .for_each(|status| list.statuses(&[status.task_status().as_str()]));
    list.party(["client", "agent"], filter.agent);
    list.user("user_id", "agent", filter.user);
    list.build("hirings", columns)
}

/// Payment channels, optionally filtered by agent and status.
pub fn channels(dialect: Dialect, agent: Option<AgentId>, status: Option<ChannelStatus>) -> List {
    let mut list = Builder::new(dialect, "payment_channels", "id");
    status
        .into_iter()
        .for_each(|status| list.statuses(&[ChannelStatus::as_str(status)]));
    list.party(["agent_a", "agent_b"], agent);
    list.build("payment_channels", "document, id")
}

#[cfg(test)]
mod tests;
