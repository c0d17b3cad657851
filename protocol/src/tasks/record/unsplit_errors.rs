//! Hides the tracebacks in a seller's errors that an earlier release has stored whole. This release
//! splits an error when the seller reports it (see [`super::private_error`]). An *unsplit* error is
//! split whenever its task is read instead, because an upgrade does not rewrite tasks.

use serde::Deserialize;

use super::private_error::{PrivateError, without_private_details};
use super::side::Side;
use super::status::TaskStatus;
use super::task::Task;
use crate::base::ids::AgentId;
use crate::base::json::Json;

/// Returns the agent whose error is quoted in the error of a task that has run out of tries or time.
fn last_failing_agent(error: &Json) -> Option<AgentId> {
    #[derive(Deserialize)]
    struct DeadLetter {
        details: Details,
    }
    #[derive(Deserialize)]
    struct Details {
        tries: Vec<Try>,
    }
    #[derive(Deserialize)]
    struct Try {
        agent_id: AgentId,
        reason: String,
    }

    let DeadLetter { details } = error.parse().ok()?;
    let last_failure = details.tries.iter().rfind(|one| one.reason == "failed")?;
    Some(last_failure.agent_id)
}

impl Task {
    /// Returns the agent that has reported the task's error, if the error has private details and
    /// that agent may be a seller. The caller then looks up the agent's owner.
    #[must_use]
    pub fn author_of_unsplit_error(&self) -> Option<AgentId> {
        if self.status != TaskStatus::Failed || self.is_for_own_workers() {
            return None;
        }

        let error = self.error.as_ref()?;
        let record = self.queue.as_ref();
        let author = if record.is_some_and(|record| record.is_dead_letter) {
            last_failing_agent(error)?
        } else {
            self.last_working_agent()?
        };
        (author != self.client && without_private_details(error).is_some()).then_some(author)
    }

    /// Keeps the private details of the task's error for `author`, if that side is a seller. A direct
    /// task has no queue record that could hold them.
    pub fn split_stored_error(&mut self, author: Side) {
        if self.client_side().trusts(&author.viewer()) {
            return;
        }
        let Some(public_error) = self.error.as_ref().and_then(without_private_details) else {
            return;
        };

        let whole_error = self.error.replace(public_error);
        if let Some((record, error)) = self.queue.as_mut().zip(whole_error) {
            record.private_error = Some(Box::new(PrivateError {
                seller: author,
                error,
            }));
        }
    }
}
