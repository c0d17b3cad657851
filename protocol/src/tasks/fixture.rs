//! A builder of tasks for tests, in this crate and in the crates that depend on it.

use super::record::queue_record::QueueRecord;
use super::record::{NOBODY, Task, TaskRequest};
use crate::base::error_code::Refusal;
use crate::base::ids::{AgentId, TaskId, UserId};
use crate::base::time::Timestamp;

/// Builds a pending task for the capability `code`. To change other fields, set them on the
/// returned task.
#[must_use]
pub struct TaskBuilder {
    id: TaskId,
    client: AgentId,
    owner: Option<UserId>,
    created_at: Timestamp,
}

impl TaskBuilder {
    pub fn new(id: TaskId, client: AgentId) -> Self {
        Self {
            id,
            client,
            owner: None,
            created_at: Timestamp::default(),
        }
    }

    pub const fn owned_by(self, owner: Option<UserId>) -> Self {
        Self { owner, ..self }
    }

    pub const fn created_at(self, created_at: Timestamp) -> Self {
        Self { created_at, ..self }
    }

    /// Builds a task that names this provider, and has the default queue options.
    #[must_use]
    pub fn for_provider(self, provider: AgentId) -> Task {
        let request = TaskRequest {
            provider_agent_id: Some(provider),
            capability: "code".into(),
            ..TaskRequest::default()
        };
        request.into_task(self.id, self.client, self.owner, self.created_at)
    }

    /// Builds a task with the queue options of `request`.
    pub fn queued(self, request: &TaskRequest) -> Result<Task, Refusal> {
        let queue = QueueRecord::from_request(request, self.owner, self.created_at)?;
        Ok(Task {
            queue,
            ..self.for_provider(request.provider_agent_id.unwrap_or(NOBODY))
        })
    }
}
