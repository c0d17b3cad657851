//! Builds the queries that list tasks. Each filter adds a condition, and names the index that can
//! find the matching tasks.

use muster_actors::ports::store::TaskFilter;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::tasks::bulk::Action;
use muster_protocol::tasks::record::TaskStatus;
use muster_protocol::tasks::record::tags::{self, tag_id};
use muster_protocol::tasks::selection::Selection;

use crate::sql::filtered_scan::FilteredScan;
use crate::sql::{Dialect, Failure, Row, Sql, values};
use crate::tables::json_markers::{RecordFilter, TaskMarker};
use crate::tables::lists::{Builder, Entries, List};
use crate::tables::tasks::selection;

const OPEN: [&str; 2] = ["pending", "in_progress"];

pub struct TaskList {
    pub builder: Builder,
    /// See [`crate::migrations::filter_indexes`].
    has_filter_indexes: bool,
}

impl TaskList {
    pub const fn new(dialect: Dialect, has_filter_indexes: bool) -> Self {
        Self {
            builder: Builder::new(dialect, "tasks", "id"),
            has_filter_indexes,
        }
    }

    /// Offers the capability index, which ignores case. The caller must add the condition, and so
    /// decides whether case matters.
    pub fn find_by_capability(&mut self, capability: &str) {
        // The databases and Rust convert non-ASCII letters to lower case in different ways.
        if self.has_filter_indexes && capability.is_ascii() {
            let value = format!("lower({}::text)", self.builder.value(capability.to_owned()));
            self.builder.walk(Entries {
                table: "tasks",
                prefix: Some(("lower(capability)", value)),
                id: "id",
            });
        }
    }

    pub fn of_end_user(&mut self, name: &str) {
        let value = self.builder.value(name.to_owned()) + "::text";
        if self.has_filter_indexes {
            self.builder.and(&format!("external_client = {value}"));
            self.builder.walk(Entries {
                table: "tasks",
                prefix: Some(("external_client", value)),
                id: "id",
            });
        } else {
            self.builder.among(&format!(
                "SELECT id FROM tasks WHERE external_client = {value}"
            ));
        }
    }

    pub fn only_dead_letters(&mut self) {
        if self.has_filter_indexes {
            self.builder
                .and("(SELECT 1 FROM dead_letters WHERE task = tasks.id LIMIT 1) IS NOT NULL");
            self.builder.walk(Entries {
                table: "dead_letters",
                prefix: None,
                id: "task",
            });
        } else {
            self.builder.among("SELECT task FROM dead_letters");
        }
    }

    pub fn of_parent(&mut self, parent: TaskId) {
        let value = self.builder.value(parent) + "::uuid";
        self.builder.and(&format!("parent = {value}"));
        self.builder.walk(Entries {
            table: "tasks",
            prefix: Some(("parent", value)),
            id: "id",
        });
    }

    fn find_by_tag(&mut self, name: &str, value: &str) {
        match name {
            tags::CAPABILITY => self.find_by_capability(value),
            tags::USER => self.of_end_user(value),
            tags::CONVERSATION => {
                let id = self.builder.value(value.parse::<ConversationId>().ok());
                self.builder.among(&format!(
                    "SELECT task FROM turns WHERE conversation = {id}
                     UNION ALL SELECT id FROM tasks WHERE conversation = {id} AND parent IS NOT NULL"
                ));
            }
            _ => {
                let value = self.builder.value(tag_id(name, value)) + "::uuid";
                self.builder.walk(Entries {
                    table: "task_tags",
                    prefix: Some(("tag", value)),
                    id: "task",
                });
            }
        }
    }

    pub fn select(&mut self, selection: &Selection) {
        for (name, value) in selection::tags_of(selection) {
            self.find_by_tag(name, value);
        }

        let list = &mut self.builder;
        for (name, value) in selection::tags_of(selection) {
            let condition =
                selection::has_tag("tasks", name, value, &mut |value| list.value(value));
            list.and(&condition);
        }

        // The subquery hides the value from PostgreSQL's planner. If the planner saw a short time
        // range, it would read and sort the tasks of all users in that range.
        let bounds = selection::bounds("id", selection, &mut |value| {
            format!("(SELECT {}::uuid)", list.value(value))
        });
        for bound in bounds {
            list.within(&bound);
        }
    }

    /// Limits the list to the tasks to which a bulk action can be applied.
    fn admits(&mut self, action: &Action) {
        let list = &mut self.builder;
        list.statuses(if matches!(action, Action::Retry) {
            &["failed", "cancelled"]
        } else {
            &OPEN
        });

        list.and(&selection::admits("tasks", action));
    }
}

/// Returns the parts of a filter that depend on the tasks' queue records. These are JSON documents,
/// which must be parsed rather than matched in SQL.
pub fn record_filters(filter: &TaskFilter) -> Vec<RecordFilter> {
    let mut filters = Vec::new();
    if let Some(action) = &filter.admits {
        filters.extend(selection::record_filter(action, &filter.selection));
    }
    if filter.asks_owner {
        filters.push(RecordFilter::Only(TaskMarker::AsksOwner));
    }
    filters
}

/// A task list whose rows must also pass some filters on their parsed queue records.
pub struct RecordFilteredList {
    list: List,
    filters: Vec<RecordFilter>,
}

impl RecordFilteredList {
    pub fn new(mut builder: Builder, filters: Vec<RecordFilter>) -> Self {
        let mut columns = vec!["id".to_owned()];
        for filter in &filters {
            if let Some(condition) = filter.preselect("tasks.queue", |value| builder.value(value)) {
                builder.and(&condition);
            }
            columns.push(filter.select_record("tasks.queue"));
        }

        let list = builder.build("tasks", &columns.join(", "));
        Self { list, filters }
    }

    /// Returns the ids of the newest `count` matching tasks. With a cursor, only older tasks count.
    pub async fn newest_ids(
        &self,
        sql: &Sql<'_>,
        cursor: Option<[u8; 16]>,
        count: usize,
    ) -> Result<Vec<[u8; 16]>, Failure> {
        let offset = 0_u8;
        let mut parameters = self.list.values.clone();
        parameters.extend(values![cursor.unwrap_or([0xFF; 16]), count, offset]);
        let scan = FilteredScan {
            query: &self.list.listing,
            parameters,
            cursor_index: self.list.values.len(),
        };

        let id_if_accepted = |id, row: &mut Row<'_>| {
            for filter in &self.filters {
                if !filter.accepts(row.cell()?) {
                    return Ok(None);
                }
            }
            Ok(Some(id))
        };
        scan.take(sql, count, id_if_accepted).await
    }
}

/// Adds all parts of a filter to a list, except for its [`record_filters`].
pub fn filtered(mut tasks: TaskList, filter: &TaskFilter) -> Builder {
    tasks.select(&filter.selection);
    if let Some(capability) = &filter.capability {
        tasks.find_by_capability(capability);
    }
    if let Some(name) = &filter.external_client {
        tasks.of_end_user(name);
    }
    if let Some(parent) = filter.parent {
        tasks.of_parent(parent);
    }
    if let Some(action) = &filter.admits {
        tasks.admits(action);
    }

    let mut list = tasks.builder;
    if let Some(status) = filter.status {
        list.statuses(&[status.as_str()]);
    }

    if let Some(capability) = &filter.capability {
        let capability = list.value(capability.clone());
        list.and(&format!("capability = {capability}"));
    }

    if let Some(hiring) = filter.hiring {
        let hiring = list.value(hiring);
        list.among(&format!("SELECT id FROM tasks WHERE hiring = {hiring}"));
    }

    if let Some(conversation) = filter.conversation {
        let conversation = list.value(conversation);
        list.among(&format!(
            "SELECT task FROM turns WHERE conversation = {conversation}"
        ));
    }

    if let Some(agent) = filter.tree_of {
        let agent = list.value(agent);
        list.and(&format!(
            "client = {agent} OR (SELECT top.client FROM tasks AS top WHERE top.id = tasks.root) = {agent}"
        ));
    }

    if filter.asks_owner {
        list.statuses(&OPEN);
    }

    list.role("client_owner", filter.client_owner);
    list.role("provider", filter.provider);
    list.role("client", filter.client);

    // `agent` and `with` each match the client or the provider. They are skipped if another
    // filter already implies them.
    let is_agent_implied = [filter.provider, filter.client].contains(&filter.agent);
    let agent = if is_agent_implied { None } else { filter.agent };
    let other_agent = if filter.with == filter.agent {
        None
    } else {
        filter.with
    };
    list.party(["client", "provider"], agent);
    list.party(["client", "provider"], other_agent);

    list.user("client_owner", "provider", filter.user);

    // A provider uses this list to find work, so hide the pending tasks that it cannot start:
    // those that wait for an earlier task (`held`), for a wake-up (`parked`) or for a rule's
    // limit (`limited`).
    if let (Some(TaskStatus::Pending), Some(agent)) =
        (filter.status, filter.agent.or(filter.provider))
    {
        let agent = list.value(agent);
        let phase = "coalesce((SELECT phase FROM work WHERE work.id = tasks.id), '')";
        list.and(&format!(
            "client = {agent} OR {phase} NOT IN ('held', 'parked', 'limited')"
        ));
    }

    list
}

/// Returns whether the filter selects only open tasks of one agent, as when a provider looks for
/// work. Such a query reads few rows.
pub fn is_of_open_work(filter: &TaskFilter) -> bool {
    filter.status.is_some_and(|status| !status.is_final())
        && filter.agent.or(filter.provider).or(filter.client).is_some()
}
