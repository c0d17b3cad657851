//! Builds the query of a console list from the filters in the request. Values are always passed as
//! parameters, and never become part of the SQL text.

use std::collections::BTreeSet;

use muster_protocol::admin::ListFilter;
use muster_protocol::admin::stored::StoredRow;
use muster_protocol::base::ids::{AgentId, UserId};

use super::AdminPageResult;
use crate::sql::pages::{
    build_page, capped_count_query, id_upper_bound, page_rows, seq_to_cursor, seq_upper_bound,
};
use crate::sql::{Row, Sql, SqlFailure, Value};
use crate::types::{PageRequest, ResultPage};

/// Up to this many rows of one agent are checked one by one for whether a user may see them.
const SHORT_HISTORY_ROWS: u32 = 10_000;

/// The column by which a list is ordered and paged.
#[derive(Clone, Copy)]
pub enum SortColumn {
    /// A column that holds an id.
    Id(&'static str),
    /// A column that holds a sequence number.
    Seq(&'static str),
}

/// The tables, conditions and parameters of a query that is being built.
pub struct AdminSelect {
    tables: String,
    /// The SQL text after `FROM`, including the conditions.
    pub from_clause: String,
    pub values: Vec<Value<'static>>,
    /// The number of leading `values` that the conditions use. Later values belong to other parts
    /// of the query.
    condition_value_count: usize,
    /// One condition for each way in which a row can belong to the filter's user or agent, such as
    /// "is the client" and "is the provider". The query joins them with `OR`. They are also stored
    /// separately here, so that each can be queried through its own index.
    ///
    /// If the query filters by both a user and an agent, this holds only the agent's conditions,
    /// which match fewer rows.
    owner_branches: Vec<String>,
}

impl AdminSelect {
    pub fn from(tables: &str) -> Self {
        Self {
            tables: tables.to_owned(),
            from_clause: format!("{tables} WHERE true"),
            values: Vec::new(),
            condition_value_count: 0,
            owner_branches: Vec::new(),
        }
    }

    /// Replaces every `?` in the text with a parameter for the value.
    pub fn bind(&mut self, text: &str, value: impl Into<Value<'static>>) -> String {
        self.values.push(value.into());
        text.replace('?', &format!("?{}", self.values.len()))
    }

    pub fn and(&mut self, condition: &str) {
        self.from_clause.push_str(&format!(" AND ({condition})"));
        self.condition_value_count = self.values.len();
    }

    /// Adds the condition with `value` in place of each `?`. Does nothing if there is no value.
    pub fn and_if_some(&mut self, condition: &str, value: Option<impl Into<Value<'static>>>) {
        if let Some(value) = value {
            let condition = self.bind(condition, value);
            self.and(&condition);
        }
    }

    /// Restricts the query to the rows that belong to the filter's user and agent. The arguments
    /// name the columns that hold user ids and agent ids.
    pub fn restrict_to_owners(
        &mut self,
        filter: &ListFilter,
        user_columns: &[&str],
        agent_columns: &[&str],
    ) {
        self.restrict_to_user(filter.user, user_columns, agent_columns);
        self.restrict_to_agent(filter.agent, agent_columns);
    }

    pub fn restrict_to_user(
        &mut self,
        user: Option<UserId>,
        user_columns: &[&str],
        agent_columns: &[&str],
    ) {
        let is_user = |column: &&str| format!("{column} = ?");
        let is_users_agent =
            |column: &&str| format!("{column} = ANY(ARRAY(SELECT id FROM agents WHERE owner = ?))");
        if let Some(user) = user {
            self.and_any_branch(
                user_columns
                    .iter()
                    .map(is_user)
                    .chain(agent_columns.iter().map(is_users_agent)),
                user.into(),
            );
        }
    }

    pub fn restrict_to_agent(&mut self, agent: Option<AgentId>, agent_columns: &[&str]) {
        if let Some(agent) = agent {
            self.and_any_branch(
                agent_columns.iter().map(|column| format!("{column} = ?")),
                agent.into(),
            );
        }
    }

    fn and_any_branch(&mut self, branches: impl Iterator<Item = String>, value: Value<'static>) {
        let parameter = self.bind("?", value);
        self.owner_branches = branches
            .map(|branch| branch.replace('?', &parameter))
            .collect();
        self.and(&self.owner_branches.join(" OR "));
    }

    /// Returns a `FROM` clause that selects the candidate rows for one page. The owner filter is an
    /// `OR` of several conditions, and no single index returns the rows of an `OR` in order. Each
    /// condition therefore gets its own subquery, which selects its newest rows.
    fn candidates(&self, key: &str, page_clause: &str) -> String {
        if self.owner_branches.is_empty() || self.from_clause.contains(" INDEXED BY ") {
            return self.from_clause.clone();
        }

        let owner_condition = self.owner_branches.join(" OR ");
        let mut subqueries = Vec::new();
        for branch in &self.owner_branches {
            let branch_rows = self.from_clause.replacen(&owner_condition, branch, 1);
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
    pub fn search(&mut self, filter: &ListFilter, by_id: &str, columns: &[&str]) {
        match (filter.searched_id(), &filter.text) {
            (Some(id), _) => self.and_if_some(by_id, Some(id)),
            (None, Some(_)) if columns.is_empty() => self.and("false"),
            (None, Some(text)) => {
                let contains = join_with_or(
                    columns
                        .iter()
                        .map(|column| format!("strpos(lower({column}), ?) > 0")),
                );
                self.and_ignoring_case(&contains, text);
            }
            (None, None) => {}
        }
    }

    /// Adds a case-insensitive comparison with `text`. `condition` must compare `lower(...)` with
    /// `?`. The condition is repeated for each spelling of the text that `lower` may produce.
    pub fn and_ignoring_case(&mut self, condition: &str, text: &str) {
        let condition = join_with_or(
            case_variants(text)
                .into_iter()
                .map(|variant| self.bind(condition, variant)),
        );
        self.and(&condition);
    }

    pub async fn count(&self, sql: &Sql<'_>) -> Result<u64, SqlFailure> {
        sql.count(
            &format!("SELECT count(*) FROM {}", self.from_clause),
            &self.values,
        )
        .await
    }

    /// Reads a page by its offset. This is for sort orders whose key does not fit into a cursor.
    pub async fn page_by_offset(
        mut self,
        sql: &Sql<'_>,
        order: &str,
        request: &PageRequest,
        columns: &str,
        read: fn(&mut Row<'_>) -> Result<StoredRow, SqlFailure>,
    ) -> AdminPageResult {
        let total = sql
            .count(&capped_count_query(&self.from_clause), &self.values)
            .await?;

        let skipped = request.after.map_or(0, |_| seq_upper_bound(request));
        let limit = self.bind("?", page_rows(request));
        let offset = self.bind("?", skipped);
        let list = format!(
            "SELECT {columns} FROM {} ORDER BY {order} LIMIT {limit} OFFSET {offset}",
            self.from_clause
        );

        let rows = sql.many(&list, &self.values, read).await?;
        Ok(build_page(rows, request.limit, total, |_| {
            seq_to_cursor(skipped.unsigned_abs() + request.limit as u64)
        }))
    }

    /// Reads a page, newest first.
    pub async fn page(
        mut self,
        sql: &Sql<'_>,
        order: SortColumn,
        request: &PageRequest,
        columns: &str,
        read: impl Fn(&mut Row<'_>) -> Result<StoredRow, SqlFailure> + Send + Sync,
    ) -> AdminPageResult {
        let (key, upper_bound) = match order {
            SortColumn::Id(key) => (key, self.bind("?", id_upper_bound(request))),
            SortColumn::Seq(key) => (key, self.bind("?", seq_upper_bound(request))),
        };
        let limit = self.bind("?", page_rows(request));
        let page_clause = format!("AND {key} < {upper_bound} ORDER BY {key} DESC LIMIT {limit}");
        let list = format!(
            "SELECT {key}, {columns} FROM {} {page_clause}",
            self.candidates(key, &page_clause)
        );

        let read_with_key = |row: &mut Row<'_>| match order {
            SortColumn::Id(_) => Ok((row.take()?, read(row)?)),
            SortColumn::Seq(_) => Ok((seq_to_cursor(row.take()?), read(row)?)),
        };
        let rows = sql.many_with(&list, &self.values, read_with_key).await?;

        // If the first page holds all results, its length is the total, and no count is needed.
        // That saves a second table scan for a search with few results.
        let total = match request.after {
            None if rows.len() <= request.limit => rows.len() as u64,
            _ => {
                sql.count(
                    &capped_count_query(&self.from_clause),
                    &self.values[..self.condition_value_count],
                )
                .await?
            }
        };

        let ResultPage { items, next, .. } =
            build_page(rows, request.limit, total, |(key, _)| *key);
        Ok(ResultPage {
            items: items.into_iter().map(|(_, row)| row).collect(),
            total,
            next,
        })
    }
}

/// Returns an agent that the filter names and that belongs to the filter's user. The rows of that
/// agent are all the user's, so a list need not look at the user's other agents, which may be many.
pub async fn named_own_agent(
    sql: &Sql<'_>,
    filter: &ListFilter,
) -> Result<Option<AgentId>, SqlFailure> {
    let named_agents = [filter.agent, filter.from_agent, filter.to_agent];
    if filter.user.is_none() || named_agents == [None; 3] {
        return Ok(None);
    }

    let query = "SELECT id FROM agents WHERE id = ANY(?1) AND owner = ?2 LIMIT 1";
    let values = [
        Value::ids(named_agents.into_iter().flatten()),
        filter.user.into(),
    ];
    sql.optional(query, &values, |row| row.take()).await
}

/// Returns whether the filter names an agent that is in the two `columns` of only a few rows.
/// Checking those rows is faster than looking up the rows of each of a user's agents.
pub async fn names_agent_with_short_history(
    sql: &Sql<'_>,
    filter: &ListFilter,
    table: &str,
    [one, other]: [&str; 2],
) -> Result<bool, SqlFailure> {
    let excess_row = format!(
        "SELECT 1 FROM {table} WHERE {one} = ?1 UNION ALL SELECT 1 FROM {table} WHERE {other} = ?1
        LIMIT 1 OFFSET {SHORT_HISTORY_ROWS}"
    );
    for agent in [filter.agent, filter.from_agent, filter.to_agent]
        .into_iter()
        .flatten()
    {
        if !sql.exists(&excess_row, &[agent.into()]).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the condition that the agent in `column` belongs to the user in the parameter `user`.
pub fn is_owned_by(column: &str, user: &str) -> String {
    format!("(SELECT named.owner FROM agents named WHERE named.id = {column}) = {user}")
}

/// Paginates a list that is in memory. Returns the items on the requested page, and a
/// [`ResultPage`] that has the total and the cursor but no items yet. The caller adds them.
pub fn paginate_in_memory<T>(
    all: Vec<T>,
    request: &PageRequest,
) -> (Vec<T>, ResultPage<StoredRow>) {
    let skipped = request
        .after
        .map_or(0, |_| seq_upper_bound(request).unsigned_abs());
    let total = all.len() as u64;
    let end = skipped.saturating_add(request.limit as u64);

    let items = all
        .into_iter()
        .skip(usize::try_from(skipped).unwrap_or(usize::MAX))
        .take(request.limit);
    (
        items.collect(),
        ResultPage {
            items: Vec::new(),
            total,
            next: (end < total).then(|| seq_to_cursor(end)),
        },
    )
}

/// Returns the spellings to compare with SQL's `lower(column)` in a case-insensitive search for
/// `text`.
///
/// One spelling is not enough, because `lower` may leave non-ASCII letters such as `É` unchanged.
/// The result therefore has those letters as typed, in lower case, in upper case and capitalised.
pub fn case_variants(text: &str) -> BTreeSet<String> {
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

fn join_with_or(conditions: impl Iterator<Item = String>) -> String {
    conditions.collect::<Vec<_>>().join(" OR ")
}
