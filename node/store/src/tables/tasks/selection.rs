//! Builds the SQL conditions that select tasks by tag, error and age. All task lists use them, and
//! so do bulk actions, which retry, cancel, release or answer all selected tasks.

use muster_protocol::base::ids::ConversationId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::bulk::BulkOperation;
use muster_protocol::tasks::record::tags::{self, tag_id};
use muster_protocol::tasks::selection::CommonTaskFilters;

use super::flags::TaskFlag;
use crate::sql::Value;
use crate::sql::pages::saturating_i64;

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

/// Returns the SQL condition that a task in `table` can be retried.
///
/// These tasks are excluded:
///
/// * A task whose input was erased with its conversation.
/// * A child task, because it is continued by retrying its root task.
/// * The task of a hiring (a request to hire an agent), which has its own retry request.
/// * Any turn of a conversation but the latest, because a retry would rewind the conversation.
pub fn can_be_retried(table: &str) -> String {
    let is_erased = TaskFlag::Erased.is_set(table);
    format!(
        "{table}.{UNSUCCESSFUL} AND {table}.parent IS NULL AND {table}.hiring IS NULL AND NOT {is_erased}
        AND NOT EXISTS (SELECT 1 FROM retried_tasks r WHERE r.task = {table}.id)
        AND ({table}.conversation IS NULL OR {table}.id = (SELECT head FROM conversations c WHERE c.id = {table}.conversation))"
    )
}

/// Returns the SQL condition that a bulk action can still be applied to a task in `table`. For an
/// answer, the caller must also check that the task has asked the question with that id.
pub fn is_eligible_for(
    table: &str,
    action: &BulkOperation,
    selection: &CommonTaskFilters,
) -> String {
    let is_open = format!("{table}.status IN ('pending', 'in_progress')");
    match action {
        BulkOperation::Retry => can_be_retried(table),
        BulkOperation::Answer(_) => {
            format!("{is_open} AND {}", TaskFlag::AsksQuestion.is_set(table))
        }
        BulkOperation::Cancel if selection.tags.get(tags::CAPABILITY).is_some() => is_open,
        // Only a selection that names their capability cancels cleanups. Cancelling a task starts
        // its cleanups, and the same bulk action would then cancel those too.
        BulkOperation::Cancel => format!("{is_open} AND NOT {}", TaskFlag::Cleanup.is_set(table)),
        BulkOperation::Release => {
            format!("(SELECT hold_reason FROM work WHERE work.id = {table}.id) IS NOT NULL")
        }
    }
}

/// Returns the SQL condition that a row of `table` is a task with an open dispute. `tag` is the
/// parameter that holds [`muster_protocol::tasks::refunds::open_dispute_tag_id`].
pub fn is_disputed(table: &str, tag: &str) -> String {
    format!("(SELECT 1 FROM task_tags WHERE tag = {tag} AND task = {table}.id) IS NOT NULL")
}
