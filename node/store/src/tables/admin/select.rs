//! Builds the query of a console list from the filters in the request. Values are always passed as
//! parameters, and never become part of the SQL text.

use std::collections::BTreeSet;

use muster_actors::ports::store::{Page, PageRequest};
use muster_protocol::admin::Filter;
use muster_protocol::admin::stored::StoredRow;
use muster_protocol::base::ids::{AgentId, UserId};

use super::Rows;
use crate::sql::pages::{before, counting, page, page_rows, place_after, place_bytes};
use crate::sql::{Failure, Row, Sql, Value};

/// The column by which a list is ordered and paged.
#[derive(Clone, Copy)]
pub enum Order {
    /// A column that holds an id.
    Id(&'static str),
    /// A column that holds a sequence number.
    Seq(&'static str),
}

/// The tables, conditions and parameters of a query that is being built.
pub struct Select {
    tables: String,
    /// The text after `FROM`, with its conditions.
    pub rows: String,
    pub values: Vec<Value<'static>>,
    /// The number of leading `values` that the conditions use. Later values belong to other parts
    /// of the query.
    condition_values: usize,
    /// The branches of the `OR` condition that selects the rows of a user or agent, such as "is the
    /// client" and "is the provider". Each branch has its own index. If there are several such
    /// conditions, these are the branches of the last, which is the narrowest.
    sides: Vec<String>,
}

impl Select {
    pub fn from(tables: &str) -> Self {
        Self {
            tables: tables.to_owned(),
            rows: format!("{tables} WHERE true"),
            values: Vec::new(),
            condition_values: 0,
            sides: Vec::new(),
        }
    }

    /// Replaces every `?` in the text with a parameter for the value.
    pub fn bind(&mut self, text: &str, value: impl Into<Value<'static>>) -> String {
        self.values.push(value.into());
        text.replace('?', &format!("?{}", self.values.len()))
    }

    pub fn and(&mut self, condition: &str) {
        self.rows.push_str(&format!(" AND ({condition})"));
        self.condition_values = self.values.len();
    }

    /// Adds the condition with `value` in place of each `?`. Does nothing if there is no value.
    pub fn with(&mut self, condition: &str, value: Option<impl Into<Value<'static>>>) {
        if let Some(value) = value {
            let condition = self.bind(condition, value);
            self.and(&condition);
        }
    }

    /// Restricts the query to the rows that belong to the filter's user and agent. The arguments
    /// name the columns that hold user ids and agent ids.
    pub fn belonging(&mut self, filter: &Filter, user_columns: &[&str], agent_columns: &[&str]) {
        self.of_user(filter.user, user_columns, agent_columns);
        self.of_agent(filter.agent, agent_columns);
    }

    pub fn of_user(&mut self, user: Option<UserId>, user_columns: &[&str], agent_columns: &[&str]) {
        let is_user = |column: &&str| format!("{column} = ?");
        let is_users_agent =
            |column: &&str| format!("{column} = ANY(ARRAY(SELECT id FROM agents WHERE owner = ?))");
        if let Some(user) = user {
            self.either(
                user_columns
                    .iter()
                    .map(is_user)
                    .chain(agent_columns.iter().map(is_users_agent)),
                user.into(),
            );
        }
    }

    pub fn of_agent(&mut self, agent: Option<AgentId>, agent_columns: &[&str]) {
        if let Some(agent) = agent {
            self.either(
                agent_columns.iter().map(|column| format!("{column} = ?")),
                agent.into(),
            );
        }
    }

    fn either(&mut self, branches: impl Iterator<Item = String>, value: Value<'static>) {
        let parameter = self.bind("?", value);
        self.sides = branches
            .map(|branch| branch.replace('?', &parameter))
            .collect();
        self.and(&self.sides.join(" OR "));
    }

    /// Returns a `FROM` clause for the rows that can be on a page. No index can return the rows of
    /// an `OR` in order, so each branch selects its newest rows separately.
    fn candidates(&self, key: &str, page_clause: &str) -> String {
        if self.sides.is_empty() || self.rows.contains(" INDEXED BY ") {
            return self.rows.clone();
        }

        let owner_condition = self.sides.join(" OR ");
        let mut subqueries = Vec::new();
        for branch in &self.sides {
            let branch_rows = self.rows.replacen(&owner_condition, branch, 1);
            subqueries.push(format!(
                "SELECT * FROM (SELECT {key} FROM {branch_rows} {page_clause}) AS side"
            ));
        }

        format!(
            "{} WHERE {key} IN ({})",
            self.tables,
            subqueries.join(" UNION ALL ")
        )
    }

    /// Applies the filter's search text. If the text is an id, the condition `by_id` is used.
    /// Otherwise one of `columns` must contain the text.
    pub fn search(&mut self, filter: &Filter, by_id: &str, columns: &[&str]) {
        match (filter.id(), &filter.text) {
            (Some(id), _) => self.with(by_id, Some(id)),
            (None, Some(_)) if columns.is_empty() => self.and("false"),
            (None, Some(text)) => {
                let contains = any(columns
                    .iter()
                    .map(|column| format!("strpos(lower({column}), ?) > 0")));
                self.with_any_case(&contains, text);
            }
            (None, None) => {}
        }
    }

    /// Adds a condition that compares the result of SQL's `lower` with `?`, for any capitalization
    /// of `text`.
    pub fn with_any_case(&mut self, condition: &str, text: &str) {
        let condition = any(cases_of(text)
            .into_iter()
            .map(|variant| self.bind(condition, variant)));
        self.and(&condition);
    }

    pub async fn count(&self, sql: &Sql<'_>) -> Result<u64, Failure> {
        sql.count(&format!("SELECT count(*) FROM {}", self.rows), &self.values)
            .await
    }

    /// Reads a page by its offset. This is for sort orders whose key does not fit into a cursor.
    pub async fn page_by_offset(
        mut self,
        sql: &Sql<'_>,
        order: &str,
        request: &PageRequest,
        columns: &str,
        read: fn(&mut Row<'_>) -> Result<StoredRow, Failure>,
    ) -> Rows {
        let total = sql.count(&counting(&self.rows), &self.values).await?;

        let skipped = request.after.map_or(0, |_| place_after(request));
        let limit = self.bind("?", page_rows(request));
        let offset = self.bind("?", skipped);
        let list = format!(
            "SELECT {columns} FROM {} ORDER BY {order} LIMIT {limit} OFFSET {offset}",
            self.rows
        );

        let rows = sql.many(&list, &self.values, read).await?;
        Ok(page(rows, request.limit, total, |_| {
            place_bytes(skipped.unsigned_abs() + request.limit as u64)
        }))
    }

    /// Reads a page, newest first.
    pub async fn page(
        mut self,
        sql: &Sql<'_>,
        order: Order,
        request: &PageRequest,
        columns: &str,
        read: fn(&mut Row<'_>) -> Result<StoredRow, Failure>,
    ) -> Rows {
        let (key, upper_bound) = match order {
            Order::Id(key) => (key, self.bind("?", before(request))),
            Order::Seq(key) => (key, self.bind("?", place_after(request))),
        };
        let limit = self.bind("?", page_rows(request));
        let page_clause = format!("AND {key} < {upper_bound} ORDER BY {key} DESC LIMIT {limit}");
        let list = format!(
            "SELECT {key}, {columns} FROM {} {page_clause}",
            self.candidates(key, &page_clause)
        );

        let read_with_key = |row: &mut Row<'_>| match order {
            Order::Id(_) => Ok((row.take()?, read(row)?)),
            Order::Seq(_) => Ok((place_bytes(row.take()?), read(row)?)),
        };
        let rows = sql.many_with(&list, &self.values, read_with_key).await?;

        // If the first page holds all results, its length is the total. A search with few results
        // has scanned the table, and counting would scan it again.
        let total = match request.after {
            None if rows.len() <= request.limit => rows.len() as u64,
            _ => {
                sql.count(&counting(&self.rows), &self.values[..self.condition_values])
                    .await?
            }
        };

        let Page { items, next, .. } = page(rows, request.limit, total, |(key, _)| *key);
        Ok(Page {
            items: items.into_iter().map(|(_, row)| row).collect(),
            total,
            next,
        })
    }
}

/// Paginates a list that is in memory. Returns the items on the requested page, and an empty
/// [`Page`] with the total and the cursor, which the caller fills.
pub fn page_of<T>(all: Vec<T>, request: &PageRequest) -> (Vec<T>, Page<StoredRow>) {
    let skipped = request
        .after
        .map_or(0, |_| place_after(request).unsigned_abs());
    let total = all.len() as u64;
    let end = skipped.saturating_add(request.limit as u64);

    let items = all
        .into_iter()
        .skip(usize::try_from(skipped).unwrap_or(usize::MAX))
        .take(request.limit);
    (
        items.collect(),
        Page {
            items: Vec::new(),
            total,
            next: (end < total).then(|| place_bytes(end)),
        },
    )
}

/// Returns the strings that SQL's `lower` may produce from `text` in its various capitalizations.
///
/// `lower` may convert only ASCII letters. Other letters are therefore tried as typed, in lower
/// case, in upper case and capitalised.
pub fn cases_of(text: &str) -> BTreeSet<String> {
    let lower = text.to_lowercase();
    let capitalised = lower
        .chars()
        .take(1)
        .flat_map(char::to_uppercase)
        .chain(lower.chars().skip(1))
        .collect();
    BTreeSet::from(
        [text.to_owned(), text.to_uppercase(), capitalised, lower]
            .map(|variant| variant.to_ascii_lowercase()),
    )
}

fn any(conditions: impl Iterator<Item = String>) -> String {
    conditions.collect::<Vec<_>>().join(" OR ")
}
