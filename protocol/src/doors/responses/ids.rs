//! The ids of responses and their items in the Responses API. Each id contains the id of its task,
//! so the endpoint needs no state of its own.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Serialize, Serializer};

use crate::base::ids::TaskId;
use crate::doors::history::task_in;

/// The length of a task id in base64. The short form is needed because OpenAI accepts call ids of
/// at most 40 characters.
const SHORT_TASK_CHARS: usize = 22;

/// `resp_<task>` for a task's first response, and `resp_<task>_<number>` for a later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseId {
    pub task: TaskId,
    /// How many responses of the task precede this one.
    pub number: usize,
}

impl ResponseId {
    #[must_use]
    pub const fn first(task: TaskId) -> Self {
        Self { task, number: 0 }
    }

    #[must_use]
    pub fn read(text: &str) -> Option<Self> {
        let (task, rest) = task_in(text.strip_prefix("resp_")?)?;
        let number = if rest.is_empty() {
            0
        } else {
            rest.strip_prefix('_')?.parse().ok()?
        };
        Some(Self { task, number })
    }
}

impl fmt::Display for ResponseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.number {
            0 => write!(f, "resp_{}", self.task),
            number => write!(f, "resp_{}_{number}", self.task),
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
pub(super) struct IdForm {
    prefix: &'static str,
    mark: &'static str,
}

/// The number in a message id or a reasoning id is the sequence number of the item's first part.
pub(super) const MESSAGE: IdForm = IdForm {
    prefix: "msg",
    mark: "",
};
pub(super) const REASONING: IdForm = IdForm {
    prefix: "rs",
    mark: "",
};
/// The number in this id and the following ones is the index of the task's question.
pub(super) const PROMPT: IdForm = IdForm {
    prefix: "msg",
    mark: "q",
};
pub(super) const CALL: IdForm = IdForm {
    prefix: "call",
    mark: "",
};
pub(super) const CALL_ITEM: IdForm = IdForm {
    prefix: "fc",
    mark: "",
};
pub(super) const APPROVAL: IdForm = IdForm {
    prefix: "mcpr",
    mark: "",
};

impl IdForm {
    pub fn write(self, task: TaskId, number: impl fmt::Display) -> String {
        format!(
            "{}_{}_{}{number}",
            self.prefix,
            URL_SAFE_NO_PAD.encode(task.as_bytes()),
            self.mark
        )
    }

    pub fn read(self, id: &str) -> Option<(TaskId, usize)> {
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
        for id in [ResponseId::first(task), ResponseId { task, number: 12 }] {
            assert_eq!(ResponseId::read(&id.to_string()), Some(id));
        }

        assert_eq!(PROMPT.read(&PROMPT.write(task, 3)), Some((task, 3)));
        assert_eq!(PROMPT.read(&MESSAGE.write(task, 3)), None);
        for other in [
            "",
            "resp_",
            "resp_é",
            &format!("resp_{task}_"),
            &format!("resp_{task}_-1"),
        ] {
            assert_eq!(ResponseId::read(other), None, "{other}");
        }
    }
}
