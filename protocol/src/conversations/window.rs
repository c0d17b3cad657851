//! Selects which part of a conversation's history to read.

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::base::json::Json;

/// Limits the earlier turns in a turn's history. The turn itself is always included.
#[derive(Clone, Copy, Debug, Default)]
pub struct HistoryWindow {
    /// Includes only the turns after this turn.
    pub after: Option<TaskId>,
    /// Includes only this many of the most recent turns.
    pub last: Option<u32>,
}

impl HistoryWindow {
    /// Returns whether to copy the first turn's system messages into the oldest returned turn. The
    /// copy is needed when `last` shortens the history, because the system messages could otherwise
    /// be cut off. It is not needed if the caller specifies `after`, because that caller has
    /// already seen them.
    #[must_use]
    pub const fn repeats_system_messages(self) -> bool {
        self.last.is_some() && self.after.is_none()
    }

    #[must_use]
    pub fn after_not_in_history_error() -> Refusal {
        Refusal::field(
            ErrorCode::InvalidPayload,
            "after",
            "must be the id of an earlier turn in this conversation's history",
        )
    }
}

/// Returns the system and developer messages from a list of imported messages, if there are any.
#[must_use]
pub fn system_messages(context: &Json) -> Option<Json> {
    #[derive(serde::Deserialize)]
    struct Message {
        role: String,
    }
    let mut messages: Vec<Json> = context.parse().ok()?;
    messages.retain(|message| {
        message
            .parse()
            .is_ok_and(|Message { role }| role == "system" || role == "developer")
    });
    (!messages.is_empty()).then(|| Json::from_value(&messages))
}
