//! Finds turns by the ids that chat clients use for them, and decides where a new message belongs
//! in a conversation.

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::conversations::conversation::{Conversation, TurnEntry, TurnSelector};
use muster_protocol::conversations::request::{TurnBusyPolicy, TurnInput, TurnRequest};
use muster_protocol::conversations::warnings::TurnWarning;
use muster_protocol::protocol_endpoints::context::has_new_system_text;
use muster_protocol::protocol_endpoints::history::NewUserMessage;
use muster_store::{StoreError, StoreResult};

use super::Conversations;

impl Conversations {
    /// Tries the selectors in `names` in order, and returns the first turn that matches.
    pub async fn find_turn(
        &self,
        id: ConversationId,
        names: impl IntoIterator<Item = TurnSelector>,
    ) -> StoreResult<Option<TurnEntry>> {
        self.store()
            .find_turn(id, names.into_iter().collect())
            .await
    }

    /// Returns the oldest open turn. If no turn is open, returns the head, which is the last turn
    /// of the current branch.
    pub async fn current_turn(&self, id: ConversationId) -> StoreResult<Option<TaskId>> {
        let conversation = self.store().conversation(id).await?;
        Ok(conversation
            .and_then(|found| found.open_turns.first().copied().or(Some(found.head?.task))))
    }

    /// Builds the request for a chat client's new message. If a turn with the same message id
    /// exists, the new turn replaces it. Otherwise, the new turn follows the conversation's last
    /// turn.
    pub async fn request_for_message(
        &self,
        id: ConversationId,
        mut message: NewUserMessage,
    ) -> Result<TurnRequest, Refusal> {
        let conversation = self.store().conversation(id).await?;
        let mut replaced = None;
        let mut if_busy = TurnBusyPolicy::Interrupt;
        if let Some(conversation) = &conversation {
            replaced = self.find_turn(id, message.replaced_turn.clone()).await?;
            if self.must_wait(conversation, &message).await? {
                if_busy = TurnBusyPolicy::Queue;
            }
        }

        let previous = replaced.as_ref().map(|turn| turn.previous);
        // Only the first turn of a conversation carries the context, such as the system prompt. The
        // new turn is the first if the conversation does not exist yet, or if it replaces the first
        // turn (`previous` is then `Some(None)`).
        let is_first_turn = conversation.is_none() || previous == Some(None);
        let context = if is_first_turn {
            message.context()?
        } else {
            None
        };

        // A first turn has imported the other new messages as its context.
        if !is_first_turn {
            let new_count = self.count_new_messages(id, &message).await?;
            message.include_preceding(new_count);
        }

        let has_new_system_message =
            !is_first_turn && Box::pin(self.has_new_system_message(id, &message)).await?;

        let mut request = message.request;
        if has_new_system_message {
            request.warnings.push(TurnWarning::SystemMessageChanged);
        }
        request.previous_task_id = previous;
        request.replaced = replaced.map(|turn| turn.position.task);
        request.context = context;
        request.if_busy.get_or_insert(if_busy);
        Ok(request)
    }

    /// Returns how many of the user messages directly before the new one have no turn yet.
    async fn count_new_messages(
        &self,
        id: ConversationId,
        message: &NewUserMessage,
    ) -> StoreResult<usize> {
        let selectors = message.preceding_user_turns();
        if selectors.is_empty() {
            return Ok(0);
        }

        let newest_turn = self.find_turn(id, selectors.clone()).await?;
        let is_new = |selector: &&TurnSelector| match (selector, &newest_turn) {
            (TurnSelector::Task(task), Some(turn)) => *task != turn.position.task,
            (TurnSelector::Message(id), Some(turn)) => turn.message_id.as_ref() != Some(id),
            _ => true,
        };
        Ok(selectors.iter().take_while(is_new).count())
    }

    /// Returns whether the request has a system message that the first turn has not stored. The
    /// store is read only if the request has a system message.
    async fn has_new_system_message(
        &self,
        id: ConversationId,
        message: &NewUserMessage,
    ) -> StoreResult<bool> {
        let sent_texts = message.system_texts();
        if sent_texts.is_empty() {
            return Ok(false);
        }

        let Some(first_turn) = self.find_turn(id, [TurnSelector::After(None)]).await? else {
            return Ok(false);
        };
        let context = match self.store().task(first_turn.position.task).await {
            Err(StoreError::NotFound) => return Ok(false),
            found => TurnInput::from_task(&found?).context,
        };
        Ok(has_new_system_text(&sent_texts, context.as_ref()))
    }

    /// Returns whether a new message must wait for the running turn instead of interrupting it.
    ///
    /// A new message normally interrupts the running turn. The reason is that a chat page's stop
    /// button only closes the connection, and leaves the turn running. The user may therefore
    /// believe that the turn has already stopped.
    ///
    /// There are two exceptions. The message waits if the running turn involves the app's staff, or
    /// if the chat page has not seen the newest turn.
    async fn must_wait(
        &self,
        conversation: &Conversation,
        message: &NewUserMessage,
    ) -> StoreResult<bool> {
        let Some(running) = conversation.open_turns.first() else {
            return Ok(false);
        };

        let record = self.context.store.task_without_input(*running).await?.queue;
        if record.waits.involves_staff() {
            return Ok(true);
        }

        let names = message
            .replaced_turn
            .iter()
            .chain(&message.earlier_turns)
            .cloned();
        let Some(newest_on_page) = self.find_turn(conversation.id, names).await? else {
            return Ok(false);
        };

        let open_turns = self.visible_turns(conversation.open_turns.clone()).await?;
        Ok(open_turns.last() != Some(&newest_on_page.position.task))
    }
}
