//! Builds the SQL statements that count a filtered list and read a page of it, newest first.
//!
//! A row is in the list of an agent or user who has a *role* in it, such as client or provider.
//! Each role has an index that is sorted like the list. If the roles were combined with `OR`, no
//! index could return the rows in order. The query is therefore a union of subqueries, called
//! *branches*, with one for each role and status. Each branch reads at most one page of ids per
//! agent. Only the rows with the newest of those ids are then fetched.
//!
//! A filter may have an index of its own. The filter can match far fewer rows than the role does,
//! or far more, so neither of the two indexes is always the better one to scan. The query therefore
//! *intersects* them. It takes an id from one index, and looks it up in the next index. If the id
//! is not there, it continues with the next older id in that index, and so on. This takes about as
//! many steps as there are entries in the smallest index range.

use muster_protocol::base::ids::{AgentId, UserId};

use crate::sql::pages::capped_count_query;
use crate::sql::{Dialect, Value};
use crate::types::COUNTED_MAX;

/// The two SQL statements of a list, and their shared parameters.
#[derive(Debug)]
pub struct ListQueries {
    /// The query for the total. Its parameters are `values`.
    pub count_query: String,
    /// The query for a page. Its parameters are `values`, followed by the cursor, limit and offset.
    pub page_query: String,
    pub values: Vec<Value<'static>>,
}

/// One way in which a row can belong to an agent or user, such as through its column `client`.
struct RoleFilter {
    /// The column that holds the agent or user id.
    column: &'static str,
    /// The SQL parameter with the agent or user id.
    id_parameter: String,
    /// Whether the parameter is a user's id, and the column must hold one of that user's agents.
    is_through_agents: bool,
    /// An SQL condition that excludes the rows that already match the previous role. For example,
    /// if an agent is both the client and the provider of a task, the task must be counted only
    /// once. Only the count query uses this condition. In the page query, skipping those rows could
    /// be slow.
    exclude_previous_role: String,
}

impl RoleFilter {
    fn condition(&self) -> String {
        let Self {
            column,
            id_parameter,
            ..
        } = self;
        match self.is_through_agents {
            true => format!("{column} IN (SELECT id FROM agents WHERE owner = {id_parameter})"),
            false => format!("{column} = {id_parameter}"),
        }
    }
}

/// The entries of an index whose first column has a given value. They are in list order.
pub struct IndexRange {
    pub table: &'static str,
    /// The index's first column and the SQL for its value, or `None` if the index has only ids.
    pub prefix: Option<(&'static str, String)>,
    /// The column that holds the id of the listed row.
    pub id_column: &'static str,
}

/// One subquery of the union. It selects the rows with one combination of roles and status.
#[derive(Clone, Copy)]
struct UnionBranch<'a> {
    role: Option<&'a RoleFilter>,
    second_role: Option<&'a RoleFilter>,
    status: Option<&'static str>,
}

pub struct ListBuilder {
    dialect: Dialect,
    table: &'static str,
    /// The column that orders the list. The table's primary key is `id`.
    order_column: &'static str,
    values: Vec<Value<'static>>,
    conditions: String,
    /// The SQL conditions that set bounds on `order_column`.
    range: String,
    /// A row must match one of these roles, if there are any.
    roles: Vec<RoleFilter>,
    /// The roles of a second filter. For example, a list can be filtered both by a user and by an
    /// agent. A row must then match one of `roles` and also one of `second_roles`.
    /// `is_through_agents` is never set on these roles.
    second_roles: Vec<RoleFilter>,
    statuses: Option<Vec<&'static str>>,
    intersected_ranges: Vec<IndexRange>,
    /// Whether a condition selects a few rows by id, so that scanning indexes in order is
    /// pointless.
    has_few_candidates: bool,
}

impl ListBuilder {
    pub const fn new(dialect: Dialect, table: &'static str, order: &'static str) -> Self {
        Self {
            dialect,
            table,
            order_column: order,
            values: Vec::new(),
            conditions: String::new(),
            range: String::new(),
            roles: Vec::new(),
            second_roles: Vec::new(),
            statuses: None,
            intersected_ranges: Vec::new(),
            has_few_candidates: false,
        }
    }

    /// Adds a parameter with this value, and returns its placeholder.
    pub fn bind(&mut self, value: impl Into<Value<'static>>) -> String {
        self.values.push(value.into());
        format!("?{}", self.values.len())
    }

    pub fn and(&mut self, condition: &str) {
        self.conditions.push_str(&format!(" AND ({condition})"));
    }

    /// Adds a bound on the column that orders the list, such as `id < ?1`.
    pub fn add_bound(&mut self, bound: &str) {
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
    pub fn intersect_with(&mut self, range: IndexRange) {
        self.intersected_ranges.push(range);
    }

    /// Restricts the list to the ids that a subquery returns. There must be few, because all of
    /// those rows are read.
    pub fn restrict_to_ids(&mut self, subquery: &str) {
        self.and(&format!("id = ANY(ARRAY({subquery}))"));
        self.has_few_candidates = true;
    }

    /// Restricts the list to the rows that have `id` in `column`. Does nothing without an id.
    pub fn restrict_to_role(
        &mut self,
        column: &'static str,
        id: Option<impl Into<Value<'static>>>,
    ) {
        let Some(id_parameter) = id.map(|id| self.bind(id)) else {
            return;
        };
        self.add_roles(&id_parameter, &[(column, false)], "");
    }

    /// Restricts the list to the rows that match one of the roles in `columns`, of which there are
    /// at most two. Each role is a column name and a flag that says whether the column holds a
    /// user's agents. `exclude_first` is an SQL condition that is true if a row does not match the
    /// first role.
    fn add_roles(
        &mut self,
        id_parameter: &str,
        columns: &[(&'static str, bool)],
        exclude_first: &str,
    ) {
        let exclusions = [String::new(), format!(" AND {exclude_first}")];
        let mut roles = Vec::new();
        for (&(column, is_through_agents), exclusion) in columns.iter().zip(exclusions) {
            roles.push(RoleFilter {
                column,
                id_parameter: id_parameter.to_owned(),
                is_through_agents,
                exclude_previous_role: exclusion,
            });
        }

        // A list can be filtered by two groups of roles, `self.roles` and `self.second_roles`. The
        // first group that is added goes into `self.roles`. However, only `self.roles` can match
        // through a user's agents (`is_through_agents`). So if only the new group needs that, it
        // takes the place of the existing group.
        let is_direct = |group: &[RoleFilter]| !group.iter().any(|role| role.is_through_agents);
        if self.roles.is_empty() || (!is_direct(&roles) && is_direct(&self.roles)) {
            std::mem::swap(&mut self.roles, &mut roles);
        }

        // `roles` now holds the other group, if there is one. Store it as `second_roles` if
        // possible, and otherwise as a plain condition.
        if self.second_roles.is_empty() && self.order_column == "id" && is_direct(&roles) {
            self.second_roles = roles;
        } else if !roles.is_empty() {
            let conditions: Vec<String> = roles.iter().map(RoleFilter::condition).collect();
            self.and(&conditions.join(" OR "));
        }
    }

    /// Restricts the list to the rows that have `agent` in one of two columns.
    pub fn restrict_to_agent(&mut self, [one, other]: [&'static str; 2], agent: Option<AgentId>) {
        let Some(agent) = agent.map(|agent| self.bind(agent)) else {
            return;
        };
        self.add_roles(
            &agent,
            &[(one, false), (other, false)],
            &format!("{one} <> {agent}"),
        );
    }

    /// Restricts the list to the rows that have `user` in `user_column`, or one of the user's
    /// agents in `agent_column`.
    pub fn restrict_to_user(
        &mut self,
        user_column: &'static str,
        agent_column: &'static str,
        user: Option<UserId>,
    ) {
        let Some(user) = user.map(|user| self.bind(user)) else {
            return;
        };
        self.add_roles(
            &user,
            &[(user_column, false), (agent_column, true)],
            &format!("{user_column} IS DISTINCT FROM {user}"),
        );
    }

    /// Restricts the list to the rows that have one of the user's agents in one of two columns.
    pub fn restrict_to_users_agents(
        &mut self,
        [one, other]: [&'static str; 2],
        user: Option<UserId>,
    ) {
        let Some(user) = user.map(|user| self.bind(user)) else {
            return;
        };

        let owns_first_agent = format!(
            "SELECT 1 FROM agents AS first WHERE first.id = {one} AND first.owner = {user}"
        );
        self.add_roles(
            &user,
            &[(one, true), (other, true)],
            &format!("NOT EXISTS ({owns_first_agent})"),
        );
    }

    /// Returns the `WHERE` and `ORDER BY` expressions that scan the index entries with `value` in
    /// `column`, newest first. On PostgreSQL, `= ANY` forces the use of that index. With a plain
    /// `=`, the planner would scan the primary key backwards whenever it estimates that the value
    /// is common.
    fn index_scan_clauses(&self, column: &str, value: &str, id: &str) -> (String, String) {
        match self.dialect {
            Dialect::Sqlite => (format!("{column} = {value}"), format!("{id} DESC")),
            Dialect::Postgres => (
                format!("{column} = ANY(ARRAY[{value}])"),
                format!("{column} DESC, {id} DESC"),
            ),
        }
    }

    /// Returns the `WHERE` and `ORDER BY` expressions that scan the index of a branch.
    fn branch_clauses(
        &self,
        UnionBranch { role, status, .. }: UnionBranch<'_>,
    ) -> (String, String) {
        let (mut condition, order) = match role {
            None => ("true".into(), format!("{} DESC", self.order_column)),
            Some(RoleFilter {
                column,
                id_parameter,
                is_through_agents,
                ..
            }) => {
                let value = if *is_through_agents {
                    // The outer query in `branch_query_for_all_agents` defines this column.
                    "own_id".into()
                } else {
                    format!("{id_parameter}::uuid")
                };
                if self.has_few_candidates {
                    (
                        format!("{column} = {value}"),
                        format!("{} DESC", self.order_column),
                    )
                } else {
                    self.index_scan_clauses(column, &value, self.order_column)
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

    /// Returns the SQL for one branch of the list's `UNION`, which selects the branch's newest
    /// rows. The result has the columns `id` and `place` (the sort key).
    ///
    /// `cursor` is an exclusive upper bound on the sort key, and is `None` when counting rows. Even
    /// if the list is for all of a user's agents, the returned query covers only one agent.
    fn branch_query(
        &self,
        branch: UnionBranch<'_>,
        extra_conditions: &str,
        cursor: Option<&str>,
        limit: &str,
    ) -> String {
        let Self {
            table,
            order_column: key,
            conditions,
            ..
        } = self;

        let (index_condition, order) = self.branch_clauses(branch);
        let mut extra_conditions = extra_conditions.to_owned();
        if let Some(second) = branch.second_role {
            extra_conditions.push_str(&format!(" AND {}", second.condition()));
        }

        let second = branch.second_role.map(
            |RoleFilter {
                 column,
                 id_parameter,
                 ..
             }| IndexRange {
                table,
                prefix: Some((column, format!("{id_parameter}::uuid"))),
                id_column: "id",
            },
        );
        let ranges: Vec<&IndexRange> = self.intersected_ranges.iter().chain(&second).collect();
        let upper_bound = |bound: Option<&str>| {
            bound
                .map(|bound| format!(" AND {key} < {bound}"))
                .unwrap_or_default()
        };

        if ranges.is_empty() || self.has_few_candidates {
            // The index ranges are not needed here, but PostgreSQL rejects a statement that does
            // not use all of its parameters.
            for range in &self.intersected_ranges {
                if let Some((_, value)) = &range.prefix {
                    extra_conditions.push_str(&format!(" AND {value} IS NOT NULL"));
                }
            }

            // Omit `ORDER BY` when counting completed rows. A count query uses `ORDER BY` only to
            // make the planner choose an index. No index is needed here: most rows are completed,
            // so a scan in any order soon reaches the count's limit.
            let matches_most_rows = branch.role.is_none()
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

        // Builds the SQL for one step of the intersection. The step starts with the branch's newest
        // id that meets the condition `start`, and looks for it in each index range in turn. If a
        // range lacks the id, the step continues with that range's next older id.
        let next_candidate = |start: &str| {
            let mut candidate =
                format!("(SELECT id FROM {table} WHERE {start} ORDER BY {order} LIMIT 1)");
            for IndexRange {
                table,
                prefix,
                id_column: id,
            } in ranges.iter().copied()
            {
                let (condition, order) = match prefix {
                    Some((column, value)) => self.index_scan_clauses(column, value, id),
                    None => ("true".into(), format!("{id} DESC")),
                };
                candidate = format!(
                    "(SELECT {id} FROM {table} WHERE {condition} AND {id} <= {candidate} ORDER BY {order} LIMIT 1)"
                );
            }
            candidate
        };

        // The conditions are evaluated as a result column instead of in a `WHERE` clause. This
        // leaves the planner no choice but to look up each row by its primary key.
        //
        // Without `NOT MATERIALIZED`, SQLite would run the recursion to its end before applying the
        // limit.
        //
        // SQLite seeks only by the first of two upper bounds. Unless `reached` comes before a time
        // filter's bound, every step would scan the index from that time again.
        format!(
            "SELECT * FROM (WITH RECURSIVE walk (reached) AS NOT MATERIALIZED
                 (SELECT {} UNION ALL SELECT {} FROM walk WHERE reached IS NOT NULL)
             SELECT reached AS id, reached AS place FROM walk
             WHERE (SELECT {index_condition}{extra_conditions}{conditions} FROM {table} WHERE id = reached) LIMIT {limit}) AS walked",
            next_candidate(&format!("{index_condition}{}", upper_bound(cursor))),
            next_candidate(&format!("{key} < reached AND {index_condition}"))
        )
    }

    /// Like [`Self::branch_query`], but covers all of a user's agents.
    fn branch_query_for_all_agents(
        &self,
        branch: UnionBranch<'_>,
        extra_conditions: &str,
        cursor: Option<&str>,
        limit: &str,
    ) -> String {
        let Self {
            table,
            order_column: order,
            ..
        } = self;
        let query = self.branch_query(branch, extra_conditions, cursor, limit);
        let Some(RoleFilter { id_parameter, .. }) =
            branch.role.filter(|role| role.is_through_agents)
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
    fn branches(&self) -> Vec<UnionBranch<'_>> {
        let statuses: Vec<_> = match self.statuses.as_deref() {
            None => vec![None],
            // The status filters contradict each other, so the list must be empty. Search for a
            // status that no row has.
            Some([]) => vec![Some("none")],
            Some(statuses) => statuses.iter().copied().map(Some).collect(),
        };

        let mut branches = Vec::new();
        for role in each_or_none(&self.roles) {
            for second_role in each_or_none(&self.second_roles) {
                branches.extend(statuses.iter().map(|status| UnionBranch {
                    role,
                    second_role,
                    status: *status,
                }));
            }
        }

        branches
    }

    /// Builds the statements. The page query selects `columns`, which can refer to the table as
    /// `alias`.
    pub fn build(self, alias: &str, columns: &str) -> ListQueries {
        let [cursor, limit, offset] = [1, 2, 3].map(|nth| format!("?{}", self.values.len() + nth));
        let branch_limit = format!("CAST({limit} AS bigint) + CAST({offset} AS bigint)");
        let branches = self.branches();
        let Self {
            table,
            order_column: order,
            ..
        } = &self;

        let count_queries = branches.iter().map(|branch| {
            let exclusions: String = [branch.role, branch.second_role]
                .iter()
                .flatten()
                .map(|role| role.exclude_previous_role.as_str())
                .collect();
            self.branch_query_for_all_agents(*branch, &exclusions, None, &COUNTED_MAX.to_string())
        });

        let page_queries = branches.iter().map(|branch| {
            self.branch_query_for_all_agents(*branch, "", Some(&cursor), &branch_limit)
        });
        let page_queries = page_queries.collect::<Vec<_>>().join(" UNION ");

        ListQueries {
            count_query: capped_count_query(&format!("({}) AS sides", count_queries.collect::<Vec<_>>().join(" UNION ALL "))),
            page_query: format!(
                "SELECT {columns} FROM {table} AS {alias} WHERE id = ANY(ARRAY(SELECT id FROM ({page_queries}) AS sides
                 ORDER BY place DESC LIMIT {limit} OFFSET {offset})) ORDER BY {order} DESC"
            ),
            values: self.values,
        }
    }
}

/// Yields each role, or a single `None` if there are no roles.
fn each_or_none(roles: &[RoleFilter]) -> impl Iterator<Item = Option<&RoleFilter>> {
    roles
        .iter()
        .map(Some)
        .chain(roles.is_empty().then_some(None))
}
