//! The data that the server sends when it assigns a task to this worker.
//!
//! Each assignment begins a new run of the task, which is called an *attempt*. The data consists of
//! the task itself, the options of this attempt, and the progress that earlier attempts saved.

use std::collections::HashMap;

use serde::Deserialize;
use serde_json::Value;

use crate::error::Result;
use crate::json::{
    into_record, items, object_or_default, objects_or_default, or_default, take_field, text,
};

/// The payload of a `task.assigned` event.
pub struct Assignment {
    pub task: AssignedTask,
    /// The task as JSON. Handlers borrow their input and metadata from it.
    pub task_json: Value,
    pub options: AttemptOptions,
    pub saved: SavedProgress,
}

impl Assignment {
    /// # Errors
    ///
    /// Fails if the payload does not identify a task.
    pub fn parse(mut payload: Value) -> Result<Self> {
        let task_json = take_field(&mut payload, "task");
        let mut checkpoint = take_field(&mut payload, "checkpoint");
        let saved = SavedProgress {
            first_page: take_field(&mut payload, "records"),
            checkpoint: take_field(&mut checkpoint, "state"),
        };

        Ok(Self {
            task: AssignedTask::deserialize(&task_json)?,
            task_json,
            options: into_record(payload),
            saved,
        })
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct AttemptOptions {
    /// The attempt's number, starting at 1.
    #[serde(deserialize_with = "or_default")]
    pub attempt: Option<u64>,
    /// The value from which the steps' idempotency keys are derived.
    #[serde(deserialize_with = "or_default")]
    pub key_seed: Option<String>,
    /// True if this process has kept the task, and no other process has had it since.
    #[serde(deserialize_with = "or_default")]
    pub is_kept: bool,
    /// The name of the task's conversation.
    #[serde(deserialize_with = "or_default")]
    pub conversation: Option<String>,
    /// The sequence number of the last chunk that earlier attempts wrote.
    #[serde(deserialize_with = "or_default")]
    pub last_seq: Option<u64>,
    /// True if a budget applies to the task.
    #[serde(deserialize_with = "or_default")]
    pub check_budget: bool,
    /// True if every budget of the task still allowed more usage when the task was assigned.
    #[serde(rename = "has_room", deserialize_with = "or_default")]
    pub is_within_budget: bool,
    /// True if another worker ran the previous attempt, or the conversation's previous task.
    #[serde(deserialize_with = "or_default")]
    pub moved: bool,
    /// True if the task's end user was chosen by another owner's agent that `takes_work_from` does
    /// not list.
    #[serde(deserialize_with = "or_default")]
    pub has_untrusted_user: bool,
}

/// The progress of earlier attempts. It is parsed when the handler starts, because it may be large.
pub struct SavedProgress {
    /// The first [`RecordPage`], or null if the task has no step records.
    pub first_page: Value,
    /// The task's checkpoint, or null. `replay::old_records` converts it to step records.
    pub checkpoint: Value,
}

/// The fields of a task that the library reads.
#[derive(Deserialize)]
pub struct AssignedTask {
    pub id: String,
    #[serde(default, deserialize_with = "or_default")]
    pub capability: String,
    #[serde(default, deserialize_with = "or_default")]
    pub client_agent_id: String,
    /// The id of the end user.
    #[serde(default, deserialize_with = "or_default")]
    pub external_client: Option<String>,
    #[serde(default, deserialize_with = "or_default")]
    pub conversation_id: Option<String>,
    /// True if a handler created this task by calling `Task::post` on the conversation.
    #[serde(default, deserialize_with = "or_default")]
    pub is_instruction: bool,
    #[serde(default, deserialize_with = "or_default")]
    pub parent_task_id: Option<String>,
    #[serde(default, deserialize_with = "or_default")]
    pub created_at: String,
    #[serde(default, deserialize_with = "or_default")]
    pub updated_at: String,
    /// The ids of all tasks that this task retries or continues, oldest first.
    #[serde(default, deserialize_with = "or_default")]
    pub earlier_task_ids: Vec<String>,
    /// The number of attempts that failed or were lost.
    #[serde(default, deserialize_with = "or_default")]
    pub tries: Option<u64>,

    #[serde(default, deserialize_with = "or_default")]
    pub price: Option<String>,
    #[serde(default, deserialize_with = "or_default")]
    pub up_to: Option<String>,
    #[serde(default, deserialize_with = "or_default")]
    pub charged: Option<String>,
    /// The status of the payment, which is `held` while the price is in escrow.
    #[serde(default, deserialize_with = "or_default")]
    pub escrow: String,
    #[serde(default, deserialize_with = "or_default")]
    pub agreement_id: Option<String>,

    /// The questions that are still open.
    #[serde(default, deserialize_with = "objects_or_default")]
    pub questions: Vec<OpenQuestionId>,
    /// The times at which questions expired, by question id.
    #[serde(default, deserialize_with = "or_default")]
    pub expired_questions: HashMap<String, String>,

    #[serde(default, deserialize_with = "object_or_default")]
    pub schedule: ScheduleRun,
    #[serde(default, deserialize_with = "object_or_default")]
    pub trigger: TaskTrigger,
    /// How the original task ended, if this task is its cleanup task. The server submits a cleanup
    /// task after the original task has ended. Other tasks do not have this field.
    #[serde(default, deserialize_with = "object_or_default")]
    pub outcome: OriginalOutcome,

    /// The error message, if the task's JSON could not be parsed. The server does not send this
    /// field. The worker's connection code adds it.
    #[serde(default, deserialize_with = "or_default")]
    pub unreadable: Option<String>,
}

impl AssignedTask {
    /// Returns the id of the first task in this task's chain of retries.
    pub fn work_id(&self) -> &str {
        self.earlier_task_ids.first().unwrap_or(&self.id)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct OpenQuestionId {
    #[serde(deserialize_with = "or_default")]
    pub id: String,
}

/// The run of a schedule that created a task.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ScheduleRun {
    #[serde(deserialize_with = "or_default")]
    pub name: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub due_at: Option<String>,
}

/// The message, offer or vote that created a task.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct TaskTrigger {
    #[serde(deserialize_with = "or_default")]
    pub from_agent_id: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub message_id: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct OriginalOutcome {
    #[serde(deserialize_with = "or_default")]
    pub task_id: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub status: String,
    pub output: Value,
    pub error: Value,
    /// The step to undo, if the cleanup task is an undo.
    #[serde(deserialize_with = "or_default")]
    pub undoing: Option<UndoneStep>,
}

#[derive(Deserialize)]
#[serde(from = "Value")]
pub struct UndoneStep {
    pub name: String,
    pub idempotency_key: String,
    pub is_finished: bool,
    pub result: Option<Value>,
}

/// Gives Python's tuples and dicts with number keys, and TypeScript's dates, their JSON form. The
/// other tagged values have none.
fn remove_tags(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_tags),
        Value::Object(fields) => fields.values_mut().for_each(remove_tags),
        _ => return,
    }

    let plain = match text(&value["$muster"]) {
        "tuple" | "Date" => Some(value["value"].take()),
        "dict" => items(&value["value"]).iter().map(field_of_pair).collect(),
        _ => None,
    };
    if let Some(plain) = plain {
        *value = plain;
    }
}

fn field_of_pair(pair: &Value) -> Option<(String, Value)> {
    let name = match &pair[0] {
        Value::Array(_) | Value::Object(_) => return None,
        Value::String(name) => name.clone(),
        scalar => scalar.to_string(),
    };
    Some((name, pair[1].clone()))
}

impl From<Value> for UndoneStep {
    fn from(mut undoing: Value) -> Self {
        let is_finished = undoing["finished"] == true;
        // A record omits a result of null, so a missing result is null too.
        let mut result = take_field(&mut undoing, "result");
        if undoing["state"]["as_text"] == true
            && let Ok(parsed) = text(&result).parse()
        {
            result = parsed;
        }
        if undoing["state"]["tagged"] == true {
            remove_tags(&mut result);
        }

        Self {
            name: text(&undoing["step"]).to_owned(),
            idempotency_key: text(&undoing["key"]).to_owned(),
            is_finished,
            result: is_finished.then_some(result),
        }
    }
}

/// One page of a task's step records.
#[derive(Deserialize)]
pub struct RecordPage {
    /// The records are not parsed yet, because `check_readable` must first confirm that the Rust
    /// library can read them.
    pub records: Vec<Value>,
    /// The number at which the next page starts.
    pub next: Option<u64>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_assignment_needs_only_the_id_of_its_task() {
        let task =
            json!({ "id": "t", "input": [1.5], "price": null, "questions": null, "new": {} });
        let assignment = Assignment::parse(json!({ "task": task, "records": null })).unwrap();
        assert_eq!(assignment.task.id, "t");
        assert_eq!(assignment.task.price, None);
        assert_eq!(assignment.task_json, task);

        assert!(Assignment::parse(json!({ "task": { "input": 1 } })).is_err());
    }

    fn parse(task: Value) -> AssignedTask {
        Assignment::parse(json!({ "task": task })).unwrap().task
    }

    #[test]
    fn an_undo_gets_a_result_only_from_a_finished_step() {
        let result = |undoing: Value| {
            let task = parse(json!({ "id": "u", "outcome": { "undoing": undoing } }));
            task.outcome.undoing.unwrap().result
        };
        assert_eq!(result(json!({ "finished": false })), None);
        assert_eq!(
            result(json!({ "finished": true, "result": "[1]" })),
            Some(json!("[1]"))
        );
        assert_eq!(
            result(json!({ "finished": true, "result": "[1]", "state": { "as_text": true } })),
            Some(json!([1]))
        );
        assert!(
            parse(json!({ "id": "u", "outcome": {} }))
                .outcome
                .undoing
                .is_none()
        );
    }
}
