//! A stream's messages to other nodes, and the store calls that it runs in the background. The
//! result of such a call returns to the stream's actor as a command.
//!
//! Comparing a stream's head with its witness (see `losses`) shows whether a database failover has
//! lost chunks.

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::stream::StreamPeerMessage;
use muster_protocol::streams::witness::StreamWitness;
use muster_protocol::tasks::record::Task;
use muster_store::{StoreError, StoreResult};
use smol_str::SmolStr;
use tokio::sync::oneshot;

use crate::context::Context;
use crate::egress::SubscriberId;
use crate::runtime::span;
use crate::streams::StreamHandle;
use crate::streams::ack::{StreamPeer, send_to_peer};
use crate::streams::command::{ChunkSender, StreamCommand, StreamReadResult};
use crate::streams::losses::CheckedHead;
use crate::streams::registry::StreamRegistry;

/// The delay before a failed read of the task is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub(super) struct StreamIo {
    pub handle: Arc<StreamHandle>,
    pub registry: Arc<StreamRegistry>,
}

/// The chunks with `after < seq <= upto`, as far as they fit into about `bytes_max` bytes.
#[derive(Clone, Copy)]
pub(super) struct ChunkRange {
    pub after: u64,
    pub upto: u64,
    pub bytes_max: usize,
}

impl StreamIo {
    pub fn context(&self) -> &Context {
        &self.registry.context
    }

    pub fn now_ms(&self) -> u64 {
        self.context().environment.monotonic_ms()
    }

    pub fn peer(&self, node: NodeKey, subscription: u64) -> StreamPeer {
        StreamPeer {
            cluster: self.context().cluster.clone(),
            node,
            task: self.handle.task,
            subscription,
        }
    }

    /// Returns whether the message was queued.
    pub fn send(&self, node: &NodeKey, number: u64, message: StreamPeerMessage) -> bool {
        let cluster = self.context().cluster.as_ref();
        send_to_peer(cluster, node, self.handle.task, number, message)
    }

    fn push(&self, command: StreamCommand) {
        let _stream_gone = self.handle.inbox.push_always(command);
    }

    pub fn claim(&self, witness: StreamWitness) {
        let io = self.clone();
        span::spawn(async move {
            let (chunks_max, bytes_max) = io.registry.load_limits();
            let store = &io.context().store;
            let result = match store
                .claim_stream(io.handle.task, chunks_max, bytes_max)
                .await
            {
                Ok(head) => io.registry.check_head(head, &witness).await,
                Err(error) => Err(error),
            };
            io.push(StreamCommand::Claimed(result.map(Box::new)));
        });
    }

    /// Claims the task for a provider that has not begun it.
    pub fn begin_task(&self, sender: ChunkSender) {
        let io = self.clone();
        span::spawn(async move {
            let result = io.registry.renew_claim(sender, io.handle.task, None).await;
            io.push(StreamCommand::Begun(sender, Box::new(result)));
        });
    }

    pub fn check_store(&self, number: u64, witness: StreamWitness) {
        let io = self.clone();
        span::spawn(async move {
            let _permit = io.registry.check_permits.acquire().await;
            let result = io.read_head((0, 0), &witness).await.map(Box::new);
            io.push(StreamCommand::StoreChecked { number, result });
        });
    }

    /// Reads the head with at most this many chunks and bytes, and compares it with the witness.
    pub async fn read_head(
        &self,
        (chunks_max, bytes_max): (usize, usize),
        witness: &StreamWitness,
    ) -> StoreResult<CheckedHead> {
        let store = &self.context().store;
        let head = store
            .stream_head(self.handle.task, chunks_max, bytes_max)
            .await?;
        self.registry.check_head(head, witness).await
    }

    pub fn record_move(&self, epoch: u64, producer_node: SmolStr) {
        let io = self.clone();
        span::spawn(async move {
            let store = &io.context().store;
            let is_recorded = store
                .set_producer_node(io.handle.task, epoch, producer_node)
                .await
                .inspect_err(
                    |error| tracing::debug!(%error, "cannot move a stream to its producer"),
                )
                .unwrap_or(false);
            io.push(StreamCommand::MoveRecorded { is_recorded });
        });
    }

    pub fn read_producer_node(&self) {
        let io = self.clone();
        span::spawn(async move {
            let _permit = io.registry.check_permits.acquire().await;
            let read = io.context().store.producer_node(io.handle.task).await;
            io.push(StreamCommand::ProducerNodeRead(read));
        });
    }

    pub fn read_task(&self, witness: StreamWitness) {
        let io = self.clone();
        span::spawn(async move {
            let store = &io.context().store;
            let mut read = store.task_without_input(io.handle.task).await;
            if read.is_err() {
                tokio::time::sleep(RETRY_DELAY).await;
                read = store.task_without_input(io.handle.task).await;
            }

            let command = match read {
                // Readers must get the task's outcome after the last chunk, which the owner may not
                // have sent yet. So the last chunks are read from the store too.
                Ok(task) if task.status.is_final() => {
                    match io.read_head(io.registry.load_limits(), &witness).await {
                        Ok(head) => StreamCommand::EndedTaskRead(Box::new(head)),
                        Err(error) => StreamCommand::TaskRead(Err(error)),
                    }
                }
                read => StreamCommand::TaskRead(read.map(Box::new)),
            };
            io.push(command);
        });
    }

    pub fn reload_task_later(&self) {
        let io = self.clone();
        span::spawn(async move {
            tokio::time::sleep(RETRY_DELAY).await;
            io.push(StreamCommand::TaskChanged);
        });
    }

    /// Notifies the actor if the store has marked the task as stalled.
    pub fn read_stall(&self) {
        let io = self.clone();
        span::spawn(async move {
            match io.context().store.stalled_since(io.handle.task).await {
                Ok(Some(since)) => io.push(StreamCommand::Stalled(Some(since))),
                Ok(None) => {}
                Err(error) => tracing::warn!(%error, "cannot check whether a task is stalled"),
            }
        });
    }

    /// Notifies the actor if its ended task, or that task's conversation, has been erased.
    pub fn check_erasure(&self, cached: &Task) {
        let had_conversation = cached.queue.links.conversation.is_some();
        let io = self.clone();
        span::spawn(async move {
            let _permit = io.registry.check_permits.acquire().await;
            // The task may still be stored although its conversation was erased. Erasing a
            // conversation unlinks its tasks, so a task that has lost this link counts as erased.
            let is_erased = match io.context().store.task_without_input(io.handle.task).await {
                Ok(task) => had_conversation && task.queue.links.conversation.is_none(),
                Err(error) => error == StoreError::NotFound,
            };
            if is_erased {
                io.push(StreamCommand::Erased);
            }
        });
    }

    async fn read_bodies(&self, range: ChunkRange) -> StoreResult<Vec<(u64, Json)>> {
        let store = &self.context().store;
        let chunks = store
            .read_chunks(self.handle.task, range.after, range.upto, range.bytes_max)
            .await?;
        let bodies = chunks.into_iter().map(|chunk| (chunk.seq, chunk.body));
        Ok(bodies.collect())
    }

    /// Reads chunks for a subscribed reader.
    pub fn fetch(&self, reader: SubscriberId, range: ChunkRange, reads_parts: bool) {
        let io = self.clone();
        span::spawn(async move {
            let read = async {
                let mut chunks = io.read_bodies(range).await?;
                // When a new attempt restarts the stream, part of the earlier text may be kept. A
                // reader without `reads_parts` discards all of its text at a restart, so it needs
                // the kept text again.
                if !reads_parts {
                    let task = io.handle.task;
                    io.registry.insert_surviving_text(task, &mut chunks).await?;
                }
                Ok(chunks)
            };
            let fetched = read.await;
            io.push(StreamCommand::Fetched(reader, fetched));
        });
    }

    /// Fills `result` with chunks from the store, and replies with it. The rest of `result` is
    /// valid only in `era`, so the read fails if the database's era has changed.
    pub fn complete_read(
        &self,
        range: ChunkRange,
        era: u64,
        mut result: StreamReadResult,
        reply: oneshot::Sender<Result<StreamReadResult, Refusal>>,
    ) {
        let io = self.clone();
        span::spawn(async move {
            let completed = match io.read_bodies(range).await {
                Err(error) => Err(error.into()),
                // After a failover, these seqs may belong to other chunks.
                Ok(_) if io.context().history.era() != era => {
                    Err(ErrorCode::StoreUnavailable.into())
                }
                Ok(chunks) => {
                    if chunks.last().is_some_and(|(seq, _)| *seq < result.seq) {
                        result.outcome = None;
                    }
                    result.chunks = chunks;
                    Ok(result)
                }
            };
            let _caller_gone = reply.send(completed);
        });
    }
}
