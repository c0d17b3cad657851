//! A usage query adds up rows of `task_usage`. This module divides those rows into pages of bounded
//! size, so that no single statement gets slower as the history grows.

use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::tags::{self, tag_id};
use muster_protocol::tasks::selection::CommonTaskFilters;

use crate::sql::{Sql, SqlFailure, Value, transaction, values};
use crate::tables::tasks::selection::{self, Bind};
use crate::{Store, StoreResult};

const PAGE_ROWS: usize = 10_000;
const PAGE_TASKS: usize = 1_000;

/// The id of a user, or of an agent that has no user.
type UsageOwnerId = [u8; 16];

/// A set of rows of `task_usage` that one statement adds up.
#[derive(Clone)]
pub enum UsagePage {
    /// One owner's rows in a time range.
    Period {
        owner: UsageOwnerId,
        from_ms: i64,
        before_ms: i64,
    },
    /// The rows of all owners whose ids lie strictly between two ids.
    Owners {
        after: UsageOwnerId,
        before: UsageOwnerId,
    },
    Tasks(Vec<TaskId>),
}

/// The owner and time range that a usage query covers. Without an owner, it covers all owners.
#[derive(Clone, Copy)]
pub struct UsageScope {
    owner: Option<UsageOwnerId>,
    from_ms: i64,
    before_ms: i64,
}

impl UsageScope {
    pub fn new(owner: Option<UsageOwnerId>, selection: &CommonTaskFilters) -> Self {
        Self {
            owner,
            from_ms: selection.created_after.unwrap_or_default().unix_ms(),
            before_ms: selection
                .created_before
                .map_or(i64::MAX, Timestamp::unix_ms),
        }
    }

    pub const fn has_one_owner(self) -> bool {
        self.owner.is_some()
    }

    fn condition(self, bind: Bind<'_>) -> String {
        let owner = self
            .owner
            .map(|owner| format!("u.owner = {} AND ", bind(owner.into())))
            .unwrap_or_default();
        format!(
            "{owner}u.at >= {} AND u.at < {}",
            bind(self.from_ms.into()),
            bind(self.before_ms.into())
        )
    }

    /// Returns the SQL condition that the row with the alias `u` is in this scope and on this page.
    pub fn page_condition(self, page: &UsagePage, bind: Bind<'_>) -> String {
        match *page {
            UsagePage::Period {
                owner,
                from_ms,
                before_ms,
            } => Self {
                owner: Some(owner),
                from_ms,
                before_ms,
            }
            .condition(bind),
            UsagePage::Owners { after, before } => {
                format!(
                    "u.owner > {} AND u.owner < {} AND {}",
                    bind(after.into()),
                    bind(before.into()),
                    self.condition(bind)
                )
            }
            // The `CASE` stops the planner from using the index on the owner instead of the one on
            // the task.
            UsagePage::Tasks(ref tasks) => format!(
                "u.task = ANY({}) AND CASE WHEN {} THEN 1 END = 1",
                bind(Value::ids(tasks.iter().copied())),
                self.condition(bind)
            ),
        }
    }

    /// Skips the owner's first `offset` rows in this time range, and returns the time of the next
    /// row.
    async fn time_at_offset(
        self,
        sql: &Sql<'_>,
        owner: UsageOwnerId,
        offset: usize,
    ) -> Result<Option<i64>, SqlFailure> {
        let query = format!(
            "SELECT at FROM task_usage WHERE owner = ?1 AND at >= ?2 AND at < ?3 ORDER BY owner, at LIMIT 1 OFFSET {offset}"
        );
        sql.optional(
            &query,
            &values![owner, self.from_ms, self.before_ms],
            |row| row.take(),
        )
        .await
    }

    /// If one of the selected tags is rare, returns all tasks that have it, so that only their
    /// usage rows have to be read. Returns `None` if it is cheaper to read all usage rows in the
    /// time range.
    async fn tasks_with_rare_tag(
        self,
        sql: &Sql<'_>,
        selection: &CommonTaskFilters,
    ) -> Result<Option<Vec<TaskId>>, SqlFailure> {
        let queries: Vec<_> = selection::required_tags(selection)
            .filter_map(tagged_tasks_query)
            .collect();
        for limit in [PAGE_TASKS, 10 * PAGE_TASKS, 100 * PAGE_TASKS] {
            for (query, value) in &queries {
                let query = format!("{query} LIMIT {limit}");
                let tasks = sql
                    .many(&query, std::slice::from_ref(value), |row| row.take())
                    .await?;
                if tasks.len() < limit {
                    return Ok(Some(tasks));
                }
            }

            if let Some(owner) = self.owner
                && self.time_at_offset(sql, owner, 10 * limit).await?.is_none()
            {
                break;
            }
        }

        Ok(None)
    }

    /// Returns pages that together contain all of the scope's rows that can match the selection.
    pub async fn pages(
        self,
        store: &Store,
        selection: CommonTaskFilters,
    ) -> StoreResult<Vec<UsagePage>> {
        let has_tags =
            selection::required_tags(&selection).any(|tag| tagged_tasks_query(tag).is_some());
        if has_tags
            && let Some(tasks) = store
                .read_scan(transaction!(|sql| self
                    .tasks_with_rare_tag(sql, &selection)
                    .await))
                .await?
        {
            return Ok(tasks
                .chunks(PAGE_TASKS)
                .map(|tasks| UsagePage::Tasks(tasks.to_vec()))
                .collect());
        }

        let mut pages = Vec::new();
        // A query for all owners starts at the all-zero id, which can have rows too. Earlier
        // releases stored usage under that id if the worker and the task had different owners.
        let mut next_owner = Some(self.owner.unwrap_or_default());
        while let Some(owner) = next_owner.take() {
            let mut remaining = self;
            while remaining.from_ms < remaining.before_ms {
                let last_ms = store
                    .read_scan(transaction!(|sql| remaining
                        .time_at_offset(sql, owner, PAGE_ROWS)
                        .await))
                    .await?;
                let before_ms = last_ms.map_or(remaining.before_ms, |ms| ms + 1);
                pages.push(UsagePage::Period {
                    owner,
                    from_ms: remaining.from_ms,
                    before_ms,
                });
                remaining.from_ms = before_ms;
            }

            // Fill one page with as many of the following owners as fit on it completely. The next
            // iteration handles the first owner that does not fit.
            if self.owner.is_none() {
                next_owner = store
                    .read_scan(transaction!(|sql| owner_after_page(sql, owner).await))
                    .await?;
                pages.push(UsagePage::Owners {
                    after: owner,
                    before: next_owner.unwrap_or([0xFF; 16]),
                });
            }
        }

        Ok(pages)
    }
}

/// Returns the query for all tasks with a tag, and the query's parameter. Returns `None` if the tag
/// is a capability, because too many tasks usually share one.
fn tagged_tasks_query((name, value): (&str, &str)) -> Option<(&'static str, Value<'static>)> {
    Some(match name {
        tags::CAPABILITY => return None,
        tags::USER => (
            "SELECT id FROM tasks WHERE external_client = ?1",
            value.to_owned().into(),
        ),
        tags::CONVERSATION => (
            "SELECT task FROM turns WHERE conversation = ?1 UNION SELECT id FROM tasks WHERE conversation = ?1 AND parent IS NOT NULL",
            value.parse::<ConversationId>().ok().into(),
        ),
        _ => (
            "SELECT task FROM task_tags WHERE tag = ?1",
            tag_id(name, value).into(),
        ),
    })
}

/// Finds the end of a page that contains the usage rows of the owners after `after`. Returns the
/// first owner whose rows no longer fit completely.
async fn owner_after_page(
    sql: &Sql<'_>,
    after: UsageOwnerId,
) -> Result<Option<UsageOwnerId>, SqlFailure> {
    let query = format!(
        "SELECT owner FROM task_usage WHERE owner > ?1 ORDER BY owner LIMIT 1 OFFSET {PAGE_ROWS}"
    );
    sql.optional(&query, &values![after], |row| row.take())
        .await
}
