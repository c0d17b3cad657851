//! Lists the open questions that end users may not answer, so that the application's staff can
//! answer them.
//!
//! A task can ask a question and wait for the answer. `Respondent::Owner` means that only the
//! application that submitted the task may answer. `Respondent::Client` also allows the end user to
//! answer. `Respondent::Provider` asks the staff of the worker's owner instead.

use serde::Serialize;

use super::record::Task;
use super::record::questions::{QuestionKind, Respondent, TaskQuestion};
use super::record::tags::Tags;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::time::Timestamp;

/// An open question with `to: "owner"` or `to: "provider"`, and the task that asks it.
#[derive(Clone, Debug, Serialize, utoipa::ToSchema)]
pub struct StaffQuestion {
    /// The question's id within its task.
    pub id: String,
    pub kind: QuestionKind,
    pub to: Respondent,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prompt: Option<String>,
    /// A JSON Schema of the value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<Json>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub extra: Option<Json>,
    /// The task that asked the question. Send the answer to this task.
    pub task_id: TaskId,
    pub capability: String,
    pub external_client: Option<String>,
    pub tags: Tags,
    /// When the task was created.
    pub created_at: Timestamp,
}

impl StaffQuestion {
    /// Iterates over the open questions that this task asked with this value of `to`. A root task also
    /// holds copies of its descendants' questions. Those copies are skipped, so that each question
    /// is listed once.
    pub fn list_for_task(task: &Task, to: Respondent) -> impl Iterator<Item = Self> {
        let is_own =
            |question: &TaskQuestion| question.task_id.is_none_or(|asking| asking == task.id);
        let questions = task
            .all_open_questions()
            .filter(move |open| is_own(open) && open.to == Some(to));
        questions.map(move |question| Self {
            id: question.id.clone(),
            kind: question.kind,
            to,
            prompt: question.prompt.clone(),
            schema: question.schema.clone(),
            extra: question.extra.clone(),
            task_id: task.id,
            capability: task.capability.clone(),
            external_client: task.external_client.clone(),
            tags: task.tags.clone(),
            created_at: task.created_at,
        })
    }
}
