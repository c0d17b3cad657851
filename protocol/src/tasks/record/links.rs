//! A task's relations to other tasks: its ancestors, and the conversation in which it is a turn.

use serde::{Deserialize, Serialize};

use super::trigger::Stranger;
use crate::base::amount::Amount;
use crate::base::ids::{ConversationId, TaskId};
use crate::base::json::is_default;

/// A task's relations to other tasks. The `#[serde(rename)]` attributes give the stored
/// names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskLinks {
    /// The conversation of this task, or of its root task.
    #[serde(skip_serializing_if = "is_default")]
    pub conversation: Option<ConversationId>,
    /// The previous turn of the conversation.
    #[serde(skip_serializing_if = "is_default")]
    pub previous: Option<TaskId>,
    /// The task's ancestors, starting with the root and ending with the parent.
    #[serde(skip_serializing_if = "is_default")]
    pub ancestors: Vec<TaskId>,
    #[serde(skip_serializing_if = "is_default")]
    pub has_children: bool,
    /// Whether the task's input is a chat message, although the task is not a turn of a
    /// conversation.
    #[serde(skip_serializing_if = "is_default")]
    #[serde(rename = "has_message")]
    pub has_chat_input: bool,
    /// Whether this task is covered by an ancestor's budget.
    #[serde(skip_serializing_if = "is_default")]
    #[serde(rename = "has_budget")]
    pub inherits_budget: bool,
    /// The index in `ancestors` of the task that has that budget.
    #[serde(skip_serializing_if = "is_default")]
    #[serde(rename = "budget_depth")]
    pub budget_ancestor_index: usize,
    /// How many of the first `ancestors` lie above the nearest change of owner. For a seller's child,
    /// these are the purchased task and that task's ancestors.
    #[serde(skip_serializing_if = "is_default")]
    pub foreign_ancestor_count: usize,
    /// Set if this task, or an ancestor of the same owner, handles another owner's message, offer or
    /// vote, or is a seller's child for an unpaid order. The task then does not count against the
    /// storage quota of its client's owner.
    #[serde(skip_serializing_if = "is_default")]
    pub stranger: Option<Stranger>,
    /// The most that this task, or a task below it, may pay to another owner. It is set if another
    /// owner has caused the work without paying a price that the seller has asked for.
    #[serde(skip_serializing_if = "is_default")]
    pub purchase_max: Option<Amount>,
    /// The tasks outside this task's tree whose `@paid` budgets cover its price. A cleanup has no
    /// parent, so this list ties the cleanup's purchases to the task that registered it.
    #[serde(skip_serializing_if = "is_default")]
    pub outer_payers: Vec<TaskId>,
}

impl TaskLinks {
    #[must_use]
    pub fn parent(&self) -> Option<TaskId> {
        self.ancestors.last().copied()
    }

    /// Returns whether the parent's client has another owner than this task's client.
    #[must_use]
    pub const fn has_foreign_parent(&self) -> bool {
        !self.ancestors.is_empty() && self.foreign_ancestor_count == self.ancestors.len()
    }

    /// Returns the topmost ancestor, or `None` if this task has no parent.
    #[must_use]
    pub fn root(&self) -> Option<TaskId> {
        self.ancestors.first().copied()
    }

    /// Forgets the first `count` ancestors and their conversation, because they are being deleted.
    pub fn drop_ancestors(&mut self, count: usize) {
        let count = count.min(self.ancestors.len());
        self.ancestors.drain(..count);
        self.conversation = None;
        self.inherits_budget &= self.budget_ancestor_index >= count;
        self.budget_ancestor_index = self.budget_ancestor_index.saturating_sub(count);
        self.foreign_ancestor_count = self.foreign_ancestor_count.saturating_sub(count);
    }

    /// Returns the conversation if this task is one of its turns. A turn's descendants are not
    /// turns.
    #[must_use]
    pub fn conversation_if_turn(&self) -> Option<ConversationId> {
        if self.ancestors.is_empty() {
            self.conversation
        } else {
            None
        }
    }
}
