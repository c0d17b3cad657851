//! Builds the SQL conditions that select tasks by tag, error and age. All task lists use them, and
//! so do bulk actions, which retry, cancel, release or answer all selected tasks.
//!
//! A task's *record* is the JSON document in its column `queue`. Conditions on the record are
//! returned as a [`RecordFilter`], which is checked in Rust.

use muster_protocol::base::ids::ConversationId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::bulk::BulkOperation;
use muster_protocol::tasks::record::tags::{self, tag_id};
use muster_protocol::tasks::selection::CommonTaskFilters;

use crate::sql::Value;
use crate::sql::pages::saturating_i64;
use crate::tables::json_markers::{RecordFilter, TaskMarker};

/// Adds a value to a query's parameters, and returns its placeholder, such as `?3`.
pub type Bind<'a> = &'a mut dyn FnMut(Value<'static>) -> String;

const UNSUCCESSFUL: &str = "status IN ('failed', 'cancelled')";

/// Returns the lowest id of a task created at this time. A task id begins with its creation time,
/// and so do the ids of messages and ledger entries.
pub fn first_id_bytes_at(at: Timestamp) -> [u8; 16] {
    (u128::from(at.unix_ms_unsigned()) << 80).to_be_bytes()
}

/// Returns the time with which an id begins. This is the inverse of [`first_id_bytes_at`].
pub fn creation_time(id: [u8; 16]) -> Timestamp {
    Timestamp::from_unix_ms(saturating_i64(u128::from_be_bytes(id) >> 80))
}

/// Like [`first_id_bytes_at`], as a query's parameter.
pub fn first_id_at(at: Timestamp) -> Value<'static> {
    first_id_bytes_at(at).into()
}

/// Returns the SQL condition that a task in `table` has a tag. The condition checks the candidate
/// tasks one by one. It does not start from the list of all tasks with the tag, because that list
/// may be huge.
pub fn has_tag(table: &str, name: &str, value: &str, bind: Bind<'_>) -> String {
    match name {
        tags::CAPABILITY => {
            let [given, lower] =
                [value.to_owned(), value.to_lowercase()].map(|spelling| bind(spelling.into()));
            format!("({table}.capability = {given} OR lower({table}.capability) = {lower})")
        }
        tags::USER => format!(
            "{table}.external_client = {}",
            bind(value.to_owned().into())
        ),
        tags::CONVERSATION => {
            format!(
                "{table}.conversation = {}",
                bind(value.parse::<ConversationId>().ok().into())
            )
        }
        _ => format!(
            "(SELECT 1 FROM task_tags WHERE tag = {} AND task = {table}.id) IS NOT NULL",
            bind(tag_id(name, value).into())
        ),
    }
}

/// Returns the tags that a selection requires. Its error filters are also looked up as tags.
pub fn required_tags(selection: &CommonTaskFilters) -> impl Iterator<Item = (&str, &str)> {
    let errors = [
        (tags::ERROR_TYPE, &selection.error_type),
        (tags::FAILED_STEP, &selection.failed_step),
    ];
    selection.tags.iter().chain(
        errors
            .into_iter()
            .filter_map(|(name, text)| Some((name, text.as_deref()?))),
    )
}

/// Returns the selection's limits on creation time, as conditions on the task id column `id`.
pub fn time_bounds(id: &str, selection: &CommonTaskFilters, bind: Bind<'_>) -> Vec<String> {
    let bounds = [
        (">=", selection.created_after),
        ("<", selection.created_before),
    ];
    bounds
        .into_iter()
        .filter_map(|(operator, at)| Some(format!("{id} {operator} {}", bind(first_id_at(at?)))))
        .collect()
}

/// Returns all of the selection's conditions on the tasks in `table`.
pub fn conditions(table: &str, selection: &CommonTaskFilters, bind: Bind<'_>) -> Vec<String> {
    let mut all: Vec<String> = required_tags(selection)
        .map(|(name, value)| has_tag(table, name, value, bind))
        .collect();
    all.extend(time_bounds(&format!("{table}.id"), selection, bind));
    all
}

/// Returns the SQL condition that a task in `table` can be retried. The caller must also check the
/// task's record with [`NOT_ERASED`].
///
/// Three kinds of task are excluded:
///
/// * A child task, because it is continued by retrying its root task.
/// * The task of a hiring (a request to hire an agent), which has its own retry request.
/// * Any turn of a conversation but the latest, because a retry would rewind the conversation.
pub fn can_be_retried(table: &str) -> String {
    format!(
        "{table}.{UNSUCCESSFUL} AND {table}.parent IS NULL AND {table}.hiring IS NULL
        AND NOT EXISTS (SELECT 1 FROM retried_tasks r WHERE r.task = {table}.id)
        AND ({table}.conversation IS NULL OR {table}.id = (SELECT head FROM conversations c WHERE c.id = {table}.conversation))"
    )
}

/// A task whose input was erased with its conversation cannot be retried.
pub const NOT_ERASED: RecordFilter = RecordFilter::Except(TaskMarker::Erased);

/// Returns the SQL condition that a bulk action can still be applied to a task in `table`. The
/// caller must also check the task's record with [`record_filter`].
pub fn is_eligible_for(table: &str, action: &BulkOperation) -> String {
    match action {
        BulkOperation::Retry => can_be_retried(table),
        BulkOperation::Cancel | BulkOperation::Answer(_) => {
            format!("{table}.status IN ('pending', 'in_progress')")
        }
        BulkOperation::Release => {
            format!("(SELECT hold_reason FROM work WHERE work.id = {table}.id) IS NOT NULL")
        }
    }
}

/// Returns the extra filter that a bulk action needs, if any. The filter is checked in Rust,
/// against each selected task's JSON record (the column `queue`).
pub fn record_filter(
    action: &BulkOperation,
    selection: &CommonTaskFilters,
) -> Option<RecordFilter> {
    match action {
        BulkOperation::Retry => Some(NOT_ERASED),
        BulkOperation::Release => None,
        BulkOperation::Answer(answer) => Some(RecordFilter::OpenQuestion(answer.question.clone())),
        // A cleanup is a task that starts after another task has ended, for example to delete that
        // task's files. Cleanups are cancelled only by a selection that names their capability
        // (their kind of work).
        BulkOperation::Cancel if selection.tags.get(tags::CAPABILITY).is_some() => None,
        // Any other selection skips cleanup tasks. Cancelling a task starts its cleanups, and the
        // same bulk action would then cancel those too.
        BulkOperation::Cancel => Some(RecordFilter::Except(TaskMarker::Cleanup)),
    }
}

/// Returns the SQL condition that a row of `table` is a task with an open dispute. `tag` is the
/// parameter that holds [`muster_protocol::tasks::refunds::open_dispute_tag_id`].
pub fn is_disputed(table: &str, tag: &str) -> String {
    format!("(SELECT 1 FROM task_tags WHERE tag = {tag} AND task = {table}.id) IS NOT NULL")
}
