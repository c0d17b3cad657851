//! Stores task channel chunks. Pending chunks of all tasks share one transaction, and each is acknowledged and
//! published once it is durable.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::tasks::channel::batch::PutChunk;
use muster_protocol::tasks::channel::{StreamBounds, Taken};
use muster_protocol::wire::phoenix::Ref;
use muster_protocol::wire::phoenix::encode::Status;
use ractor::ActorRef;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::{Audience, Told, tell};
use crate::context::Context;
use crate::egress::Outlet;
use crate::runtime::inbox::{Inbox, Wake};
use crate::runtime::supervisor::ChildSpec;
use crate::runtime::worker;
use crate::runtime::worker::Worker;

/// Chunks per transaction.
const BATCH_CHUNKS_MAX: usize = 256;
/// Approximate bytes per transaction.
const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The reply to a pushed chunk, sent on every path. Holds the chunk's share of the queue budget until then.
pub(super) struct Answer {
    outlet: Arc<Outlet>,
    reference: Option<Ref>,
    _room: OwnedSemaphorePermit,
}

impl Answer {
    pub fn new(outlet: Arc<Outlet>, reference: Ref, room: OwnedSemaphorePermit) -> Self {
        Self { outlet, reference: Some(reference), _room: room }
    }

    fn give(mut self, result: Result<Json, Refusal>) {
        self.say(result);
    }

    fn say(&mut self, result: Result<Json, Refusal>) {
        let Some(reference) = self.reference.take() else { return };
        match result {
            Ok(response) => self.outlet.reply_soon(&reference, Status::Ok, &response),
            Err(refusal) => self.outlet.reply_soon(&reference, Status::Error, &refusal.response()),
        };
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        // The writer crashed or the node is shutting down. The chunk may or may not have been stored.
        self.say(Err(ErrorCode::Internal.into()));
    }
}

enum Item {
    Put(Box<PutChunk>, Answer),
    Settled(oneshot::Sender<()>),
}

/// A write queue, which survives restarts of its actor.
pub(super) struct Writer {
    context: Arc<Context>,
    inbox: Inbox<Item>,
    bounds: StreamBounds,
}

impl Writer {
    pub fn new(context: &Arc<Context>) -> Arc<Self> {
        // Bounded by the permits that each chunk holds.
        Arc::new(Self {
            inbox: Inbox::new(usize::MAX),
            context: context.clone(),
            bounds: StreamBounds::from(&*context.limits),
        })
    }

    pub fn child(self: &Arc<Self>) -> ChildSpec {
        worker::child(self)
    }

    pub fn put(&self, put: PutChunk, answer: Answer) {
        // The inbox is never closed.
        let _open = self.inbox.push_always(Item::Put(Box::new(put), answer));
    }

    /// Resolves once all earlier chunks are stored or rejected.
    pub async fn settle(&self) {
        let (sender, settled) = oneshot::channel();
        let _open = self.inbox.push_always(Item::Settled(sender));
        // A crash drops the pending chunks, which also settles them.
        let _settled = settled.await;
    }

    async fn work(&self) {
        let (mut puts, mut answers, mut bytes) = (Vec::new(), Vec::new(), 0);
        for item in self.inbox.take() {
            match item {
                Item::Put(put, answer) => {
                    bytes += put.chunk.bytes.len();
                    puts.push(*put);
                    answers.push(answer);
                    if puts.len() >= BATCH_CHUNKS_MAX || bytes >= BATCH_BYTES_MAX {
                        self.store(std::mem::take(&mut puts), std::mem::take(&mut answers)).await;
                        bytes = 0;
                    }
                }
                Item::Settled(tell) => {
                    self.store(std::mem::take(&mut puts), std::mem::take(&mut answers)).await;
                    bytes = 0;
                    let _gone = tell.send(());
                }
            }
        }
        self.store(puts, answers).await;
    }

    async fn store(&self, puts: Vec<PutChunk>, answers: Vec<Answer>) {
        if puts.is_empty() {
            return;
        }
        match self.context.store.put_channel_chunks(puts.clone(), self.bounds).await {
            Ok(results) => {
                for ((put, answer), result) in puts.iter().zip(answers).zip(results) {
                    answer.give(result.map(|taken| self.taken(put, taken)));
                }
            }
            Err(error) => {
                let refusal = Refusal::from(error);
                answers.into_iter().for_each(|answer| answer.give(Err(refusal.clone())));
            }
        }
    }

    /// Publishes a newly stored chunk to the other side and returns the sender's reply.
    fn taken(&self, put: &PutChunk, taken: Taken) -> Json {
        #[derive(Serialize)]
        struct Reply {
            seq: u64,
            #[serde(skip_serializing_if = "std::ops::Not::not")]
            duplicate: bool,
        }
        let direction = put.direction;
        if let Taken::New(nth) = taken {
            let to = Audience::Only(direction.sender().other());
            let told = Told { to, of: Some((direction, nth)), payload: put.chunk.payload() };
            tell(&self.context.pubsub, put.task, direction.chunk_event(), &told);
        }
        Json::of(&Reply { seq: put.chunk.seq, duplicate: taken == Taken::Duplicate })
    }
}

impl Worker for Writer {
    const NAME: &'static str = "task_channel_writer";

    fn attach(&self, actor: ActorRef<Wake>) {
        self.inbox.attach(actor);
    }

    async fn drain_inbox(&self) {
        self.work().await;
    }
}
