//! Builds the statements of a list.
//!
//! A row belongs to a list through one of its *sides*, such as its client or its provider, and each
//! side has an index in list order. A page reads at most one page of ids for each side, agent and
//! status, and then the rows of the newest.
//!
//! A filter with an index of its own may be much rarer than the side, or much more common. So a
//! *walk* alternates between the indexes, and jumps in each to the newest id that the one before
//! allows. It takes as many steps as the rarest has entries.

use muster_actors::ports::store::COUNTED_MAX;
use muster_protocol::base::ids::{AgentId, UserId};

use crate::sql::pages::counting;
use crate::sql::{Dialect, Value};

/// The statements of a list.
#[derive(Debug)]
pub struct List {
    /// The count query; its parameters are `values`.
    pub counting: String,
    /// The page query; its parameters are `values`, then the cursor id, the limit and the offset.
    pub listing: String,
    pub values: Vec<Value<'static>>,
}

/// One way for a row to belong to a list.
struct Side {
    /// The column that holds the agent or user id.
    column: &'static str,
    /// The SQL parameter with the agent or user id.
    whose: String,
    /// Whether `whose` is a user and the column holds that user's agents.
    is_through_agents: bool,
    /// Excludes the rows of the side before. A page does without, or it would pass over all of
    /// those.
    distinct: String,
}

impl Side {
    fn condition(&self) -> String {
        let Self { column, whose, .. } = self;
        match self.is_through_agents {
            true => format!("{column} IN (SELECT id FROM agents WHERE owner = {whose})"),
            false => format!("{column} = {whose}"),
        }
    }
}

/// The entries of an index in list order that have one value.
pub struct Entries {
    pub table: &'static str,
    /// The index's first column, with its value. `None` if the index has only the ids.
    pub prefix: Option<(&'static str, String)>,
    /// The column with the listed row's id.
    pub id: &'static str,
}

/// The rows of one side of each group that have one status.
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
    sides: Vec<Side>,
    /// A second group of sides, which is walked. Its columns hold the id itself.
    second_sides: Vec<Side>,
    statuses: Option<Vec<&'static str>>,
    walked: Vec<Entries>,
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

    /// Returns the value's parameter.
    pub fn value(&mut self, value: impl Into<Value<'static>>) -> String {
        self.values.push(value.into());
        format!("?{}", self.values.len())
    }

    pub fn and(&mut self, condition: &str) {
        self.conditions.push_str(&format!(" AND ({condition})"));
    }

    /// Adds a condition such as `id < ?1`.
    pub fn within(&mut self, bound: &str) {
        self.range.push_str(&format!(" AND {bound}"));
    }

    /// Keeps the rows with one of these statuses. They are part of the text, so that no plan is
    /// made for another status.
    pub fn statuses(&mut self, wanted: &[&'static str]) {
        self.statuses
            .get_or_insert_with(|| wanted.to_vec())
            .retain(|status| wanted.contains(status));
    }

    /// Finds the rows through these entries. A condition still has to select them.
    pub fn walk(&mut self, entries: Entries) {
        self.walked.push(entries);
    }

    /// Keeps the rows whose ids this query gives. They are few, and all are read.
    pub fn among(&mut self, ids: &str) {
        self.and(&format!("id = ANY(ARRAY({ids}))"));
        self.is_narrow = true;
    }

    /// Rows must have this id in `column`.
    pub fn role(&mut self, column: &'static str, id: Option<impl Into<Value<'static>>>) {
        let Some(whose) = id.map(|id| self.value(id)) else {
            return;
        };
        self.add_sides(&whose, &[(column, false)], "");
    }

    /// Rows must have one of these sides. `distinct` excludes the rows of the first from the
    /// second.
    fn add_sides(&mut self, whose: &str, columns: &[(&'static str, bool)], distinct: &str) {
        let side = |(&(column, is_through_agents), distinct)| Side {
            column,
            whose: whose.to_owned(),
            is_through_agents,
            distinct,
        };

        let mut sides: Vec<Side> = columns
            .iter()
            .zip([String::new(), format!(" AND {distinct}")])
            .map(side)
            .collect();
        let is_direct = |sides: &[Side]| !sides.iter().any(|side| side.is_through_agents);
        if self.sides.is_empty() || !is_direct(&sides) && is_direct(&self.sides) {
            std::mem::swap(&mut self.sides, &mut sides);
        }

        if self.second_sides.is_empty() && self.order == "id" && is_direct(&sides) {
            self.second_sides = sides;
        } else if !sides.is_empty() {
            self.and(
                &sides
                    .iter()
                    .map(Side::condition)
                    .collect::<Vec<_>>()
                    .join(" OR "),
            );
        }
    }

    /// Rows must name the agent on one of two sides.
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

    /// Rows must be the user's own, or name an agent of the user.
    pub fn user(&mut self, own: &'static str, agent: &'static str, user: Option<UserId>) {
        let Some(user) = user.map(|user| self.value(user)) else {
            return;
        };
        self.add_sides(
            &user,
            &[(own, false), (agent, true)],
            &format!("{own} IS DISTINCT FROM {user}"),
        );
    }

    /// Rows must name an agent of the user on one of two sides.
    pub fn user_of_either(&mut self, [one, other]: [&'static str; 2], user: Option<UserId>) {
        let Some(user) = user.map(|user| self.value(user)) else {
            return;
        };

        let is_first = format!(
            "SELECT 1 FROM agents AS first WHERE first.id = {one} AND first.owner = {user}"
        );
        self.add_sides(
            &user,
            &[(one, true), (other, true)],
            &format!("NOT EXISTS ({is_first})"),
        );
    }

    /// The condition that `column` has a value, and the order of its entries from the newest. With
    /// a plain `=`, PostgreSQL would read the primary key backwards whenever it takes the value for
    /// a common one.
    fn newest(&self, column: &str, value: &str, id: &str) -> (String, String) {
        match self.dialect {
            Dialect::Sqlite => (format!("{column} = {value}"), format!("{id} DESC")),
            Dialect::Postgres => (
                format!("{column} = ANY(ARRAY[{value}])"),
                format!("{column} DESC, {id} DESC"),
            ),
        }
    }

    /// The condition for a part's rows, and their order.
    fn index_of(&self, Part { side, status, .. }: Part<'_>) -> (String, String) {
        let (mut condition, order) = match side {
            None => ("true".into(), format!("{} DESC", self.order)),
            Some(Side {
                column,
                whose,
                is_through_agents,
                ..
            }) => {
                let value = if *is_through_agents {
                    "own_id".into()
                } else {
                    format!("{whose}::uuid")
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
        condition.push_str(match status.filter(|_| side.is_none()) {
            Some("failed" | "cancelled") => " AND status IN ('failed', 'cancelled')",
            Some("pending" | "in_progress") => " AND status IN ('pending', 'in_progress')",
            _ => "",
        });
        condition.extend(status.map(|status| format!(" AND status = '{status}'")));
        (condition + &self.range, order)
    }

    /// The columns `id` and `place` of a part's newest rows, for one agent of a user.
    fn ids(&self, part: Part<'_>, more: &str, below: Option<&str>, limit: &str) -> String {
        let Self {
            table,
            order: key,
            conditions,
            ..
        } = self;

        let (index, order) = self.index_of(part);
        let more = part.second.map_or(more.to_owned(), |second| {
            format!("{more} AND {}", second.condition())
        });
        let second = part.second.map(|Side { column, whose, .. }| Entries {
            table,
            prefix: Some((column, format!("{whose}::uuid"))),
            id: "id",
        });
        let walked: Vec<&Entries> = self.walked.iter().chain(&second).collect();
        let before = |bound: Option<&str>| {
            bound
                .map(|bound| format!(" AND {key} < {bound}"))
                .unwrap_or_default()
        };

        if walked.is_empty() || self.is_narrow {
            // PostgreSQL refuses a statement that does not use all of its parameters.
            let unused = self
                .walked
                .iter()
                .filter_map(|entries| entries.prefix.as_ref());
            let more = unused.fold(more, |more, (_, value)| {
                format!("{more} AND {value} IS NOT NULL")
            });

            // The order only serves to choose an index for a count. Most rows are completed, so any
            // order finds those at once.
            let is_most_rows =
                part.side.is_none() && part.status == Some("completed") && self.range.is_empty();
            let order = if below.is_none() && is_most_rows {
                String::new()
            } else {
                format!("ORDER BY {order}")
            };

            return format!(
                "SELECT id, {key} AS place FROM {table} WHERE {index}{more}{conditions}{} {order} LIMIT {limit}",
                before(below)
            );
        }

        let step = |bound: Option<&str>| {
            let first = format!(
                "(SELECT id FROM {table} WHERE {index}{} ORDER BY {order} LIMIT 1)",
                before(bound)
            );
            walked.iter().fold(first, |at_most, Entries { table, prefix, id }| {
                let (condition, order) = match prefix {
                    Some((column, value)) => self.newest(column, value, id),
                    None => ("true".into(), format!("{id} DESC")),
                };
                format!("(SELECT {id} FROM {table} WHERE {condition} AND {id} <= {at_most} ORDER BY {order} LIMIT 1)")
            })
        };

        // As a column, the conditions cannot make a planner look the row up by anything but its
        // key. Without NOT MATERIALIZED, SQLite would walk to the end before it applies the limit.
        format!(
            "SELECT * FROM (WITH RECURSIVE walk (reached) AS NOT MATERIALIZED
                 (SELECT {} UNION ALL SELECT {} FROM walk WHERE reached IS NOT NULL)
             SELECT reached AS id, reached AS place FROM walk
             WHERE (SELECT {index}{more}{conditions} FROM {table} WHERE id = reached) LIMIT {limit}) AS walked",
            step(below),
            step(Some("reached"))
        )
    }

    /// Like [`Self::ids`], for all of a user's agents.
    fn ids_of_all(&self, part: Part<'_>, more: &str, below: Option<&str>, limit: &str) -> String {
        let Self { table, order, .. } = self;
        let ids = self.ids(part, more, below, limit);
        let Some(Side { whose, .. }) = part.side.filter(|side| side.is_through_agents) else {
            return format!("SELECT * FROM ({ids}) AS side");
        };

        let own = format!("(SELECT id AS own_id FROM agents WHERE owner = {whose}) AS own");
        match self.dialect {
            Dialect::Postgres => {
                format!("SELECT side.* FROM {own} CROSS JOIN LATERAL ({ids}) AS side")
            }
            // SQLite has no LATERAL.
            Dialect::Sqlite => format!(
                "SELECT picked.id, picked.{order} AS place FROM {own} CROSS JOIN {table} AS picked
                 WHERE picked.id IN (SELECT id FROM ({ids}))"
            ),
        }
    }

    fn parts(&self) -> Vec<Part<'_>> {
        let statuses: Vec<_> = match self.statuses.as_deref() {
            None => vec![None],
            Some([]) => vec![Some("none")],
            Some(statuses) => statuses.iter().copied().map(Some).collect(),
        };
        let mut parts = Vec::new();
        for side in each_or_none(&self.sides) {
            for second in each_or_none(&self.second_sides) {
                parts.extend(statuses.iter().map(|status| Part {
                    side,
                    second,
                    status: *status,
                }));
            }
        }

        parts
    }

    /// `columns` may call the table by the name `alias`.
    pub fn build(self, alias: &str, columns: &str) -> List {
        let [after, rows, skipped] = [1, 2, 3].map(|nth| format!("?{}", self.values.len() + nth));
        let most = format!("CAST({rows} AS bigint) + CAST({skipped} AS bigint)");
        let parts = self.parts();
        let Self { table, order, .. } = &self;
        let counted = parts.iter().map(|part| {
            let distinct: String = [part.side, part.second]
                .iter()
                .flatten()
                .map(|side| side.distinct.as_str())
                .collect();
            self.ids_of_all(*part, &distinct, None, &COUNTED_MAX.to_string())
        });

        let listed = parts
            .iter()
            .map(|part| self.ids_of_all(*part, "", Some(&after), &most));
        let listed = listed.collect::<Vec<_>>().join(" UNION ");
        List {
            counting: counting(&format!("({}) AS sides", counted.collect::<Vec<_>>().join(" UNION ALL "))),
            listing: format!(
                "SELECT {columns} FROM {table} AS {alias} WHERE id = ANY(ARRAY(SELECT id FROM ({listed}) AS sides
                 ORDER BY place DESC LIMIT {rows} OFFSET {skipped})) ORDER BY {order} DESC"
            ),
            values: self.values,
        }
    }
}

fn each_or_none(sides: &[Side]) -> impl Iterator<Item = Option<&Side>> {
    sides
        .iter()
        .map(Some)
        .chain(sides.is_empty().then_some(None))
}
