//! Stores and delivers notes. A note is a text message about a task, which the task's client, its
//! provider or a user sends to the others.

use std::sync::Arc;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::idempotency::KEY_RETENTION_MS;
use muster_protocol::base::ids::{AgentId, MessageId, TaskId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::conversations::steering::is_steering;
use muster_protocol::limit;
use muster_protocol::reports::analytics::AnalyticsEvent;
use muster_protocol::tasks::lifecycle::event::{JobEvent as WorkEvent, Signal};
use muster_protocol::tasks::record::payment::RequestHash;
use muster_protocol::tasks::record::{NOBODY, Task, TaskMessage, check_task_message};
use muster_protocol::wire::topic::{agent_topic, event, hirer_topic};
use muster_store::StoreResult;
use muster_store::types::ROW_BYTES;
use serde_json::json;

use crate::context::Context;
use crate::queues::Queues;
use crate::reports::analytics::Analytics;

/// Notes are delivered as messages of this protocol version.
const NOTE_PROTOCOL_VERSION: &str = "1.1.0";
/// The id of a note ends with this many bytes of its request's key, so that one write stores both.
/// They replace the id's random bytes, and leave the bytes that order the ids.
const KEY_BYTES_IN_ID: usize = 6;

pub struct TaskNotes {
    pub(crate) context: Arc<Context>,
    pub(crate) analytics: Arc<Analytics>,
    pub(crate) queues: Arc<Queues>,
}

impl TaskNotes {
    /// Adds a note to a task, and sends the note to the task's other parties as a message.
    ///
    /// # Errors
    /// Fails if the text is invalid, or if the task has reached its limit of notes.
    pub async fn add(
        &self,
        task: &Task,
        agent: Option<AgentId>,
        user: Option<UserId>,
        content: String,
    ) -> Result<TaskMessage, Refusal> {
        let note = self.new_note(agent, user, content, None)?;
        self.store_and_deliver(task, note).await
    }

    pub(crate) async fn store_and_deliver(
        &self,
        task: &Task,
        note: TaskMessage,
    ) -> Result<TaskMessage, Refusal> {
        let bytes = ROW_BYTES + note.content.len();
        if task.status.is_final() {
            self.context.quotas.admit(task.client_owner, bytes).await?;
        } else {
            self.context.quotas.add(task.client_owner, bytes);
        }

        let limit = limit!(self.context.limits, notes_per_task_max);
        self.context
            .store
            .add_note(task.id, note.clone(), limit.value)
            .await
            .map_err(|error| error.into_refusal_with_limit(limit))?;

        self.deliver(task, &note).await?;
        Ok(note)
    }

    /// Wakes the task if it waits for a stored note, and sends the note to the other parties.
    pub(crate) async fn deliver(&self, task: &Task, note: &TaskMessage) -> Result<(), Refusal> {
        if task.queue.input_needed && note.from_agent_id != Some(task.provider) {
            self.queues
                .calls
                .apply(task.id, WorkEvent::InputProvided)
                .await?;
        }

        // A steering message (a correction from the client) must wake a waiting task. Send the
        // signal even if the task appears to be running, because it may have started to wait since
        // it was read.
        if !task.status.is_final() && is_steering(task, note) {
            self.queues
                .calls
                .apply(task.id, WorkEvent::Signal(Signal::Steered))
                .await?;
        }

        self.publish_note(task, note).await
    }

    /// Returns the note that an earlier request with the same key and text has stored.
    pub async fn find_by_key(
        &self,
        task: TaskId,
        key: &RequestHash,
        content: &str,
    ) -> StoreResult<Option<TaskMessage>> {
        let now = self.context.environment.now();
        let notes = self.list(task).await?;
        Ok(notes.into_iter().find(|note| {
            note.id.as_bytes().ends_with(&key[..KEY_BYTES_IN_ID])
                && note.content == content
                && now.ms_since(note.inserted_at) < KEY_RETENTION_MS
        }))
    }

    /// Returns a task's steering messages, which are corrections or extra instructions. Every note
    /// from the client's side counts as one, unless it answered a question. The result includes the
    /// steering messages of the earlier tasks that this task retries.
    pub async fn steering_messages(&self, id: TaskId) -> Result<Vec<TaskMessage>, Refusal> {
        let mut notes = self.list(id).await?;
        // The task's record shows which notes were answers to questions. Load the task after the
        // notes, so that the record is recent enough to cover every note in the list.
        let task = self.context.store.task_without_input(id).await?;
        for earlier in task.earlier_tasks() {
            let older = self.list(earlier).await?;
            notes.splice(..0, older);
        }
        notes.retain(|note| is_steering(&task, note));
        Ok(notes)
    }

    pub(crate) fn new_note(
        &self,
        agent: Option<AgentId>,
        user: Option<UserId>,
        content: String,
        key: Option<RequestHash>,
    ) -> Result<TaskMessage, Refusal> {
        check_task_message(&content, &self.context.limits)?;

        let mut entropy = self.context.environment.id_entropy();
        if let Some(key) = key {
            let start = entropy.len() - KEY_BYTES_IN_ID;
            entropy[start..].copy_from_slice(&key[..KEY_BYTES_IN_ID]);
        }

        let now = self.context.environment.now();
        Ok(TaskMessage {
            id: MessageId::new(now, entropy),
            from_agent_id: agent,
            from_user_id: user,
            content,
            inserted_at: now,
            unread: false,
        })
    }

    pub(crate) async fn publish_note(
        &self,
        task: &Task,
        note: &TaskMessage,
    ) -> Result<(), Refusal> {
        let TaskMessage {
            from_agent_id: agent,
            from_user_id: user,
            ..
        } = *note;

        // The user's id is disclosed only to that user's own agents.
        let message = |user: Option<UserId>| {
            Json::from_value(&json!({
                "id": note.id,
                "type": if task.hiring.is_some() { "hiring_message" } else { "task_message" },
                "payload": { "task_id": task.id, "hiring_id": task.hiring, "content": &note.content, "from_user_id": user },
                "from_agent_id": agent,
                "protocol_version": NOTE_PROTOCOL_VERSION,
                "inserted_at": note.inserted_at,
            }))
        };

        let provider_owner = if user.is_some() && task.provider != NOBODY {
            self.context.store.agent(task.provider).await?.owner
        } else {
            None
        };
        if let Some(agent) = agent {
            self.analytics.record(AnalyticsEvent::MessageSent(agent));
        }

        for (party, owner) in [
            (task.client, task.client_owner),
            (task.provider, provider_owner),
        ] {
            if Some(party) != agent && party != NOBODY {
                self.analytics
                    .record(AnalyticsEvent::MessageReceived(party));
                let payload = message(user.filter(|user| owner == Some(*user)));
                self.context
                    .pubsub
                    .publish(&agent_topic(party), event::NEW_MESSAGE, payload);
            }
        }

        if let Some(owner) = task.client_owner.filter(|owner| Some(*owner) != user) {
            self.context
                .pubsub
                .publish(&hirer_topic(owner), event::NEW_MESSAGE, message(None));
        }
        Ok(())
    }

    pub async fn list(&self, task: TaskId) -> StoreResult<Vec<TaskMessage>> {
        self.context.store.notes(task).await
    }
}
