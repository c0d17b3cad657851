//! An *undo* is a cleanup that reverses one step, for example by refunding a charge. The worker
//! registers the undo before the step begins, so the undo also runs for a step that was cut short.

use serde::Deserialize;

use super::{CleanupCondition, DeferRequest, PendingCleanup};
use crate::agents::agent::Agent;
use crate::base::error_code::Refusal;
use crate::base::idempotency::derive_id;
use crate::base::ids::TaskId;
use crate::limits::Limits;
use crate::tasks::position::{owner_of, owner_of_client};
use crate::tasks::record::Task;
use crate::tasks::record::cleanup::UndoneStep;
use crate::tasks::record::options::invalid_field;

const KEY_BYTES_MAX: usize = 255;

/// Registers the undo of a step.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct UndoRequest {
    /// The claim's attempt number.
    pub attempt: Option<u32>,
    /// The `key` of the step's own record, which must be stored already.
    pub step: String,
    /// The step's idempotency key, of up to 255 bytes. The undo's task receives it.
    key: String,
    /// The capability of the undo's task.
    capability: String,
}

impl UndoRequest {
    /// Validates the request of the worker that is running `task`. `stored_step` is the number and
    /// the name of the record that the request names, if that record exists.
    pub fn validate(
        self,
        worker: &Agent,
        task: &Task,
        stored_step: Option<(u32, String)>,
        limits: &Limits,
    ) -> Result<PendingCleanup, Refusal> {
        let deferral = DeferRequest {
            attempt: self.attempt,
            step: self.step,
            capability: self.capability,
            input: None,
            when: Some(CleanupCondition::Unsuccessful),
        };
        let cleanup = deferral.validate(worker, task, limits)?;

        if self.key.is_empty() || self.key.len() > KEY_BYTES_MAX {
            let message = format!("must have between 1 and {KEY_BYTES_MAX} bytes");
            return Err(invalid_field("key", message));
        }
        let Some((number, name)) = stored_step else {
            let message =
                "must be the key of one of this task's step records. Store the record first";
            return Err(invalid_field("step", message));
        };

        // A step that runs again with another key may have a second effect, which needs its own undo.
        Ok(PendingCleanup {
            id: derive_id(&[&cleanup.id, self.key.as_bytes()]),
            undoes: Some(UndoneStep::new(number, name, self.key)),
            counted_in: topmost_adopter(worker, task),
            ..cleanup
        })
    }
}

/// Returns the topmost ancestor that may adopt an undo which `worker` registers in `task`. An undo
/// never passes to another owner, so a seller's undos go no further than the purchased task.
fn topmost_adopter(worker: &Agent, task: &Task) -> Option<TaskId> {
    if owner_of_client(worker.id, worker.owner) != owner_of(task) {
        return None;
    }

    let links = &task.queue.links;
    let index = links.foreign_ancestor_count.saturating_sub(1);
    links.ancestors.get(index).copied()
}
