//! Requests for the turns and states of conversations.
//!
//! Editing a message starts a new branch, so the turns form a tree, and a turn's *path* is the
//! chain of turns that leads to it. A turn's *siblings* follow the same previous turn. The *head*
//! is the last turn of the current branch.

use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::conversations::state::StateAccessor;
use muster_protocol::conversations::view::AssembledOutput;
use muster_protocol::conversations::window::HistoryWindow;
use muster_protocol::tasks::record::Task;

use super::PageRequest;

#[derive(Clone, Copy, Debug)]
pub struct HistoryRequest {
    pub conversation: ConversationId,
    /// The turn whose path is read.
    pub task: TaskId,
    pub window: HistoryWindow,
    pub page: PageRequest,
    /// The maximum size of the page. The first turn is included even if it is larger.
    pub bytes_max: usize,
    pub with_parts: bool,
}

#[derive(Clone, Debug)]
pub struct StoredTurn {
    pub task: Task,
    pub siblings: Vec<TaskId>,
    /// The turn's output, with its chunks merged into complete parts. It is stored some time after
    /// the turn has ended.
    pub folded: Option<AssembledOutput>,
}

/// Identifies a named state that a worker saves with a turn, for use in later turns.
#[derive(Clone, Debug)]
pub struct TurnStateKey {
    pub task: TaskId,
    pub name: String,
    pub keeper: StateAccessor,
}

/// The result of one step in erasing a conversation's turns and their descendants.
#[derive(Clone, Debug, Default)]
pub struct ErasedTasks {
    pub erased: Vec<TaskId>,
    /// The tasks that are still open, and must end before they can be erased.
    pub open: Vec<TaskId>,
}

#[derive(Clone, Debug)]
pub enum TurnRemoval {
    Removed,
    /// The turn was the only one left, so the conversation was marked as deleted instead. The
    /// caller must erase it.
    WasLast,
    /// Nothing has changed, because these turns are open.
    Busy(Vec<TaskId>),
}
