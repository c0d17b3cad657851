//! Queries for the console's task lists that include ended tasks. They find their rows in the same
//! way as the API's lists.

use muster_actors::ports::store::{Page, PageRequest};
use muster_protocol::admin::Filter;
use muster_protocol::base::ids::UserId;

use super::select::cases_of;
use crate::sql::pages::{before, page, page_rows};
use crate::sql::{Decode, Dialect, Failure, Sql};
use crate::tables::lists::{Builder, List};
use crate::tables::tasks::lists::TaskList;

/// How many tasks are searched for one page of top-level tasks. The larger window is used only if
/// the smaller window does not fill the page.
const TOP_LEVEL_WINDOWS: [u32; 2] = [500, 25_000];

/// Returns a list builder for the tasks that match a filter, ignoring the filter's status. Further
/// conditions can refer to the table as `tasks`.
pub(super) async fn matching(
    sql: &Sql<'_>,
    mut tasks: TaskList,
    filter: &Filter,
) -> Result<Builder, Failure> {
    const IS_KNOWN: &str =
        "SELECT 1 FROM tasks WHERE id = ?1 UNION ALL SELECT 1 FROM hirings WHERE id = ?1";
    tasks.select(&filter.selection);
    if let Some(parent) = filter.parent {
        tasks.of_parent(parent);
    }
    if let Some(capability) = &filter.capability {
        tasks.find_by_capability(capability);
    }

    match (&filter.text, filter.id()) {
        // An end user's name may look like an id.
        (Some(text), Some(id)) if sql.exists(IS_KNOWN, &[id.into()]).await? => {
            let name = tasks.builder.value(text.clone());
            let id = tasks.builder.value(id);
            tasks.builder.among(&format!(
                "SELECT id FROM tasks WHERE external_client = {name} UNION ALL SELECT {id}::uuid
                 UNION ALL SELECT id FROM tasks WHERE hiring = {id}"
            ));
        }
        (Some(name), _) => tasks.of_end_user(name),
        (None, _) => {}
    }

    let mut list = tasks.builder;
    if let Some(capability) = &filter.capability {
        let variants: Vec<String> = cases_of(capability)
            .into_iter()
            .map(|variant| list.value(variant))
            .collect();
        list.and(&format!("lower(capability) IN ({})", variants.join(", ")));
    }

    if filter.only_priced {
        list.and("price > 0");
    }

    list.party(["client", "provider"], filter.agent);
    list.user("client_owner", "provider", filter.user);
    Ok(list)
}

/// Reads a page of a list that selects only the column `id`.
pub(super) async fn ids(
    sql: &Sql<'_>,
    list: &List,
    request: &PageRequest,
) -> Result<Page<[u8; 16]>, Failure> {
    let read: Decode<[u8; 16]> = |row| row.take();
    crate::tables::lists::listed(sql, list, request, 0, read, |id| *id).await
}

/// Reads the ids of a page of top-level tasks. For a user, that includes the child tasks that other
/// users submitted to the user's agents, because the user cannot see their parents.
///
/// No index contains only top-level tasks, so a page skips a bounded number of children. A page can
/// therefore be short or empty and still have a next page. Its `total` counts only the page itself.
pub(super) async fn top_level_ids(
    sql: &Sql<'_>,
    user: Option<UserId>,
    request: &PageRequest,
) -> Result<Page<[u8; 16]>, Failure> {
    let mut result = Page {
        items: Vec::new(),
        total: 0,
        next: None,
    };

    for window in TOP_LEVEL_WINDOWS {
        // Find the oldest task in the window. There is none if the window covers all remaining
        // tasks.
        let mut submitted_tasks = Builder::new(sql.dialect(), "tasks", "id");
        submitted_tasks.role("client_owner", user);
        let window_end = uncounted_ids(
            sql,
            submitted_tasks.build("tasks", "id"),
            request,
            1,
            window,
        )
        .await?
        .pop();

        let ids = uncounted_ids(
            sql,
            top_level(sql.dialect(), user, window_end),
            request,
            page_rows(request),
            0,
        )
        .await?;

        let total = ids.len().min(request.limit) as u64;
        result = page(ids, request.limit, total, |id| *id);
        if result.next.is_some() || window_end.is_none() {
            break;
        }
        result.next = window_end;
    }

    Ok(result)
}

/// Builds the list of top-level tasks whose ids are not below `oldest`.
fn top_level(dialect: Dialect, user: Option<UserId>, oldest: Option<[u8; 16]>) -> List {
    let mut list = Builder::new(dialect, "tasks", "id");
    if let Some(oldest) = oldest {
        let oldest = list.value(oldest);
        list.within(&format!("id >= (SELECT {oldest}::uuid)"));
    }

    if let Some(user) = user {
        let user = list.value(user);
        list.and(&format!(
            "parent IS NULL OR client_owner IS DISTINCT FROM {user}::uuid"
        ));
    } else {
        list.and("parent IS NULL");
    }

    list.user("client_owner", "provider", user);
    list.build("tasks", "id")
}

async fn uncounted_ids(
    sql: &Sql<'_>,
    mut list: List,
    request: &PageRequest,
    rows: i64,
    skip: u32,
) -> Result<Vec<[u8; 16]>, Failure> {
    let read: Decode<[u8; 16]> = |row| row.take();
    list.values
        .extend([before(request).into(), rows.into(), skip.into()]);
    sql.many(&list.listing, &list.values, read).await
}
