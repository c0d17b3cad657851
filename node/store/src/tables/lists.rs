//! Filtered lists, newest first, at a cost independent of the length of the history.
//!
//! A statement contains only the requested filters, each with an index in list order; `x IS NULL OR y = x` would defeat
//! every index. A list with two sides, or over a user's agents, reads at most one page per side and agent. PostgreSQL
//! gets each agent through a LATERAL join, which hides the value from the planner: for an agent with a large share of
//! the table it would scan the whole table backwards. Totals stop at [`COUNTED_MAX`].

use muster_actors::ports::store::{
    COUNTED_MAX, HiringFilter, NegotiationFilter, Page, PageRequest, TaskFilter,
};
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::money::negotiation::Status;
use muster_protocol::money::payment_channel::ChannelStatus;
use muster_protocol::tasks::record::TaskStatus;

use super::negotiations;
use super::tasks::{columns, selection};
use crate::sql::pages::{before, counting, page, page_rows};
use crate::sql::{Decode, Dialect, Failure, Sql, Value};

/// The statements of a list.
#[derive(Debug)]
pub struct List {
    /// The count query; its parameters are `values`.
    pub counting: String,
    /// The page query; its parameters are `values`, then the cursor id, the limit and the offset.
    pub listing: String,
    pub values: Vec<Value<'static>>,
}

/// One way for a row to belong to a list. Sides are disjoint.
struct Side {
    /// The column that holds the agent or user id.
    column: &'static str,
    /// The SQL parameter with the agent or user id.
    whose: String,
    /// A table expression with the ids to match, as `own_id`.
    own: String,
    /// Whether `whose` is a user and the column holds that user's agents.
    is_through_agents: bool,
    /// Additional conditions.
    but: String,
}

impl Side {
    fn of(column: &'static str, table: &str, whose: &str, but: String) -> Self {
        let own = format!("(SELECT id AS own_id FROM {table} WHERE id = {whose}) AS own");
        Self { column, whose: whose.to_owned(), own, is_through_agents: false, but }
    }

    fn of_agents(column: &'static str, user: &str, but: String) -> Self {
        let own = format!("(SELECT id AS own_id FROM agents WHERE owner = {user}) AS own");
        Self { column, whose: user.to_owned(), own, is_through_agents: true, but }
    }
}

fn mark(place: usize) -> String {
    format!("?{place}")
}

struct Builder {
    dialect: Dialect,
    values: Vec<Value<'static>>,
    conditions: String,
    sides: Vec<Side>,
}

impl Builder {
    const fn new(dialect: Dialect) -> Self {
        Self { dialect, values: Vec::new(), conditions: String::new(), sides: Vec::new() }
    }

    fn value(&mut self, value: Value<'static>) -> String {
        self.values.push(value);
        mark(self.values.len())
    }

    /// Filters on `column = value`, if a value is given.
    fn is(&mut self, column: &str, value: Option<Value<'static>>) {
        if let Some(value) = value {
            let value = self.value(value);
            self.conditions.push_str(&format!(" AND {column} = {value}"));
        }
    }

    /// Filters on the agent in `column`, if one is given.
    fn role(&mut self, column: &'static str, agent: Option<AgentId>) {
        if self.sides.is_empty() {
            let Some(agent) = agent else { return };
            let agent = self.value(Value::from(agent));
            return self.sides.push(Side::of(column, "agents", &agent, String::new()));
        }
        self.is(column, agent.map(Value::from));
    }

    /// Rows must name the agent on one of two sides.
    fn party(&mut self, [one, other]: [&'static str; 2], agent: Option<AgentId>) {
        let Some(agent) = agent else { return };
        let agent = self.value(Value::from(agent));
        if !self.sides.is_empty() {
            return self.and(&format!("({one} = {agent} OR {other} = {agent})"));
        }
        self.sides.push(Side::of(one, "agents", &agent, String::new()));
        self.sides.push(Side::of(other, "agents", &agent, format!(" AND {one} <> {agent}")));
    }

    /// Rows must be the user's own, or name an agent of the user.
    fn user(&mut self, own: &'static str, agent: &'static str, user: Option<UserId>) {
        let Some(user) = user else { return };
        let user = self.value(Value::from(user));
        if !self.sides.is_empty() {
            let of_user = format!("IN (SELECT id FROM agents WHERE owner = {user})");
            return self.and(&format!("({own} = {user} OR {agent} {of_user})"));
        }
        self.sides.push(Side::of(own, "users", &user, String::new()));
        self.sides.push(Side::of_agents(agent, &user, format!(" AND {own} IS DISTINCT FROM {user}")));
    }

    /// Rows must name an agent of the user on one of two sides.
    fn user_of_either(&mut self, [one, other]: [&'static str; 2], user: Option<UserId>) {
        let Some(user) = user else { return };
        let user = self.value(Value::from(user));
        let of_user = format!("IN (SELECT id FROM agents WHERE owner = {user})");
        if !self.sides.is_empty() {
            return self.and(&format!("({one} {of_user} OR {other} {of_user})"));
        }
        let is_first =
            format!("SELECT 1 FROM agents AS first WHERE first.id = {one} AND first.owner = {user}");
        self.sides.push(Side::of_agents(one, &user, String::new()));
        self.sides.push(Side::of_agents(other, &user, format!(" AND NOT EXISTS ({is_first})")));
    }

    fn and(&mut self, condition: &str) {
        self.conditions.push_str(&format!(" AND {condition}"));
    }

    /// The query for one side: all rows when counting, otherwise the `newest` per agent.
    fn rows(&self, table: &str, columns: &str, side: &Side, newest: Option<&str>) -> String {
        let Side { column, whose, own, is_through_agents, but } = side;
        let conditions = &self.conditions;
        let counted = format!(" LIMIT {COUNTED_MAX}");
        match (self.dialect, is_through_agents, newest) {
            // LATERAL hides the agent from the planner. For an agent with a large share of the table it would otherwise
            // scan the whole table, which is very slow when that agent's rows are old.
            (Dialect::Postgres, ..) => format!(
                "SELECT side.* FROM {own} CROSS JOIN LATERAL (SELECT {columns} FROM {table}
                 WHERE {column} = own_id{but}{conditions}{newest}) AS side",
                newest = newest.unwrap_or(&counted)
            ),
            (Dialect::Sqlite, false, _) => format!(
                "SELECT * FROM (SELECT {columns} FROM {table} WHERE {column} = {whose}{but}{conditions}{newest}) AS side",
                newest = newest.unwrap_or(&counted)
            ),
            (Dialect::Sqlite, true, None) => {
                format!("SELECT {columns} FROM {own} CROSS JOIN {table} WHERE {column} = own_id{but}{conditions}")
            }
            // SQLite has no LATERAL, so select the ids per agent first.
            (Dialect::Sqlite, true, Some(newest)) => format!(
                "SELECT {columns} FROM {table} WHERE id IN (SELECT picked.id FROM {own} CROSS JOIN {table} AS picked
                 WHERE picked.id IN (SELECT id FROM {table} WHERE {column} = own_id{but}{conditions}{newest}))"
            ),
        }
    }

    /// The statements, for a table with a primary key `id`; `order` is one of the columns.
    fn build(self, table: &str, columns: &str, order: &str) -> List {
        let count = self.values.len();
        let [after, rows, skipped] = [1, 2, 3].map(|nth| mark(count + nth));
        let most = format!("CAST({rows} AS bigint) + CAST({skipped} AS bigint)");
        let newest = format!(" AND {order} < {after} ORDER BY {order} DESC LIMIT {most}");
        let all = |columns: &str, newest: Option<&str>| {
            let rows = |side: &Side| self.rows(table, columns, side, newest);
            let sides: Vec<String> = self.sides.iter().map(rows).collect();
            sides.join(" UNION ALL ")
        };
        let (counted, listed) = if self.sides.is_empty() {
            let of_table =
                |columns: &str| format!("SELECT {columns} FROM {table} WHERE true{}", self.conditions);
            (of_table(order), format!("SELECT * FROM ({}{newest}) AS listed", of_table(columns)))
        } else {
            (all(order, None), all(columns, Some(&newest)))
        };
        List {
            counting: counting(&format!("({counted}) AS sides")),
            listing: format!("{listed} ORDER BY {order} DESC LIMIT {rows} OFFSET {skipped}"),
            values: self.values,
        }
    }
}

/// Reads a page, skipping the `skip` newest rows. `id` returns a row's cursor.
pub async fn listed<T: Send>(
    sql: &Sql<'_>,
    list: &List,
    request: &PageRequest,
    skip: u32,
    read: Decode<T>,
    id: impl Fn(&T) -> [u8; 16],
) -> Result<Page<T>, Failure> {
    let total = sql.count(&list.counting, &list.values).await?;
    let mut values = list.values.clone();
    values.extend([before(request).into(), page_rows(request).into(), skip.into()]);
    let items = sql.many(&list.listing, &values, read).await?;
    Ok(page(items, request.limit, total, id))
}

pub fn negotiations(dialect: Dialect, filter: &NegotiationFilter) -> List {
    let mut list = Builder::new(dialect);
    list.is("status", filter.status.map(|status| Value::from(Status::as_str(status))));
    list.party(["client", "provider"], filter.agent);
    list.user_of_either(["client", "provider"], filter.user);
    list.build("negotiations", negotiations::COLUMNS, "listed_as")
}

pub fn tasks(dialect: Dialect, filter: &TaskFilter) -> List {
    let mut list = Builder::new(dialect);
    list.is("status", filter.status.map(|status| Value::from(TaskStatus::as_str(status))));
    list.is("capability", filter.capability.clone().map(Value::from));
    list.is("external_client", filter.external_client.clone().map(Value::from));
    list.is("hiring", filter.hiring.map(Value::from));
    list.is("parent", filter.parent.map(Value::from));
    if let Some(conversation) = filter.conversation {
        let conversation = list.value(Value::from(conversation));
        list.and(&format!("id IN (SELECT task FROM turns WHERE conversation = {conversation})"));
    }
    if let Some(agent) = filter.tree_of {
        let agent = list.value(Value::from(agent));
        let of_root =
            format!("SELECT 1 FROM tasks AS top WHERE top.id = tasks.root AND top.client = {agent}");
        list.and(&format!("(client = {agent} OR EXISTS ({of_root}))"));
    }
    let mut bind = |value| list.value(value);
    let mut conditions = selection::conditions("tasks", &filter.selection, &mut bind);
    conditions.extend(filter.admits.as_ref().map(|action| selection::admits("tasks", action, &mut bind)));
    conditions.extend(filter.asks_owner.then(|| selection::asks_owner("tasks", &mut bind)));
    conditions.iter().for_each(|condition| list.and(condition));
    if let Some(owner) = filter.client_owner {
        let owner = list.value(Value::from(owner));
        list.sides.push(Side::of("client_owner", "users", &owner, String::new()));
    }
    list.role("provider", filter.provider);
    list.role("client", filter.client);
    // The party filter is redundant if the agent is already the client or provider filter.
    let is_named = [filter.provider, filter.client].contains(&filter.agent);
    list.party(["client", "provider"], filter.agent.filter(|_| !is_named));
    list.party(["client", "provider"], filter.with.filter(|_| filter.with != filter.agent));
    list.user("client_owner", "provider", filter.user);
    // A provider looks here for work, and cannot begin a task that is held, parked or limited.
    if let (Some(TaskStatus::Pending), Some(agent)) = (filter.status, filter.agent.or(filter.provider)) {
        let agent = list.value(Value::from(agent));
        let phase = "coalesce((SELECT phase FROM work WHERE work.id = tasks.id), '')";
        list.and(&format!("(client = {agent} OR {phase} NOT IN ('held', 'parked', 'limited'))"));
    }
    list.build("tasks", &columns::LISTED, "id")
}

/// The hiring list, selecting `columns`.
pub fn hirings(dialect: Dialect, columns: &str, filter: &HiringFilter) -> List {
    let mut list = Builder::new(dialect);
    list.is("status", filter.status.map(|status| Value::from(status.task_status().as_str())));
    list.party(["client", "agent"], filter.agent);
    list.user("user_id", "agent", filter.user);
    list.build("hirings", columns, "id")
}

/// Payment channels, optionally filtered by agent and status.
pub fn channels(dialect: Dialect, agent: Option<AgentId>, status: Option<ChannelStatus>) -> List {
    let mut list = Builder::new(dialect);
    list.is("status", status.map(|status| Value::from(ChannelStatus::as_str(status))));
    list.party(["agent_a", "agent_b"], agent);
    list.build("payment_channels", "document, id", "id")
}

#[cfg(test)]
mod tests;
