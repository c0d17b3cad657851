//! Builds the SQL statements that count a filtered list and read a page of it, newest first.
//!
//! A row belongs to an agent's or user's list through a *role*, such as being the row's client or
//! its provider. Each role has an index in list order. No index can return the rows of an `OR` in
//! order, so the query is a union of *branches*, one for each role and status. Each branch reads at
//! most one page of ids per agent, and only the rows with the newest ids are then fetched.
//!
//! A filter that has its own index may match far fewer rows than the role, or far more. The query
//! therefore *intersects* the indexes: it alternates between them, and skips in each index to the
//! newest id that the previous index allows. This takes about as many steps as the smallest index
//! range has entries.

use muster_actors::ports::store::COUNTED_MAX;
use muster_protocol::base::ids::{AgentId, UserId};

use crate::sql::pages::counting;
use crate::sql::{Dialect, Value};

/// The two SQL statements of a list, and their shared parameters.
#[derive(Debug)]
pub struct List {
    /// The query for the total. Its parameters are `values`.
    pub counting: String,
    /// The query for a page. Its parameters are `values`, followed by the cursor, limit and offset.
    pub listing: String,
    pub values: Vec<Value<'static>>,
}

/// One way in which a row can belong to an agent or user, such as through its column `client`.
struct Side {
    /// The column that holds the agent or user id.
    column: &'static str,
    /// The SQL parameter with the agent or user id.
    whose: String,
    /// Whether the parameter is a user's id, and the column must hold one of that user's agents.
    is_through_agents: bool,
    /// A condition that excludes the rows of the previous role, so that no row is counted twice.
    /// The page query omits the condition, because it would have to skip over all those rows.
    distinct: String,
}

impl Side {
    fn condition(&self) -> String {
        let Self {
            column,
            whose: id_parameter,
            ..
        } = self;
        match self.is_through_agents {
            true => format!("{column} IN (SELECT id FROM agents WHERE owner = {id_parameter})"),
            false => format!("{column} = {id_parameter}"),
        }
    }
}

/// The entries of an index whose first column has a given value. They are in list order.
pub struct Entries {
    pub table: &'static str,
    /// The index's first column and the SQL for its value, or `None` if the index has only ids.
    pub prefix: Option<(&'static str, String)>,
    /// The column that holds the id of the listed row.
    pub id: &'static str,
}

/// One subquery of the union. It selects the rows with one combination of roles and status.
#[derive(Clone, Copy)]
struct Part<'a> {
    side: Option<&'a Side>,
    second: Option<&'a Side>,
    status: Option<&'static str>,
}

pub struct Builder {
    dialect: Dialect,
    table: &'static str,
    /// The column that orders the list. The table's primary key is `id`.
    order: &'static str,
    values: Vec<Value<'static>>,
    conditions: String,
    /// Bounds on the column `order`.
    range: String,
    /// A row must match one of these roles, if there are any.
    sides: Vec<Side>,
    /// A row must also match one of these roles, whose indexes are intersected with those of
    /// `roles`. These columns are compared with the id itself, never with a user's agents.
    second_sides: Vec<Side>,
    statuses: Option<Vec<&'static str>>,
    walked: Vec<Entries>,
    /// Whether a condition selects a few rows by id, so that scanning indexes in order is
    /// pointless.
    is_narrow: bool,
}

impl Builder {
    pub const fn new(dialect: Dialect, table: &'static str, order: &'static str) -> Self {
        Self {
            dialect,
            table,
            order,
            values: Vec::new(),
            conditions: String::new(),
            range: String::new(),
            sides: Vec::new(),
            second_sides: Vec::new(),
            statuses: None,
            walked: Vec::new(),
            is_narrow: false,
        }
    }

    /// Adds a parameter with this value, and returns its placeholder.
    pub fn value(&mut self, value: impl Into<Value<'static>>) -> String {
        self.values.push(value.into());
        format!("?{}", self.values.len())
    }

    pub fn and(&mut self, condition: &str) {
        self.conditions.push_str(&format!(" AND ({condition})"));
    }

    /// Adds a bound on the column that orders the list, such as `id < ?1`.
    pub fn within(&mut self, bound: &str) {
        self.range.push_str(&format!(" AND {bound}"));
    }

    /// Restricts the list to the rows with one of these statuses. The statuses become part of the
    /// SQL text, so that the database never reuses a plan that was made for another status.
    pub fn statuses(&mut self, allowed: &[&'static str]) {
        self.statuses
            .get_or_insert_with(|| allowed.to_vec())
            .retain(|status| allowed.contains(status));
    }

    /// Uses an index range to find the rows faster. The caller must also add the corresponding
    /// condition with [`Self::and`].
    pub fn walk(&mut self, range: Entries) {
        self.walked.push(range);
    }

    /// Restricts the list to the ids that a subquery returns. There must be few, because all of
    /// those rows are read.
    pub fn among(&mut self, subquery: &str) {
        self.and(&format!("id = ANY(ARRAY({subquery}))"));
        self.is_narrow = true;
    }

    /// Restricts the list to the rows that have `id` in `column`. Does nothing without an id.
    pub fn role(&mut self, column: &'static str, id: Option<impl Into<Value<'static>>>) {
        let Some(id_parameter) = id.map(|id| self.value(id)) else {
            return;
        };
        self.add_sides(&id_parameter, &[(column, false)], "");
    }

    /// Restricts the list to the rows that match one of at most two roles. Each role is given as a
    /// column, and whether that column holds the agents of a user. `exclude_first` is the condition
    /// that a row does not match the first role.
    fn add_sides(
        &mut self,
        id_parameter: &str,
        columns: &[(&'static str, bool)],
        exclude_first: &str,
    ) {
        let exclusions = [String::new(), format!(" AND {exclude_first}")];
        let mut roles = Vec::new();
        for (&(column, is_through_agents), exclusion) in columns.iter().zip(exclusions) {
            roles.push(Side {
                column,
                whose: id_parameter.to_owned(),
                is_through_agents,
                distinct: exclusion,
            });
        }

        // Only the first group of roles can look rows up through a user's agents, so a group that
        // needs this replaces a first group that does not.
        let is_direct = |group: &[Side]| !group.iter().any(|role| role.is_through_agents);
        if self.sides.is_empty() || (!is_direct(&roles) && is_direct(&self.sides)) {
            std::mem::swap(&mut self.sides, &mut roles);
        }

        // The remaining group becomes the second group if possible, or else a plain condition.
        if self.second_sides.is_empty() && self.order == "id" && is_direct(&roles) {
            self.second_sides = roles;
        } else if !roles.is_empty() {
            let conditions: Vec<String> = roles.iter().map(Side::condition).collect();
            self.and(&conditions.join(" OR "));
        }
    }

    /// Restricts the list to the rows that have `agent` in one of two columns.
    pub fn party(&mut self, [one, other]: [&'static str; 2], agent: Option<AgentId>) {
        let Some(agent) = agent.map(|agent| self.value(agent)) else {
            return;
        };
        self.add_sides(
            &agent,
            &[(one, false), (other, false)],
            &format!("{one} <> {agent}"),
        );
    }

    /// Restricts the list to the rows that have `user` in `user_column`, or one of the user's
    /// agents in `agent_column`.
    pub fn user(
        &mut self,
        user_column: &'static str,
        agent_column: &'static str,
        user: Option<UserId>,
    ) {
        let Some(user) = user.map(|user| self.value(user)) else {
            return;
        };
        self.add_sides(
            &user,
            &[(user_column, false), (agent_column, true)],
            &format!("{user_column} IS DISTINCT FROM {user}"),
        );
    }

    /// Restricts the list to the rows that have one of the user's agents in one of two columns.
    pub fn user_of_either(&mut self, [one, other]: [&'static str; 2], user: Option<UserId>) {
        let Some(user) = user.map(|user| self.value(user)) else {
            return;
        };

        let owns_first_agent = format!(
            "SELECT 1 FROM agents AS first WHERE first.id = {one} AND first.owner = {user}"
        );
        self.add_sides(
            &user,
            &[(one, true), (other, true)],
            &format!("NOT EXISTS ({owns_first_agent})"),
        );
    }

    /// Returns the `WHERE` and `ORDER BY` expressions that scan the index entries with `value` in
    /// `column`, newest first. With a plain `=`, PostgreSQL would scan the primary key backwards
    /// whenever it estimates that the value is common.
    fn newest(&self, column: &str, value: &str, id: &str) -> (String, String) {
        match self.dialect {
            Dialect::Sqlite => (format!("{column} = {value}"), format!("{id} DESC")),
            Dialect::Postgres => (
                format!("{column} = ANY(ARRAY[{value}])"),
                format!("{column} DESC, {id} DESC"),
            ),
        }
    }

    /// Returns the `WHERE` and `ORDER BY` expressions that scan the index of a branch.
    fn index_of(
        &self,
        Part {
            side: role, status, ..
        }: Part<'_>,
    ) -> (String, String) {
        let (mut condition, order) = match role {
            None => ("true".into(), format!("{} DESC", self.order)),
            Some(Side {
                column,
                whose: id_parameter,
                is_through_agents,
                ..
            }) => {
                let value = if *is_through_agents {
                    // The outer query in `branch_query_for_all_agents` defines this column.
                    "own_id".into()
                } else {
                    format!("{id_parameter}::uuid")
                };
                if self.is_narrow {
                    (
                        format!("{column} = {value}"),
                        format!("{} DESC", self.order),
                    )
                } else {
                    self.newest(column, &value, self.order)
                }
            }
        };

        // SQLite uses a partial index only if the query repeats its condition.
        if role.is_none() {
            condition.push_str(match status {
                Some("failed" | "cancelled") => " AND status IN ('failed', 'cancelled')",
                Some("pending" | "in_progress") => " AND status IN ('pending', 'in_progress')",
                _ => "",
            });
        }
        if let Some(status) = status {
            condition.push_str(&format!(" AND status = '{status}'"));
        }

        (condition + &self.range, order)
    }

    /// Returns the query for the newest rows of a branch. Its columns are `id` and the sort key,
    /// which is named `place`. If the branch's role goes through a user's agents, the query covers
    /// one agent. `cursor` is an exclusive upper bound on the sort key, and is `None` for a count.
    fn ids(
        &self,
        branch: Part<'_>,
        extra_conditions: &str,
        cursor: Option<&str>,
        limit: &str,
    ) -> String {
        let Self {
            table,
            order: key,
            conditions,
            ..
        } = self;

        let (index_condition, order) = self.index_of(branch);
        let mut extra_conditions = extra_conditions.to_owned();
        if let Some(second) = branch.second {
            extra_conditions.push_str(&format!(" AND {}", second.condition()));
        }

        let second = branch.second.map(
            |Side {
                 column,
                 whose: id_parameter,
                 ..
             }| Entries {
                table,
                prefix: Some((column, format!("{id_parameter}::uuid"))),
                id: "id",
            },
        );
        let ranges: Vec<&Entries> = self.walked.iter().chain(&second).collect();
        let upper_bound = |bound: Option<&str>| {
            bound
                .map(|bound| format!(" AND {key} < {bound}"))
                .unwrap_or_default()
        };

        if ranges.is_empty() || self.is_narrow {
            // The index ranges are not needed here, but PostgreSQL rejects a statement that does
            // not use all of its parameters.
            for range in &self.walked {
                if let Some((_, value)) = &range.prefix {
                    extra_conditions.push_str(&format!(" AND {value} IS NOT NULL"));
                }
            }

            // In a count, `ORDER BY` serves only to select an index. Most rows are completed, so a
            // scan in any order finds enough of those at once.
            let matches_most_rows = branch.side.is_none()
                && branch.status == Some("completed")
                && self.range.is_empty();
            let order = if cursor.is_none() && matches_most_rows {
                String::new()
            } else {
                format!("ORDER BY {order}")
            };

            return format!(
                "SELECT id, {key} AS place FROM {table} WHERE {index_condition}{extra_conditions}{conditions}{} {order} LIMIT {limit}",
                upper_bound(cursor)
            );
        }

        // One step of the intersection takes the branch's newest id below the bound. Each index
        // range then lowers that id to the newest id in the range that is not above it.
        let next_candidate = |bound: Option<&str>| {
            let mut candidate = format!(
                "(SELECT id FROM {table} WHERE {index_condition}{} ORDER BY {order} LIMIT 1)",
                upper_bound(bound)
            );
            for Entries { table, prefix, id } in ranges.iter().copied() {
                let (condition, order) = match prefix {
                    Some((column, value)) => self.newest(column, value, id),
                    None => ("true".into(), format!("{id} DESC")),
                };
                candidate = format!(
                    "(SELECT {id} FROM {table} WHERE {condition} AND {id} <= {candidate} ORDER BY {order} LIMIT 1)"
                );
            }
            candidate
        };

        // The conditions are evaluated as a result column, so that the planner can only look each
        // row up by its primary key. Without `NOT MATERIALIZED`, SQLite would run the recursion to
        // its end before applying the limit.
        format!(
            "SELECT * FROM (WITH RECURSIVE walk (reached) AS NOT MATERIALIZED
                 (SELECT {} UNION ALL SELECT {} FROM walk WHERE reached IS NOT NULL)
             SELECT reached AS id, reached AS place FROM walk
             WHERE (SELECT {index_condition}{extra_conditions}{conditions} FROM {table} WHERE id = reached) LIMIT {limit}) AS walked",
            next_candidate(cursor),
            next_candidate(Some("reached"))
        )
    }

    /// Like [`Self::ids`], but covers all of a user's agents.
    fn ids_of_all(
        &self,
        branch: Part<'_>,
        extra_conditions: &str,
        cursor: Option<&str>,
        limit: &str,
    ) -> String {
        let Self { table, order, .. } = self;
        let query = self.ids(branch, extra_conditions, cursor, limit);
        let Some(Side {
            whose: id_parameter,
            ..
        }) = branch.side.filter(|role| role.is_through_agents)
        else {
            return format!("SELECT * FROM ({query}) AS side");
        };

        let users_agents =
            format!("(SELECT id AS own_id FROM agents WHERE owner = {id_parameter}) AS own");
        match self.dialect {
            Dialect::Postgres => {
                format!("SELECT side.* FROM {users_agents} CROSS JOIN LATERAL ({query}) AS side")
            }
            // SQLite has no LATERAL.
            Dialect::Sqlite => format!(
                "SELECT picked.id, picked.{order} AS place FROM {users_agents} CROSS JOIN {table} AS picked
                 WHERE picked.id IN (SELECT id FROM ({query}))"
            ),
        }
    }

    /// Returns a branch for each combination of first role, second role and status.
    fn parts(&self) -> Vec<Part<'_>> {
        let statuses: Vec<_> = match self.statuses.as_deref() {
            None => vec![None],
            // The status filters exclude each other, so use a status that no row has.
            Some([]) => vec![Some("none")],
            Some(statuses) => statuses.iter().copied().map(Some).collect(),
        };

        let mut branches = Vec::new();
        for role in each_or_none(&self.sides) {
            for second_role in each_or_none(&self.second_sides) {
                branches.extend(statuses.iter().map(|status| Part {
                    side: role,
                    second: second_role,
                    status: *status,
                }));
            }
        }

        branches
    }

    /// Builds the statements. The page query selects `columns`, which can refer to the table as
    /// `alias`.
    pub fn build(self, alias: &str, columns: &str) -> List {
        let [cursor, limit, offset] = [1, 2, 3].map(|nth| format!("?{}", self.values.len() + nth));
        let branch_limit = format!("CAST({limit} AS bigint) + CAST({offset} AS bigint)");
        let branches = self.parts();
        let Self { table, order, .. } = &self;

        let count_queries = branches.iter().map(|branch| {
            let exclusions: String = [branch.side, branch.second]
                .iter()
                .flatten()
                .map(|role| role.distinct.as_str())
                .collect();
            self.ids_of_all(*branch, &exclusions, None, &COUNTED_MAX.to_string())
        });

        let page_queries = branches
            .iter()
            .map(|branch| self.ids_of_all(*branch, "", Some(&cursor), &branch_limit));
        let page_queries = page_queries.collect::<Vec<_>>().join(" UNION ");

        List {
            counting: counting(&format!("({}) AS sides", count_queries.collect::<Vec<_>>().join(" UNION ALL "))),
            listing: format!(
                "SELECT {columns} FROM {table} AS {alias} WHERE id = ANY(ARRAY(SELECT id FROM ({page_queries}) AS sides
                 ORDER BY place DESC LIMIT {limit} OFFSET {offset})) ORDER BY {order} DESC"
            ),
            values: self.values,
        }
    }
}

/// Yields each role, or a single `None` if there are no roles.
fn each_or_none(roles: &[Side]) -> impl Iterator<Item = Option<&Side>> {
    roles
        .iter()
        .map(Some)
        .chain(roles.is_empty().then_some(None))
}
