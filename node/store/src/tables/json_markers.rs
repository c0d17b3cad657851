//! Finds rows by searching the text of their JSON columns. All such searches are in this file, and
//! a test in `tests/tidy` forbids them elsewhere.
//!
//! A *marker* is a piece of text that appears in every stored document that meets some condition.
//! Other documents can contain the marker by accident, because they embed users' own JSON, such as
//! the schema of a question. A search therefore only finds candidates, and the caller must parse
//! each candidate to be sure. A query with a `LIMIT` uses [`crate::sql::filtered_scan`], so that
//! false matches do not shorten its page.
//!
//! Each marker lies within one field, so the order of the fields does not matter.
//!
//! The databases' JSON functions are not used, because one damaged row would fail the whole query.

use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::tasks::record::questions::Respondent;
use muster_protocol::tasks::record::queue_record::QueueRecord;

use crate::damage::Damage;
use crate::sql::row::Cell;
use crate::sql::{SqlFailure, Value};

/// Returns an SQL condition that is true if the JSON in `column` contains a given text. `marker` is
/// an SQL expression for that text. The caller must check each matching row against its parsed
/// document.
pub fn preselect(column: &str, marker: &str) -> String {
    format!("strpos({column}, {marker}) > 0")
}

/// Parses a task's JSON record, the column `tasks.queue`. Returns `None` if the column is NULL.
/// Invalid JSON is reported as damage, and also returns `None`.
///
/// Valid JSON with an unknown structure is an error. A newer node may have written it, so returning
/// `None` would hide an intact task.
pub fn parse_record(cell: Cell<'_>) -> Result<Option<QueueRecord>, SqlFailure> {
    match cell {
        Cell::Null => Ok(None),
        _ => cell.document_or_report(Damage::somewhere_in("tasks")),
    }
}

/// A fact about a task that is stored only in its record, the JSON column `tasks.queue`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskMarker {
    /// The task has an open question that only its owner may answer.
    AsksOwner,
    /// The task cleans up after another task.
    Cleanup,
    /// The task's content was erased with its conversation.
    Erased,
    /// The task is a conversation turn that was made from messages sent while an earlier turn was
    /// running.
    FollowUp,
    /// The task handles a message, an offer or a vote of another owner.
    FromStranger,
    /// The task descends from a task that another owner has submitted.
    ForeignAncestor,
    /// The task might have cleanups.
    HasCleanups,
    /// A worker has claimed the task at least once.
    HasWorkers,
    /// The task is a conversation turn whose message only the worker sees.
    Instruction,
    /// The task was cancelled because an ancestor failed.
    Orphaned,
    /// The task's deadline is suspended.
    Paused,
    /// The task is a retry of another task.
    Retry,
    /// Each claim of the task wakes its parent.
    WakesParent,
}

impl TaskMarker {
    #[cfg(test)]
    pub const ALL: [Self; 13] = [
        Self::AsksOwner,
        Self::Cleanup,
        Self::Erased,
        Self::FollowUp,
        Self::ForeignAncestor,
        Self::FromStranger,
        Self::HasCleanups,
        Self::HasWorkers,
        Self::Instruction,
        Self::Orphaned,
        Self::Paused,
        Self::Retry,
        Self::WakesParent,
    ];

    /// Returns the piece of JSON text that a task's record contains whenever this marker applies to
    /// the task.
    pub const fn text(self) -> &'static str {
        match self {
            Self::AsksOwner => r#""to":"owner""#,
            Self::Cleanup => r#""cleanup_of":"#,
            Self::Erased => r#""is_erased":true"#,
            Self::FollowUp => r#""is_follow_up":true"#,
            Self::FromStranger => r#""stranger":"#,
            Self::ForeignAncestor => r#""foreign_ancestor_count":"#,
            Self::HasCleanups => r#""has_cleanups":true"#,
            Self::HasWorkers => r#""workers":"#,
            Self::Instruction => r#""is_instruction":true"#,
            Self::Orphaned => r#""is_orphaned":true"#,
            Self::Paused => r#""paused_at":"#,
            Self::Retry => r#""retry_of":"#,
            Self::WakesParent => r#""wakes_parent":true"#,
        }
    }

    pub fn holds_for(self, record: &QueueRecord) -> bool {
        match self {
            Self::AsksOwner => record
                .waits
                .questions()
                .any(|question| question.to == Some(Respondent::Owner)),
            Self::Cleanup => record.cleanup_of.is_some(),
            Self::Erased => record.is_erased,
            Self::FollowUp => record.is_follow_up,
            Self::FromStranger => record.links.stranger.is_some(),
            Self::ForeignAncestor => record.links.foreign_ancestor_count > 0,
            Self::HasCleanups => record.has_cleanups,
            Self::HasWorkers => !record.recent_workers.is_empty(),
            Self::Instruction => record.is_instruction,
            Self::Orphaned => record.waits.is_orphaned,
            Self::Paused => record.waits.paused_at.is_some(),
            Self::Retry => record.retry_of.is_some(),
            Self::WakesParent => record.wakes_parent,
        }
    }

    /// Returns an SQL condition that searches the JSON record in `column` for this marker's text.
    /// It can also match by accident, so the caller must check each match.
    pub fn preselect(self, column: &str) -> String {
        preselect(column, &format!("'{}'", self.text()))
    }

    /// Returns an SQL expression whose value can be passed to [`Self::holds_in`]. The value is the
    /// record in `column` if the record contains the marker, and NULL otherwise. Most records
    /// therefore need not be sent or parsed.
    pub fn select_record_if_marked(self, column: &str) -> String {
        format!("CASE WHEN {} THEN {column} END", self.preselect(column))
    }

    /// Parses the task record in a cell, and returns whether this marker really applies to it.
    /// Returns `false` if the record is damaged.
    pub fn holds_in(self, cell: Cell<'_>) -> Result<bool, SqlFailure> {
        Ok(parse_record(cell)?.is_some_and(|record| self.holds_for(&record)))
    }
}

/// A filter of a task list that depends on each task's record.
#[derive(Clone, Debug)]
pub enum RecordFilter {
    Only(TaskMarker),
    Except(TaskMarker),
    /// Keeps the tasks that have an open question with this id.
    OpenQuestion(String),
}

impl RecordFilter {
    /// Returns an SQL condition that narrows down the rows for this filter. It may let through rows
    /// that do not pass the filter. Returns `None` if a text search cannot rule out any row. `bind`
    /// turns a value into a parameter.
    pub fn preselect(
        &self,
        column: &str,
        bind: impl FnOnce(Value<'static>) -> String,
    ) -> Option<String> {
        match self {
            Self::Only(marker) => Some(marker.preselect(column)),
            Self::Except(_) => None,
            Self::OpenQuestion(id) => Some(preselect(column, &bind(question_marker(id).into()))),
        }
    }

    /// Returns the SQL expression that a query must select to get the value for [`Self::accepts`].
    pub fn select_record(&self, column: &str) -> String {
        match self {
            Self::Except(marker) => marker.select_record_if_marked(column),
            Self::Only(_) | Self::OpenQuestion(_) => column.to_owned(),
        }
    }

    pub fn accepts(&self, cell: Cell<'_>) -> Result<bool, SqlFailure> {
        match self {
            Self::Only(marker) => marker.holds_in(cell),
            Self::Except(marker) => Ok(!marker.holds_in(cell)?),
            Self::OpenQuestion(id) => Ok(parse_record(cell)?.is_some_and(|record| {
                record
                    .waits
                    .questions()
                    .any(|open| open.id == *id && !open.is_for_provider())
            })),
        }
    }
}

/// Returns the text that `tasks.queue` contains if the task has an open question with this id.
pub fn question_marker(question_id: &str) -> String {
    format!(r#""id":{}"#, Json::from_value(question_id).as_str())
}

/// Returns the text that `negotiations.offers` contains if this agent has made an offer.
pub fn offer_marker(agent: AgentId) -> String {
    format!(r#""agent_id":"{agent}""#)
}

/// Returns the text that `teams.body` contains if this agent has opened a vote.
pub fn vote_marker(agent: AgentId) -> String {
    format!(r#""opened_by":"{agent}""#)
}

/// Returns the text that `teams.body` contains if the team was created with this idempotency key.
pub fn creation_key_marker(key_hash: u64) -> String {
    format!(r#""created_with":{key_hash}"#)
}

/// Like [`preselect`], for a column that PostgreSQL stores as `bytea`, which `strpos` does not
/// accept. The parameter must be bound to a [`like_pattern`].
pub fn preselect_bytes(column: &str, parameter: &str) -> String {
    format!("{column} LIKE {parameter}")
}

/// Returns the pattern for [`preselect_bytes`]. The marker must not contain a backslash.
pub fn like_pattern(marker: &str) -> String {
    format!("%{marker}%")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_an_unknown_shape_fails_instead_of_hiding_its_task() {
        let holds = |record: &[u8]| TaskMarker::Erased.holds_in(Cell::Bytes(record));

        assert!(holds(br#"{"is_erased":"in a newer format"}"#).is_err());
        assert!(matches!(holds(br#"{"is_erased":tr"#), Ok(false)));
    }
}
