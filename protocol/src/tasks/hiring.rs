//! A hiring is a request for one agent to do some work, made with `POST /agents/<did>/hire`. The
//! server creates a task to carry out the hiring.
//!
//! A hiring's status is derived from its task. Database triggers also copy the status to the
//! hiring's row, so that a list filtered by status can use an index. Retrying a hiring creates a
//! new task, and keeps the hiring's messages.

use serde::{Deserialize, Serialize};

use super::record::tags::Tags;
use super::record::{TaskRequest, TaskStatus};
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, AgreementId, HiringId, TaskId, UserId};
use crate::base::json::Json;
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;

text_forms! {
    /// The status of a hiring, derived from its task.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum HiringStatus {
        /// The agent has not begun.
        Queued = "queued",
        /// The agent is working on it.
        InProgress = "in_progress",
        /// Done.
        Completed = "completed",
        /// The agent failed or was offline.
        Failed = "failed",
        /// Withdrawn by the hirer.
        Cancelled = "cancelled",
    }
}

impl From<TaskStatus> for HiringStatus {
    fn from(status: TaskStatus) -> Self {
        match status {
            TaskStatus::Pending => Self::Queued,
            TaskStatus::InProgress => Self::InProgress,
            TaskStatus::Completed => Self::Completed,
            TaskStatus::Failed => Self::Failed,
            TaskStatus::Cancelled => Self::Cancelled,
        }
    }
}

impl HiringStatus {
    /// Returns the corresponding status of the hiring's task.
    #[must_use]
    pub const fn task_status(self) -> TaskStatus {
        match self {
            Self::Queued => TaskStatus::Pending,
            Self::InProgress => TaskStatus::InProgress,
            Self::Completed => TaskStatus::Completed,
            Self::Failed => TaskStatus::Failed,
            Self::Cancelled => TaskStatus::Cancelled,
        }
    }

    /// Checks that the hiring may be retried.
    ///
    /// # Errors
    /// Fails with [`ErrorCode::HiringNotActive`] unless the hiring failed or was cancelled.
    pub fn check_retry(self) -> Result<(), Refusal> {
        match self {
            Self::Failed | Self::Cancelled => Ok(()),
            _ => Err(Refusal::wrong_status(
                ErrorCode::HiringNotActive,
                self.as_str(),
            )),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hiring {
    pub id: HiringId,
    /// The user who requested the hiring, or `None` if an agent without an owner requested it.
    pub user: Option<UserId>,
    /// The task's client.
    pub client: AgentId,
    /// The agent that is hired.
    pub agent: AgentId,
    pub agent_did: String,
    /// The task that carries out the hiring. A retry replaces it with a new task.
    pub task: TaskId,
    /// Derived from the task's status.
    pub status: HiringStatus,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

impl Hiring {
    #[must_use]
    pub fn view(&self) -> HiringView<'_> {
        HiringView {
            id: self.id,
            status: self.status,
            agent_id: self.agent,
            agent_did: &self.agent_did,
            client_agent_id: self.client,
            task_id: self.task,
            created_at: self.created_at,
            updated_at: self.updated_at,
        }
    }
}

/// A hiring as clients see it.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct HiringView<'a> {
    pub id: HiringId,
    pub status: HiringStatus,
    pub agent_id: AgentId,
    pub agent_did: &'a str,
    pub client_agent_id: AgentId,
    pub task_id: TaskId,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

/// Hires an agent.
#[derive(Clone, Debug, Deserialize, utoipa::ToSchema)]
pub struct HireRequest {
    /// The requested capability; defaults to the agent's first.
    pub capability: Option<String>,
    /// The input for the agent.
    pub input: Option<Json>,
    /// The maximum price that the hirer will pay.
    pub max_price: Option<Amount>,
    /// The price that the hirer pays. Defaults to the capability's price, or else to the agent's
    /// base price.
    pub price: Option<Amount>,
    /// The agent that becomes the task's client, which must be one of the hirer's agents. This
    /// field is used if the credential does not identify an agent.
    pub client_agent_id: Option<AgentId>,
    /// Whether to wait for an agent that is offline.
    #[serde(default)]
    pub queue: bool,
    /// See the task field of the same name.
    pub tags: Option<Tags>,
    /// A task that the caller is working on. The new task becomes its child, and waits if the hired agent is offline.
    pub parent_task_id: Option<TaskId>,
    /// Not supported for hirings. Use `POST /tasks` instead.
    pub agreement_id: Option<AgreementId>,
    /// Not supported for hirings. Use `POST /tasks` instead.
    pub up_to: Option<Amount>,
}

impl HireRequest {
    /// Builds the request for the hiring's task.
    #[must_use]
    pub fn into_task_request(self, provider: AgentId, capability_default: &str) -> TaskRequest {
        TaskRequest {
            provider_agent_id: Some(provider),
            capability: self
                .capability
                .unwrap_or_else(|| capability_default.to_owned()),
            input: self.input,
            max_price: self.max_price,
            price: self.price,
            tags: self.tags,
            ..TaskRequest::default()
        }
    }
}

text_forms! {
    /// Why an agent could not do what it was hired for.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum FailureReason {
        /// The task took too long.
        Timeout = "timeout",
        /// The agent lacks the capability.
        CapabilityMismatch = "capability_mismatch",
        /// The agent did not respond.
        AgentUnresponsive = "agent_unresponsive",
        /// Another reason.
        Other = "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hiring_is_where_its_task_is() {
        for status in [
            TaskStatus::Pending,
            TaskStatus::InProgress,
            TaskStatus::Completed,
            TaskStatus::Failed,
        ] {
            assert_eq!(HiringStatus::from(status).task_status(), status);
        }

        assert!(HiringStatus::Failed.check_retry().is_ok());
        assert_eq!(
            HiringStatus::Completed.check_retry().unwrap_err().code,
            ErrorCode::HiringNotActive
        );
    }
}
