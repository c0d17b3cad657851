//! Conversations and their turns as clients see them.
//!
//! A `PartFolder` combines the streamed chunks of an answer into complete parts.

use serde::{Deserialize, Serialize};

use super::conversation::Conversation;
use super::request::TurnInput;
use crate::base::ids::{ConversationId, TaskId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::streams::fold::PartFolder;
use crate::tasks::lifecycle::event::JobEffect;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::questions::TaskQuestion;
use crate::tasks::record::{Task, TaskStatus};

/// A conversation.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct ConversationView {
    pub id: ConversationId,
    /// The name that the client chose.
    pub name: String,
    pub external_client: Option<String>,
    /// The title. Defaults to the beginning of the first message.
    pub title: String,
    pub metadata: Json,
    /// The turn that the next turn will follow.
    pub head_task_id: Option<TaskId>,
    /// Increases with every change. It is also used as the id of the conversation's events.
    pub version: u64,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

impl Conversation {
    #[must_use]
    pub fn view(&self) -> ConversationView {
        ConversationView {
            id: self.id,
            name: self.name.clone(),
            external_client: self.owner.external_client.clone(),
            title: self.title.clone(),
            metadata: self.metadata.clone(),
            head_task_id: self.head.map(|head| head.task),
            version: self.version,
            created_at: self.created_at,
            updated_at: self.updated_at,
        }
    }
}

/// A task's output, assembled from its chunks into complete parts such as texts and tool calls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssembledOutput {
    pub parts: Json,
    /// The sequence number of the last chunk that is included.
    pub last_seq: u64,
}

impl AssembledOutput {
    #[must_use]
    pub fn from_ended_task(fold: PartFolder, task: &Task) -> Self {
        Self {
            last_seq: fold.last_seq,
            parts: Json::from_value(&fold.into_final_parts(task.output.as_ref())),
        }
    }
}

/// A message and its answer.
#[derive(Clone, Debug, Serialize, utoipa::ToSchema)]
pub struct TurnView {
    /// The id of its task.
    pub id: TaskId,
    pub conversation_id: Option<ConversationId>,
    pub previous_task_id: Option<TaskId>,
    /// All turns that follow the same previous turn, including this turn, oldest first.
    pub siblings: Vec<TaskId>,
    pub status: TaskStatus,
    pub error: Option<Json>,
    /// `{id?, parts, extra?}`
    pub message: Option<Json>,
    /// True if `message` is an instruction. End users then receive `message` as `null`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub is_instruction: bool,
    pub options: Option<Json>,
    pub context: Option<Json>,
    /// The answer's parts, built from the chunks up to `last_seq`. Omitted in events.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<Object>>)]
    pub parts: Option<Json>,
    /// The open questions.
    pub questions: Vec<TaskQuestion>,
    /// True while the turn or one of its descendants waits for the turn's budget to be raised.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub is_waiting_for_budget: bool,
    /// True while the turn is held. A new message replaces a held turn.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub is_held: bool,
    /// The sequence number of the last output chunk that this view includes. To get the rest of the
    /// answer, read the task's stream after this number.
    pub last_seq: u64,
    pub created_at: Timestamp,
    /// True if a turn with the request's `key` already existed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub existed: bool,
}

impl TurnView {
    /// Builds the view of a turn, without the answer's parts.
    #[must_use]
    pub fn from_task(task: &Task, siblings: Vec<TaskId>) -> Self {
        let TurnInput {
            message,
            options,
            context,
            ..
        } = TurnInput::from_task(task);

        Self {
            id: task.id,
            conversation_id: task.conversation_if_turn(),
            previous_task_id: task.queue.links.previous,
            siblings,
            status: task.status,
            error: task.error.clone(),
            message,
            is_instruction: task.is_instruction(),
            options,
            context,
            parts: None,
            questions: task.open_questions().cloned().collect(),
            is_waiting_for_budget: !task.status.is_final()
                && task
                    .budget()
                    .is_some_and(|(_, state)| !state.stopped_tasks.is_empty()),
            is_held: task.current_hold().is_some(),
            last_seq: 0,
            created_at: task.created_at,
            existed: false,
        }
    }

    #[must_use]
    pub fn with_parts(self, AssembledOutput { parts, last_seq }: AssembledOutput) -> Self {
        Self {
            parts: Some(parts),
            last_seq,
            ..self
        }
    }

    /// Returns the turn as it was at an earlier change.
    #[must_use]
    pub fn as_of(self, change: TurnChange) -> Self {
        let error = if change.status.is_final() {
            self.error
        } else {
            None
        };
        Self {
            status: change.status,
            questions: change.questions,
            is_held: change.is_held,
            error,
            ..self
        }
    }

    #[must_use]
    pub fn bytes(&self) -> usize {
        let documents = [
            &self.message,
            &self.options,
            &self.context,
            &self.parts,
            &self.error,
        ];
        documents
            .into_iter()
            .flatten()
            .map(|document| document.as_bytes().len())
            .sum()
    }
}

/// Tells other nodes that a turn has changed: it was created, started, began to wait, got an answer
/// or ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnChange {
    pub conversation: ConversationId,
    pub version: u64,
    pub task: TaskId,
    pub status: TaskStatus,
    pub questions: Vec<TaskQuestion>,
    pub is_held: bool,
}

impl TurnChange {
    /// Returns the changes to a turn since its job (the task and its queue state) was loaded. The
    /// result has one change if the turn was created, and one more if anything else visible
    /// happened to it. Each change increments the conversation's version.
    pub fn from_job(job: &Job, conversation: &mut Conversation, now: Timestamp) -> Vec<Self> {
        let is_visible_change = |effect: &JobEffect| {
            matches!(
                effect,
                JobEffect::Claimed(_)
                    | JobEffect::Requeued(..)
                    | JobEffect::Parked(_)
                    | JobEffect::Held
                    | JobEffect::HoldReleased
                    | JobEffect::Asked(..)
                    | JobEffect::Answered { .. }
                    | JobEffect::BudgetWaitBegan
                    | JobEffect::Resumed(_)
                    | JobEffect::Ended(..)
            )
        };

        let changed_task = if job.effects.iter().any(is_visible_change) {
            job.task()
        } else {
            None
        };
        let change = |task: &Task| Self {
            conversation: conversation.id,
            version: conversation.next_version(now),
            task: task.id,
            status: task.status,
            questions: task.open_questions().cloned().collect(),
            is_held: task.current_hold().is_some(),
        };
        job.as_created
            .as_deref()
            .into_iter()
            .chain(changed_task)
            .map(change)
            .collect()
    }
}

#[cfg(test)]
mod tests;
