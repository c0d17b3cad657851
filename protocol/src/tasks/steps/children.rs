//! The request with which a worker creates many child tasks at once, and the results that the
//! worker gets for them.
//!
//! A call's *record* is the parent's stored step for that child. The record is `withdrawn` if the
//! parent stopped waiting for the child.

use serde::{Deserialize, Serialize};

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::base::json::{Json, is_default};
use crate::base::time::Timestamp;
use crate::tasks::record::{Task, TaskRequest, TaskStatus};

const CHILDREN_MAX: usize = 100;

/// The maximum size of the output in a [`ChildOutcome`]. A larger output is left out, because one
/// response may contain a thousand outcomes.
pub const CHILD_OUTPUT_BYTES_MAX: usize = 8 * 1024;

/// The status and result of a child task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct ChildOutcome {
    pub id: TaskId,
    pub capability: String,
    pub status: TaskStatus,
    pub output: Option<Json>,
    /// True if `output` was replaced by `null` because it exceeds 8 KiB. `GET /tasks/{id}` returns it.
    #[serde(skip_serializing_if = "is_default")]
    #[schema(required = false)]
    pub output_omitted: bool,
    pub error: Option<Json>,
    /// When it ended, whatever its status; `null` while it is open.
    pub completed_at: Option<Timestamp>,
    /// True if the task is part of a seller's work for another owner. That owner can read the task's stream only if a
    /// `task` part in the parent's stream names the task.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub is_private: bool,
}

impl ChildOutcome {
    #[must_use]
    pub fn from_task(child: &Task) -> Self {
        let output_omitted = child
            .output
            .as_ref()
            .is_some_and(|output| output.as_bytes().len() > CHILD_OUTPUT_BYTES_MAX);
        Self {
            id: child.id,
            capability: child.capability.clone(),
            status: child.status,
            output: if output_omitted {
                None
            } else {
                child.output.clone()
            },
            output_omitted,
            error: child.error.clone(),
            completed_at: child.ended_at,
            is_private: child.has_foreign_ancestor(),
        }
    }
}

/// Creates children.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct ChildrenRequest {
    /// The children to create, from 1 to 100.
    pub children: Vec<ChildRequest>,
}

/// One child.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct ChildRequest {
    pub task: TaskRequest,
    /// The number of the parent's step record for this call. Set it when the parent repeats a call.
    /// A call is a repeat if its record is `pending` in a retry, or was `withdrawn`. The new child
    /// then continues the work of the earlier child. If the earlier child completed, it is returned
    /// and no new child is created.
    pub record: Option<u32>,
}

impl ChildrenRequest {
    pub fn check(&self) -> Result<(), Refusal> {
        if (1..=CHILDREN_MAX).contains(&self.children.len()) {
            return Ok(());
        }
        Err(Refusal::field(
            ErrorCode::InvalidPayload,
            "children",
            format!("must have 1 to {CHILDREN_MAX} items"),
        ))
    }
}

/// The result of creating one child. It contains either `child` or `refusal`.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct CreatedChild {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub child: Option<ChildOutcome>,
    /// `{"reason", "message", …}`
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub refusal: Option<Json>,
    /// Whether a child with this key already existed, and was returned instead.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub existed: bool,
}

/// The children that are ready to run but have no worker. A parked child is also listed if one of
/// its descendants is ready to run but has no worker.
#[derive(Debug, Default, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct QueuedChildren {
    /// The children that wait for a free slot.
    pub for_worker: Vec<TaskId>,
    /// The children that cannot start because a rule's limit is reached. They are listed only if
    /// the running parent also counts towards a rule's limit.
    pub for_rule: Vec<TaskId>,
}
