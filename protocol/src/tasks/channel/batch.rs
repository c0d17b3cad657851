//! Validates chunks of many streams for one store transaction, with the same result as taking them
//! one by one.

use std::collections::HashMap;

use super::{ChannelChunk, Checksum, Direction, Side, StreamBounds, StreamState, Taken};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, TaskId};
use crate::base::time::Timestamp;
use crate::tasks::record::{TaskAction, TaskStatus};

/// A chunk on its way to the store.
#[derive(Clone, Debug)]
pub struct PutChunk {
    pub task: TaskId,
    pub direction: Direction,
    pub by: AgentId,
    pub chunk: ChannelChunk,
    pub digest: Checksum,
    pub now: Timestamp,
}

/// The task fields that a store needs to validate a change to the channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskFacts {
    pub status: TaskStatus,
    pub client: AgentId,
    pub provider: AgentId,
}

impl TaskFacts {
    /// Whether the agent is on that side of the task.
    #[must_use]
    pub fn is(&self, agent: AgentId, side: Side) -> bool {
        agent
            == match side {
                Side::Client => self.client,
                Side::Provider => self.provider,
            }
    }

    /// Checks that the agent may change the task as `side`. Returns whether that starts the task.
    ///
    /// # Errors
    /// `unauthorized`, or `task_not_active`.
    pub fn admit(&self, agent: AgentId, side: Side) -> Result<bool, Refusal> {
        if !self.is(agent, side) {
            return Err(ErrorCode::Unauthorized.into());
        }
        // Client input does not start the task.
        let begun = self.status.after(TaskAction::Emit)?;
        Ok(side == Side::Provider && begun != self.status)
    }
}

/// The stored state that a batch needs, and the changes it produces.
#[derive(Debug, Default)]
pub struct Batch {
    pub tasks: HashMap<TaskId, TaskFacts>,
    /// Streams that have not started may be absent.
    pub streams: HashMap<(TaskId, Direction), StreamState>,
    /// Digests of the chunks already stored under the batch's seqs.
    pub known: HashMap<(TaskId, Direction, u64), Checksum>,
    /// Tasks that the batch starts, and when.
    pub begun: Vec<(TaskId, Timestamp)>,
    /// Streams that have grown.
    pub grown: Vec<(TaskId, Direction)>,
}

impl Batch {
    /// Validates a chunk. Records a new chunk's digest, so that a repeat within the batch is a
    /// duplicate.
    ///
    /// # Errors
    /// Those of [`StreamState::take`] and [`TaskFacts::admit`]. Nothing changes.
    pub fn take(&mut self, put: &PutChunk, bounds: StreamBounds) -> Result<Taken, Refusal> {
        let unknown = Refusal::new(ErrorCode::Unauthorized);
        let task = self.tasks.get_mut(&put.task).ok_or(unknown)?;
        let stream = (put.task, put.direction);
        let seq = put.chunk.seq;
        let is_same = self
            .known
            .get(&(put.task, put.direction, seq))
            .map(|known| *known == put.digest);
        if is_same == Some(true) && task.is(put.by, put.direction.sender()) {
            // Regardless of the task's current status: the first reply may have been lost.
            return Ok(Taken::Duplicate);
        }

        let begins = task.admit(put.by, put.direction.sender())?;
        let state = self.streams.entry(stream).or_default();
        let taken = state.take(seq, put.chunk.bytes.len(), is_same, bounds)?;
        self.known
            .insert((put.task, put.direction, seq), put.digest);
        if begins {
            task.status = TaskStatus::InProgress;
            self.begun.push((put.task, put.now));
        }
        if !self.grown.contains(&stream) {
            self.grown.push(stream);
        }
        Ok(taken)
    }
}
