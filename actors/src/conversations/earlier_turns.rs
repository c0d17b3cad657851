//! Reads the turns from which a new turn inherits its target, its budget and the app's options.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::conversations::conversation::no_such_turn;
use muster_protocol::conversations::end_user::EndUser;
use muster_protocol::tasks::record::app_options::AppOptions;
use muster_protocol::tasks::record::budget::Budget;
use muster_protocol::tasks::record::{Task, TaskRequest};
use muster_store::if_found;

use super::Conversations;

#[derive(Default)]
pub(super) struct EarlierTurns {
    /// Whether the new turn follows a turn that is not in the conversation. The store rejects such
    /// a turn, unless it repeats an earlier request.
    is_previous_unknown: bool,
    /// The previous turn, if it is an instruction.
    instruction: Option<Task>,
    /// The newest turn that is not an instruction. An instruction's target and budget were not chosen
    /// for the user's chat.
    user_turn: Option<Task>,
}

impl EarlierTurns {
    pub(super) fn budget(&self) -> Option<Budget> {
        self.user_turn.as_ref()?.original_budget()
    }

    pub(super) fn app_options(&self) -> Option<Box<AppOptions>> {
        self.user_turn.as_ref()?.queue.app_options.clone()
    }

    /// Fills in the target (the capability or agent) of a request that names none.
    pub(super) fn pass_target_to(
        &self,
        task: &mut TaskRequest,
        user: Option<&EndUser>,
    ) -> Result<(), Refusal> {
        if self.is_previous_unknown {
            return Err(no_such_turn("previous_task_id"));
        }

        if let Some(turn) = &self.user_turn {
            task.copy_target_from(turn.clone());
        } else if let Some((capability, provider)) = user.and_then(EndUser::default_target) {
            task.capability = capability;
            task.provider_agent_id = provider;
        } else if let Some(turn) = &self.instruction {
            task.copy_target_from(turn.clone());
        } else {
            let message = "is missing. The first turn of a conversation must specify `capability` or `provider_agent_id`";
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "capability",
                message,
            ));
        }
        Ok(())
    }
}

impl Conversations {
    /// Reads the turns before a new turn that follows `previous`, or else the conversation's head.
    pub(super) async fn earlier_turns(
        &self,
        id: ConversationId,
        mut previous: Option<TaskId>,
    ) -> Result<EarlierTurns, Refusal> {
        let store = self.store();
        if previous.is_none() {
            let conversation = store.conversation(id).await?;
            previous = conversation.and_then(|conversation| Some(conversation.head?.task));
        }
        let Some(previous) = previous else {
            return Ok(EarlierTurns::default());
        };

        let turn = if_found(store.task_without_input(previous).await)?
            .filter(|turn| turn.conversation_if_turn() == Some(id));
        if turn.as_ref().is_some_and(Task::is_instruction) {
            return Ok(EarlierTurns {
                is_previous_unknown: false,
                instruction: turn,
                user_turn: store.last_user_turn(previous).await?,
            });
        }

        Ok(EarlierTurns {
            is_previous_unknown: turn.is_none(),
            instruction: None,
            user_turn: turn,
        })
    }
}
