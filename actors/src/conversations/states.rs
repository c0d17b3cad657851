//! Stores the state that a turn's handler saves for later turns, and reads the state that earlier
//! turns have saved.
//!
//! A state is stored as a delta against the previous state. A *chain* is the sequence of stored
//! deltas that is needed to rebuild a state.

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::conversations::state::{
    self, SaveStateRequest, StateAccessor, StateView, check_name,
};
use muster_protocol::files::references::MentionedFiles;
use muster_protocol::limit;
use muster_protocol::limits::check_document;
use muster_protocol::tasks::worker_check::check_worker;
use muster_store::types::{ROW_BYTES, TurnStateKey};

use super::Conversations;
use crate::files::holding::hold_for_worker;

fn state_key(agent: &Agent, task: TaskId, name: String) -> Result<TurnStateKey, Refusal> {
    check_name(&name)?;
    Ok(TurnStateKey {
        task,
        name,
        keeper: StateAccessor {
            agent: agent.id,
            owner: agent.owner,
        },
    })
}

/// Runs CPU-heavy work on a blocking thread, because processing a large state would hold up a
/// thread that serves connections for too long.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Refusal> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|_| ErrorCode::Internal.into())
}

impl Conversations {
    /// Returns the state that the turns before this task have saved under `name`. The caller must
    /// be the task's worker, or be allowed to replay the task. If the stored state is corrupt, this
    /// cancels the task.
    pub async fn state_before(
        &self,
        agent: &Agent,
        id: TaskId,
        name: String,
    ) -> Result<StateView, Refusal> {
        let key = state_key(agent, id, name)?;
        let task = self.context.store.task_without_input(id).await?;
        if !self.access.may_replay(&task, agent.id).await? {
            check_worker(&task, agent.id, None)?;
        }

        let chain = self.store().state_chain_before(key).await?;
        let Some(task_id) = chain.last().map(|stored| stored.task) else {
            return Ok(StateView::default());
        };

        match run_blocking(move || state::decode_state(&chain)).await? {
            Some(text) => Ok(StateView {
                state: Some(Json::from_trusted_bytes(text.into())),
                task_id: Some(task_id),
            }),
            None => Err(self.completion.cancel_corrupt_task(id).await),
        }
    }

    pub async fn save_state(
        &self,
        agent: &Agent,
        id: TaskId,
        request: SaveStateRequest,
    ) -> Result<(), Refusal> {
        let SaveStateRequest {
            state,
            name,
            attempt,
        } = request;
        let key = state_key(agent, id, name)?;
        let context = &self.context;
        let task = self.context.store.task_without_input(id).await?;
        check_worker(&task, agent.id, attempt)?;
        check_document(
            &state,
            "state",
            limit!(context.limits, turn_state_bytes_max),
        )?;

        if task.conversation_if_turn().is_none() {
            // The task is not part of a conversation, so no later turn could read the state.
            return Ok(());
        }

        hold_for_worker(
            context,
            agent.id,
            id,
            MentionedFiles::in_documents([&state]),
        )
        .await?;

        let chain = self.store().state_chain_before(key.clone()).await?;
        let stored =
            run_blocking(move || state::encode_state(&chain, id, state.as_bytes())).await?;
        context
            .quotas
            .admit_for_running_task(task.client_owner, ROW_BYTES + stored.delta.len())
            .await?;
        self.store().save_turn_state(key, attempt, stored).await?
    }
}
