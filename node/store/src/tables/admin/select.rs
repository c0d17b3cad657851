//! Builds a query from the filters that were given. Values are always parameters, never part of the
//! text.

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
    Id(&'static str),
    Seq(&'static str),
}

pub struct Select {
    tables: String,
    /// The text after `FROM`, with its conditions.
    pub rows: String,
    pub values: Vec<Value<'static>>,
    /// How many of the values the conditions use; later ones belong to columns.
    condition_values: usize,
    /// The alternatives of the narrowest condition on whose rows they are, each with an index of
    /// its own.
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

    /// Adds the condition if there is a value for its `?`.
    pub fn with(&mut self, condition: &str, value: Option<impl Into<Value<'static>>>) {
        if let Some(value) = value {
            let condition = self.bind(condition, value);
            self.and(&condition);
        }
    }

    /// Keeps the rows of the filter's user and agent, given the columns that name users and agents.
    pub fn belonging(&mut self, filter: &Filter, users: &[&str], agents: &[&str]) {
        self.of_user(filter.user, users, agents);
        self.of_agent(filter.agent, agents);
    }

    pub fn of_user(&mut self, user: Option<UserId>, users: &[&str], agents: &[&str]) {
        let is = |column: &&str| format!("{column} = ?");
        let is_owned =
            |column: &&str| format!("{column} = ANY(ARRAY(SELECT id FROM agents WHERE owner = ?))");
        if let Some(user) = user {
            self.either(
                users.iter().map(is).chain(agents.iter().map(is_owned)),
                user.into(),
            );
        }
    }

    pub fn of_agent(&mut self, agent: Option<AgentId>, agents: &[&str]) {
        if let Some(agent) = agent {
            self.either(
                agents.iter().map(|column| format!("{column} = ?")),
                agent.into(),
            );
        }
    }

    fn either(&mut self, sides: impl Iterator<Item = String>, value: Value<'static>) {
        let parameter = self.bind("?", value);
        self.sides = sides.map(|side| side.replace('?', &parameter)).collect();
        self.and(&self.sides.join(" OR "));
    }

    /// The rows that can be on a page. No index orders an `OR`, so each side gives its newest
    /// separately.
    fn candidates(&self, key: &str, newest: &str) -> String {
        if self.sides.is_empty() || self.rows.contains(" INDEXED BY ") {
            return self.rows.clone();
        }

        let either = self.sides.join(" OR ");
        let side = |side: &String| {
            format!(
                "SELECT * FROM (SELECT {key} FROM {} {newest}) AS side",
                self.rows.replacen(&either, side, 1)
            )
        };
        let sides: Vec<String> = self.sides.iter().map(side).collect();
        format!(
            "{} WHERE {key} IN ({})",
            self.tables,
            sides.join(" UNION ALL ")
        )
    }

    /// Applies the search text: to the condition `by_id` if it is an id, otherwise to these
    /// columns.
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

    pub fn with_any_case(&mut self, condition: &str, text: &str) {
        let condition = any(cases_of(text)
            .into_iter()
            .map(|form| self.bind(condition, form)));
        self.and(&condition);
    }

    pub async fn count(&self, sql: &Sql<'_>) -> Result<u64, Failure> {
        sql.count(&format!("SELECT count(*) FROM {}", self.rows), &self.values)
            .await
    }

    /// Reads a page in an order whose key does not fit into a cursor.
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
        let (key, below) = match order {
            Order::Id(key) => (key, self.bind("?", before(request))),
            Order::Seq(key) => (key, self.bind("?", place_after(request))),
        };
        let limit = self.bind("?", page_rows(request));
        let newest = format!("AND {key} < {below} ORDER BY {key} DESC LIMIT {limit}");
        let list = format!(
            "SELECT {key}, {columns} FROM {} {newest}",
            self.candidates(key, &newest)
        );

        let keyed = |row: &mut Row<'_>| match order {
            Order::Id(_) => Ok((row.take()?, read(row)?)),
            Order::Seq(_) => Ok((place_bytes(row.take()?), read(row)?)),
        };
        let rows = sql.many_with(&list, &self.values, keyed).await?;

        // A search that finds little has scanned the table; counting would scan it again.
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

/// The items of a page of a list that is in memory, and that page without them.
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

/// What SQL's `lower` may make of a text in any case. It may know only ASCII, so other letters are
/// tried as typed, lower, upper and capitalised.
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
            .map(|form| form.to_ascii_lowercase()),
    )
}

fn any(conditions: impl Iterator<Item = String>) -> String {
    conditions.collect::<Vec<_>>().join(" OR ")
}
