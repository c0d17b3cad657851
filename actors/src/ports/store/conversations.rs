//! Storage of conversations. New turns are added by the transactions of the task queues, and not
//! through this trait.
//!
//! A *turn* is one task of a conversation. Editing a message starts a new branch, so the turns form
//! a tree, and a turn's *path* is the chain of turns that leads to it. An *instruction* is a turn
//! that no user wrote, such as a reminder.
//!
//! A turn's *siblings* are the turns that follow the same previous turn. The *head* is the last
//! turn of the current branch.

use async_trait::async_trait;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::{
    Conversation, ConversationOwner, TurnEntry, TurnPosition, TurnSelector,
};
use muster_protocol::conversations::listing::TitleSearch;
use muster_protocol::conversations::request::ConversationPatch;
use muster_protocol::conversations::state::{StateAccessor, StoredState};
use muster_protocol::conversations::view::AssembledOutput;
use muster_protocol::conversations::window::HistoryWindow;
use muster_protocol::tasks::record::Task;

use super::{LockPolicy, PageRequest, ResultPage, StoreResult};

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

#[async_trait]
pub trait ConversationStore: Send + Sync + 'static {
    /// Returns `None` if the conversation does not exist or has been deleted.
    async fn conversation(&self, id: ConversationId) -> StoreResult<Option<Conversation>>;
    /// Lists an owner's conversations, starting with the one that has the most recent turn.
    async fn conversations(
        &self,
        owner: ConversationOwner,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Conversation>>;

    /// Like [`Self::conversations`], but lists only the conversations whose title matches. One call
    /// searches only a limited number of titles. A page that is not full may therefore still have a
    /// next page. `total` counts only the matches on this page.
    async fn search_conversations(
        &self,
        owner: ConversationOwner,
        search: TitleSearch,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Conversation>>;
    async fn patch_conversation(
        &self,
        id: ConversationId,
        patch: ConversationPatch,
        now: Timestamp,
    ) -> StoreResult<Result<Conversation, Refusal>>;
    /// Reads the turns on a path, newest first. Fails with `NotFound` if the task is not a turn of
    /// the conversation, or if the cursor or the window refers to a turn that is not on the path.
    async fn history(&self, request: HistoryRequest) -> StoreResult<ResultPage<StoredTurn>>;
    /// Returns the first turn of this turn's path.
    async fn first_turn(&self, task: TaskId) -> StoreResult<TaskId>;
    /// Returns the newest turn on this turn's path that is not an instruction, without its input.
    /// The search stops after 400 turns.
    async fn last_user_turn(&self, task: TaskId) -> StoreResult<Option<Task>>;

    /// Returns the turn that comes right after `turn` on the conversation's current branch, which
    /// ends at `head`. If `turn` has been retried, this returns the turn that comes after the
    /// retry.
    ///
    /// When a turn is retried, the turns after it need to be kept only if a client cannot send one
    /// of them again. That is true of an instruction, such as a reminder. It is also true of a turn
    /// that the server created from a user's corrections to a running task (steering messages). If
    /// no turn after `turn` is of either kind, the result is `None`.
    async fn first_follower(&self, turn: TaskId, head: TurnPosition)
    -> StoreResult<Option<TaskId>>;
    /// Returns the state that the last completed turn before `key.task` saved. A state may be
    /// stored as a delta against an older state. The result therefore lists all stored states that
    /// are needed to rebuild it, oldest first.
    async fn state_chain_before(&self, key: TurnStateKey) -> StoreResult<Vec<StoredState>>;
    /// Saves a turn's state. A turn may be run several times, and `attempt` identifies one run.
    /// Only the agent that is currently doing that run may save the state. For any other agent, the
    /// inner result is an error.
    async fn save_turn_state(
        &self,
        key: TurnStateKey,
        attempt: Option<u32>,
        state: StoredState,
    ) -> StoreResult<Result<(), Refusal>>;
    /// Tries the selectors in `names` in order, and returns the first turn that is found.
    async fn find_turn(
        &self,
        id: ConversationId,
        names: Vec<TurnSelector>,
    ) -> StoreResult<Option<TurnEntry>>;
    /// Lists the turns that have changed since `after_version`, in the order of their last changes.
    async fn turns_changed(
        &self,
        id: ConversationId,
        after_version: u64,
        limit: usize,
    ) -> StoreResult<Vec<TurnEntry>>;
    /// Stores the merged output of a turn that has ended.
    async fn save_folded_output(&self, task: TaskId, folded: AssembledOutput) -> StoreResult<()>;
    /// Lists the conversations that need to be erased. A conversation is listed if it is marked as
    /// deleted, or if all of its tasks ended before `idle_since` and none of them is disputed.
    async fn conversations_to_delete(
        &self,
        idle_since: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<ConversationId>>;
    /// Returns some of the tasks with an open dispute that deleting the conversation would erase.
    async fn disputed_tasks_of_conversation(&self, id: ConversationId) -> StoreResult<Vec<TaskId>>;
    /// Marks the conversation as deleted. Fails with `erasure_blocked` if that would erase a disputed
    /// task.
    async fn delete_conversation(&self, id: ConversationId) -> StoreResult<Conversation>;
    /// Marks these conversations as deleted, unless they are in use or have had a new turn since
    /// `idle_since`. Returns the conversations that are now marked.
    async fn delete_idle_conversations(
        &self,
        ids: Vec<ConversationId>,
        idle_since: Timestamp,
    ) -> StoreResult<Vec<Conversation>>;
    /// Erases the next batch of rows of these deleted conversations. Returns `None` when nothing is
    /// left, apart from rows that are locked, or that an open undo needs.
    async fn erase_conversations(
        &self,
        ids: Vec<ConversationId>,
        locks: LockPolicy,
    ) -> StoreResult<Option<ErasedTasks>>;
    /// Detaches a turn from its conversation, so that it becomes an ordinary task.
    async fn remove_turn(
        &self,
        id: ConversationId,
        task: TaskId,
        now: Timestamp,
    ) -> StoreResult<TurnRemoval>;
}
