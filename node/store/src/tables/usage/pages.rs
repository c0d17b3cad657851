//! Divides the rows that a sum needs into pages, so that no statement takes longer as the history
//! grows.

use muster_actors::ports::store::StoreResult;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::tags::{self, tag_id};
use muster_protocol::tasks::selection::Selection;

use crate::SqlStore;
use crate::sql::{Failure, Sql, Value, transaction, values};
use crate::tables::tasks::selection::{self, Bind};

const PAGE_ROWS: usize = 10_000;
const PAGE_TASKS: usize = 1_000;

type Owner = [u8; 16];

/// Rows of `task_usage`.
#[derive(Clone)]
pub enum Page {
    /// One owner's rows, from one time to before another.
    Period(Owner, i64, i64),
    /// The rows of all owners between two others.
    Owners(Owner, Owner),
    Tasks(Vec<TaskId>),
}

/// The owner and the period that a sum is about.
#[derive(Clone, Copy)]
pub struct Scope {
    owner: Option<Owner>,
    from_ms: i64,
    before_ms: i64,
}

impl Scope {
    pub fn new(owner: Option<Owner>, selection: &Selection) -> Self {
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

    /// The condition that the row `u` is in this scope and on this page.
    pub fn condition_for(self, page: &Page, bind: Bind<'_>) -> String {
        match *page {
            Page::Period(owner, from_ms, before_ms) => Self {
                owner: Some(owner),
                from_ms,
                before_ms,
            }
            .condition(bind),
            Page::Owners(after, before) => {
                format!(
                    "u.owner > {} AND u.owner < {} AND {}",
                    bind(after.into()),
                    bind(before.into()),
                    self.condition(bind)
                )
            }
            // The CASE keeps a planner from choosing the index by owner.
            Page::Tasks(ref tasks) => format!(
                "u.task = ANY({}) AND CASE WHEN {} THEN 1 END = 1",
                bind(Value::ids(tasks.iter().copied())),
                self.condition(bind)
            ),
        }
    }

    /// The time of the owner's row that follows so many others.
    async fn time_after(
        self,
        sql: &Sql<'_>,
        owner: Owner,
        rows: usize,
    ) -> Result<Option<i64>, Failure> {
        let query = format!(
            "SELECT at FROM task_usage WHERE owner = ?1 AND at >= ?2 AND at < ?3 ORDER BY owner, at LIMIT 1 OFFSET {rows}"
        );
        sql.optional(
            &query,
            &values![owner, self.from_ms, self.before_ms],
            |row| row.take(),
        )
        .await
    }

    /// The tasks with one of the selected tags, if those are fewer than the scope's rows.
    async fn few_tasks(
        self,
        sql: &Sql<'_>,
        selection: &Selection,
    ) -> Result<Option<Vec<TaskId>>, Failure> {
        let queries: Vec<_> = selection::tags_of(selection)
            .filter_map(tagged_tasks)
            .collect();
        for most in [PAGE_TASKS, 10 * PAGE_TASKS, 100 * PAGE_TASKS] {
            for (query, value) in &queries {
                let query = format!("{query} LIMIT {most}");
                let tasks = sql
                    .many(&query, std::slice::from_ref(value), |row| row.take())
                    .await?;
                if tasks.len() < most {
                    return Ok(Some(tasks));
                }
            }

            if let Some(owner) = self.owner
                && self.time_after(sql, owner, 10 * most).await?.is_none()
            {
                break;
            }
        }

        Ok(None)
    }

    pub async fn pages(self, store: &SqlStore, selection: Selection) -> StoreResult<Vec<Page>> {
        let has_tags = selection::tags_of(&selection).any(|tag| tagged_tasks(tag).is_some());
        if has_tags
            && let Some(tasks) = store
                .read_scan(transaction!(|sql| self.few_tasks(sql, &selection).await))
                .await?
        {
            return Ok(tasks
                .chunks(PAGE_TASKS)
                .map(|tasks| Page::Tasks(tasks.to_vec()))
                .collect());
        }

        let mut pages = Vec::new();
        // Under the lowest id, earlier releases stored what the workers of other owners reported.
        let mut next = Some(self.owner.unwrap_or_default());
        while let Some(owner) = next.take() {
            let mut rest = self;
            while rest.from_ms < rest.before_ms {
                let last_ms = store
                    .read_scan(transaction!(|sql| rest
                        .time_after(sql, owner, PAGE_ROWS)
                        .await))
                    .await?;
                let before_ms = last_ms.map_or(rest.before_ms, |ms| ms + 1);
                pages.push(Page::Period(owner, rest.from_ms, before_ms));
                rest.from_ms = before_ms;
            }

            if self.owner.is_none() {
                next = store
                    .read_scan(transaction!(|sql| owner_after_page(sql, owner).await))
                    .await?;
                pages.push(Page::Owners(owner, next.unwrap_or([0xFF; 16])));
            }
        }

        Ok(pages)
    }
}

/// The query for all tasks with a tag, and its parameter. A capability usually has too many.
fn tagged_tasks((name, value): (&str, &str)) -> Option<(&'static str, Value<'static>)> {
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

/// The first owner whose rows do not all fit on a page that begins behind `after`.
async fn owner_after_page(sql: &Sql<'_>, after: Owner) -> Result<Option<Owner>, Failure> {
    let query = format!(
        "SELECT owner FROM task_usage WHERE owner > ?1 ORDER BY owner LIMIT 1 OFFSET {PAGE_ROWS}"
    );
    sql.optional(&query, &values![after], |row| row.take())
        .await
}
