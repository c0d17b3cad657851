//! A conversation's record, and the rules that order its turns.

use serde_json::json;

use super::request::{ConversationPatch, IfBusy, TITLE_CHARS_MAX, TurnInput};
use crate::agents::account::check_name;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::id_of;
use crate::base::ids::{AgentId, ConversationId, TaskId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::limit;
use crate::limits::Limits;
use crate::tasks::lifecycle::event::Signal;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::Task;
use crate::tasks::record::last_worker::LastWorker;

const NAME_CHARS_MAX: usize = 128;
/// How many posted results and reminders may wait in one conversation. Its row lists them, and is
/// rewritten for each.
const OPEN_INSTRUCTIONS_MAX: usize = 1_000;
/// A restore raises each version to a multiple of this, which tells the versions before it from
/// those after it.
const VERSIONS_PER_RESTORE: u64 = 1 << 24;

/// Whose conversations: a client agent's own, or those of one of its external clients.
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
            check_name(name, limits).map_err(|refusal| refusal.named("external_client"))?;
        }
        Ok(Self {
            client,
            external_client,
        })
    }

    /// The ids under which this owner's conversations are counted: the owner's own id, and the
    /// client agent's.
    #[must_use]
    pub fn counted_as(&self) -> [[u8; 16]; 2] {
        [self.id(), *self.client.as_bytes()]
    }

    #[must_use]
    pub fn id(&self) -> [u8; 16] {
        id_of(&[
            self.client.as_bytes(),
            self.external_client
                .as_deref()
                .unwrap_or_default()
                .as_bytes(),
        ])
    }

    /// An id follows from owner and name, so a conversation can be followed before it exists.
    pub fn conversation(&self, name: &str) -> Result<ConversationId, Refusal> {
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
            uuid::Builder::from_custom_bytes(id_of(&[&self.id(), name.as_bytes()])).into_uuid();
        Ok(ConversationId::from_bytes(id.into_bytes()))
    }
}

/// A turn, and the length of the path from the root to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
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
    pub head: Option<Position>,
    /// The newest turn. Ids grow with time, so this id also says when the conversation was last
    /// active.
    pub last_turn: TaskId,
    pub turn_count: usize,
    /// The turns that have not ended, oldest first. Only the first may run.
    pub open: Vec<TaskId>,
    pub version: u64,
    /// The version before its first change. Versions up to it may be those of a deleted
    /// conversation of the same name.
    pub base_version: u64,
    /// The version that the last PATCH made.
    pub patched_version: u64,
    /// Whether the conversation is gone for clients, while its turns are still being erased.
    pub is_deleted: bool,
    /// The worker that last claimed one of its turns.
    pub last_worker: Option<Box<LastWorker>>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

/// What the store keeps of a turn beside its task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TurnEntry {
    pub position: Position,
    pub conversation: ConversationId,
    pub previous: Option<TaskId>,
    /// The client's key, hashed with the conversation's id.
    pub key: Option<[u8; 16]>,
    pub message_fingerprint: u64,
    pub message_id: Option<String>,
    /// The conversation's version at the turn's last change.
    pub version: u64,
}

/// What a client knows a turn by.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TurnName {
    Task(TaskId),
    Key(String),
    /// The id of its message. Of several such turns, the newest is meant.
    Message(String),
    /// The turn that it follows, or `None` for a root. Of several such turns, the newest is meant.
    After(Option<TaskId>),
}

/// What the store keeps of a turn's key.
#[must_use]
pub fn stored_key(conversation: ConversationId, key: &str) -> [u8; 16] {
    id_of(&[conversation.as_bytes(), key.as_bytes()])
}

/// The turns that have followed a failed turn, with a posted result or the like among them. They
/// follow its retry instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Followers {
    pub first: TaskId,
    /// The last of them, which is and stays the conversation's head.
    pub head: Position,
}

/// A turn that has no place yet.
#[derive(Clone, Debug)]
pub struct NewTurn {
    pub job: Job,
    /// The conversation as this turn would create it.
    pub conversation: Conversation,
    /// `None` follows the head, and `Some(None)` begins a new root.
    pub previous: Option<Option<TaskId>>,
    pub if_busy: IfBusy,
    /// Whether it is a posted result or a reminder, whose sender cannot try again when the
    /// conversation is full.
    pub cannot_be_resent: bool,
    /// The task that posts it. The same batch must have an event for that task, which locks it.
    pub poster: Option<TaskId>,
    pub followers: Option<Followers>,
    pub has_context: bool,
    pub key: Option<[u8; 16]>,
    pub message_fingerprint: u64,
    pub message_id: Option<String>,
}

impl NewTurn {
    /// A turn that follows the head, and has no key, context or message id.
    #[must_use]
    pub fn new(job: Job, conversation: Conversation, if_busy: IfBusy) -> Self {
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

/// What became of a new turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Placed {
    /// The new turn's key names this earlier turn.
    Repeated(TaskId),
    Added {
        may_have_siblings: bool,
        /// The turns that the new turn may have marked as cancelled.
        superseded: Vec<TaskId>,
    },
}

impl Placed {
    #[must_use]
    pub const fn repeated(&self) -> Option<TaskId> {
        if let Self::Repeated(task) = self {
            Some(*task)
        } else {
            None
        }
    }
}

/// What a device's version says about its copy of a conversation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceCopy {
    /// It lacks at most the later changes.
    Valid,
    /// It is of a deleted conversation of the same name.
    OfDeleted,
    /// It may have changes that a restore has undone.
    Restored,
}

/// The version of all conversations in a store that is restored now. It stays below 2^53, for
/// JavaScript.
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

fn title_of(text: &str) -> String {
    text.trim().chars().take(TITLE_CHARS_MAX).collect()
}

impl Conversation {
    /// A conversation that is about to get its first turn, whose message has this text.
    #[must_use]
    pub fn new(id: ConversationId, name: &str, first: &Task, text: &str) -> Self {
        Self {
            id,
            owner: ConversationOwner {
                client: first.client,
                external_client: first.external_client.clone(),
            },
            name: name.to_owned(),
            title: title_of(text),
            metadata: Json::empty_object(),
            head: None,
            last_turn: first.id,
            turn_count: 0,
            open: Vec::new(),
            version: 0,
            base_version: 0,
            patched_version: 0,
            is_deleted: false,
            last_worker: None,
            created_at: first.created_at,
            updated_at: first.created_at,
        }
    }

    /// Notes that a turn with this input was erased. A title that came from the turn's message is
    /// erased too.
    pub fn forget_turn(&mut self, input: &Json, now: Timestamp) {
        if input
            .parse::<TurnInput>()
            .is_ok_and(|input| title_of(&input.text) == self.title)
        {
            self.title.clear();
        }
        self.turn_count -= 1;
        self.patched_version = self.next_version(now);
    }

    /// The same conversation, with versions that follow `version`.
    #[must_use]
    pub fn after_version(self, version: u64) -> Self {
        Self {
            version,
            base_version: version,
            ..self
        }
    }

    /// `version` is the last that a device has seen, or 0.
    #[must_use]
    pub const fn copy_at(&self, version: u64) -> DeviceCopy {
        if version == 0 {
            DeviceCopy::Valid
        } else if version <= self.base_version {
            DeviceCopy::OfDeleted
        } else if version > self.version
            || version / VERSIONS_PER_RESTORE < self.version / VERSIONS_PER_RESTORE
        {
            DeviceCopy::Restored
        } else {
            DeviceCopy::Valid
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

    /// Whether so many turns are open that a backend's instructions are refused.
    #[must_use]
    pub const fn is_nearly_full(&self, limits: &Limits) -> bool {
        self.open.len() >= limits.open_turns_max - limits.open_turns_max / 4
    }

    /// Checks a new turn that follows `previous`. Returns the signals for the open turns that it
    /// supersedes. `instructions` is the number of open turns that are instructions.
    pub fn admit(
        &self,
        turn: &NewTurn,
        previous: Option<Position>,
        instructions: usize,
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

        let Some(running) = self.open.first() else {
            return Ok(Vec::new());
        };

        let error = Json::of(
            &json!({ "type": "superseded", "message": "a newer turn replaced this turn" }),
        );
        let limit = limit!(limits, open_turns_max);
        match turn.if_busy {
            IfBusy::Reject => Err(ErrorCode::ConversationBusy.into()),
            IfBusy::Queue
                if previous == self.head && self.open.len() - instructions >= limit.value =>
            {
                Err(limit.refusal(ErrorCode::LimitReached))
            }
            IfBusy::Wait if turn.cannot_be_resent && instructions >= OPEN_INSTRUCTIONS_MAX => {
                let message = format!(
                    "this conversation has too many unfinished instructions (the limit is \
                     {OPEN_INSTRUCTIONS_MAX}). Try again after one has finished"
                );
                Err(Refusal::saying(ErrorCode::LimitReached, message))
            }
            IfBusy::Wait if !turn.cannot_be_resent && self.is_nearly_full(limits) => {
                Err(limit.refusal(ErrorCode::LimitReached))
            }
            IfBusy::Wait => Ok(Vec::new()),
            IfBusy::Interrupt if previous == self.head => Ok(self
                .open
                .iter()
                .map(|open| (*open, Signal::Interrupt(error.clone())))
                .collect()),
            // A person who writes instead of answering has moved on.
            IfBusy::Queue if previous == self.head => {
                Ok(vec![(*running, Signal::CancelIfAsking(error))])
            }
            IfBusy::Queue | IfBusy::Interrupt => {
                // Each open turn follows the one before it, so those up to `previous` are the new
                // turn's own history.
                let is_previous =
                    |open: &TaskId| previous.is_some_and(|previous| previous.task == *open);
                let place = self
                    .open
                    .iter()
                    .position(is_previous)
                    .filter(|_| turn.if_busy == IfBusy::Queue);
                let superseded = &self.open[place.map_or(0, |place| place + 1)..];
                Ok(superseded
                    .iter()
                    .map(|open| (*open, Signal::Cancel(error.clone())))
                    .collect())
            }
        }
    }

    /// Makes a turn the head. Its job is held if older turns are open.
    pub fn append(&mut self, turn: &NewTurn, previous: Option<Position>) -> (Job, TurnEntry) {
        let mut job = turn.job.clone();
        let position = Position {
            task: job.id,
            depth: previous.map_or(0, |previous| previous.depth) + 1,
        };
        let previous = previous.map(|previous| previous.task);
        job.make_turn(self.id, previous, !self.open.is_empty());
        if !job.work.status().is_final() {
            self.open.push(job.id);
        }

        // A conversation that began with an instruction takes its title from the first message.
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

    /// Puts a waiting instruction behind the head, which has just begun another branch. Returns the
    /// turn that it now follows.
    pub fn move_to_end(&mut self, instruction: TaskId) -> Option<Position> {
        let previous = self.head?;
        self.open.retain(|open| *open != instruction);
        self.open.push(instruction);
        self.head = Some(Position {
            task: instruction,
            depth: previous.depth + 1,
        });
        Some(previous)
    }

    /// Notes that a turn has ended. Returns the held turn that may run now.
    pub fn end_turn(&mut self, task: TaskId) -> Option<TaskId> {
        let was_running = self.open.first() == Some(&task);
        self.open.retain(|open| *open != task);
        self.open.first().copied().filter(|_| was_running)
    }

    pub fn next_version(&mut self, now: Timestamp) -> u64 {
        self.updated_at = self.updated_at.max(now);
        self.version += 1;
        self.version
    }

    /// `head` is the stored entry of the turn that the patch names, if there is such a turn.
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
            if !self.open.is_empty() {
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
