//! Begins a task with its provider's first chunk, which claims the task.
//!
//! The claim needs a commit of the work queue. Neither the provider's connection nor the stream's
//! actor waits for it, so the claims of many tasks can share a commit. The stream defers its chunks
//! and flush requests in the meantime, which keeps them in order.
//!
//! This runs on the node that has received the chunk, so a forwarded chunk already has its claim.

use muster_protocol::base::error_code::Refusal;
use muster_protocol::streams::chunk::ChunkClaim;

use super::LoadedStream;
use crate::streams::command::{ChunkSender, StreamCommand, UnclaimedChunk};

impl LoadedStream {
    /// Asks the queue for the sender's claim, and defers the chunk.
    pub(super) fn begin_task(&mut self, unclaimed: Box<UnclaimedChunk>) {
        self.is_beginning = true;
        self.io.begin_task(unclaimed.sender);
        self.deferred.push(StreamCommand::Begin(unclaimed));
    }

    /// Gives the sender's deferred chunks their claim, or rejects them. If the claim has changed the
    /// task, the queue has already sent the new record to the stream.
    pub(super) fn on_task_begun(&mut self, sender: ChunkSender, result: &Result<u32, Refusal>) {
        self.is_beginning = false;
        for command in self.deferred.take_all() {
            match command {
                StreamCommand::Begin(unclaimed) if unclaimed.sender == sender => match result {
                    Ok(attempt) => {
                        let emit = self.command_with_claim(*unclaimed, *attempt);
                        self.deferred.push(emit);
                    }
                    Err(refusal) => {
                        self.io.registry.count_refused_chunk(refusal);
                        unclaimed.ack.refuse(refusal);
                    }
                },
                other => self.deferred.push(other),
            }
        }
        self.deferred.make_due();
    }

    fn command_with_claim(&self, unclaimed: UnclaimedChunk, attempt: u32) -> StreamCommand {
        let claim = ChunkClaim {
            attempt,
            resume: unclaimed.resume,
            is_last: false,
        };
        let has_plain_keys = self.task.record.queue.has_plain_chunk_keys;
        StreamCommand::Emit {
            by: unclaimed.sender.agent,
            chunk: unclaimed.chunk.with_task_claim(claim, has_plain_keys),
            ack: unclaimed.ack,
        }
    }
}
