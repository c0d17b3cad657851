//! Builds the queries that list tasks. Each filter adds a condition, and names the index that can
//! find the matching tasks.

use muster_protocol::agents::audience::Viewer;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::tasks::bulk::BulkOperation;
use muster_protocol::tasks::record::TaskStatus;
use muster_protocol::tasks::record::tags::{self, tag_id};
use muster_protocol::tasks::refunds::open_dispute_tag_id;
use muster_protocol::tasks::selection::CommonTaskFilters;

use crate::sql::Dialect;
use crate::tables::lists::{IndexRange, ListBuilder};
use crate::tables::tasks::flags::TaskFlag;
use crate::tables::tasks::selection;
use crate::types::TaskFilter;

const OPEN: [&str; 2] = ["pending", "in_progress"];

pub struct TaskListBuilder {
    pub builder: ListBuilder,
    /// Whether the optional indexes for filters have been built. See
    /// [`crate::migrations::filter_indexes`].
    has_filter_indexes: bool,
}

impl TaskListBuilder {
    pub const fn new(dialect: Dialect, has_filter_indexes: bool) -> Self {
        Self {
            builder: ListBuilder::new(dialect, "tasks", "id"),
            has_filter_indexes,
        }
    }

    /// Lets the query use the case-insensitive index on the capability. This only speeds up the
    /// query. The caller must still add the condition that filters by capability, which may be
    /// case-sensitive.
    pub fn use_capability_index(&mut self, capability: &str) {
        // Use the index only for an ASCII name, because the databases and Rust convert other
        // letters to lower case in different ways.
        if self.has_filter_indexes && capability.is_ascii() {
            let value = format!("lower({}::text)", self.builder.bind(capability.to_owned()));
            self.builder.intersect_with(IndexRange {
                table: "tasks",
                prefix: Some(("lower(capability)", value)),
                id_column: "id",
            });
        }
    }

    pub fn only_for_end_user(&mut self, name: &str) {
        let value = self.builder.bind(name.to_owned()) + "::text";
        if self.has_filter_indexes {
            self.builder.and(&format!("external_client = {value}"));
            self.builder.intersect_with(IndexRange {
                table: "tasks",
                prefix: Some(("external_client", value)),
                id_column: "id",
            });
        } else {
            self.builder.restrict_to_ids(&format!(
                "SELECT id FROM tasks WHERE external_client = {value}"
            ));
        }
    }

    /// Limits the list to tasks that ran out of tries or time, and have not been retried.
    pub fn only_dead_letters(&mut self) {
        if self.has_filter_indexes {
            self.builder
                .and("(SELECT 1 FROM dead_letters WHERE task = tasks.id LIMIT 1) IS NOT NULL");
            self.builder.intersect_with(IndexRange {
                table: "dead_letters",
                prefix: None,
                id_column: "task",
            });
        } else {
            self.builder
                .restrict_to_ids("SELECT task FROM dead_letters");
        }
    }

    /// Limits the list to tasks that have an open dispute.
    pub fn only_disputed(&mut self) {
        let tag = self.builder.bind(open_dispute_tag_id()) + "::uuid";
        self.builder.and(&selection::is_disputed("tasks", &tag));
        self.builder.intersect_with(IndexRange {
            table: "task_tags",
            prefix: Some(("tag", tag)),
            id_column: "task",
        });
    }

    pub fn only_children_of(&mut self, parent: TaskId) {
        let value = self.builder.bind(parent) + "::uuid";
        self.builder.and(&format!("parent = {value}"));
        self.builder.intersect_with(IndexRange {
            table: "tasks",
            prefix: Some(("parent", value)),
            id_column: "id",
        });
    }

    fn use_tag_index(&mut self, name: &str, value: &str) {
        match name {
            tags::CAPABILITY => self.use_capability_index(value),
            tags::USER => self.only_for_end_user(value),
            tags::CONVERSATION => {
                let id = self.builder.bind(value.parse::<ConversationId>().ok());
                self.builder.restrict_to_ids(&format!(
                    "SELECT task FROM turns WHERE conversation = {id}
                     UNION ALL SELECT id FROM tasks WHERE conversation = {id} AND parent IS NOT NULL"
                ));
            }
            _ => {
                let value = self.builder.bind(tag_id(name, value)) + "::uuid";
                self.builder.intersect_with(IndexRange {
                    table: "task_tags",
                    prefix: Some(("tag", value)),
                    id_column: "task",
                });
            }
        }
    }

    pub fn select(&mut self, selection: &CommonTaskFilters) {
        for (name, value) in selection::required_tags(selection) {
            self.use_tag_index(name, value);
        }

        let list = &mut self.builder;
        for (name, value) in selection::required_tags(selection) {
            let condition = selection::has_tag("tasks", name, value, &mut |value| list.bind(value));
            list.and(&condition);
        }

        // The subquery hides the value from PostgreSQL's planner. If the planner saw a short time
        // range, it would read and sort the tasks of all users in that range.
        let bounds = selection::time_bounds("id", selection, &mut |value| {
            format!("(SELECT {}::uuid)", list.bind(value))
        });
        for bound in bounds {
            list.add_bound(&bound);
        }
    }

    /// Limits the list to the open tasks that have ever asked the viewer's side as their provider.
    fn only_asking_provider(&mut self, viewer: &Viewer) {
        let side = tags::side_tag_value(viewer);
        self.use_tag_index(tags::ASKED_PROVIDER, &side);

        let list = &mut self.builder;
        let has_asked = selection::has_tag("tasks", tags::ASKED_PROVIDER, &side, &mut |value| {
            list.bind(value)
        });
        list.and(&has_asked);
        list.statuses(&OPEN);
    }

    /// Limits the list to the tasks to which a bulk action can be applied.
    fn only_eligible_for(&mut self, action: &BulkOperation, selection: &CommonTaskFilters) {
        let list = &mut self.builder;
        list.statuses(if matches!(action, BulkOperation::Retry) {
            &["failed", "cancelled"]
        } else {
            &OPEN
        });

        list.and(&selection::is_eligible_for("tasks", action, selection));
    }
}

/// Adds a filter to a list. See [`selection::is_eligible_for`] for the one part that SQL cannot test.
pub fn apply_filter(mut tasks: TaskListBuilder, filter: &TaskFilter) -> ListBuilder {
    tasks.select(&filter.selection);
    if let Some(capability) = &filter.capability {
        tasks.use_capability_index(capability);
    }
    if let Some(name) = &filter.external_client {
        tasks.only_for_end_user(name);
    }
    if let Some(parent) = filter.parent {
        tasks.only_children_of(parent);
    }
    if filter.is_disputed {
        tasks.only_disputed();
    }
    if let Some(action) = &filter.allows_action {
        tasks.only_eligible_for(action, &filter.selection);
    }

    if let Some(viewer) = &filter.asks_provider {
        tasks.only_asking_provider(viewer);
    }

    let mut list = tasks.builder;
    if let Some(status) = filter.status {
        list.statuses(&[status.as_str()]);
    }

    if let Some(capability) = &filter.capability {
        let capability = list.bind(capability.clone());
        list.and(&format!("capability = {capability}"));
    }

    if let Some(hiring) = filter.hiring {
        let hiring = list.bind(hiring);
        list.restrict_to_ids(&format!("SELECT id FROM tasks WHERE hiring = {hiring}"));
    }

    if let Some(conversation) = filter.conversation {
        let conversation = list.bind(conversation);
        list.restrict_to_ids(&format!(
            "SELECT task FROM turns WHERE conversation = {conversation}"
        ));
    }

    // Keep the tasks that this agent submitted, and all of their descendants.
    if let Some(agent) = filter.tree_client {
        let agent = list.bind(agent);
        list.and(&format!(
            "client = {agent} OR (SELECT top.client FROM tasks AS top WHERE top.id = tasks.root) = {agent}"
        ));
    }

    if filter.asks_owner {
        list.statuses(&OPEN);
        list.and(&TaskFlag::AsksOwner.is_set("tasks"));
    }

    list.restrict_to_role("client_owner", filter.client_owner);
    list.restrict_to_role("provider", filter.provider);
    list.restrict_to_role("client", filter.client);

    // `agent` must be the task's client or its provider, and so must `other_agent`. Skip either
    // condition if another filter already implies it.
    let is_agent_implied = [filter.provider, filter.client].contains(&filter.agent);
    let agent = if is_agent_implied { None } else { filter.agent };
    let other_agent = if filter.other_agent == filter.agent {
        None
    } else {
        filter.other_agent
    };
    list.restrict_to_agent(["client", "provider"], agent);
    list.restrict_to_agent(["client", "provider"], other_agent);

    list.restrict_to_user("client_owner", "provider", filter.user);

    // A provider uses this list to find work, so hide the pending tasks that it cannot start:
    // those that wait for an earlier task (`held`), for a wake-up (`parked`) or for a rule's
    // limit (`limited`).
    if let (Some(TaskStatus::Pending), Some(agent)) =
        (filter.status, filter.agent.or(filter.provider))
        && !filter.includes_blocked
    {
        let agent = list.bind(agent);
        let phase = "coalesce((SELECT phase FROM work WHERE work.id = tasks.id), '')";
        list.and(&format!(
            "client = {agent} OR {phase} NOT IN ('held', 'parked', 'limited', 'unreleased')"
        ));
    }

    list
}

/// Returns whether the filter selects only open tasks of one agent, as when a provider looks for
/// work. Such a query reads few rows.
pub fn selects_open_tasks_of_one_agent(filter: &TaskFilter) -> bool {
    filter.status.is_some_and(|status| !status.is_final())
        && filter.agent.or(filter.provider).or(filter.client).is_some()
}
