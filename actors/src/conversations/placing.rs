//! Finds turns by the names that chat clients have for them, and where a new message belongs.

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::conversations::conversation::{Conversation, TurnEntry, TurnName};
use muster_protocol::conversations::request::{IfBusy, TurnRequest};
use muster_protocol::doors::history::LastMessage;

use super::Conversations;
use crate::ports::store::StoreResult;

impl Conversations {
    /// The turn with the first of these names that any has.
    pub async fn find_turn(
        &self,
        id: ConversationId,
        names: impl IntoIterator<Item = TurnName>,
    ) -> StoreResult<Option<TurnEntry>> {
        self.store()
            .find_turn(id, names.into_iter().collect())
            .await
    }

    /// The oldest open turn, or else the head.
    pub async fn current_turn(&self, id: ConversationId) -> StoreResult<Option<TaskId>> {
        let conversation = self.store().conversation(id).await?;
        Ok(conversation.and_then(|found| found.open.first().copied().or(Some(found.head?.task))))
    }

    /// The request for a chat client's new turn. It replaces the turn that has its message's id, or
    /// else follows the head.
    pub async fn place(
        &self,
        id: ConversationId,
        new: LastMessage,
    ) -> Result<TurnRequest, Refusal> {
        let conversation = self.store().conversation(id).await?;
        let mut replaced = None;
        let mut if_busy = IfBusy::Interrupt;
        if let Some(conversation) = &conversation {
            replaced = self.find_turn(id, new.same.clone()).await?;
            if self.must_wait(conversation, &new).await? {
                if_busy = IfBusy::Queue;
            }
        }

        let previous = replaced.as_ref().map(|turn| turn.previous);
        let context = if conversation.is_none() || previous == Some(None) {
            new.context()?
        } else {
            None
        };

        let mut request = new.request;
        request.previous_task_id = previous;
        request.replaced = replaced.map(|turn| turn.position.task);
        request.context = context;
        request.if_busy.get_or_insert(if_busy);
        Ok(request)
    }

    /// People press stop, which only closes the connection, and type again. So a new message stops
    /// the running turn, unless that turn is with the app's staff, or the page lacks the newest
    /// turn.
    async fn must_wait(&self, conversation: &Conversation, new: &LastMessage) -> StoreResult<bool> {
        let Some(running) = conversation.open.first() else {
            return Ok(false);
        };

        let record = self.context.store.task_without_input(*running).await?.queue;
        if record.is_some_and(|record| record.waits.involves_owner()) {
            return Ok(true);
        }

        let shown = self
            .find_turn(
                conversation.id,
                new.same.iter().chain(&new.earlier).cloned(),
            )
            .await?;
        let Some(shown) = shown else { return Ok(false) };
        Ok(self.visible_turns(conversation.open.clone()).await?.last()
            != Some(&shown.position.task))
    }
}
