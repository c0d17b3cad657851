//! The warnings about a chat client's request. Each one says what Muster has ignored or lost, or
//! which work may be done twice.
//!
//! A *turn* is the task that answers one message. An *end user* is a person who uses a developer's
//! app, and is trusted less than the app's backend.

use crate::base::ids::TaskId;
use crate::base::time::Timestamp;
use crate::tasks::record::warnings::TaskWarning;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TurnWarning {
    /// The request repeats its history and answers this task, but could not continue it.
    AnswerRestarted(TaskId),
    /// The request replies to a response that asked this task's question, but could not answer it.
    ReplyRestarted(TaskId),
    /// The request replies to this task's question, but has no id that would make it an answer.
    QuestionUnanswered(TaskId),
    /// The request is a client's automatic retry, and its first try has left this cancelled task.
    RequestRetried(TaskId),
    SystemMessageChanged,
    EndUserSystemMessage,
    EndUserContextShortened,
    /// A page has sent a second result for a client-side tool call.
    ToolResultDiffers,
}

impl TurnWarning {
    #[must_use]
    pub fn to_task_warning(self, at: Timestamp) -> TaskWarning {
        TaskWarning::from_server(self.code(), self.message(), self.remedy(), at)
    }

    const fn code(self) -> &'static str {
        match self {
            Self::AnswerRestarted(_)
            | Self::ReplyRestarted(_)
            | Self::QuestionUnanswered(_)
            | Self::RequestRetried(_) => "task_restarted",
            Self::SystemMessageChanged | Self::EndUserSystemMessage => "option_ignored",
            Self::EndUserContextShortened => "history_shortened",
            Self::ToolResultDiffers => "tool_repeated",
        }
    }

    fn message(self) -> String {
        match self {
            Self::AnswerRestarted(id) => format!(
                "The request answered the task {id}, but that task had ended, or the request \
                 changed its model or its earlier messages. This task starts from the beginning, so \
                 the steps of that task may run again."
            ),
            Self::ReplyRestarted(id) => format!(
                "The request replied to a question of the task {id}, but that task had ended, or the \
                 request changed its model. This task takes the reply as a new message, so the steps \
                 of that task may run again."
            ),
            Self::QuestionUnanswered(id) => format!(
                "The request seems to reply to a question of the task {id}, but a message without \
                 that question's id is no answer. That task is still waiting, and this task starts \
                 from the beginning."
            ),
            Self::RequestRetried(id) => format!(
                "The client retried its request automatically, just after the task {id} with the \
                 same message was cancelled. This task starts from the beginning, so the steps of \
                 that task may run again."
            ),
            Self::SystemMessageChanged => {
                "The request had a system message that the conversation's first turn does not have. \
                 It was ignored, because only the first turn stores system messages."
                    .into()
            }
            Self::EndUserSystemMessage => {
                "The end user's request had a system message. It was ignored, because an end user \
                 must not instruct the model."
                    .into()
            }
            Self::EndUserContextShortened => {
                "The end user's request had system messages, or earlier messages with files or tool \
                 results. They were removed, because an end user could forge them."
                    .into()
            }
            Self::ToolResultDiffers => {
                "A page sent a second, different result for a client-side tool call, so the tool \
                 has probably run twice. The task has received only the first result."
                    .into()
            }
        }
    }

    const fn remedy(self) -> &'static str {
        match self {
            Self::AnswerRestarted(_) => {
                "Send the answers with the same model and the same earlier messages, or use the \
                 Responses endpoint with `previous_response_id`."
            }
            Self::ReplyRestarted(_) => {
                "Reply with the same model, before the question times out. Check this task's effects \
                 for duplicates."
            }
            Self::QuestionUnanswered(_) => {
                "Answer that task with POST /api/v1/tasks/<id>/answers, or cancel it. To answer in \
                 the chat, use the Responses endpoint with `previous_response_id`."
            }
            Self::RequestRetried(_) => {
                "Set the client's `max_retries` to 0 and raise its timeout, or request a background \
                 response from the Responses endpoint."
            }
            Self::SystemMessageChanged => {
                "Send changing instructions in another field of the request. The worker receives \
                 that field in the turn's `options`."
            }
            Self::EndUserSystemMessage => "Define the system prompt in the worker.",
            Self::EndUserContextShortened => {
                "Define the system prompt in the worker, and use a conversation, whose history \
                 Muster stores."
            }
            Self::ToolResultDiffers => {
                "Check whether the tool's effect has happened twice. Use `toolCallId` as an \
                 idempotency key, or ask for the turn's lease before running the tool."
            }
        }
    }
}
