//! The ids of responses and their items in the Responses API. Each id contains the id of its task,
//! so the endpoint needs no state of its own.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Serialize, Serializer};

use crate::base::ids::TaskId;
use crate::protocol_endpoints::history::split_task_id;

/// The length of a task id in base64. Base64 keeps the id short, which matters because OpenAI
/// accepts call ids of at most 40 characters.
const SHORT_TASK_CHARS: usize = 22;

/// `resp_<task>` for a task's first response, and `resp_<task>_<number>` for a later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseId {
    pub task_id: TaskId,
    /// How many responses of the task precede this one.
    pub number: usize,
}

impl ResponseId {
    #[must_use]
    pub const fn first(task: TaskId) -> Self {
        Self {
            task_id: task,
            number: 0,
        }
    }

    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (task, rest) = split_task_id(text.strip_prefix("resp_")?)?;
        let number = if rest.is_empty() {
            0
        } else {
            rest.strip_prefix('_')?.parse().ok()?
        };
        Some(Self {
            task_id: task,
            number,
        })
    }
}

impl fmt::Display for ResponseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.number {
            0 => write!(f, "resp_{}", self.task_id),
            number => write!(f, "resp_{}_{number}", self.task_id),
        }
    }
}

impl Serialize for ResponseId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// The format of one kind of item id: `<prefix>_<task>_<mark><number>`.
#[derive(Clone, Copy)]
pub(super) struct ItemIdFormat {
    prefix: &'static str,
    mark: &'static str,
}

/// The number in a message id or a reasoning id is the sequence number of the item's first part.
pub(super) const MESSAGE_ID: ItemIdFormat = ItemIdFormat {
    prefix: "msg",
    mark: "",
};
pub(super) const REASONING_ID: ItemIdFormat = ItemIdFormat {
    prefix: "rs",
    mark: "",
};
/// In this id format and the ones below, the number is the question's position among all of the
/// task's questions.
pub(super) const PROMPT_ID: ItemIdFormat = ItemIdFormat {
    prefix: "msg",
    mark: "q",
};
pub(super) const CALL_ID: ItemIdFormat = ItemIdFormat {
    prefix: "call",
    mark: "",
};
pub(super) const CALL_ITEM_ID: ItemIdFormat = ItemIdFormat {
    prefix: "fc",
    mark: "",
};
pub(super) const APPROVAL_ID: ItemIdFormat = ItemIdFormat {
    prefix: "mcpr",
    mark: "",
};

impl ItemIdFormat {
    pub fn format(self, task: TaskId, number: impl fmt::Display) -> String {
        format!(
            "{}_{}_{}{number}",
            self.prefix,
            URL_SAFE_NO_PAD.encode(task.as_bytes()),
            self.mark
        )
    }

    pub fn parse(self, id: &str) -> Option<(TaskId, usize)> {
        let (task, rest) = id
            .strip_prefix(self.prefix)?
            .strip_prefix('_')?
            .split_at_checked(SHORT_TASK_CHARS)?;
        let task = TaskId::from_bytes(URL_SAFE_NO_PAD.decode(task).ok()?.try_into().ok()?);
        Some((
            task,
            rest.strip_prefix('_')?
                .strip_prefix(self.mark)?
                .parse()
                .ok()?,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_read_as_they_were_written() {
        // In base64 this task has underscores of its own.
        let task = TaskId::from_bytes([0xFF; 16]);
        for id in [
            ResponseId::first(task),
            ResponseId {
                task_id: task,
                number: 12,
            },
        ] {
            assert_eq!(ResponseId::parse(&id.to_string()), Some(id));
        }

        assert_eq!(PROMPT_ID.parse(&PROMPT_ID.format(task, 3)), Some((task, 3)));
        assert_eq!(PROMPT_ID.parse(&MESSAGE_ID.format(task, 3)), None);
        for other in [
            "",
            "resp_",
            "resp_é",
            &format!("resp_{task}_"),
            &format!("resp_{task}_-1"),
        ] {
            assert_eq!(ResponseId::parse(other), None, "{other}");
        }
    }
}
