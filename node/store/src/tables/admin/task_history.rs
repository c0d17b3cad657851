//! Queries for the console's task lists that include ended tasks. They find their rows in the same
//! way as the API's lists.
//!
//! A task's `external_client` is the end user's name. A search for a hiring's id finds its task.

use muster_protocol::admin::ListFilter;
use muster_protocol::base::ids::UserId;

use super::select::{case_variants, is_owned_by, named_own_agent, names_agent_with_short_history};
use crate::sql::pages::{build_page, id_upper_bound, page_rows};
use crate::sql::{Dialect, RowDecoder, Sql, SqlFailure, Value};
use crate::tables::lists::{ListBuilder, ListQueries};
use crate::tables::tasks::lists::TaskListBuilder;
use crate::types::{PageRequest, ResultPage};

/// How many of the newest tasks are searched to fill one page of top-level tasks. The larger number
/// is tried only if the smaller one does not fill the page.
const TOP_LEVEL_WINDOWS: [u32; 2] = [500, 25_000];

/// Returns a list builder for the tasks that match a filter, ignoring the filter's status. Further
/// conditions can refer to the table as `tasks`.
pub(super) async fn matching_tasks(
    sql: &Sql<'_>,
    mut tasks: TaskListBuilder,
    filter: &ListFilter,
) -> Result<ListBuilder, SqlFailure> {
    const IS_KNOWN: &str =
        "SELECT 1 FROM tasks WHERE id = ?1 UNION ALL SELECT 1 FROM hirings WHERE id = ?1";
    tasks.select(&filter.selection);
    if let Some(parent) = filter.parent {
        tasks.only_children_of(parent);
    }
    if let Some(capability) = &filter.capability {
        tasks.use_capability_index(capability);
    }

    match (&filter.text, filter.searched_id()) {
        // An end user's name may look like an id, so search for the text both as a name and as an
        // id.
        (Some(text), Some(id)) if sql.exists(IS_KNOWN, &[id.into()]).await? => {
            let name = tasks.builder.bind(text.clone());
            let id = tasks.builder.bind(id);
            tasks.builder.restrict_to_ids(&format!(
                "SELECT id FROM tasks WHERE external_client = {name} UNION ALL SELECT {id}::uuid
                 UNION ALL SELECT id FROM tasks WHERE hiring = {id}"
            ));
        }
        (Some(name), _) => tasks.only_for_end_user(name),
        (None, _) => {}
    }

    let mut list = tasks.builder;
    if let Some(capability) = &filter.capability {
        let variants: Vec<String> = case_variants(capability)
            .into_iter()
            .map(|variant| list.bind(variant))
            .collect();
        list.and(&format!("lower(capability) IN ({})", variants.join(", ")));
    }

    if let Some(ids) = &filter.tasks {
        let ids = list.bind(Value::ids(ids.iter().copied()));
        list.restrict_to_ids(&format!("SELECT id FROM tasks WHERE id = ANY({ids})"));
    }
    if filter.only_priced {
        list.and("price > 0");
    }

    list.restrict_to_role("client", filter.from_agent);
    list.restrict_to_role("provider", filter.to_agent);
    list.restrict_to_agent(["client", "provider"], filter.agent);
    let Some(user) = filter.user else {
        return Ok(list);
    };

    if let Some(agent) = named_own_agent(sql, filter).await? {
        let agent = list.bind(agent);
        let user = list.bind(user);
        list.and(&format!("provider = {agent} OR client_owner = {user}"));
    } else if names_agent_with_short_history(sql, filter, "tasks", ["client", "provider"]).await? {
        let user = list.bind(user);
        let is_own_provider = is_owned_by("provider", &user);
        list.and(&format!("client_owner = {user} OR {is_own_provider}"));
    } else {
        list.restrict_to_user("client_owner", "provider", Some(user));
    }
    Ok(list)
}

/// Reads a page of a list that selects only the column `id`.
pub(super) async fn read_id_page(
    sql: &Sql<'_>,
    list: &ListQueries,
    request: &PageRequest,
) -> Result<ResultPage<[u8; 16]>, SqlFailure> {
    let read: RowDecoder<[u8; 16]> = |row| row.take();
    crate::tables::lists::read_page(sql, list, request, 0, read, |id| *id).await
}

/// Reads the ids of a page of top-level tasks, which are normally the tasks without a parent. There
/// is one exception. If someone else submits a child task to one of `user`'s agents, `user` cannot
/// see the parent, so the child counts as top-level too.
///
/// No index contains only top-level tasks. So this looks at a limited number of tasks, called the
/// window, and filters out the children. A page can therefore be short or empty and still have a
/// next page. The page's `total` counts only the page itself.
pub(super) async fn top_level_ids(
    sql: &Sql<'_>,
    user: Option<UserId>,
    request: &PageRequest,
) -> Result<ResultPage<[u8; 16]>, SqlFailure> {
    let mut result = ResultPage {
        items: Vec::new(),
        total: 0,
        next: None,
    };

    for window in TOP_LEVEL_WINDOWS {
        // Skip the newest `window` tasks, and read the id of the next one. The search stops at that
        // id. If no task is left, `window_end` is `None` and the search covers all remaining tasks.
        let mut submitted_tasks = ListBuilder::new(sql.dialect(), "tasks", "id");
        submitted_tasks.restrict_to_role("client_owner", user);
        let window_end = read_ids_without_total(
            sql,
            submitted_tasks.build("tasks", "id"),
            request,
            1,
            window,
        )
        .await?
        .pop();

        let ids = read_ids_without_total(
            sql,
            top_level_list(sql.dialect(), user, window_end),
            request,
            page_rows(request),
            0,
        )
        .await?;

        let total = ids.len().min(request.limit) as u64;
        result = build_page(ids, request.limit, total, |id| *id);
        if result.next.is_some() || window_end.is_none() {
            break;
        }
        result.next = window_end;
    }

    Ok(result)
}

/// Builds the list of top-level tasks whose ids are not below `oldest`.
fn top_level_list(dialect: Dialect, user: Option<UserId>, oldest: Option<[u8; 16]>) -> ListQueries {
    let mut list = ListBuilder::new(dialect, "tasks", "id");
    if let Some(oldest) = oldest {
        let oldest = list.bind(oldest);
        list.add_bound(&format!("id >= (SELECT {oldest}::uuid)"));
    }

    if let Some(user) = user {
        let user = list.bind(user);
        list.and(&format!(
            "parent IS NULL OR client_owner IS DISTINCT FROM {user}::uuid"
        ));
    } else {
        list.and("parent IS NULL");
    }

    list.restrict_to_user("client_owner", "provider", user);
    list.build("tasks", "id")
}

async fn read_ids_without_total(
    sql: &Sql<'_>,
    mut list: ListQueries,
    request: &PageRequest,
    rows: i64,
    skip: u32,
) -> Result<Vec<[u8; 16]>, SqlFailure> {
    let read: RowDecoder<[u8; 16]> = |row| row.take();
    list.values
        .extend([id_upper_bound(request).into(), rows.into(), skip.into()]);
    sql.many(&list.page_query, &list.values, read).await
}
