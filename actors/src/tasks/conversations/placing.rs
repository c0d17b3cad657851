//! Finds turns by the names that chat clients have for them, and where a new message belongs.

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::doors::history::LastMessage;
use muster_protocol::tasks::conversations::conversation::{TurnEntry, TurnName};
use muster_protocol::tasks::conversations::request::TurnRequest;

use super::Conversations;
use crate::ports::store::StoreResult;

impl Conversations {
    /// The turn with the first of these names that any has.
    pub async fn find_turn(
        &self,
        id: ConversationId,
        names: impl IntoIterator<Item = TurnName>,
    ) -> StoreResult<Option<TurnEntry>> {
        self.store().find_turn(id, names.into_iter().collect()).await
    }

    /// The oldest open turn, or else the head.
    pub async fn current_turn(&self, id: ConversationId) -> StoreResult<Option<TaskId>> {
        let conversation = self.store().conversation(id).await?;
        Ok(conversation.and_then(|found| found.open.first().copied().or(Some(found.head?.task))))
    }

    /// The request for a turn whose history is what the person sees.
    pub async fn place(&self, id: ConversationId, new: LastMessage) -> Result<TurnRequest, Refusal> {
        let exists = self.store().conversation(id).await?.is_some();
        let previous = if !exists {
            None
        } else if let Some(replaced) = self.find_turn(id, new.same.clone()).await? {
            Some(replaced.previous)
        } else {
            self.find_turn(id, new.earlier.clone()).await?.map(|known| Some(known.position.task))
        };
        let context = if !exists || previous == Some(None) { new.context()? } else { None };
        let mut request = new.request;
        request.previous_task_id = previous;
        request.context = context;
        Ok(request)
    }
}
