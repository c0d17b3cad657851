//! Storage of conversations. Batches add their turns.

use async_trait::async_trait;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::{
    Conversation, ConversationOwner, Position, TurnEntry, TurnName,
};
use muster_protocol::conversations::listing::TitleSearch;
use muster_protocol::conversations::request::ConversationPatch;
use muster_protocol::conversations::state::{Keeper, StoredState};
use muster_protocol::conversations::view::Folded;
use muster_protocol::conversations::window::Window;
use muster_protocol::tasks::record::Task;

use super::{Locks, Page, PageRequest, StoreResult};

#[derive(Clone, Copy, Debug)]
pub struct HistoryRequest {
    pub conversation: ConversationId,
    /// The turn whose path is read.
    pub task: TaskId,
    pub window: Window,
    pub page: PageRequest,
    /// The page ends before the turn that would take it over this, unless that is its first.
    pub bytes_max: usize,
    pub with_parts: bool,
}

#[derive(Clone, Debug)]
pub struct StoredTurn {
    pub task: Task,
    pub siblings: Vec<TaskId>,
    /// The turn's folded output, which is stored some time after the turn has ended.
    pub folded: Option<Folded>,
}

/// One of a turn's states, as one of its workers names it.
#[derive(Clone, Debug)]
pub struct StateKey {
    pub task: TaskId,
    pub name: String,
    pub keeper: Keeper,
}

/// One step in erasing a conversation's turns and their descendants.
#[derive(Clone, Debug, Default)]
pub struct ErasedTasks {
    pub erased: Vec<TaskId>,
    /// The open tasks, which must end first.
    pub open: Vec<TaskId>,
}

#[derive(Clone, Debug)]
pub enum TurnRemoval {
    Removed,
    /// The conversation is deleted instead, and has to be erased.
    WasLast,
    /// Nothing has changed, because these turns are open.
    Busy(Vec<TaskId>),
}

#[async_trait]
pub trait ConversationStore: Send + Sync + 'static {
    /// `None` if the conversation does not exist or is deleted.
    async fn conversation(&self, id: ConversationId) -> StoreResult<Option<Conversation>>;
    /// Lists conversations by their last turns, newest first.
    async fn conversations(
        &self,
        owner: ConversationOwner,
        page: PageRequest,
    ) -> StoreResult<Page<Conversation>>;

    /// Like [`Self::conversations`], for those that a search finds. It reads a bounded number of
    /// titles, so a page may be short and still have a next one. `total` counts only the page.
    async fn search_conversations(
        &self,
        owner: ConversationOwner,
        search: TitleSearch,
        page: PageRequest,
    ) -> StoreResult<Page<Conversation>>;
    async fn patch_conversation(
        &self,
        id: ConversationId,
        patch: ConversationPatch,
        now: Timestamp,
    ) -> StoreResult<Result<Conversation, Refusal>>;
    /// Newest first. `NotFound`: the task is no turn of the conversation, or the cursor or the
    /// window's turn is not on its path.
    async fn history(&self, request: HistoryRequest) -> StoreResult<Page<StoredTurn>>;
    /// The turn at which this turn's path begins.
    async fn first_turn(&self, task: TaskId) -> StoreResult<TaskId>;
    /// The newest turn on this turn's path that is not an instruction, without its input. The
    /// search ends after 400 turns.
    async fn last_user_turn(&self, task: TaskId) -> StoreResult<Option<Task>>;

    /// The turn that follows `turn` or one of its retries on the path to `head`, if the turns from
    /// there on include one that nobody could send again: an instruction, or a turn that steering
    /// messages became.
    async fn first_follower(&self, turn: TaskId, head: Position) -> StoreResult<Option<TaskId>>;
    /// The state of the nearest completed turn before this one that has any, and before it those
    /// that it builds on.
    async fn state_chain_before(&self, key: StateKey) -> StoreResult<Vec<StoredState>>;
    /// Refused unless the keeper works on the turn, in this attempt.
    async fn keep_state(
        &self,
        key: StateKey,
        attempt: Option<u32>,
        state: StoredState,
    ) -> StoreResult<Result<(), Refusal>>;
    /// The turn with the first of these names that any has.
    async fn find_turn(
        &self,
        id: ConversationId,
        names: Vec<TurnName>,
    ) -> StoreResult<Option<TurnEntry>>;
    /// The changed turns, in the order of their last changes.
    async fn turns_changed(
        &self,
        id: ConversationId,
        after_version: u64,
        limit: usize,
    ) -> StoreResult<Vec<TurnEntry>>;
    /// Keeps the fold of an ended turn.
    async fn save_fold(&self, task: TaskId, folded: Folded) -> StoreResult<()>;
    /// Conversations that are deleted but not erased, and those with neither an open turn nor a new
    /// turn since `idle_since`.
    async fn conversations_to_delete(
        &self,
        idle_since: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<ConversationId>>;
    /// Marks the conversation as deleted.
    async fn delete_conversation(&self, id: ConversationId) -> StoreResult<Conversation>;
    /// Likewise for those that have had no turn since `idle_since`, and are not in use. Returns
    /// those that are marked now.
    async fn delete_idle_conversations(
        &self,
        ids: Vec<ConversationId>,
        idle_since: Timestamp,
    ) -> StoreResult<Vec<Conversation>>;
    /// Erases some more of these deleted conversations. `None` once nothing is left but what it
    /// skips.
    async fn erase_conversations(
        &self,
        ids: Vec<ConversationId>,
        locks: Locks,
    ) -> StoreResult<Option<ErasedTasks>>;
    /// Makes a turn a task of its own.
    async fn remove_turn(
        &self,
        id: ConversationId,
        task: TaskId,
        now: Timestamp,
    ) -> StoreResult<TurnRemoval>;
}
