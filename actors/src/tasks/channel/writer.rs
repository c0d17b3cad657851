//! Stores task channel chunks. Pending chunks of all tasks share one transaction, and each is
//! acknowledged and published once it is durable.

use std::sync::Arc;

use muster_protocol::base::json::Json;
use muster_protocol::tasks::channel::batch::PutChunk;
use muster_protocol::tasks::channel::{StreamBounds, Taken};
use serde::Serialize;

use super::{Audience, ChannelEvent, tell};
use crate::context::Context;
use crate::runtime::group_commit::{self, Bounds, Commit, Queue};
use crate::runtime::reply::Reply;

/// Waiting chunks are bounded by the permits that their replies hold.
const BOUNDS: Bounds = Bounds {
    rows_max: 256,
    bytes_max: 4 * 1024 * 1024,
    ..Bounds::NONE
};

pub(super) enum Write {
    Put(Box<PutChunk>, Reply<Json>),
    /// Answered once all earlier chunks are stored or rejected.
    Barrier(Reply<()>),
}

pub(super) fn start(context: &Arc<Context>) -> Queue<Write> {
    group_commit::start(
        Writer {
            context: context.clone(),
        },
        BOUNDS,
        &context.metrics,
    )
}

struct Writer {
    context: Arc<Context>,
}

impl Commit for Writer {
    const NAME: &'static str = "task_channel_writer";
    type Write = Write;

    async fn commit(&self, batch: Vec<Write>) {
        let mut puts = Vec::new();
        for write in batch {
            match write {
                Write::Put(put, reply) => puts.push((*put, reply)),
                Write::Barrier(reply) => {
                    self.store(std::mem::take(&mut puts)).await;
                    reply.send(Ok(()));
                }
            }
        }

        self.store(puts).await;
    }
}

impl Writer {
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
                    reply.send(result.map(|taken| self.taken(put, taken)));
                }
            }
            Err(error) => Reply::refuse_all(replies, &error.into()),
        }
    }

    /// Publishes a newly stored chunk to the other side and returns the sender's reply.
    fn taken(&self, put: &PutChunk, taken: Taken) -> Json {
        #[derive(Serialize)]
        struct Response {
            seq: u64,
            #[serde(skip_serializing_if = "std::ops::Not::not")]
            duplicate: bool,
        }

        let direction = put.direction;
        if let Taken::New(nth) = taken {
            let to = Audience::Only(direction.sender().other());
            let told = ChannelEvent {
                to,
                of: Some((direction, nth)),
                payload: put.chunk.payload(),
            };
            tell(
                &self.context.pubsub,
                put.task,
                direction.chunk_event(),
                &told,
            );
        }

        Json::of(&Response {
            seq: put.chunk.seq,
            duplicate: taken == Taken::Duplicate,
        })
    }
}
