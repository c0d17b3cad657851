//! The conditions that select tasks by tag, error and age, for every list of tasks.

use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::bulk::Action;
use muster_protocol::tasks::record::tags::{self, tag_id};
use muster_protocol::tasks::selection::Selection;

use crate::sql::Value;

/// Turns a value into a parameter, and returns its mark.
pub type Bind<'a> = &'a mut dyn FnMut(Value<'static>) -> String;

const UNSUCCESSFUL: &str = "status IN ('failed', 'cancelled')";

/// The ids of tasks begin with their time.
fn first_id_at(at: Timestamp) -> Value<'static> {
    TaskId::from_bytes((u128::from(at.unix_ms_unsigned()) << 80).to_be_bytes()).into()
}

/// A tag is looked up for each task, because all tasks with that tag may be far too many to read.
pub fn has_tag(table: &str, name: &str, value: &str, bind: Bind<'_>) -> String {
    match name {
        tags::CAPABILITY => {
            let [given, lower] =
                [value.to_owned(), value.to_lowercase()].map(|form| bind(form.into()));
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

/// The tags that a selection asks for, with those for errors.
pub fn tags_of(selection: &Selection) -> impl Iterator<Item = (&str, &str)> {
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

/// The conditions on the column with the tasks' ids.
pub fn bounds(id: &str, selection: &Selection, bind: Bind<'_>) -> Vec<String> {
    let bounds = [
        (">=", selection.created_after),
        ("<", selection.created_before),
    ];
    bounds
        .into_iter()
        .filter_map(|(sign, at)| Some(format!("{id} {sign} {}", bind(first_id_at(at?)))))
        .collect()
}

/// The conditions on the tasks in `table`.
pub fn conditions(table: &str, selection: &Selection, bind: Bind<'_>) -> Vec<String> {
    let mut all: Vec<String> = tags_of(selection)
        .map(|(name, value)| has_tag(table, name, value, bind))
        .collect();
    all.extend(bounds(&format!("{table}.id"), selection, bind));
    all
}

/// A child is continued by its root's retry, a hiring has a retry of its own, and that of an
/// earlier turn would take its chat back.
pub fn awaits_retry(table: &str) -> String {
    // PostgreSQL takes a bare `= 0` for very rare, and would then read and sort all failed tasks.
    format!(
        "{table}.{UNSUCCESSFUL} AND {table}.parent IS NULL AND {table}.hiring IS NULL
        AND NOT EXISTS (SELECT 1 FROM retried_tasks r WHERE r.task = {table}.id)
        AND coalesce(strpos({table}.queue, '\"is_erased\":true') = 0, true)
        AND ({table}.conversation IS NULL OR {table}.id = (SELECT head FROM conversations c WHERE c.id = {table}.conversation))"
    )
}

/// The condition that a task in `table` may have an open question for its owner. It looks for text
/// in the task's record.
pub fn asks_owner(table: &str, bind: Bind<'_>) -> String {
    let for_owner = bind(r#""to":"owner""#.to_owned().into());
    format!(
        "{table}.status IN ('pending', 'in_progress') AND strpos({table}.queue, {for_owner}) > 0"
    )
}

/// The condition that spares cleanups in a bulk cancellation, which would otherwise end those that
/// it has just caused. A selection that names a capability means the cleanups of that capability
/// too.
pub fn spares_cleanups(table: &str, action: &Action, selection: &Selection) -> Option<String> {
    (matches!(action, Action::Cancel) && selection.tags.get(tags::CAPABILITY).is_none())
        .then(|| format!("coalesce(strpos({table}.queue, '{{\"cleanup_of\":') <> 1, true)"))
}

/// The condition that an action can still be done to a task in `table`.
pub fn admits(table: &str, action: &Action, bind: Bind<'_>) -> String {
    let is_open = format!("{table}.status IN ('pending', 'in_progress')");
    match action {
        Action::Retry => awaits_retry(table),
        Action::Cancel => is_open,
        Action::Answer(answer) => {
            // How an `OpenQuestion` begins in the task's record.
            let open = format!(
                "{{\"question\":{{\"id\":{},",
                Json::of(&answer.question).as_str()
            );
            format!(
                "{is_open} AND strpos({table}.queue, {}) > 0",
                bind(open.into())
            )
        }
    }
}
