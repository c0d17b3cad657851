//! The warnings about a chat client's request. Each one says what Muster has ignored or lost, or
//! which work may be done twice.
//!
//! An end user is trusted less than the app's backend.

use crate::base::time::Timestamp;
use crate::tasks::record::warnings::TaskWarning;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TurnWarning {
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
            Self::SystemMessageChanged | Self::EndUserSystemMessage => "option_ignored",
            Self::EndUserContextShortened => "history_shortened",
            Self::ToolResultDiffers => "tool_repeated",
        }
    }

    const fn message(self) -> &'static str {
        match self {
            Self::SystemMessageChanged => {
                "The request had a system message that the conversation's first turn does not have. \
                 It was ignored, because only the first turn stores system messages."
            }
            Self::EndUserSystemMessage => {
                "The end user's request had a system message. It was ignored, because an end user \
                 must not instruct the model."
            }
            Self::EndUserContextShortened => {
                "The end user's request had system messages, or earlier messages with files or tool \
                 results. They were removed, because an end user could forge them."
            }
            Self::ToolResultDiffers => {
                "A page sent a second, different result for a client-side tool call, so the tool \
                 has probably run twice. The task has received only the first result."
            }
        }
    }

    const fn remedy(self) -> &'static str {
        match self {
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
