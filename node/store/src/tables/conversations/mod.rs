//! Stores conversations. Each turn points to the previous one, and editing a message starts a new
//! branch. The *head* is the last turn of the current branch.
//!
//! A conversation's *owner* is the client agent that created it, together with the end user, if
//! any. A conversation's `version` increases with every change.
//!
//! A turn can save a *state* for later turns. When a turn's streamed chunks are combined into
//! complete parts, the result is called its *folded output*.
//!
//! Any node can change a conversation. The lock on the conversation's row puts the changes in
//! order, and must be taken before the locks of its turns.

pub mod batch;
mod deleted_versions;
mod erasure;
pub mod history;
mod relinking;
pub mod states;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::{
    Conversation, ConversationOwner, TurnEntry, TurnPosition, TurnSelector,
};
use muster_protocol::conversations::listing::TitleSearch;
use muster_protocol::conversations::request::ConversationPatch;
use muster_protocol::conversations::state::StoredState;
use muster_protocol::conversations::view::AssembledOutput;
use muster_protocol::tasks::damage::PLACEHOLDER;
use muster_protocol::tasks::record::Task;

use super::row_counts;
use crate::damage::Damage;
use crate::sql::pages::{build_page, id_upper_bound, page_rows, placeholders};
use crate::sql::row::damaged_row_error;
use crate::sql::{Row, Sql, SqlFailure, Value, transaction, values};
use crate::types::{
    ErasedTasks, HistoryRequest, LockPolicy, PageRequest, ResultPage, StoredTurn, TurnRemoval,
    TurnStateKey,
};
use crate::{Store, StoreError, StoreResult};

/// The maximum number of titles that one request searches. With the default limits, this covers all
/// conversations of an end user.
const SEARCHED_MAX: usize = 10_000;

const FIXED_COLUMNS: &str = "id, client, external_client, name, created_at, base_version";
const CHANGING_COLUMNS: &str = "head, head_depth, last_turn, turn_count, open_turns, version, patched_version, is_deleted, updated_at, title, metadata, last_worker, turn_with_cleanups";

/// Inserts a conversation. [`insert_values`] returns the parameters.
static INSERT: LazyLock<String> = LazyLock::new(|| {
    let columns = format!("owner, {FIXED_COLUMNS}, {CHANGING_COLUMNS}");
    format!(
        "INSERT INTO conversations ({columns}) VALUES ({})",
        placeholders(&columns)
    )
});

/// Updates a conversation. [`update_values`] returns the parameters.
static UPDATE: LazyLock<String> = LazyLock::new(|| {
    let changes: Vec<String> = CHANGING_COLUMNS
        .split(", ")
        .zip(2..)
        .map(|(name, parameter)| format!("{name} = ?{parameter}"))
        .collect();
    format!(
        "UPDATE conversations SET {} WHERE id IN (?1)",
        changes.join(", ")
    )
});

/// Selects the open turns of the conversation `?1`. This is used to rebuild the conversation's list
/// of open turns if that list is corrupt.
///
/// The table `work` holds the queue entries. Turns in the phase `in_review` are left out, because
/// they have ended and are only waiting to be paid.
///
/// Turns in the phase `held` are waiting for an earlier turn, so they are sorted after any running
/// turn. The exception is a held turn that is being cancelled, which keeps its position.
const OPEN_TURNS: &str = "SELECT task FROM turns JOIN work w ON w.id = task
    WHERE conversation = ?1 AND w.phase <> 'in_review' ORDER BY w.phase = 'held' AND w.due_at IS NULL, depth, task";

/// Reads a conversation. Also returns whether its list of open turns could be parsed.
fn read_conversation(row: &mut Row<'_>) -> Result<(Conversation, bool), SqlFailure> {
    let mut is_intact = true;
    let conversation = Conversation {
        id: row.take()?,
        owner: ConversationOwner {
            client: row.take()?,
            external_client: row.take()?,
        },
        name: row.take()?,
        created_at: row.take()?,
        base_version: row.take()?,
        head: row
            .take::<Option<_>>()?
            .zip(row.take()?)
            .map(|(task, depth)| TurnPosition { task, depth }),
        last_turn: row.take()?,
        turn_count: row.take()?,
        open_turns: serde_json::from_slice(row.cell()?.bytes())
            .inspect_err(|_| is_intact = false)
            .unwrap_or_default(),
        version: row.take()?,
        patched_version: row.take()?,
        is_deleted: row.take()?,
        updated_at: row.take()?,
        title: row.take()?,
        metadata: row
            .cell()?
            .json_or(PLACEHOLDER, Damage::somewhere_in("conversations"))
            .ok_or_else(damaged_row_error)?,
        last_worker: serde_json::from_slice(row.cell()?.bytes()).ok(),
        turn_with_cleanups: serde_json::from_slice(row.cell()?.bytes()).ok(),
    };
    Ok((conversation, is_intact))
}

fn changing_values(conversation: &Conversation) -> impl IntoIterator<Item = Value<'_>> {
    values![
        conversation.head.map(|head| head.task),
        conversation.head.map_or(0, |head| head.depth),
        conversation.last_turn,
        conversation.turn_count,
        Json::from_value(&conversation.open_turns),
        conversation.version,
        conversation.patched_version,
        conversation.is_deleted,
        conversation.updated_at,
        &conversation.title,
        &conversation.metadata,
        conversation.last_worker.as_ref().map(Json::from_value),
        conversation
            .turn_with_cleanups
            .as_ref()
            .map(Json::from_value),
    ]
}

fn insert_values(conversation: &Conversation) -> Vec<Value<'_>> {
    let Conversation {
        id,
        owner,
        name,
        created_at,
        base_version,
        ..
    } = conversation;
    let fixed = values![
        owner.id(),
        *id,
        owner.client,
        owner.external_client.as_ref(),
        name,
        *created_at,
        *base_version
    ];
    fixed
        .into_iter()
        .chain(changing_values(conversation))
        .collect()
}

fn update_values(conversation: &Conversation) -> Vec<Value<'_>> {
    values![conversation.id]
        .into_iter()
        .chain(changing_values(conversation))
        .collect()
}

/// Reads the conversations that meet an SQL condition, and rebuilds any corrupt list of open turns.
async fn select(
    sql: &Sql<'_>,
    condition: &str,
    values: &[Value<'_>],
) -> Result<Vec<Conversation>, SqlFailure> {
    let query =
        format!("SELECT {FIXED_COLUMNS}, {CHANGING_COLUMNS} FROM conversations WHERE {condition}");
    let mut found = Vec::new();
    for (mut conversation, is_intact) in sql.many(&query, values, read_conversation).await? {
        if !is_intact {
            Damage::for_task("conversations", conversation.last_turn).report();
            let id = conversation.id;
            conversation.open_turns = sql.many(OPEN_TURNS, &values![id], |row| row.take()).await?;
        }
        found.push(conversation);
    }

    Ok(found)
}

/// Locks and reads a conversation, even if it is marked as deleted and awaits erasure.
async fn lock(sql: &Sql<'_>, id: ConversationId) -> Result<Conversation, SqlFailure> {
    Ok(select(sql, "id = ?1 FOR UPDATE", &values![id])
        .await?
        .pop()
        .ok_or(StoreError::NotFound)?)
}

/// For each conversation, adds `change` to two counters: the number of conversations that its owner
/// has, and the number that its client agent has.
async fn adjust_counts(
    sql: &Sql<'_>,
    conversations: &[Conversation],
    change: i64,
) -> Result<(), SqlFailure> {
    let mut changes = BTreeMap::new();
    for Conversation { owner, .. } in conversations {
        for id in owner.counter_ids() {
            *changes.entry(id).or_default() += change;
        }
    }
    row_counts::add(sql, row_counts::CONVERSATIONS, &changes).await
}

async fn list(
    sql: &Sql<'_>,
    owner: [u8; 16],
    request: &PageRequest,
) -> Result<ResultPage<Conversation>, SqlFailure> {
    // Write `IS NOT TRUE` rather than `= false`. With `= false`, the planner might use the index of
    // all conversations by age, instead of the index by owner.
    let condition =
        "owner = ?1 AND last_turn < ?2 AND is_deleted IS NOT TRUE ORDER BY last_turn DESC LIMIT ?3";
    let items = select(
        sql,
        condition,
        &values![owner, id_upper_bound(request), page_rows(request)],
    )
    .await?;

    let total = row_counts::read_count(sql, row_counts::CONVERSATIONS, &owner).await?;
    Ok(build_page(
        items,
        request.limit,
        total as u64,
        |conversation| *conversation.last_turn.as_bytes(),
    ))
}

async fn search(
    sql: &Sql<'_>,
    owner: [u8; 16],
    search: &TitleSearch,
    request: &PageRequest,
) -> Result<ResultPage<Conversation>, SqlFailure> {
    // Titles are compared in Rust, because the two databases treat the case of non-ASCII letters
    // differently.
    let query = "SELECT id, last_turn, title FROM conversations
        WHERE owner = ?1 AND last_turn < ?2 AND is_deleted IS NOT TRUE ORDER BY last_turn DESC LIMIT ?3";
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?, row.take()?));
    let rows: Vec<(ConversationId, [u8; 16], String)> = sql
        .many(
            query,
            &values![owner, id_upper_bound(request), SEARCHED_MAX + 1],
            read,
        )
        .await?;

    let searched = rows.iter().take(SEARCHED_MAX);
    let matching_rows = searched
        .filter(|(_, _, title)| search.matches(title))
        .take(request.limit.saturating_add(1));
    let ids = [Value::ids(matching_rows.map(|(id, ..)| *id))];
    let items = select(sql, "id = ANY(?1) ORDER BY last_turn DESC", &ids).await?;
    let total = items.len().min(request.limit) as u64;
    let mut page = build_page(items, request.limit, total, |conversation| {
        *conversation.last_turn.as_bytes()
    });

    // If the search stopped at its limit, the next page continues after the last searched title.
    if page.next.is_none() && rows.len() > SEARCHED_MAX {
        let (_, last_turn, _) = rows[SEARCHED_MAX - 1];
        page.next = Some(last_turn);
    }
    Ok(page)
}

async fn patch(
    sql: &Sql<'_>,
    id: ConversationId,
    patch: &ConversationPatch,
    now: Timestamp,
) -> Result<Result<Conversation, Refusal>, SqlFailure> {
    let mut conversation = lock(sql, id).await?;
    if conversation.is_deleted {
        return Err(StoreError::NotFound.into());
    }

    let head = history::select_turns(sql, "task = ?1", &values![patch.head_task_id]).await?;
    if let Err(refusal) = conversation.patch(patch, head.first(), now) {
        return Ok(Err(refusal));
    }

    sql.execute(&UPDATE, &update_values(&conversation)).await?;
    Ok(Ok(conversation))
}

/// New turns are added by the queues' transactions, and not by these methods.
impl Store {
    /// Returns `None` if the conversation does not exist or has been deleted.
    pub async fn conversation(&self, id: ConversationId) -> StoreResult<Option<Conversation>> {
        let mut found = self
            .read_shared(transaction!(
                |sql| select(sql, "id = ?1", &values![id]).await
            ))
            .await?;
        Ok(found.pop().filter(|found| !found.is_deleted))
    }

    /// Lists an owner's conversations, starting with the one that has the most recent turn.
    pub async fn conversations(
        &self,
        owner: ConversationOwner,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Conversation>> {
        self.read(transaction!(|sql| list(sql, owner.id(), &page).await))
            .await
    }

    /// Like [`Self::conversations`], but lists only the conversations whose title matches. One call
    /// searches only a limited number of titles. A page that is not full may therefore still have a
    /// next page. `total` counts only the matches on this page.
    pub async fn search_conversations(
        &self,
        owner: ConversationOwner,
        words: TitleSearch,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Conversation>> {
        self.read_list(transaction!(
            |sql| search(sql, owner.id(), &words, &page).await
        ))
        .await
    }

    pub async fn patch_conversation(
        &self,
        id: ConversationId,
        change: ConversationPatch,
        now: Timestamp,
    ) -> StoreResult<Result<Conversation, Refusal>> {
        self.write(transaction!(|sql| patch(sql, id, &change, now).await))
            .await
    }

    /// Reads the turns on a path, newest first. Fails with `NotFound` if the task is not a turn of
    /// the conversation, or if the cursor or the window refers to a turn that is not on the path.
    pub async fn history(&self, request: HistoryRequest) -> StoreResult<ResultPage<StoredTurn>> {
        self.read(transaction!(
            |sql| history::read_path_page(sql, &request).await
        ))
        .await
    }

    /// Returns the newest turn on this turn's path that is not an instruction, without its input.
    /// The search stops after 400 turns.
    pub async fn last_user_turn(&self, task: TaskId) -> StoreResult<Option<Task>> {
        self.read(transaction!(|sql| history::last_user_turn(sql, task).await))
            .await
    }

    /// Returns the turn that comes right after `turn` on the conversation's current branch, which
    /// ends at `head`. If `turn` has been retried, this returns the turn that comes after the
    /// retry.
    ///
    /// When a turn is retried, the turns after it need to be kept only if a client cannot send one
    /// of them again. That is true of an instruction, such as a reminder. It is also true of a turn
    /// that the server created from a user's corrections to a running task (steering messages). If
    /// no turn after `turn` is of either kind, the result is `None`.
    pub async fn first_follower(
        &self,
        turn: TaskId,
        head: TurnPosition,
    ) -> StoreResult<Option<TaskId>> {
        self.read(transaction!(
            |sql| history::first_follower(sql, turn, head).await
        ))
        .await
    }

    /// Returns the first turn of this turn's path.
    pub async fn first_turn(&self, task: TaskId) -> StoreResult<TaskId> {
        self.read(transaction!(|sql| history::first_turn(sql, task).await))
            .await
    }

    /// Returns the state that the last completed turn before `key.task` saved. A state may be
    /// stored as a delta against an older state. The result therefore lists all stored states that
    /// are needed to rebuild it, oldest first.
    pub async fn state_chain_before(&self, key: TurnStateKey) -> StoreResult<Vec<StoredState>> {
        self.read(transaction!(|sql| states::chain_before(sql, &key).await))
            .await
    }

    /// Saves a turn's state. A turn may be run several times, and `attempt` identifies one run.
    /// Only the agent that is currently doing that run may save the state. For any other agent, the
    /// inner result is an error.
    pub async fn save_turn_state(
        &self,
        key: TurnStateKey,
        attempt: Option<u32>,
        state: StoredState,
    ) -> StoreResult<Result<(), Refusal>> {
        self.write(transaction!(
            |sql| states::save(sql, &key, attempt, &state).await
        ))
        .await
    }

    /// Tries the selectors in `names` in order, and returns the first turn that is found.
    pub async fn find_turn(
        &self,
        id: ConversationId,
        names: Vec<TurnSelector>,
    ) -> StoreResult<Option<TurnEntry>> {
        self.read(transaction!(|sql| history::find(sql, id, &names).await))
            .await
    }

    /// Lists the turns that have changed since `after_version`, in the order of their last changes.
    pub async fn turns_changed(
        &self,
        id: ConversationId,
        after_version: u64,
        limit: usize,
    ) -> StoreResult<Vec<TurnEntry>> {
        const CHANGED: &str = "conversation = ?1 AND version > ?2 ORDER BY version LIMIT ?3";
        self.read(transaction!(|sql| history::select_turns(
            sql,
            CHANGED,
            &values![id, after_version, limit]
        )
        .await))
            .await
    }

    /// Stores the merged output of a turn that has ended.
    pub async fn save_folded_output(
        &self,
        task: TaskId,
        folded: AssembledOutput,
    ) -> StoreResult<()> {
        self.write(transaction!(
            |sql| history::save_fold(sql, task, &folded).await
        ))
        .await
    }

    /// Lists the conversations that need to be erased. A conversation is listed if it is marked as
    /// deleted, or if all of its tasks ended before `idle_since` and none of them is disputed.
    pub async fn conversations_to_delete(
        &self,
        idle_since: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<ConversationId>> {
        self.read(transaction!(|sql| erasure::list_deletable(
            sql, idle_since, limit
        )
        .await))
            .await
    }

    /// Returns some of the tasks with an open dispute that deleting the conversation would erase.
    pub async fn disputed_tasks_of_conversation(
        &self,
        id: ConversationId,
    ) -> StoreResult<Vec<TaskId>> {
        self.read(transaction!(|sql| erasure::list_disputed(sql, id).await))
            .await
    }

    /// Marks the conversation as deleted. Fails with `erasure_blocked` if that would erase a disputed
    /// task.
    pub async fn delete_conversation(&self, id: ConversationId) -> StoreResult<Conversation> {
        self.write(transaction!(|sql| erasure::mark_deleted(sql, id).await))
            .await
    }

    /// Marks these conversations as deleted, unless they are in use or have had a new turn since
    /// `idle_since`. Returns the conversations that are now marked.
    pub async fn delete_idle_conversations(
        &self,
        ids: Vec<ConversationId>,
        idle_since: Timestamp,
    ) -> StoreResult<Vec<Conversation>> {
        self.write(transaction!(|sql| erasure::mark_idle_deleted(
            sql, &ids, idle_since
        )
        .await))
            .await
    }

    /// Detaches a turn from its conversation, so that it becomes an ordinary task.
    pub async fn remove_turn(
        &self,
        id: ConversationId,
        task: TaskId,
        now: Timestamp,
    ) -> StoreResult<TurnRemoval> {
        self.write(transaction!(|sql| relinking::remove_turn(
            sql, id, task, now
        )
        .await))
            .await
    }

    /// Erases the next batch of rows of these deleted conversations. Returns `None` when nothing is
    /// left, apart from rows that are locked, or that an open undo needs.
    pub async fn erase_conversations(
        &self,
        ids: Vec<ConversationId>,
        locks: LockPolicy,
    ) -> StoreResult<Option<ErasedTasks>> {
        self.write(transaction!(
            |sql| erasure::erase_some(sql, &ids, locks).await
        ))
        .await
    }
}
