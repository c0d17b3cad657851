//! The console's lists that reach into ended tasks. They find their rows as the API's lists do.

use muster_actors::ports::store::{Page, PageRequest};
use muster_protocol::admin::Filter;

use super::select::cases_of;
use crate::sql::{Decode, Failure, Sql};
use crate::tables::lists::tasks::TaskList;
use crate::tables::lists::{Builder, List};

/// The tasks that match all of a filter but its status. Conditions call their table `tasks`.
pub(super) async fn matching(
    sql: &Sql<'_>,
    mut tasks: TaskList,
    filter: &Filter,
) -> Result<Builder, Failure> {
    const IS_KNOWN: &str = "SELECT 1 FROM tasks WHERE id = ?1 UNION ALL SELECT 1 FROM hirings WHERE id = ?1";
    tasks.select(&filter.selection);
    filter.parent.into_iter().for_each(|parent| tasks.of_parent(parent));
    filter.capability.iter().for_each(|capability| tasks.find_by_capability(capability));
    match (&filter.text, filter.id()) {
        // An end user's name may look like an id.
        (Some(text), Some(id)) if sql.exists(IS_KNOWN, &[id.into()]).await? => {
            let (name, id) = (tasks.builder.value(text.clone()), tasks.builder.value(id));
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
        let forms: Vec<String> = cases_of(capability).into_iter().map(|form| list.value(form)).collect();
        list.and(&format!("lower(capability) IN ({})", forms.join(", ")));
    }
    if filter.only_priced {
        list.and("price > 0");
    }
    list.party(["client", "provider"], filter.agent);
    list.user("client_owner", "provider", filter.user);
    Ok(list)
}

/// The ids of a page of a list that selects only `id`.
pub(super) async fn ids(
    sql: &Sql<'_>,
    list: &List,
    request: &PageRequest,
) -> Result<Page<[u8; 16]>, Failure> {
    let read: Decode<[u8; 16]> = |row| row.take();
    crate::tables::lists::listed(sql, list, request, 0, read, |id| *id).await
}
