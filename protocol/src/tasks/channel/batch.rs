//! Validates the chunks of many task channels for one store transaction. The result is the same as
//! if the chunks were accepted one at a time.

use std::collections::HashMap;

use super::{
    AcceptedChunk, ChannelChunk, ChannelDirection, ChannelStreamState, Checksum, StreamBounds,
    TaskSide,
};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, TaskId};
use crate::tasks::record::{TaskAction, TaskStatus};

/// A request to store one chunk.
#[derive(Clone, Debug)]
pub struct PutChunk {
    pub task: TaskId,
    pub direction: ChannelDirection,
    pub sender: AgentId,
    pub chunk: ChannelChunk,
    pub digest: Checksum,
}

/// The task fields that a store needs to validate a change to the channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChannelTaskInfo {
    pub status: TaskStatus,
    pub client: AgentId,
    pub provider: AgentId,
}

impl ChannelTaskInfo {
    /// Returns whether the agent is on this side of the task.
    #[must_use]
    pub fn is_on_side(&self, agent: AgentId, side: TaskSide) -> bool {
        match side {
            TaskSide::Client => agent == self.client,
            TaskSide::Provider => agent == self.provider,
        }
    }

    /// Checks that the agent may write to the channel as `side`.
    ///
    /// # Errors
    /// Fails with `unauthorized` or `task_not_active`.
    pub fn check_write(&self, agent: AgentId, side: TaskSide) -> Result<(), Refusal> {
        if !self.is_on_side(agent, side) {
            return Err(ErrorCode::Unauthorized.into());
        }

        // Fails if the task has ended.
        self.status.after(TaskAction::Emit).map(drop)
    }
}

/// The stored state that the transaction needs, and the changes that it must write.
#[derive(Debug, Default)]
pub struct ChannelChunkBatch {
    pub tasks: HashMap<TaskId, ChannelTaskInfo>,
    /// The state of each stream. A stream that has no chunks yet may be missing from the map.
    pub streams: HashMap<(TaskId, ChannelDirection), ChannelStreamState>,
    /// The hashes of stored chunks, for detecting duplicates. The store loads a chunk's hash only
    /// if a new chunk has the same sequence number.
    pub stored_digests: HashMap<(TaskId, ChannelDirection, u64), Checksum>,
    /// The streams that have new chunks.
    pub changed_streams: Vec<(TaskId, ChannelDirection)>,
}

impl ChannelChunkBatch {
    /// Validates a chunk. Also remembers the digest of a new chunk, in order to detect a second
    /// copy of the chunk later in the same batch.
    ///
    /// # Errors
    /// Fails if [`ChannelStreamState::accept_chunk`] or [`ChannelTaskInfo::check_write`] fails.
    /// Nothing is changed in that case.
    pub fn accept_chunk(
        &mut self,
        request: &PutChunk,
        bounds: StreamBounds,
    ) -> Result<AcceptedChunk, Refusal> {
        let unknown_task = Refusal::new(ErrorCode::Unauthorized);
        let task = self.tasks.get(&request.task).ok_or(unknown_task)?;
        let stream = (request.task, request.direction);
        let seq = request.chunk.seq;

        let matches_stored = self
            .stored_digests
            .get(&(request.task, request.direction, seq))
            .map(|stored_digest| *stored_digest == request.digest);
        if matches_stored == Some(true)
            && task.is_on_side(request.sender, request.direction.sender())
        {
            // A repeated chunk is accepted whatever the task's status is, because the reply to the
            // first copy may have been lost.
            return Ok(AcceptedChunk::Duplicate);
        }

        task.check_write(request.sender, request.direction.sender())?;
        let state = self.streams.entry(stream).or_default();
        let accepted =
            state.accept_chunk(seq, request.chunk.bytes.len(), matches_stored, bounds)?;

        self.stored_digests
            .insert((request.task, request.direction, seq), request.digest);
        if !self.changed_streams.contains(&stream) {
            self.changed_streams.push(stream);
        }

        Ok(accepted)
    }
}
