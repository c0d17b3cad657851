//! Reads the turns of a conversation with their output.
//!
//! When an ended turn is read for the first time, its folded output is stored.
//!
//! Editing or regenerating a turn starts a new branch of the conversation, so the turns form a
//! tree. The chain of turns that leads to a turn is called its *path*. The last turn of the current
//! branch is called the *head*.
//!
//! A turn's *siblings* are the turns that follow the same previous turn. A `HistoryWindow` limits
//! how far back the history goes.

use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::conversations::attachments::InlineFileFormat;
use muster_protocol::conversations::conversation::no_such_turn;
use muster_protocol::conversations::request::TurnInput;
use muster_protocol::conversations::steering;
use muster_protocol::conversations::view::{AssembledOutput, TurnView};
use muster_protocol::conversations::window::{HistoryWindow, system_messages};
use muster_protocol::limits::Limits;
use muster_protocol::outsiders::output::{output_for_outsider, reduce_part, turn_for_seller};
use muster_protocol::protocol_endpoints::follower::TaskOutput;
use muster_protocol::protocol_endpoints::history::Turn;
use muster_protocol::streams::fold::PartFolder;
use muster_protocol::tasks::record::{Task, TaskOutcome};
use muster_store::types::{HistoryRequest, PageRequest, ResultPage, StoredTurn};
use muster_store::{StoreError, StoreResult};
use serde::{Deserialize, Serialize};

use super::Conversations;
use crate::tasks::access::TaskRequester;

/// The maximum number of turns in a snapshot of the history. A protocol endpoint sends a snapshot
/// to replace all the turns that its client has.
const SNAPSHOT_TURNS_MAX: usize = 1_000;

/// The parameters of a history request over a socket or MCP.
#[derive(Deserialize)]
pub struct HistoryPageParams {
    pub task_id: TaskId,
    limit: Option<usize>,
    cursor: Option<TaskId>,
}

impl HistoryPageParams {
    /// The default number of turns in a page.
    pub const DEFAULT_LIMIT: usize = 50;

    #[must_use]
    pub fn page(&self, limits: &Limits) -> PageRequest {
        PageRequest {
            limit: self
                .limit
                .unwrap_or(Self::DEFAULT_LIMIT)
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

impl From<ResultPage<TurnView>> for HistoryPage {
    fn from(page: ResultPage<TurnView>) -> Self {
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
        requester: TaskRequester<'_>,
        id: ConversationId,
        task: Option<TaskId>,
        page: PageRequest,
    ) -> Result<ResultPage<TurnView>, Refusal> {
        let head = self.get(id).await?.head.map(|head| head.task);
        // Prefer the cursor to the head, so that paging continues on the same branch even if the
        // head has moved to another one.
        let task = task
            .or(page.after.map(TaskId::from_bytes))
            .or(head)
            .ok_or(ErrorCode::NotFound)?;
        let turns = self
            .load_path(id, task, HistoryWindow::default(), page)
            .await?;
        self.turn_views(requester, turns, None).await
    }

    /// Returns the turns that lead to a task, including the task itself. For a task outside a
    /// conversation, returns only that task. The caller must have a role in the task, or be allowed
    /// to replay it.
    ///
    /// An open task may still be retried, and a retry discards the unfinished output of the earlier
    /// attempt. For an open task, the result therefore includes only the output that a retry would
    /// keep.
    pub async fn history_of_task(
        &self,
        requester: TaskRequester<'_>,
        id: TaskId,
        window: HistoryWindow,
        page: PageRequest,
    ) -> Result<ResultPage<TurnView>, Refusal> {
        let task = self.access.load_for_history(requester, id).await?;
        let stored = match task.conversation_if_turn() {
            Some(conversation) => self.load_path(conversation, id, window, page).await?,
            None if window.after.is_some() => {
                return Err(HistoryWindow::after_not_in_history_error());
            }
            None => {
                let only_turn = StoredTurn {
                    task: self.context.store.task(id).await?,
                    siblings: vec![id],
                    folded: None,
                };
                ResultPage {
                    items: vec![only_turn],
                    total: 1,
                    next: None,
                }
            }
        };

        let mut page = self.turn_views(requester, stored, Some(id)).await?;
        let is_last_page = page.next.is_none();
        if let Some(oldest) = page
            .items
            .first_mut()
            .filter(|oldest| oldest.previous_task_id.is_some())
            && is_last_page
            && window.repeats_system_messages()
        {
            // The requested history does not reach back to the conversation's first turn, which
            // holds the system messages. Copy those messages to the oldest turn that is returned.
            let first_id = self.store().first_turn(oldest.id).await?;
            let first = self.context.store.task(first_id).await?;
            let context = TurnInput::from_task(&requester.visible_task(first)).context;
            oldest.context = context.as_ref().and_then(system_messages);
        }

        Ok(page)
    }

    /// Converts the file references in a page of history to the requested format. Inline files can
    /// make the page exceed its size limit, in which case the oldest turns move to the next page.
    pub async fn format_files(
        &self,
        stored: ResultPage<TurnView>,
        file_format: InlineFileFormat,
    ) -> Result<ResultPage<TurnView>, Refusal> {
        let mut page = ResultPage {
            items: Vec::new(),
            ..stored
        };
        let mut bytes = 0;
        for turn in stored.items.into_iter().rev() {
            let turn = Box::pin(self.files.format_turn_files(turn, file_format)).await?;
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
    pub async fn output_parts(&self, task: &Task) -> Result<Option<Json>, Refusal> {
        Ok(self.view_of_task(task).await?.and_then(|view| view.parts))
    }

    pub(crate) async fn view_of_task(&self, task: &Task) -> Result<Option<TurnView>, Refusal> {
        let stored = match task.conversation_if_turn() {
            Some(conversation) => self.stored_turn(conversation, task.id, true).await?,
            None => StoredTurn {
                task: task.without_input(),
                siblings: Vec::new(),
                folded: None,
            },
        };
        match self.turn_view(stored, false).await {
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

    /// Returns a task's output for a protocol endpoint. The output is built from the task's chunks,
    /// so that a client that connects late gets the same parts as a client that was connected from
    /// the start. If the chunks have expired, the stored parts are used instead.
    pub async fn output(
        &self,
        requester: TaskRequester<'_>,
        task: &Task,
    ) -> Result<TaskOutput, Refusal> {
        let mut output = self.whole_output(requester, task).await?;
        if requester.is_end_user() {
            output.parts_mut().iter_mut().for_each(reduce_part);
        }
        Ok(output)
    }

    async fn whole_output(
        &self,
        requester: TaskRequester<'_>,
        task: &Task,
    ) -> Result<TaskOutput, Refusal> {
        let (fold, has_all_chunks) = self.fold_all(task, PartFolder::splitting()).await?;
        let Some(outcome) =
            TaskOutcome::from_task(task).map(|outcome| requester.visible_outcome(outcome))
        else {
            return Ok(TaskOutput::Open(fold));
        };
        if has_all_chunks {
            let outcome = requester.endpoint_outcome(fold.parts(), outcome);
            return Ok(TaskOutput::ended(fold, outcome));
        }

        let parts: Vec<_> = Box::pin(self.output_parts(task))
            .await?
            .and_then(|parts| parts.parse().ok())
            .unwrap_or_default();
        let outcome = requester.endpoint_outcome(&parts, outcome);
        Ok(TaskOutput::from_final_parts(parts, outcome))
    }

    /// Returns the turns before a task, oldest first, up to the size limit of one page. If older
    /// turns are left out, also returns the cursor for reading them.
    pub async fn turns_before(
        &self,
        requester: TaskRequester<'_>,
        task: &Task,
    ) -> Result<(Vec<Turn>, Option<TaskId>), Refusal> {
        let previous = task.queue.links.previous;
        let Some((conversation, previous)) = task.conversation_if_turn().zip(previous) else {
            return Ok((Vec::new(), None));
        };

        let page = PageRequest {
            limit: SNAPSHOT_TURNS_MAX,
            after: None,
        };
        let turns = self
            .load_path(conversation, previous, HistoryWindow::default(), page)
            .await?;
        let views = self.turn_views(requester, turns, None).await?;
        let turns = views.items.into_iter().map(Turn::from).collect();
        Ok((turns, views.next.map(TaskId::from_bytes)))
    }

    async fn load_path(
        &self,
        conversation: ConversationId,
        task: TaskId,
        window: HistoryWindow,
        page: PageRequest,
    ) -> Result<ResultPage<StoredTurn>, Refusal> {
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
            Err(StoreError::NotFound) if window.after.is_some() => {
                Err(HistoryWindow::after_not_in_history_error())
            }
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
            window: HistoryWindow::default(),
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

    /// Converts stored turns (newest first) to views (oldest first). If `own_task` is still open,
    /// its view leaves out the unfinished output that a retry of the task would discard.
    async fn turn_views(
        &self,
        requester: TaskRequester<'_>,
        stored: ResultPage<StoredTurn>,
        own_task: Option<TaskId>,
    ) -> Result<ResultPage<TurnView>, Refusal> {
        let mut page = ResultPage {
            items: Vec::new(),
            total: stored.total,
            next: stored.next,
        };
        let mut bytes = 0;
        for turn in stored.items {
            let is_own = Some(turn.task.id) == own_task;
            let view = self.visible_turn_view(requester, turn, is_own).await?;

            // The store has already limited the page's size, but it did not count the output of
            // turns that had only raw chunks. So check the size again.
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

    pub(super) async fn turn_view(
        &self,
        turn: StoredTurn,
        only_retained_parts: bool,
    ) -> Result<TurnView, Refusal> {
        let folded = match turn.folded {
            Some(folded) => folded,
            None => Box::pin(self.folded_output(&turn.task, only_retained_parts)).await?,
        };
        Ok(TurnView::from_task(&turn.task, turn.siblings).with_parts(folded))
    }

    /// Like [`Self::turn_view`], with only what the caller may see.
    pub(super) async fn visible_turn_view(
        &self,
        requester: TaskRequester<'_>,
        turn: StoredTurn,
        only_retained_parts: bool,
    ) -> Result<TurnView, Refusal> {
        if let TaskRequester::Account(principal) = requester {
            let is_outsider = self.is_outside_turn(principal, &turn.task).await?;
            let view = self.turn_view(turn, only_retained_parts).await?;
            return Ok(if is_outsider {
                turn_for_seller(view)
            } else {
                view
            });
        }

        let folded = match turn.folded {
            Some(folded) => folded,
            None => Box::pin(self.folded_output(&turn.task, only_retained_parts)).await?,
        };
        let view = TurnView::from_task(&requester.visible_task(turn.task), turn.siblings);
        Ok(view.with_parts(output_for_outsider(folded)))
    }

    /// Returns whether the caller has another owner, and has not run this turn. Most turns have
    /// nothing to hide, and need no lookup of the caller's owner.
    async fn is_outside_turn(&self, principal: &Principal, turn: &Task) -> StoreResult<bool> {
        let has_asked_staff = turn.queue.waits.involves_staff();
        let is_party = principal
            .agent
            .is_some_and(|agent| agent == turn.client || Some(agent) == turn.last_working_agent());
        if is_party || turn.error.is_none() && !has_asked_staff {
            return Ok(false);
        }

        let viewer = self.context.viewer_of(principal).await?;
        Ok(!turn.client_side().trusts(&viewer))
    }

    /// Combines all of a task's chunks into complete parts. The returned flag is `false` if some
    /// chunks have already been deleted.
    async fn fold_all(&self, task: &Task, fold: PartFolder) -> Result<(PartFolder, bool), Refusal> {
        let (mut fold, has_all_chunks) = self.streams.fold(task, fold).await?;
        // Add the user's corrections (steering messages) that the handler never read, so that they
        // appear in the history.
        if steering::keeps_unread_messages(task) {
            steering::append_unread_messages(
                &mut fold,
                task,
                &self.context.store.notes(task.id).await?,
            );
        }
        Ok((fold, has_all_chunks))
    }

    async fn folded_output(
        &self,
        task: &Task,
        only_retained_parts: bool,
    ) -> Result<AssembledOutput, Refusal> {
        let (fold, has_all_chunks) = self.fold_all(task, PartFolder::default()).await?;
        match (task.status.is_final(), task.conversation_if_turn()) {
            (false, _) if only_retained_parts => Ok(AssembledOutput {
                last_seq: fold.keep_seq,
                parts: Json::from_value(&fold.into_committed_parts()),
            }),
            (false, _) => Ok(AssembledOutput {
                last_seq: fold.last_seq,
                parts: Json::from_value(&fold.into_parts()),
            }),
            (true, None) if has_all_chunks || task.parent().is_none() => {
                Ok(AssembledOutput::from_ended_task(fold, task))
            }
            (true, None) => Ok(self
                .store()
                .retained_child_output(task.id)
                .await?
                .unwrap_or_else(|| AssembledOutput::from_ended_task(fold, task))),
            (true, Some(_)) if has_all_chunks => {
                let folded = AssembledOutput::from_ended_task(fold, task);
                self.store()
                    .save_folded_output(task.id, folded.clone())
                    .await?;
                Ok(folded)
            }
            // The turn's chunks have just expired. Before the server deletes chunks, it combines
            // them into complete parts and stores those parts with the turn. Read the stored parts
            // instead.
            (true, Some(conversation)) => Ok(self
                .stored_turn(conversation, task.id, true)
                .await?
                .folded
                .ok_or(ErrorCode::NotFound)?),
        }
    }
}
