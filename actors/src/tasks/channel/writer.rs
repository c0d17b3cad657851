//! Stores the chunks of task channels. The pending chunks of many tasks share one transaction. Each
//! chunk is acknowledged and published once it has been committed.

use std::sync::Arc;

use muster_platform::group_commit;
use muster_platform::group_commit::{BatchCommitter, BatchLimits, WriteQueue};
use muster_platform::reply::Reply;
use muster_protocol::base::json::Json;
use muster_protocol::tasks::channel::batch::PutChunk;
use muster_protocol::tasks::channel::{AcceptedChunk, StreamBounds};
use serde::Serialize;

use super::{ChannelAudience, ChannelEvent, publish_event};
use crate::context::Context;

/// The size limits of one transaction. The queue needs no limit of its own, because each waiting
/// chunk holds a semaphore permit.
const BOUNDS: BatchLimits = BatchLimits {
    rows_max: 256,
    bytes_max: 4 * 1024 * 1024,
    ..BatchLimits::UNLIMITED
};

pub(super) enum ChannelWrite {
    Put(Box<PutChunk>, Reply<Json>),
    /// Stores nothing, but gets its reply once all earlier chunks have been stored or rejected.
    Barrier(Reply<()>),
}

pub(super) fn start(context: &Arc<Context>) -> WriteQueue<ChannelWrite> {
    group_commit::start(
        ChannelChunkWriter {
            context: context.clone(),
        },
        BOUNDS,
        &context.metrics.crashes,
    )
}

struct ChannelChunkWriter {
    context: Arc<Context>,
}

impl BatchCommitter for ChannelChunkWriter {
    const NAME: &'static str = "task_channel_writer";
    type Write = ChannelWrite;

    async fn commit(&self, batch: Vec<ChannelWrite>) {
        let mut puts = Vec::new();
        for write in batch {
            match write {
                ChannelWrite::Put(put, reply) => puts.push((*put, reply)),
                ChannelWrite::Barrier(reply) => {
                    self.store(std::mem::take(&mut puts)).await;
                    reply.send(Ok(()));
                }
            }
        }

        self.store(puts).await;
    }
}

impl ChannelChunkWriter {
    async fn store(&self, batch: Vec<(PutChunk, Reply<Json>)>) {
        if batch.is_empty() {
            return;
        }

        let (puts, replies): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let bounds = StreamBounds::from(&*self.context.limits);
        match self
            .context
            .store
            .put_channel_chunks(puts.clone(), bounds)
            .await
        {
            Ok(results) => {
                for ((put, reply), result) in puts.iter().zip(replies).zip(results) {
                    reply.send(result.map(|outcome| self.publish_and_acknowledge(put, outcome)));
                }
            }
            Err(error) => Reply::refuse_all(replies, &error.into()),
        }
    }

    /// Publishes a newly stored chunk to the other side and returns the sender's reply.
    fn publish_and_acknowledge(&self, put: &PutChunk, result: AcceptedChunk) -> Json {
        #[derive(Serialize)]
        struct Response {
            seq: u64,
            #[serde(skip_serializing_if = "std::ops::Not::not")]
            duplicate: bool,
        }

        let direction = put.direction;
        if let AcceptedChunk::New(chunk_number) = result {
            let to = ChannelAudience::Only(direction.sender().other());
            let channel_event = ChannelEvent {
                to,
                stream_position: Some((direction, chunk_number)),
                payload: put.chunk.payload(),
            };
            publish_event(
                &self.context.pubsub,
                put.task,
                direction.chunk_event(),
                &channel_event,
            );
        }

        Json::from_value(&Response {
            seq: put.chunk.seq,
            duplicate: result == AcceptedChunk::Duplicate,
        })
    }
}
