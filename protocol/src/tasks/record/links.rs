//! A task's place in its tree and in its conversation.

use serde::{Deserialize, Serialize};

use crate::base::ids::{ConversationId, TaskId};
use crate::base::json::is_default;

/// A task's place among others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Links {
    /// The conversation of a turn, or of the turn that a task descends from.
    #[serde(skip_serializing_if = "is_default")]
    pub conversation: Option<ConversationId>,
    /// The turn before this one.
    #[serde(skip_serializing_if = "is_default")]
    pub previous: Option<TaskId>,
    /// The root first, the parent last.
    #[serde(skip_serializing_if = "is_default")]
    pub ancestors: Vec<TaskId>,
    #[serde(skip_serializing_if = "is_default")]
    pub has_children: bool,
    /// Whether the task has the input of a turn without being one.
    #[serde(skip_serializing_if = "is_default")]
    pub has_message: bool,
    /// Whether an ancestor has a budget that covers it.
    #[serde(skip_serializing_if = "is_default")]
    pub has_budget: bool,
    /// That ancestor's place in `ancestors`.
    #[serde(skip_serializing_if = "is_default")]
    pub budget_depth: usize,
}

impl Links {
    #[must_use]
    pub fn parent(&self) -> Option<TaskId> {
        self.ancestors.last().copied()
    }

    /// `None` for a root itself.
    #[must_use]
    pub fn root(&self) -> Option<TaskId> {
        self.ancestors.first().copied()
    }

    /// The conversation that the task is a turn of.
    #[must_use]
    pub fn turn_of(&self) -> Option<ConversationId> {
        self.conversation.filter(|_| self.ancestors.is_empty())
    }
}
