//! Validates the chunks of many task channels for one store transaction. The result is the same as
//! if the chunks were accepted one at a time.

use std::collections::HashMap;

use super::{ChannelChunk, Checksum, Direction, Side, StreamBounds, StreamState, Taken};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, TaskId};
use crate::base::time::Timestamp;
use crate::tasks::record::{TaskAction, TaskStatus};

/// A request to store one chunk.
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
    /// Returns whether the agent is on this side of the task.
    #[must_use]
    pub fn is(&self, agent: AgentId, side: Side) -> bool {
        match side {
            Side::Client => agent == self.client,
            Side::Provider => agent == self.provider,
        }
    }

    /// Checks that the agent may write to the channel as `side`. Returns whether the write starts
    /// the task.
    ///
    /// # Errors
    /// Fails with `unauthorized` or `task_not_active`.
    pub fn admit(&self, agent: AgentId, side: Side) -> Result<bool, Refusal> {
        if !self.is(agent, side) {
            return Err(ErrorCode::Unauthorized.into());
        }

        // Client input does not start the task.
        let new_status = self.status.after(TaskAction::Emit)?;
        Ok(side == Side::Provider && new_status != self.status)
    }
}

/// The stored state that the transaction needs, and the changes that it must write.
#[derive(Debug, Default)]
pub struct Batch {
    pub tasks: HashMap<TaskId, TaskFacts>,
    /// Streams that have not started may be absent.
    pub streams: HashMap<(TaskId, Direction), StreamState>,
    /// The hashes of the already stored chunks that have the same sequence numbers as the new
    /// chunks.
    pub known: HashMap<(TaskId, Direction, u64), Checksum>,
    /// The tasks that these chunks start, with their start times.
    pub begun: Vec<(TaskId, Timestamp)>,
    /// The streams that have new chunks.
    pub grown: Vec<(TaskId, Direction)>,
}

impl Batch {
    /// Validates a chunk. Records a new chunk's digest, so that a repeat within the batch is a
    /// duplicate.
    ///
    /// # Errors
    /// Fails if [`StreamState::take`] or [`TaskFacts::admit`] fails. Nothing is changed in that
    /// case.
    pub fn take(&mut self, request: &PutChunk, bounds: StreamBounds) -> Result<Taken, Refusal> {
        let unknown_task = Refusal::new(ErrorCode::Unauthorized);
        let task = self.tasks.get_mut(&request.task).ok_or(unknown_task)?;
        let stream = (request.task, request.direction);
        let seq = request.chunk.seq;

        let matches_stored = self
            .known
            .get(&(request.task, request.direction, seq))
            .map(|stored_digest| *stored_digest == request.digest);
        if matches_stored == Some(true) && task.is(request.by, request.direction.sender()) {
            // A repeat succeeds whatever the task's status, because the first reply may have been
            // lost.
            return Ok(Taken::Duplicate);
        }

        let starts_task = task.admit(request.by, request.direction.sender())?;
        let state = self.streams.entry(stream).or_default();
        let accepted = state.take(seq, request.chunk.bytes.len(), matches_stored, bounds)?;

        self.known
            .insert((request.task, request.direction, seq), request.digest);
        if starts_task {
            task.status = TaskStatus::InProgress;
            self.begun.push((request.task, request.now));
        }
        if !self.grown.contains(&stream) {
            self.grown.push(stream);
        }

        Ok(accepted)
    }
}
