//! Which part of a history is read.

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::base::json::Json;

/// Bounds on the turns before the one whose history is read. That turn itself is always included.
#[derive(Clone, Copy, Debug, Default)]
pub struct Window {
    /// Only those after this one.
    pub after: Option<TaskId>,
    /// Only so many.
    pub last: Option<u32>,
}

impl Window {
    /// Whether the oldest turn that is read gets the system messages of the first. Who names
    /// `after` has seen them.
    #[must_use]
    pub const fn repeats_system_messages(self) -> bool {
        self.last.is_some() && self.after.is_none()
    }

    #[must_use]
    pub fn not_on_path() -> Refusal {
        Refusal::field(
            ErrorCode::InvalidPayload,
            "after",
            "must be the id of an earlier turn in this conversation's history",
        )
    }
}

/// The messages of a context that instruct the model, if it has any.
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
    (!messages.is_empty()).then(|| Json::of(&messages))
}
