//! Reads the turns of a conversation with their output.
//!
//! The output is folded, which means that its chunks are combined into complete parts. The first
//! read after a turn has ended stores the folded output. A conversation can have branches. The path
//! to a turn is the chain of turns that leads to it, and the head is the last turn of the current
//! branch.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::conversations::attachments::FileForm;
use muster_protocol::conversations::conversation::no_such_turn;
use muster_protocol::conversations::request::TurnInput;
use muster_protocol::conversations::steering;
use muster_protocol::conversations::view::{Folded, TurnView};
use muster_protocol::conversations::window::{Window, system_messages};
use muster_protocol::doors::follower::Output;
use muster_protocol::doors::history::{Turn, numbered};
use muster_protocol::limits::Limits;
use muster_protocol::streams::fold::Fold;
use muster_protocol::tasks::record::{Ending, Task};
use serde::{Deserialize, Serialize};

use super::Conversations;
use crate::ports::store::{HistoryRequest, Page, PageRequest, StoreError, StoreResult, StoredTurn};
use crate::tasks::access::Requester;

/// The maximum number of turns that a protocol endpoint sends to replace its client's whole
/// history.
const SNAPSHOT_TURNS_MAX: usize = 1_000;

/// The parameters of a history request over a socket or MCP.
#[derive(Deserialize)]
pub struct HistoryParams {
    pub task_id: TaskId,
    limit: Option<usize>,
    cursor: Option<TaskId>,
}

impl HistoryParams {
    /// The default number of turns in a page.
    pub const TURNS: usize = 50;

    #[must_use]
    pub fn page(&self, limits: &Limits) -> PageRequest {
        PageRequest {
            limit: self
                .limit
                .unwrap_or(Self::TURNS)
                .min(limits.page_items_max)
                .max(1),
            after: self.cursor.map(|task| *task.as_bytes()),
        }
    }
}

/// A page of turns as clients receive it.
#[derive(Serialize)]
pub struct HistoryPage {
    turns: Vec<TurnView>,
    cursor: Option<TaskId>,
}

impl From<Page<TurnView>> for HistoryPage {
    fn from(page: Page<TurnView>) -> Self {
        Self {
            turns: page.items,
            cursor: page.next.map(TaskId::from_bytes),
        }
    }
}

impl Conversations {
    /// Returns the newest turns on the path to `task`, or to the head if `task` is `None`. The
    /// turns are ordered oldest first.
    pub async fn history(
        &self,
        requester: Requester<'_>,
        id: ConversationId,
        task: Option<TaskId>,
        page: PageRequest,
    ) -> Result<Page<TurnView>, Refusal> {
        let head = self.get(id).await?.head.map(|head| head.task);
        // A cursor stays valid when the head moves to another branch.
        let task = task
            .or(page.after.map(TaskId::from_bytes))
            .or(head)
            .ok_or(ErrorCode::NotFound)?;
        let turns = self.path(id, task, Window::default(), page).await?;
        self.views(requester, turns, None).await
    }

    /// Returns the history that leads to a task. A task outside a conversation is its own history.
    /// The caller must have a role in the task, or be allowed to replay it. While the task is open,
    /// its own output includes only the parts that a new attempt would keep.
    pub async fn history_of_task(
        &self,
        requester: Requester<'_>,
        id: TaskId,
        window: Window,
        page: PageRequest,
    ) -> Result<Page<TurnView>, Refusal> {
        let task = self.access.with_history_for(requester, id).await?;
        let stored = match task.turn_of() {
            Some(conversation) => self.path(conversation, id, window, page).await?,
            None if window.after.is_some() => return Err(Window::not_on_path()),
            None => {
                let only_turn = StoredTurn {
                    task: self.context.store.task(id).await?,
                    siblings: vec![id],
                    folded: None,
                };
                Page {
                    items: vec![only_turn],
                    total: 1,
                    next: None,
                }
            }
        };

        let mut page = self.views(requester, stored, Some(id)).await?;
        let is_last_page = page.next.is_none();
        if let Some(oldest) = page
            .items
            .first_mut()
            .filter(|oldest| oldest.previous_task_id.is_some())
            && is_last_page
            && window.repeats_system_messages()
        {
            // The window cuts off the first turn, so copy that turn's system messages to the oldest
            // returned turn.
            let first_id = self.store().first_turn(oldest.id).await?;
            let first = self.context.store.task(first_id).await?;
            let context = TurnInput::of_task(&requester.shown_task(first)).context;
            oldest.context = context.as_ref().and_then(system_messages);
        }

        Ok(page)
    }

    /// Converts the file references in a page of history to the requested format. Inline files can
    /// make the page exceed its size limit, in which case the oldest turns move to the next page.
    pub async fn present(
        &self,
        stored: Page<TurnView>,
        file_format: FileForm,
    ) -> Result<Page<TurnView>, Refusal> {
        let mut page = Page {
            items: Vec::new(),
            ..stored
        };
        let mut bytes = 0;
        for turn in stored.items.into_iter().rev() {
            let turn = Box::pin(self.files.present_turn(turn, file_format)).await?;
            bytes += turn.bytes();
            if bytes > self.context.limits.history_page_bytes_max && !page.items.is_empty() {
                page.next = Some(*turn.id.as_bytes());
                break;
            }
            page.items.push(turn);
        }

        page.items.reverse();
        Ok(page)
    }

    /// Returns all parts of a task's output so far, or `None` if the stream is too large to fold or
    /// has lost chunks.
    pub async fn parts_of(&self, task: &Task) -> Result<Option<Json>, Refusal> {
        Ok(self.view_of(task).await?.and_then(|view| view.parts))
    }

    pub(crate) async fn view_of(&self, task: &Task) -> Result<Option<TurnView>, Refusal> {
        let stored = match task.turn_of() {
            Some(conversation) => self.stored_turn(conversation, task.id, true).await?,
            None => StoredTurn {
                task: task.without_input(),
                siblings: Vec::new(),
                folded: None,
            },
        };
        match self.view(stored, false).await {
            Err(refusal)
                if matches!(
                    refusal.code,
                    ErrorCode::StreamTooLarge | ErrorCode::ChunksLost
                ) =>
            {
                Ok(None)
            }
            view => view.map(Some),
        }
    }

    /// Returns a task's output for a protocol endpoint. The output is read from the chunks as long
    /// as they exist, so that a client that connects late gets the same parts as a client that was
    /// connected from the start.
    pub async fn output(&self, requester: Requester<'_>, task: &Task) -> Result<Output, Refusal> {
        let (fold, has_all_chunks) = self.fold_all(task, Fold::splitting()).await?;
        let Some(outcome) = Ending::of(task).map(|outcome| requester.shown_ending(outcome)) else {
            return Ok(Output::Open(fold));
        };
        if has_all_chunks {
            return Ok(Output::ended(fold, outcome));
        }

        let stored = Box::pin(self.parts_of(task))
            .await?
            .and_then(|parts| parts.parse().ok());
        Ok(Output::Ended(numbered(stored.unwrap_or_default()), outcome))
    }

    /// Returns the turns before a task, oldest first, up to the size limit of one page.
    pub async fn turns_before(
        &self,
        requester: Requester<'_>,
        task: &Task,
    ) -> Result<Vec<Turn>, Refusal> {
        let previous = task.queue.as_ref().and_then(|record| record.links.previous);
        let Some((conversation, previous)) = task.turn_of().zip(previous) else {
            return Ok(Vec::new());
        };

        let page = PageRequest {
            limit: SNAPSHOT_TURNS_MAX,
            after: None,
        };
        let turns = self
            .path(conversation, previous, Window::default(), page)
            .await?;
        let views = self.views(requester, turns, None).await?;
        Ok(views.items.into_iter().map(Turn::from).collect())
    }

    async fn path(
        &self,
        conversation: ConversationId,
        task: TaskId,
        window: Window,
        page: PageRequest,
    ) -> Result<Page<StoredTurn>, Refusal> {
        let bytes_max = self.context.limits.history_page_bytes_max;
        let request = HistoryRequest {
            conversation,
            task,
            window,
            page,
            bytes_max,
            with_parts: true,
        };
        match self.store().history(request).await {
            Err(StoreError::NotFound) if page.after.is_some() => Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "cursor",
                "must be a value that the server returned with an earlier page of this conversation's history",
            )),
            Err(StoreError::NotFound) if window.after.is_some() => Err(Window::not_on_path()),
            Err(StoreError::NotFound) => Err(no_such_turn("task_id")),
            found => Ok(found?),
        }
    }

    pub(super) async fn stored_turn(
        &self,
        conversation: ConversationId,
        task: TaskId,
        with_parts: bool,
    ) -> StoreResult<StoredTurn> {
        let request = HistoryRequest {
            conversation,
            task,
            window: Window::default(),
            page: PageRequest {
                limit: 1,
                after: None,
            },
            bytes_max: 0,
            with_parts,
        };

        self.store()
            .history(request)
            .await?
            .items
            .pop()
            .ok_or(StoreError::NotFound)
    }

    /// Converts stored turns, which are ordered newest first, to views that are ordered oldest
    /// first. If `own_task` is open, its view includes only the parts that a new attempt would
    /// keep.
    async fn views(
        &self,
        requester: Requester<'_>,
        stored: Page<StoredTurn>,
        own_task: Option<TaskId>,
    ) -> Result<Page<TurnView>, Refusal> {
        let mut page = Page {
            items: Vec::new(),
            total: stored.total,
            next: stored.next,
        };
        let mut bytes = 0;
        for turn in stored.items {
            let is_own = Some(turn.task.id) == own_task;
            let visible_turn = StoredTurn {
                task: requester.shown_task(turn.task),
                ..turn
            };
            let view = self.view(visible_turn, is_own).await?;

            // Check the page size again, because the store could not count the turns that were not
            // folded yet.
            bytes += view.bytes();
            if bytes > self.context.limits.history_page_bytes_max && !page.items.is_empty() {
                page.next = Some(*view.id.as_bytes());
                break;
            }
            page.items.push(view);
        }

        page.items.reverse();
        Ok(page)
    }

    pub(super) async fn view(
        &self,
        turn: StoredTurn,
        only_retained_parts: bool,
    ) -> Result<TurnView, Refusal> {
        let folded = match turn.folded {
            Some(folded) => folded,
            None => Box::pin(self.fold(&turn.task, only_retained_parts)).await?,
        };
        Ok(TurnView::of(&turn.task, turn.siblings).with_parts(folded))
    }

    /// Folds all chunks of a task. Also returns whether the chunks still exist.
    async fn fold_all(&self, task: &Task, fold: Fold) -> Result<(Fold, bool), Refusal> {
        let (mut fold, has_all_chunks) = self.streams.fold(task, fold).await?;
        if steering::keeps_untaken(task) {
            steering::add_untaken(&mut fold, task, &self.context.store.notes(task.id).await?);
        }
        Ok((fold, has_all_chunks))
    }

    async fn fold(&self, task: &Task, only_retained_parts: bool) -> Result<Folded, Refusal> {
        let (fold, has_all_chunks) = self.fold_all(task, Fold::default()).await?;
        match (task.status.is_final(), task.turn_of()) {
            (false, _) if only_retained_parts => Ok(Folded {
                last_seq: fold.keep_seq,
                parts: Json::of(&fold.into_kept()),
            }),
            (false, _) => Ok(Folded {
                last_seq: fold.last_seq,
                parts: Json::of(&fold.into_parts()),
            }),
            (true, None) if has_all_chunks || task.parent().is_none() => {
                Ok(Folded::of_ended(fold, task))
            }
            (true, None) => Ok(self
                .store()
                .kept_fold(task.id)
                .await?
                .unwrap_or_else(|| Folded::of_ended(fold, task))),
            (true, Some(_)) if has_all_chunks => {
                let folded = Folded::of_ended(fold, task);
                self.store().save_fold(task.id, folded.clone()).await?;
                Ok(folded)
            }
            // The turn's chunks have just expired. They were folded and stored before they were
            // deleted.
            (true, Some(conversation)) => Ok(self
                .stored_turn(conversation, task.id, true)
                .await?
                .folded
                .ok_or(ErrorCode::NotFound)?),
        }
    }
}
