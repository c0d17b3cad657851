//! A conversation's record, and the logic that orders its turns.
//!
//! * Each turn follows a previous turn.
//! * Several turns can follow the same turn, for example when the user edits a message. Each of
//!   them starts a *branch*, so the turns form a tree.
//! * The *head* is the turn that a new turn follows by default.
//! * An instruction's message comes from the backend or from another task, and the end user does
//!   not see it.
//!
//! The backend submits turns through a client agent. `external_client` is the id of one of its end
//! users.

use serde_json::json;

use super::request::{ConversationPatch, TITLE_CHARS_MAX, TurnBusyPolicy, TurnInput};
use crate::agents::account::check_name;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::derive_id;
use crate::base::ids::{AgentId, ConversationId, TaskId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::limit;
use crate::limits::Limits;
use crate::tasks::lifecycle::event::Signal;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::Task;
use crate::tasks::record::last_worker::LastWorker;
use crate::tasks::record::prerequisite::{EndedTurn, Prerequisite};

const NAME_CHARS_MAX: usize = 128;
/// How many instructions from tasks and schedules may be waiting in one conversation. The limit is
/// needed because the conversation's row lists all open turns, and is rewritten for each new turn.
const OPEN_INSTRUCTIONS_MAX: usize = 1_000;
/// How long the next turn waits for the cleanups of a turn.
const CLEANUPS_WAIT_MS: i64 = 60_000;
/// When the store is restored from a backup, every conversation's version jumps to a higher
/// multiple of this number. To tell whether a client got its version before the restore, divide
/// that version by this number.
const VERSIONS_PER_RESTORE: u64 = 1 << 24;

/// The owner of conversations, which is either a client agent or one of that agent's end users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConversationOwner {
    pub client: AgentId,
    pub external_client: Option<String>,
}

impl ConversationOwner {
    pub fn new(
        client: AgentId,
        external_client: Option<String>,
        limits: &Limits,
    ) -> Result<Self, Refusal> {
        if let Some(name) = &external_client {
            check_name(name, limits).map_err(|refusal| refusal.for_field("external_client"))?;
        }
        Ok(Self {
            client,
            external_client,
        })
    }

    /// Returns the ids of the two counters that limit this owner's conversations. One counts the
    /// owner's own conversations, and the other counts all conversations of the client agent.
    #[must_use]
    pub fn counter_ids(&self) -> [[u8; 16]; 2] {
        [self.id(), *self.client.as_bytes()]
    }

    #[must_use]
    pub fn id(&self) -> [u8; 16] {
        derive_id(&[
            self.client.as_bytes(),
            self.external_client
                .as_deref()
                .unwrap_or_default()
                .as_bytes(),
        ])
    }

    /// Returns the id of the conversation with this name. The id is derived from the owner and the
    /// name, so a client can subscribe to a conversation before it exists.
    pub fn conversation_id(&self, name: &str) -> Result<ConversationId, Refusal> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.:@".contains(&byte);
        if !(1..=NAME_CHARS_MAX).contains(&name.len())
            || name.starts_with('.')
            || !name.bytes().all(is_allowed)
        {
            let message = format!(
                "must have 1 to {NAME_CHARS_MAX} characters from A-Z a-z 0-9 _ - . : @, and must not begin with a dot"
            );
            return Err(Refusal::field(ErrorCode::InvalidPayload, "name", message));
        }

        let id =
            uuid::Builder::from_custom_bytes(derive_id(&[&self.id(), name.as_bytes()])).into_uuid();
        Ok(ConversationId::from_bytes(id.into_bytes()))
    }
}

/// A turn and its depth in the tree of turns. A first turn has depth 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TurnPosition {
    pub task: TaskId,
    pub depth: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conversation {
    pub id: ConversationId,
    pub owner: ConversationOwner,
    pub name: String,
    pub title: String,
    pub metadata: Json,
    /// The turn that a new turn follows, unless the new turn names another.
    pub head: Option<TurnPosition>,
    /// The newest turn. Ids grow with time, so this id also says when the conversation was last
    /// active.
    pub last_turn: TaskId,
    pub turn_count: usize,
    /// The turns that have not ended, oldest first. Only the first may run.
    pub open_turns: Vec<TaskId>,
    pub version: u64,
    /// The version at which this conversation started. It matters because a new conversation can
    /// reuse the name of a deleted one. If a client's version is `base_version` or lower, the
    /// client's copy may be of the deleted conversation.
    pub base_version: u64,
    /// The version after the last `PATCH` request.
    pub patched_version: u64,
    /// Whether the conversation is being deleted. It is then hidden from clients while its turns
    /// are erased.
    pub is_deleted: bool,
    /// The last worker that took one of the conversation's turns from the queue.
    pub last_worker: Option<Box<LastWorker>>,
    /// The last turn that may have left cleanups when it ended.
    pub turn_with_cleanups: Option<EndedTurn>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

/// The row that is stored for a turn in addition to its task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TurnEntry {
    pub position: TurnPosition,
    pub conversation: ConversationId,
    pub previous: Option<TaskId>,
    /// The client's idempotency key, hashed with the conversation's id.
    pub key: Option<[u8; 16]>,
    pub message_fingerprint: u64,
    pub message_id: Option<String>,
    /// The conversation's version at the turn's last change.
    pub version: u64,
}

/// The ways in which a client can identify a turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TurnSelector {
    Task(TaskId),
    Key(String),
    /// The id of the turn's message. If several turns match, the newest is used.
    Message(String),
    /// The previous turn, or `None` for a first turn. If several turns match, the newest is used.
    After(Option<TaskId>),
}

/// Hashes a turn's idempotency key for storage.
#[must_use]
pub fn hash_turn_key(conversation: ConversationId, key: &str) -> [u8; 16] {
    derive_id(&[conversation.as_bytes(), key.as_bytes()])
}

/// The turns that follow a failed turn, when that turn is being retried. A retry normally starts a
/// new branch of the conversation, so these turns would disappear from the history. But an
/// instruction from the backend, such as a reminder, must not disappear. So if any of these turns
/// is such an instruction, they are all moved to follow the retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowingTurns {
    pub first: TaskId,
    /// The last of these turns. It is the conversation's head (the turn that new turns follow),
    /// both before and after the move.
    pub head: TurnPosition,
}

/// A turn that has not been added to its conversation yet.
#[derive(Clone, Debug)]
pub struct NewTurn {
    pub job: Job,
    /// The conversation to create if it does not exist yet.
    pub conversation: Conversation,
    /// The turn that this turn follows. `None` means the conversation's head, which is its current
    /// last turn. `Some(None)` means that the turn starts a new branch without any history.
    pub previous: Option<Option<TaskId>>,
    pub if_busy: TurnBusyPolicy,
    /// Whether the turn is a reminder, or a result that a task posted. The sender of these turns
    /// cannot try again later, so they are accepted even if the conversation is full.
    pub cannot_be_resent: bool,
    /// The task that adds this turn to the conversation. The same transaction must also apply an
    /// event to that task, so that the task is locked.
    pub poster: Option<TaskId>,
    pub followers: Option<FollowingTurns>,
    pub has_context: bool,
    pub key: Option<[u8; 16]>,
    pub message_fingerprint: u64,
    pub message_id: Option<String>,
}

impl NewTurn {
    /// Creates a turn that follows the head, and has no key, context or message id.
    #[must_use]
    pub fn new(job: Job, conversation: Conversation, if_busy: TurnBusyPolicy) -> Self {
        Self {
            job,
            conversation,
            previous: None,
            if_busy,
            cannot_be_resent: false,
            poster: None,
            followers: None,
            has_context: false,
            key: None,
            message_fingerprint: 0,
            message_id: None,
        }
    }
}

/// The result of adding a turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TurnPlacement {
    /// The turn was not added, because this earlier turn has the same idempotency key.
    Repeated(TaskId),
    Added {
        may_have_siblings: bool,
        /// The turns that the new turn may have marked as cancelled.
        superseded: Vec<TaskId>,
    },
}

impl TurnPlacement {
    #[must_use]
    pub const fn repeated(&self) -> Option<TaskId> {
        if let Self::Repeated(task) = self {
            Some(*task)
        } else {
            None
        }
    }
}

/// The state of a client's cached copy of a conversation, judged by the copy's version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CachedCopyStatus {
    /// The copy is valid, although it may lack later changes.
    Valid,
    /// The copy belongs to a deleted conversation with the same name.
    FromDeletedConversation,
    /// The copy may contain changes that were lost when the store was restored from a backup.
    FromBeforeRestore,
}

/// Returns the version that all conversations get if the store is restored now. The result stays
/// below 2^53, so that JavaScript can represent it.
#[must_use]
pub fn version_after_restore(now: Timestamp) -> u64 {
    now.unix_ms().cast_unsigned() / 10_000 * VERSIONS_PER_RESTORE
}

#[must_use]
pub fn no_such_turn(field: &'static str) -> Refusal {
    Refusal::field(
        ErrorCode::InvalidPayload,
        field,
        "must be the id of a turn of this conversation",
    )
}

fn title_from_text(text: &str) -> String {
    text.trim().chars().take(TITLE_CHARS_MAX).collect()
}

impl Conversation {
    /// Creates a conversation for its first turn. The title is taken from `text`, which is the text
    /// of the first message.
    #[must_use]
    pub fn new(id: ConversationId, name: &str, first_turn: &Task, text: &str) -> Self {
        Self {
            id,
            owner: ConversationOwner {
                client: first_turn.client,
                external_client: first_turn.external_client.clone(),
            },
            name: name.to_owned(),
            title: title_from_text(text),
            metadata: Json::empty_object(),
            head: None,
            last_turn: first_turn.id,
            turn_count: 0,
            open_turns: Vec::new(),
            version: 0,
            base_version: 0,
            patched_version: 0,
            is_deleted: false,
            last_worker: None,
            turn_with_cleanups: None,
            created_at: first_turn.created_at,
            updated_at: first_turn.created_at,
        }
    }

    /// Records that a turn with this input was erased. If the title came from that turn's message,
    /// the title is erased too.
    pub fn record_erased_turn(&mut self, input: &Json, now: Timestamp) {
        if input
            .parse::<TurnInput>()
            .is_ok_and(|input| title_from_text(&input.text) == self.title)
        {
            self.title.clear();
        }
        self.turn_count -= 1;
        self.patched_version = self.next_version(now);
    }

    /// Makes the conversation's versions start after `version`.
    #[must_use]
    pub fn after_version(self, version: u64) -> Self {
        Self {
            version,
            base_version: version,
            ..self
        }
    }

    /// Classifies a client's cached copy. `version` is the last version that the client has seen,
    /// or 0.
    #[must_use]
    pub const fn cached_copy_status(&self, version: u64) -> CachedCopyStatus {
        if version == 0 {
            CachedCopyStatus::Valid
        } else if version <= self.base_version {
            CachedCopyStatus::FromDeletedConversation
        } else if version > self.version
            || version / VERSIONS_PER_RESTORE < self.version / VERSIONS_PER_RESTORE
        {
            CachedCopyStatus::FromBeforeRestore
        } else {
            CachedCopyStatus::Valid
        }
    }

    pub fn check_length(&self, limits: &Limits) -> Result<(), Refusal> {
        let limit = limit!(limits, turns_per_conversation_max);
        if self.turn_count < limit.value {
            Ok(())
        } else {
            Err(limit.refusal(ErrorCode::LimitReached))
        }
    }

    /// Returns whether three quarters of the limit on open turns are in use. From then on,
    /// instructions from the application's backend are rejected, so that there is still room for
    /// the user's own messages.
    #[must_use]
    pub const fn is_nearly_full(&self, limits: &Limits) -> bool {
        self.open_turns.len() >= limits.open_turns_max - limits.open_turns_max / 4
    }

    /// Checks whether a new turn may be added after `previous`. The new turn may replace some open
    /// turns, so this returns the signals that cancel them. `open_instructions` says how many of
    /// the conversation's open turns are instructions.
    pub fn check_new_turn(
        &self,
        turn: &NewTurn,
        previous: Option<TurnPosition>,
        open_instructions: usize,
        limits: &Limits,
    ) -> Result<Vec<(TaskId, Signal)>, Refusal> {
        if turn.has_context && previous.is_some() {
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "context",
                "is allowed only for a first turn. This turn follows an earlier turn, so omit `context`",
            ));
        }

        self.check_length(limits)?;
        if turn
            .followers
            .is_some_and(|followers| self.head != Some(followers.head))
        {
            return Err(ErrorCode::ConversationBusy.into());
        }

        let Some(running_turn) = self.open_turns.first() else {
            return Ok(Vec::new());
        };

        let error = Json::from_value(
            &json!({ "type": "superseded", "message": "a newer turn replaced this turn" }),
        );
        let limit = limit!(limits, open_turns_max);
        // Another turn is still open, so apply the new turn's policy. `previous == self.head` means
        // that the new turn continues the current branch. Only instructions use `Wait`.
        match turn.if_busy {
            TurnBusyPolicy::Reject => Err(ErrorCode::ConversationBusy.into()),
            TurnBusyPolicy::Queue
                if previous == self.head
                    && self.open_turns.len() - open_instructions >= limit.value =>
            {
                Err(limit.refusal(ErrorCode::LimitReached))
            }
            TurnBusyPolicy::Wait
                if turn.cannot_be_resent && open_instructions >= OPEN_INSTRUCTIONS_MAX =>
            {
                let message = format!(
                    "this conversation has too many unfinished instructions (the limit is \
                     {OPEN_INSTRUCTIONS_MAX}). Try again after one has finished"
                );
                Err(Refusal::with_message(ErrorCode::LimitReached, message))
            }
            TurnBusyPolicy::Wait if !turn.cannot_be_resent && self.is_nearly_full(limits) => {
                Err(limit.refusal(ErrorCode::LimitReached))
            }
            TurnBusyPolicy::Wait => Ok(Vec::new()),
            TurnBusyPolicy::Interrupt if previous == self.head => Ok(self
                .open_turns
                .iter()
                .map(|open_turn| (*open_turn, Signal::Interrupt(error.clone())))
                .collect()),
            // If the running turn is held or waiting for an answer, and the user sends a new
            // message, the running turn is cancelled.
            TurnBusyPolicy::Queue if previous == self.head => {
                Ok(vec![(*running_turn, Signal::CancelIfAskingOrHeld(error))])
            }
            TurnBusyPolicy::Queue | TurnBusyPolicy::Interrupt => {
                // The new turn starts a new branch after the turn `previous`. Open turns after
                // `previous` belong only to the old branch, and are cancelled. `previous` and the
                // turns before it belong to the new branch too. They are cancelled only if the
                // policy is `Interrupt`.
                let is_previous = |open_turn: &TaskId| {
                    previous.is_some_and(|previous| previous.task == *open_turn)
                };
                let first_superseded = match self.open_turns.iter().position(is_previous) {
                    Some(index) if turn.if_busy == TurnBusyPolicy::Queue => index + 1,
                    _ => 0,
                };
                let superseded = &self.open_turns[first_superseded..];
                Ok(superseded
                    .iter()
                    .map(|open_turn| (*open_turn, Signal::Cancel(error.clone())))
                    .collect())
            }
        }
    }

    /// Adds a turn and makes it the head. The turn must wait if older turns are still open.
    pub fn append(&mut self, turn: &NewTurn, previous: Option<TurnPosition>) -> (Job, TurnEntry) {
        let mut job = turn.job.clone();
        let position = TurnPosition {
            task: job.id,
            depth: previous.map_or(0, |previous| previous.depth) + 1,
        };
        let previous = previous.map(|previous| previous.task);
        let now = job.task().map_or(self.updated_at, |task| task.created_at);
        let is_next = self.open_turns.is_empty();
        let needs_worker = !job.state.waits.is_question_turn;
        let wait = self
            .wait_for_next_turn(now)
            .filter(|_| is_next && needs_worker);
        job.make_turn(self.id, previous, !is_next || wait.is_some());
        if let Some(wait) = wait {
            job.apply_signal(wait, now);
        }
        if !job.state.status().is_final() {
            self.open_turns.push(job.id);
        }

        // A conversation that began with an instruction has no title yet. Take the title from the
        // first ordinary message, unless the client has edited the conversation.
        if self.title.is_empty() && self.patched_version == 0 {
            self.title.clone_from(&turn.conversation.title);
        }

        self.head = Some(turn.followers.map_or(position, |followers| followers.head));
        self.last_turn = job.id;
        self.turn_count += 1;
        let entry = TurnEntry {
            position,
            conversation: self.id,
            previous,
            key: turn.key,
            message_fingerprint: turn.message_fingerprint,
            message_id: turn.message_id.clone(),
            version: 0,
        };
        (job, entry)
    }

    /// Moves a waiting instruction, such as a reminder, to the end of the conversation's current
    /// branch. Call this after a new branch has started. Returns the turn that the instruction now
    /// follows.
    pub fn move_to_end(&mut self, instruction: TaskId) -> Option<TurnPosition> {
        let previous = self.head?;
        self.open_turns.retain(|open| *open != instruction);
        self.open_turns.push(instruction);
        self.head = Some(TurnPosition {
            task: instruction,
            depth: previous.depth + 1,
        });
        Some(previous)
    }

    /// Records that a turn has ended. Returns the signal for the waiting turn that is next.
    pub fn end_turn(
        &mut self,
        task: TaskId,
        may_leave_cleanups: bool,
        now: Timestamp,
    ) -> Option<(TaskId, Signal)> {
        let was_running = self.open_turns.first() == Some(&task);
        self.open_turns.retain(|open| *open != task);
        if !was_running {
            return None;
        }

        if may_leave_cleanups {
            self.turn_with_cleanups = Some(EndedTurn {
                task,
                awaited_until: now.plus_ms(CLEANUPS_WAIT_MS),
            });
        }
        let signal = self.wait_for_next_turn(now);
        Some((
            *self.open_turns.first()?,
            signal.unwrap_or(Signal::PredecessorsEnded),
        ))
    }

    /// Returns the signal that makes a turn wait for the cleanups of an earlier turn, if it has to.
    fn wait_for_next_turn(&self, now: Timestamp) -> Option<Signal> {
        let turn = self.turn_with_cleanups?;
        (now < turn.awaited_until)
            .then(|| Signal::AwaitPrerequisite(Box::new(Prerequisite::EarlierTurn(turn))))
    }

    pub fn next_version(&mut self, now: Timestamp) -> u64 {
        self.updated_at = self.updated_at.max(now);
        self.version += 1;
        self.version
    }

    /// Applies a `PATCH` request. `head` is the stored row of the turn that the request names as
    /// the new head, if that turn exists.
    pub fn patch(
        &mut self,
        patch: &ConversationPatch,
        head: Option<&TurnEntry>,
        now: Timestamp,
    ) -> Result<(), Refusal> {
        if patch.head_task_id.is_some() {
            let head = head
                .filter(|head| head.conversation == self.id)
                .ok_or_else(|| no_such_turn("head_task_id"))?;
            if !self.open_turns.is_empty() {
                return Err(ErrorCode::ConversationBusy.into());
            }
            self.head = Some(head.position);
        }

        if let Some(title) = &patch.title {
            self.title.clone_from(&title.0);
        }
        if let Some(metadata) = &patch.metadata {
            self.metadata = metadata.clone();
        }

        self.patched_version = self.next_version(now);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
