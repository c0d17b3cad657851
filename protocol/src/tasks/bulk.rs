//! Validates requests that retry, cancel, release or answer all tasks that match a filter. Such a request
//! handles one page of tasks at a time.

use serde::{Deserialize, Serialize};

use super::record::questions::{AnswersRequest, TaskAnswer};
use super::record::tags::{CAPABILITY, Tags};
use super::record::{Task, TaskStatus};
use super::selection::{CommonTaskFilters, RawTaskFilters};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::base::json::{Json, given};
use crate::base::time::Timestamp;

/// What to do with each task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = BulkAction)]
pub enum BulkAction {
    /// Retries each failed task that has not been retried yet. Child tasks are skipped. A
    /// conversation turn is also skipped if the conversation already has a later turn.
    Retry,
    /// Cancels open tasks.
    Cancel,
    /// Lets held tasks continue.
    Release,
    /// Sends the same answer to every task that is waiting for an answer to the specified question.
    Answer,
}

/// Acts on the caller's tasks that match all filters. Unknown fields are rejected, because they may be misspelled filters.
#[derive(Clone, Debug, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BulkRequest {
    pub action: BulkAction,
    /// Counts the matching tasks without changing them.
    pub dry_run: Option<bool>,
    /// The `cursor` from the previous response.
    pub cursor: Option<String>,
    /// For `answer`: the question's id.
    pub question: Option<String>,
    /// The value for the `answer` action. Use `true` or `false` for an approval, or JSON that matches the question's
    /// schema. A string such as `no` or `40` is converted to the schema's type.
    #[serde(default, deserialize_with = "given")]
    pub value: Option<Json>,
    /// Filters by status. A bulk retry includes cancelled tasks only if this is `cancelled`.
    pub status: Option<TaskStatus>,
    /// The same filter as in `GET /tasks`.
    pub capability: Option<String>,
    /// The same filter as in `GET /tasks`.
    pub external_client: Option<String>,
    /// Filters by tags. Send an object, or a string in the format of `GET /tasks`.
    #[schema(value_type = Option<Object>)]
    pub tags: Option<Json>,
    /// The same filter as in `GET /tasks`.
    pub error_type: Option<String>,
    /// The same filter as in `GET /tasks`.
    pub failed_step: Option<String>,
    /// The same filter as in `GET /tasks`.
    pub created_after: Option<String>,
    /// The same filter as in `GET /tasks`.
    pub created_before: Option<String>,
}

/// A validated bulk action. Repeating a request does not affect a task twice, because each action
/// selects only the tasks that still need the action.
#[derive(Clone, Debug)]
pub enum BulkOperation {
    Retry,
    Cancel,
    Release,
    Answer(Box<TaskAnswer>),
}

impl BulkOperation {
    /// Builds the answer for one task. The value is validated against that task's question, because
    /// a wrong answer cannot be corrected later.
    pub fn answer_for_task(answer: &TaskAnswer, task: &Task) -> Result<AnswersRequest, Refusal> {
        let mut answer = answer.clone();
        let question = task
            .open_questions()
            .find(|open| open.id == answer.question);
        if let (Some(question), Some(value)) = (question, answer.value.as_mut()) {
            let message = "must be true or false for an approval. For other questions, it must match the question's schema";
            *value = question
                .coerce_value(value)
                .ok_or_else(|| invalid_field("value", message))?;
        }
        Ok(AnswersRequest::new(vec![answer]))
    }
}

fn invalid_field(field: &'static str, message: &str) -> Refusal {
    Refusal::field(ErrorCode::InvalidPayload, field, message)
}

impl BulkRequest {
    pub fn parse(&self, now: Timestamp) -> Result<(BulkOperation, CommonTaskFilters), Refusal> {
        let action = self.parse_operation()?;
        self.check_no_blank_filter()?;

        let mut filter = self.parse_filter(now)?;
        let capability_tag = self
            .capability
            .iter()
            .map(|name| (CAPABILITY.to_owned(), name.clone()));
        if self.capability.is_some() && filter.tags.iter().any(|(name, _)| name == CAPABILITY) {
            return Err(invalid_field(
                "capability",
                "the request specifies a capability in both `capability` and `tags`. Remove one of the two",
            ));
        }

        filter.tags = Tags::from_iter(capability_tag).with(&filter.tags);
        let has_other_filters = self.status.is_some() || self.external_client.is_some();
        if filter == CommonTaskFilters::default()
            && !has_other_filters
            && self.action == BulkAction::Cancel
        {
            return Err(Refusal::invalid(
                "this request would cancel all tasks. Add a filter, such as `tags` or `status`",
            ));
        }

        Ok((action, filter))
    }

    /// Returns the status to filter by. `None` means both `pending` and `in_progress`.
    #[must_use]
    pub fn status_filter(&self) -> Option<TaskStatus> {
        self.status
            .or((self.action == BulkAction::Retry).then_some(TaskStatus::Failed))
    }

    /// Rejects blank filters. A blank filter usually comes from an unset variable, and ignoring it
    /// would select more tasks than intended.
    fn check_no_blank_filter(&self) -> Result<(), Refusal> {
        let tags = self
            .tags
            .as_ref()
            .map(|tags| tags.as_str().trim_matches(['"', '{', '}', ' ']));
        let filters = [
            ("tags", tags),
            ("capability", self.capability.as_deref()),
            ("external_client", self.external_client.as_deref()),
            ("error_type", self.error_type.as_deref()),
            ("failed_step", self.failed_step.as_deref()),
            ("created_after", self.created_after.as_deref()),
            ("created_before", self.created_before.as_deref()),
        ];

        let blank = filters
            .into_iter()
            .find(|(_, text)| text.is_some_and(|text| text.trim().is_empty()));
        match blank {
            Some((field, _)) => Err(invalid_field(
                field,
                "is empty. Provide a value, or omit the field",
            )),
            None => Ok(()),
        }
    }

    fn parse_operation(&self) -> Result<BulkOperation, Refusal> {
        let is_retry = self.action == BulkAction::Retry;
        // A retry needs a failed or cancelled task. The other actions need an unfinished task.
        let is_wrong_status =
            |status: TaskStatus| status == TaskStatus::Completed || status.is_final() != is_retry;
        if self.status.is_some_and(is_wrong_status) {
            let message = if is_retry {
                "only failed or cancelled tasks can be retried. Set this filter to \"failed\" or \"cancelled\""
            } else {
                "must be \"pending\" or \"in_progress\", because this action applies only to open tasks"
            };
            return Err(invalid_field("status", message));
        }

        match (self.action, self.question.clone(), self.value.clone()) {
            (BulkAction::Retry, None, None) => Ok(BulkOperation::Retry),
            (BulkAction::Cancel, None, None) => Ok(BulkOperation::Cancel),
            (BulkAction::Release, None, None) => Ok(BulkOperation::Release),
            (BulkAction::Retry | BulkAction::Cancel | BulkAction::Release, ..) => {
                Err(invalid_field(
                    "action",
                    "must be \"answer\" when `question` or `value` is set",
                ))
            }
            (BulkAction::Answer, None, _) => Err(invalid_field(
                "question",
                "is missing. Set the `question` field to the id of the question to answer",
            )),
            (BulkAction::Answer, _, None) => Err(invalid_field("value", "is missing")),
            (BulkAction::Answer, Some(question), value) => {
                Ok(BulkOperation::Answer(Box::new(TaskAnswer {
                    question,
                    value,
                    ..TaskAnswer::default()
                })))
            }
        }
    }

    fn parse_filter(&self, now: Timestamp) -> Result<CommonTaskFilters, Refusal> {
        let tags = self
            .tags
            .as_ref()
            .map(|tags| tags.parse().unwrap_or_else(|_| tags.as_str().to_owned()));
        let raw_filter = RawTaskFilters {
            tags: tags.as_deref(),
            error_type: self.error_type.as_deref(),
            failed_step: self.failed_step.as_deref(),
            created_after: self.created_after.as_deref(),
            created_before: self.created_before.as_deref(),
        };
        raw_filter.parse(now)
    }
}

/// A task for which the action failed.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct BulkRefusal {
    pub task_id: TaskId,
    pub code: &'static str,
    pub message: String,
}

/// What a bulk request has done with one task.
#[derive(Debug)]
pub struct BulkChange {
    pub task_id: TaskId,
    /// The answer, after its conversion to the type that this task's question needs.
    pub answers: Option<AnswersRequest>,
}

/// The result of a bulk request.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct BulkResult {
    /// The tasks that matched before this request, counted up to 10,000.
    pub matching: u64,
    /// The tasks that this request has acted on; 100 at most.
    pub done: usize,
    pub refused: Vec<BulkRefusal>,
    /// The changes that `done` counts, for the audit log.
    #[serde(skip)]
    #[schema(ignore)]
    pub changes: Vec<BulkChange>,
    /// Repeat the request with this cursor until it is null.
    pub cursor: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_may_mean_something_else_is_refused() {
        let read = |text| {
            serde_json::from_str::<BulkRequest>(text)
                .unwrap()
                .parse(Timestamp::default())
        };

        for (text, field) in [
            (r#"{"action":"cancel"}"#, None),
            (r#"{"action":"retry","tags":{}}"#, Some("tags")),
            (r#"{"action":"retry","error_type":" "}"#, Some("error_type")),
            (r#"{"action":"retry","tags":{"org":null}}"#, Some("tags")),
            (r#"{"action":"retry","tags":["a"]}"#, Some("tags")),
            (r#"{"action":"retry","status":"completed"}"#, Some("status")),
            (r#"{"action":"cancel","status":"failed"}"#, Some("status")),
            (r#"{"action":"cancel","question":"refund"}"#, Some("action")),
            (r#"{"action":"answer","value":true}"#, Some("question")),
            (r#"{"action":"answer","question":"refund"}"#, Some("value")),
        ] {
            assert_eq!(read(text).unwrap_err().field.as_deref(), field, "{text}");
        }

        let (_, by_text) = read(r#"{"action":"cancel","tags":"org=7"}"#).unwrap();
        assert_eq!(
            by_text,
            read(r#"{"action":"cancel","tags":{"org":7}}"#).unwrap().1
        );
    }
}
